//! Waits for background work in the cluster by polling across elections and restarts. Ending the
//! wait does not affect the work.

use std::time::{Duration, Instant};

use coracle_client::admin::{ClusterOperation, OperationId, OperationState};
use coracle_client::{Client, Error};

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output::Output;

use crate::progress::progress;
use crate::world::now_ms;

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum polling interval while the cluster is unreachable during a restart or election. A longer
/// one would keep the user waiting after recovery.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Time for which a command waits for nodes that have just started, unless `--timeout` sets another.
const HEARING_TIME: Duration = Duration::from_secs(15);

/// The result of one poll.
pub enum WaitState<T> {
    /// Finished, with the awaited value.
    Done(T),
    /// Still in progress, with a progress message.
    Pending(String),
}

/// Messages for a wait that times out or is interrupted.
pub struct WaitMessages {
    /// The subject of the wait, such as `operation 7`.
    pub what: String,
    /// Hint on how to resume waiting and how to cancel the work.
    pub hint: String,
}

impl WaitMessages {
    /// Returns the messages for an operation or job.
    pub fn of_operation(id: OperationId) -> WaitMessages {
        WaitMessages {
            what: format!("operation {id}"),
            hint: format!(
                "follow it with coracle operation watch {id}, or stop it with coracle operation \
                 cancel {id}"
            ),
        }
    }
}

/// Returns the operation or job that a query found, or the error for one that found none.
pub fn found<T>(id: OperationId, queried: Result<Option<T>, Error>) -> Result<T, Failure> {
    let queried = queried.map_err(|error| Failure::call(format!("query operation {id}"), &error));
    queried?.ok_or_else(|| {
        Failure::failed(format!("there is no operation {id}"))
            .next("coracle operation ls lists recent operations")
    })
}

/// Polls until the work is done. Retries while the cluster is unreachable.
pub async fn until<T>(
    messages: &WaitMessages,
    global: &Global,
    output: &Output,
    mut poll: impl AsyncFnMut() -> Result<WaitState<T>, Failure>,
) -> Result<T, Failure> {
    let deadline = global.timeout.map(|timeout| Instant::now() + timeout);
    let mut progress = output.progress();
    let mut pause = POLL_INTERVAL;
    // Use one listener for the whole wait so that no Ctrl-C is lost between polls.
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    loop {
        let polled = tokio::select! {
            polled = poll() => polled,
            _ = &mut interrupt => return Err(detached(messages)),
        };
        let text = match polled {
            Ok(WaitState::Done(value)) => return Ok(value),
            Ok(WaitState::Pending(text)) => {
                pause = POLL_INTERVAL;
                text
            }
            Err(failure) if failure.exit == Exit::Unreachable => {
                pause = (pause * 2).min(POLL_INTERVAL_MAX);
                failure.what
            }
            Err(failure) => return Err(failure),
        };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let what = format!("{} is not done yet: {text}", messages.what);
            let next = format!("it continues in the background; {}", messages.hint);
            return Err(Failure::new(Exit::Unhealthy, what).next(next));
        }
        progress.update(|| format!("{}: {text}", messages.what));
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = &mut interrupt => return Err(detached(messages)),
        }
    }
}

/// Repeats a check that the cluster's state refuses, because the controller may not have heard a node
/// that has just started. Returns the last refusal if it lasts.
pub async fn until_heard<T, F: Future<Output = Result<T, Failure>>>(
    global: &Global,
    output: &Output,
    mut check: impl FnMut() -> F,
) -> Result<T, Failure> {
    let deadline = tokio::time::Instant::now() + global.timeout.unwrap_or(HEARING_TIME);
    let mut progress = output.progress();
    loop {
        match check().await {
            Err(failure)
                if failure.exit == Exit::Precondition && tokio::time::Instant::now() < deadline =>
            {
                progress
                    .update(|| format!("waiting for nodes that are starting: {}", failure.what));
            }
            result => return result,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn detached(messages: &WaitMessages) -> Failure {
    let what = format!("detached: {} continues in the background", messages.what);
    Failure::new(Exit::Interrupted, what).next(messages.hint.clone())
}

/// Waits for an operation to end, and fails if it did not complete. Calls `seen` whenever the
/// operation changes.
pub async fn operation(
    client: &Client,
    id: OperationId,
    global: &Global,
    output: &Output,
    mut on_change: impl FnMut(&ClusterOperation) -> Result<(), Failure>,
) -> Result<ClusterOperation, Failure> {
    let messages = WaitMessages::of_operation(id);
    let admin = client.admin();
    let mut last: Option<ClusterOperation> = None;
    let ended = until(&messages, global, output, async || {
        let current = found(id, admin.operation(id).await)?;
        if last.as_ref() != Some(&current) {
            on_change(&current)?;
            last = Some(current.clone());
        }
        match current.has_ended() {
            true => Ok(WaitState::Done(current)),
            false => Ok(WaitState::Pending(progress(&current, now_ms()))),
        }
    })
    .await?;
    match ended.state {
        OperationState::Done => Ok(ended),
        state => {
            let reason = match ended.message.as_str() {
                "" => String::new(),
                message => format!(": {message}"),
            };
            let failure = Failure::failed(format!("operation {id} is {state}{reason}"));
            Err(failure.next("completed moves are kept; coracle rebalance plan shows the rest"))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use coracle_client::ShardId;
    use coracle_client::admin::SplitAt;
    use coracle_client::testing::FakeCluster;

    use super::*;
    use crate::args::Cli;

    fn global(more: &[&str]) -> (Global, Output) {
        let cli = Cli::try_parse_from([&["coracle", "status"], more].concat()).unwrap();
        let output = Output::new(&cli.global);
        (cli.global, output)
    }

    fn messages() -> WaitMessages {
        WaitMessages { what: "it".to_owned(), hint: "come back".to_owned() }
    }

    #[tokio::test]
    async fn wait_retries_only_when_unreachable() {
        let (global, output) = global(&[]);
        let (mut polls, messages) = (0, messages());
        let found = until(&messages, &global, &output, async || {
            polls += 1;
            match polls {
                1 => Err(Failure::new(Exit::Unreachable, "no node responds")),
                2 => Ok(WaitState::Pending("half".to_owned())),
                _ => Ok(WaitState::Done(polls)),
            }
        });
        assert_eq!(found.await, Ok(3));
        let denied = async || Err::<WaitState<()>, _>(Failure::new(Exit::Denied, "no"));
        let failed = until(&messages, &global, &output, denied).await.unwrap_err();
        assert_eq!(failed.exit, Exit::Denied);
    }

    #[tokio::test]
    async fn timeout_explains_how_to_resume_waiting() {
        let (global, output) = global(&["--timeout", "1ms"]);
        let poll = async || {
            tokio::time::sleep(Duration::from_millis(2)).await;
            Ok(WaitState::<()>::Pending("half".to_owned()))
        };
        let timed_out = until(&messages(), &global, &output, poll).await.unwrap_err();
        assert_eq!(timed_out.exit, Exit::Unhealthy);
        assert!(timed_out.what.contains("half") && timed_out.next.unwrap().contains("come back"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_repeated_until_new_nodes_are_heard() {
        let (global, output) = global(&[]);
        for (exit, refusals, passes) in [
            (Exit::Precondition, 9, true),
            (Exit::Precondition, 99, false),
            (Exit::Usage, 1, false),
        ] {
            let mut left = 0..refusals;
            let check =
                || std::future::ready(left.next().map_or(Ok(()), |_| Err(Failure::new(exit, ""))));
            assert_eq!(until_heard(&global, &output, check).await.is_ok(), passes, "{refusals}");
        }
    }

    #[tokio::test]
    async fn operation_is_reported_once_and_unknown_id_fails() {
        let (global, output) = global(&[]);
        let cluster = FakeCluster::start();
        let client = cluster.client().await;
        let admin = client.admin();
        let begun = admin.split_shard(ShardId(1), SplitAt::Size, false).await.unwrap();
        let split = begun.operation.unwrap();
        let mut seen = Vec::new();
        let ended = operation(&client, split.id, &global, &output, |it| {
            seen.push(it.state);
            Ok(())
        });
        assert_eq!(ended.await.unwrap(), split);
        assert_eq!(seen, [OperationState::Done]);
        let none = operation(&client, OperationId(9), &global, &output, |_| Ok(())).await;
        assert!(none.unwrap_err().what.contains("no operation 9"));
    }
}
