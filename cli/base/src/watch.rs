//! Implements `--watch`, which reruns a command periodically.

use std::time::Duration;

use crate::failure::{Exit, Failure};
use crate::output::Output;

/// Refresh interval. Responsive enough for a user, and a negligible load on the nodes.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs a command once, or repeatedly until Ctrl-C. Cluster problems are displayed but do not end
/// the watch, since they are the reason for watching.
pub async fn show(
    watch: bool,
    output: &Output,
    command: impl AsyncFn() -> Result<(), Failure>,
) -> Result<(), Failure> {
    match watch {
        true => repeat(INTERVAL, output, command).await,
        false => command().await,
    }
}

async fn repeat(
    pause: Duration,
    output: &Output,
    command: impl AsyncFn() -> Result<(), Failure>,
) -> Result<(), Failure> {
    loop {
        output.clear_screen();
        match command().await {
            Err(failure) if is_transient(failure.exit) => {
                // Clear the previous output even if the command printed nothing.
                output.data(b"")?;
                output.flush()?;
                output.failure(&failure);
            }
            result => result?,
        }
        output.flush()?;
        tokio::time::sleep(pause).await;
    }
}

fn is_transient(exit: Exit) -> bool {
    matches!(exit, Exit::Unhealthy | Exit::Unreachable | Exit::Overloaded)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::args::Global;

    #[tokio::test]
    async fn watch_survives_cluster_errors_but_not_usage_errors() {
        let output = Output::new(&Global::default());
        let rounds = Cell::new(0);
        let command = async || {
            rounds.set(rounds.get() + 1);
            match rounds.get() {
                1 => Ok(()),
                2 => Err(Failure::new(Exit::Unhealthy, "a shard has no quorum")),
                3 => Err(Failure::new(Exit::Unreachable, "no node answers")),
                _ => Err(Failure::usage("no such context")),
            }
        };
        let ended = repeat(Duration::ZERO, &output, &command).await;
        assert_eq!((ended, rounds.get()), (Err(Failure::usage("no such context")), 4));
        rounds.set(1);
        let ended =
            show(false, &output, &command).await.expect_err("a single run returns its error");
        assert_eq!((ended.exit, rounds.get()), (Exit::Unhealthy, 2));
    }
}
