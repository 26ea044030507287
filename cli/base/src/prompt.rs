//! Prompts for confirmation on the terminal. Before data is deleted, the user must type the name of
//! its keyspace or backup, or pass `--yes`. Other irreversible commands ask for the cluster's name
//! or for a word.

use std::io::{self, BufRead, IsTerminal};

use crate::context::Target;
use crate::failure::Failure;
use crate::output::Output;

/// Asks the user to type the keyspace's name. `what` describes the deletion, and `next` is the hint
/// shown if there is no terminal.
pub async fn confirm_keyspace(
    keyspace: &str,
    what: &str,
    next: &str,
    output: &Output,
) -> Result<(), Failure> {
    let mismatch = "nothing was deleted: that is not the keyspace's name";
    confirm_name(keyspace, what, next, mismatch, output).await
}

/// Like [`confirm_keyspace`] for any name. `mismatch` is the error for another answer.
pub async fn confirm_name(
    name: &str,
    what: &str,
    next: &str,
    mismatch: &str,
    output: &Output,
) -> Result<(), Failure> {
    confirm(name, "its name", what, next, mismatch, output).await
}

/// Asks the user to type the id of another cluster before a change that cannot be undone.
pub async fn confirm_id(id: &str, what: &str, next: &str, output: &Output) -> Result<(), Failure> {
    let mismatch = "nothing was changed: that is not the cluster's id";
    confirm(id, "its id", what, next, mismatch, output).await
}

/// Asks the user to type `word` before a change that cannot be undone.
pub async fn confirm_word(word: &str, what: &str, output: &Output) -> Result<(), Failure> {
    let mismatch = format!("nothing was changed: the answer is not {word:?}");
    confirm(word, &format!("{word:?}"), what, "pass --yes", &mismatch, output).await
}

/// Requires the cluster's name, typed at a prompt or passed as a flag, because the command can lose
/// data. `what` describes the loss.
pub async fn confirm_cluster(
    target: &Target,
    cluster_id: &str,
    what: &str,
    confirmed: Option<&str>,
    output: &Output,
) -> Result<(), Failure> {
    let name = target.context.as_deref().unwrap_or(cluster_id);
    let is_match = |text: &str| text == name || text == cluster_id;
    let mismatch = |answer: &str| {
        Failure::usage(format!("nothing was done: {answer} is not the cluster's name"))
            .next(format!("this cluster is {name}: {}", target.describe()))
    };
    if let Some(confirmed) = confirmed {
        return if is_match(confirmed) { Ok(()) } else { Err(mismatch(confirmed)) };
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Failure::usage(what).next(format!("pass --yes-i-mean {name}")));
    }
    let answer = read_answer(&format!("{what}. Type {name} to continue:"), output).await?;
    if is_match(&answer) { Ok(()) } else { Err(mismatch(&answer)) }
}

async fn confirm(
    expected: &str,
    label: &str,
    what: &str,
    next: &str,
    mismatch: &str,
    output: &Output,
) -> Result<(), Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Failure::usage(what).next(next));
    }
    let answer = read_answer(&format!("{what}. Type {label} to continue:"), output).await?;
    match answer == expected {
        true => Ok(()),
        false => Err(Failure::usage(mismatch)),
    }
}

/// Prints a question and returns the line that the user types.
pub async fn read_answer(question: &str, output: &Output) -> Result<String, Failure> {
    output.note(question);
    // On a blocking thread, so that Ctrl-C still works.
    let line = || io::stdin().lock().lines().next().transpose();
    let answer = tokio::task::spawn_blocking(line).await;
    let answer = answer.map_err(|error| Failure::failed(format!("cannot prompt: {error}")))?;
    let answer = answer.map_err(|error| Failure::io("read", "standard input", &error))?;
    Ok(answer.unwrap_or_default().trim().to_owned())
}
