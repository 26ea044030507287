//! Prompts for confirmation on the terminal. Before all keys of a keyspace are deleted, the user
//! must type its name or pass `--yes`.

use std::io::{self, BufRead, IsTerminal};

use crate::failure::Failure;
use crate::output::Output;

/// Asks the user to type the keyspace's name. `what` describes the deletion, and `next` is the hint
/// shown if there is no terminal.
pub(crate) async fn confirm_keyspace(
    keyspace: &str,
    what: &str,
    next: &str,
    output: &Output,
) -> Result<(), Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Failure::usage(what).next(next));
    }
    let answer = read_answer(&format!("{what}. Type its name to continue:"), output).await?;
    match answer == keyspace {
        true => Ok(()),
        false => Err(Failure::usage("nothing was deleted: that is not the keyspace's name")),
    }
}

/// Prints a question and returns the line that the user types.
pub(crate) async fn read_answer(question: &str, output: &Output) -> Result<String, Failure> {
    output.note(question);
    // On a blocking thread, so that Ctrl-C still works.
    let line = || io::stdin().lock().lines().next().transpose();
    let answer = tokio::task::spawn_blocking(line).await;
    let answer = answer.map_err(|error| Failure::failed(format!("cannot prompt: {error}")))?;
    let answer = answer.map_err(|error| Failure::io("read", "standard input", &error))?;
    Ok(answer.unwrap_or_default().trim().to_owned())
}
