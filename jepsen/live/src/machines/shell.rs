//! Runs system commands and formats their errors.

use std::process::{Command, Stdio};

/// Runs a command and returns its output or its error. Blocking is acceptable: the commands take
/// milliseconds, and the harness's main thread has no other work.
pub(crate) fn run<S: AsRef<str>>(words: &[S]) -> Result<String, String> {
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let (program, args) = words.split_first().ok_or("empty command")?;
    let ended = Command::new(program).args(args).stdin(Stdio::null()).output();
    let ended = ended.map_err(|error| format!("{program}: {error}"))?;
    match ended.status.success() {
        true => Ok(String::from_utf8_lossy(&ended.stdout).into_owned()),
        false => {
            let why = String::from_utf8_lossy(&ended.stderr);
            Err(format!("`{}`: {}", words.join(" "), why.trim()))
        }
    }
}

/// Runs a command line, split at whitespace.
pub(crate) fn sh(line: &str) -> Result<String, String> {
    run(&line.split_whitespace().collect::<Vec<_>>())
}
