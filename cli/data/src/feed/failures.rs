//! Turns the errors of queues and subscriptions into failures.
//!
//! The usual hint for something missing, `coracle keyspace create`, would make their keyspaces with
//! the wrong entity rule. The client's messages name the right command.

use coracle_cli_base::failure::Failure;
use coracle_client::{Error, ErrorKind};

/// Like [`Failure::call`].
pub(super) fn call(what: String, error: &Error) -> Failure {
    without_keyspace_hint(Failure::call(what, error), error)
}

/// Like [`Failure::change`].
pub(super) fn change(what: String, error: &Error) -> Failure {
    without_keyspace_hint(Failure::change(what, error), error)
}

/// Returns a list, which is empty as long as its keyspace does not exist.
pub(super) fn list<T>(noun: &str, listed: Result<Vec<T>, Error>) -> Result<Vec<T>, Failure> {
    match listed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| Failure::call(format!("list the {noun}"), &error)),
    }
}

fn without_keyspace_hint(failure: Failure, error: &Error) -> Failure {
    match error.kind() {
        ErrorKind::NotFound => Failure { next: None, ..failure },
        _ => failure,
    }
}
