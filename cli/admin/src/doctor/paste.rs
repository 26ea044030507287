//! Adds the user's connection flags to suggested commands, so that a pasted command reaches the
//! cluster that was diagnosed.

use std::path::Path;

use coracle_cli_base::args::Global;
use coracle_cli_base::quote::shell_word;

/// Starts of the commands that connect to no cluster, and may give the flags another meaning.
const LOCAL: [&str; 6] =
    ["server", "config", "context", "cert", "doctor --here", "doctor --explain"];

/// Returns `line` with the flags after each `coracle` command that connects to a cluster.
pub(super) fn with_flags(line: &str, global: &Global) -> String {
    let commands: Vec<String> = line.split(" && ").map(|it| complete(it, global)).collect();
    commands.join(" && ")
}

fn complete(command: &str, global: &Global) -> String {
    if let Some((first, rest)) = command.split_once(" | ") {
        return format!("{} | {rest}", complete(first, global));
    }
    let Some(args) = command.strip_prefix("coracle ") else { return command.to_owned() };
    if LOCAL.iter().any(|start| args.starts_with(start)) && !args.starts_with("cert revoke") {
        return command.to_owned();
    }
    let mut words: Vec<&str> = command.split(' ').collect();
    // Any node can run init. The user's way to one also brings a context's credentials.
    if args.starts_with("init ")
        && let Some(at) = words.iter().position(|word| *word == "--endpoints")
    {
        words.drain(at..words.len().min(at + 2));
    }
    let names_nodes = words.contains(&"--endpoints");
    let endpoints = (!global.endpoints.is_empty()).then(|| global.endpoints.join(","));
    let flags = [
        ("--endpoints", endpoints),
        ("--context", global.context.clone().filter(|_| !names_nodes)),
        ("--credentials", global.credentials.as_deref().map(path_text)),
        ("--token-file", global.token_file.as_deref().map(path_text)),
        ("--node-name", global.node_name.clone()),
    ];
    let mut completed = words.join(" ");
    for (flag, value) in flags {
        if let Some(value) = value.filter(|_| !words.contains(&flag)) {
            completed.push_str(&format!(" {flag} {}", shell_word(&value)));
        }
    }
    completed
}

/// Returns the path, or a placeholder for a pipe such as `<(vault read …)`, which ends with this
/// process.
fn path_text(path: &Path) -> String {
    match path.starts_with("/dev/fd") || path.starts_with("/proc/self") {
        true => "FILE".to_owned(),
        false => path.display().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_connect_get_the_flags() {
        let global = Global {
            endpoints: vec!["a:1".to_owned(), "b:1".to_owned()],
            credentials: Some("my key.pem".into()),
            ..Global::default()
        };
        for (line, expected) in [
            ("coracle node gone n3", "coracle node gone n3 FLAGS"),
            ("coracle node ls && coracle status", "coracle node ls FLAGS && coracle status FLAGS"),
            ("coracle shard ls | head", "coracle shard ls FLAGS | head"),
            ("coracle cert revoke a.pem", "coracle cert revoke a.pem FLAGS"),
            ("coracle init --endpoints c:1 --nodes 3", "coracle init --nodes 3 FLAGS"),
            ("coracle cert rotate", "coracle cert rotate"),
            ("coracle doctor --here", "coracle doctor --here"),
            ("systemctl start coracle", "systemctl start coracle"),
            ("", ""),
        ] {
            let flags = "--endpoints 'a:1,b:1' --credentials 'my key.pem'";
            assert_eq!(with_flags(line, &global), expected.replace("FLAGS", flags));
        }
    }

    #[test]
    fn a_context_never_meets_endpoints_and_a_pipe_becomes_a_placeholder() {
        let (context, token_file) = (Some("prod".to_owned()), Some("/dev/fd/63".into()));
        let global = Global { context, token_file, ..Global::default() };
        assert_eq!(
            with_flags("coracle top", &global),
            "coracle top --context prod --token-file FILE"
        );
        assert_eq!(
            with_flags("coracle top --endpoints c:1", &global),
            "coracle top --endpoints c:1 --token-file FILE"
        );
    }
}
