//! Extracts the commands of a section of `docs/runbooks.md`, and fills in their placeholders.

/// The runbooks, as the program under test embeds them.
const RUNBOOKS: &str = include_str!("../../../../../docs/runbooks.md");

/// The commands in the `sh` blocks of one section.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Runbook {
    /// The commands before *Fix*, which change nothing.
    pub(super) checks: Vec<String>,
    pub(super) fixes: Vec<String>,
}

/// The values of the placeholders that differ between drills.
#[derive(Clone, Debug, Default)]
pub(super) struct Placeholders {
    pub(super) node: String,
    /// The value of `SHARD` and of `OPERATION`.
    pub(super) shard: String,
    pub(super) url: String,
}

impl Runbook {
    /// Returns the commands of the section with this heading.
    pub(super) fn of(name: &str) -> Result<Runbook, String> {
        parse(RUNBOOKS, name).ok_or_else(|| format!("docs/runbooks.md has no section {name}"))
    }

    /// Lists the headings of all sections.
    #[cfg(test)]
    pub(super) fn names() -> impl Iterator<Item = &'static str> {
        RUNBOOKS.lines().filter_map(|line| line.strip_prefix("## "))
    }
}

impl Placeholders {
    /// Replaces the placeholders in a command line.
    pub(super) fn fill(&self, line: &str) -> String {
        let words = line.split(' ').map(|word| match word {
            "NODE" => self.node.as_str(),
            "SHARD" | "OPERATION" => self.shard.as_str(),
            "URL" => self.url.as_str(),
            "BACKUP" => "main",
            "SUBSCRIPTION" => "mailer",
            "QUEUE" => "thumbnails",
            "KEYSPACE" => "default",
            _ => word,
        });
        words.collect::<Vec<_>>().join(" ")
    }
}

/// Returns whether two command lines differ at most in their flags.
pub(super) fn is_same_command(left: &str, right: &str) -> bool {
    left.split(" --").next() == right.split(" --").next()
}

fn parse(text: &str, name: &str) -> Option<Runbook> {
    let mut lines = text.lines();
    lines.find(|line| line.strip_prefix("## ") == Some(name))?;
    let (mut runbook, mut is_fix, mut is_command) = (Runbook::default(), false, false);
    for line in lines.take_while(|line| !line.starts_with("## ")).map(str::trim) {
        if let Some(language) = line.strip_prefix("```") {
            is_command = language == "sh";
        } else if !is_command {
            is_fix |= line.starts_with("**Fix");
        } else if line.starts_with("coracle ") {
            // Other programs act on the operator's machine, which is not the harness's to change.
            let command = line.split(" #").next().unwrap_or(line).trim_end();
            let commands = if is_fix { &mut runbook.fixes } else { &mut runbook.checks };
            commands.push(command.to_owned());
        }
    }
    Some(runbook)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_only_the_sections_own_commands() {
        let text = "## a_b\n```sh\ncoracle other\n```\n## a\n**Check:** `coracle prose`\n\
            ```sh\ncoracle status   # why\nreboot\n```\n```text\ncoracle output\n```\n\
            **Fix:**\n```sh\ncoracle init\n```\n## c\n```sh\ncoracle later\n```\n";
        let Runbook { checks, fixes } = parse(text, "a").unwrap();
        assert_eq!(checks, ["coracle status"]);
        assert_eq!(fixes, ["coracle init"]);
        assert_eq!(parse(text, "b"), None);
    }

    #[test]
    fn replaces_whole_words() {
        let values = Placeholders { node: "n1".into(), shard: "2".into(), url: "/b".into() };
        assert_eq!(values.fill("coracle x SHARD NODE URL NODES"), "coracle x 2 n1 /b NODES");
    }

    #[test]
    fn commands_are_compared_without_flags() {
        assert!(is_same_command("coracle init", "coracle init --nodes 3"));
        assert!(!is_same_command("coracle node drain n3", "coracle node drain n2 --wait"));
    }
}
