//! Adds tips for common mistakes to parser errors.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Adds a tip if one applies. It replaces clap's suggestion, which is based only on spelling.
pub fn add(mut error: clap::Error) -> clap::Error {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let unknown = match error.kind() {
        ErrorKind::InvalidSubcommand => text(ContextKind::InvalidSubcommand),
        _ => text(ContextKind::InvalidArg),
    };
    if let Some(tip) = tip(error.kind(), &text(ContextKind::Usage), &unknown) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Selects a tip. `usage` is the rejected command's usage line, and `wrong` is the unrecognised
/// word.
fn tip(kind: ErrorKind, usage: &str, unknown: &str) -> Option<String> {
    let is = |command: &str| usage.contains(&format!("coracle {command} "));
    Some(match (kind, unknown) {
        (ErrorKind::UnknownArgument, "--entity") if is("keyspace set") => {
            "an entity rule cannot be changed: create another keyspace and copy the keys \
             (docs/keys.md)"
                .to_owned()
        }
        (ErrorKind::InvalidSubcommand, "restore") if is("backup") => {
            "restore is a command of its own: coracle restore URL --all".to_owned()
        }
        (ErrorKind::UnknownArgument, _) if unknown.starts_with('-') => return None,
        (ErrorKind::UnknownArgument, _) if is("put") => {
            "quote arguments that contain spaces: coracle put hello 'big world'".to_owned()
        }
        (ErrorKind::UnknownArgument, _) if is("append") => {
            "name the counter with --counter KEY, and quote a value that contains spaces".to_owned()
        }
        (ErrorKind::UnknownArgument, _) if is("access") => {
            "quote a * so that the shell does not expand it: '*'".to_owned()
        }
        (ErrorKind::UnknownArgument, _) if is("scan") => {
            format!("to scan by prefix: coracle scan --prefix {unknown}")
        }
        (ErrorKind::UnknownArgument, _) if is("watch") => {
            format!("to watch by prefix: coracle watch --prefix {unknown}")
        }
        (ErrorKind::InvalidSubcommand, "keys" | "ls" | "list") if is("[OPTIONS]") => {
            "coracle scan --keys-only lists keys, coracle keyspace ls lists keyspaces".to_owned()
        }
        (ErrorKind::InvalidSubcommand, "exists" | "ttl") if is("[OPTIONS]") => {
            "coracle get KEY -o json shows whether a key exists and when it expires".to_owned()
        }
        (ErrorKind::InvalidSubcommand, "set") if is("[OPTIONS]") => {
            "coracle put KEY VALUE writes a value".to_owned()
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::super::command;
    use super::*;

    #[test]
    fn common_mistakes_get_a_tip() {
        for (line, expected) in [
            ("put greeting hello world", "quote arguments"),
            ("append a/ hello a/last", "--counter KEY, and"),
            ("scan user/", "--prefix user/"),
            ("watch user/", "watch --prefix user/"),
            ("keyspace set orders --entity delimiter:/", "cannot be changed"),
            ("access grant read a.txt b.txt --to anyone", "quote a *"),
            ("backup restore", "coracle restore URL"),
            ("keys", "coracle scan --keys-only"),
            ("set a b", "coracle put KEY VALUE"),
            ("ttl a", "coracle get KEY -o json"),
        ] {
            let message = error_text(line);
            assert!(
                message.contains(expected) && message.matches("tip:").count() == 1,
                "{message}"
            );
        }
    }

    #[test]
    fn spelling_suggestions_are_kept() {
        assert!(error_text("staus").contains("'status'"));
        assert!(error_text("node list").contains("'ls'"));
        assert!(error_text("put a b --if-absnt").contains("'--if-absent'"));
        assert!(error_text("put -x 1").contains("-- -x"));
    }

    fn error_text(line: &str) -> String {
        let words = ["coracle"].into_iter().chain(line.split(' '));
        add(command().try_get_matches_from(words).expect_err("invalid arguments")).to_string()
    }
}
