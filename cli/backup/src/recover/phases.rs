//! Takes all remaining nodes through one phase of a recovery, and shows what they wait for.

use std::time::Duration;

use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::survey::is_refusal;
use coracle_client::{Admin, Error, ErrorKind};
use coracle_proto::v1::{self, RecoveryPhase};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::survey::Survey;

/// The phases, in order.
pub(super) const ALL: [RecoveryPhase; 5] = [
    RecoveryPhase::Check,
    RecoveryPhase::ShutOut,
    RecoveryPhase::Form,
    RecoveryPhase::Record,
    RecoveryPhase::Finish,
];

/// Pause between two rounds of calls.
const PAUSE: Duration = Duration::from_millis(200);

/// Time for which calls may fail, as during a node's restart. Beyond it the command ends, and can
/// be repeated.
const FAILURE_TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the line that announces a phase.
pub(super) fn describe(phase: RecoveryPhase) -> &'static str {
    match phase {
        RecoveryPhase::Unspecified | RecoveryPhase::Check => "1/5 checking the plan",
        RecoveryPhase::ShutOut => "2/5 shutting out the lost nodes",
        RecoveryPhase::Form => "3/5 forming new groups from the survivors",
        RecoveryPhase::Record => "4/5 recording the new shard map",
        RecoveryPhase::Finish => "5/5 removing the old replicas",
    }
}

/// Returns once every node has completed the phase. Each round calls all nodes that have not,
/// because one may wait for another.
pub(super) async fn complete(
    admin: &Admin,
    survey: &Survey,
    plan: &v1::RecoveryPlan,
    phase: RecoveryPhase,
    output: &Output,
) -> Result<(), Failure> {
    complete_on(admin, survey, |_| true, plan, phase, output).await
}

/// Like [`complete`], for some of the nodes.
pub(super) async fn complete_on(
    admin: &Admin,
    survey: &Survey,
    is_meant: impl Fn(u64) -> bool,
    plan: &v1::RecoveryPlan,
    phase: RecoveryPhase,
    output: &Output,
) -> Result<(), Failure> {
    let request = v1::AdvanceRecoveryRequest { plan: Some(plan.clone()), phase: phase.into() };
    let mut pending: Vec<(u64, &str)> =
        survey.nodes.iter().map(|(id, node)| (*id, node.address.as_str())).collect();
    pending.retain(|(node, _)| is_meant(*node));
    let (mut progress, mut failing_since) = (output.progress(), None);
    loop {
        let calls = pending.iter().map(|(_, address)| admin.advance_recovery(address, &request));
        let answers = join_all(calls).await;
        if answers.iter().all(Result::is_ok) {
            failing_since = None;
        }
        let mut obstacle = None;
        for ((node, address), answer) in std::mem::take(&mut pending).into_iter().zip(answers) {
            let why = match answer {
                Ok(answer) if answer.done => continue,
                Ok(answer) => answer.waits_for,
                Err(error) => {
                    let since: Instant = *failing_since.get_or_insert_with(Instant::now);
                    if is_final(&error) || since.elapsed() >= FAILURE_TIME_MAX {
                        return Err(failure(node, phase, &error));
                    }
                    error.to_string()
                }
            };
            obstacle.get_or_insert_with(|| printable(&format!("waiting for n{node}: {why}")));
            pending.push((node, address));
        }
        let Some(obstacle) = obstacle else { return Ok(()) };
        progress.update(|| obstacle);
        sleep(PAUSE).await;
    }
}

/// Returns whether the node refuses, so that waiting cannot help.
fn is_final(error: &Error) -> bool {
    use ErrorKind::{Conflict, InvalidArgument, Unsupported};
    is_refusal(error) || matches!(error.kind(), Conflict | InvalidArgument | Unsupported)
}

fn failure(node: u64, phase: RecoveryPhase, error: &Error) -> Failure {
    let failure = Failure::call(format!("recover on n{node}"), error);
    failure.next(match phase {
        RecoveryPhase::Check => "this command has changed nothing; see docs/disaster.md",
        _ => "the recovery is unfinished: remove the cause, and run the same command again",
    })
}
