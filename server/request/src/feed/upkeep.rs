//! Starts the change logs of the shards that this node leads, and fixes the versions that polls ask
//! for. The same round finds entity locks, transaction records and indexes that need a task, so that
//! those cost an idle node no timer.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join, join_all};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::leader::Leader;
use super::peers::FeedPeers;
use crate::commit::Commits;
use crate::index::Backfills;

/// Interval for looking for shards without a change log. Their writes until then are not logged.
const INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for starting a log, so that a shard without a quorum does not block the others.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until `stop`.
pub fn run(
    peers: Arc<FeedPeers>,
    commits: Arc<Commits>,
    backfills: Arc<Backfills>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let leader = &peers.leader;
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = join(start_logs(leader, &commits, &backfills), leader.fixer.run()) => {}
        }
    })
}

async fn start_logs(leader: &Leader, commits: &Commits, backfills: &Arc<Backfills>) {
    loop {
        let groups = leader.router.led_groups();
        commits.tend_locks(&groups);
        backfills.tend(&groups);
        if leader.check_enabled().is_ok() {
            let deadline = Instant::now() + leader.router.timing().stretch(START_TIMEOUT, 2);
            let mut starts = Vec::new();
            for group in &groups {
                if group.change_log_from().is_none() {
                    starts.push(leader.start_log(group, deadline));
                }
            }
            // The next round checks again, whatever the outcome.
            let all_started = join_all(starts).await.iter().all(Result::is_ok);
            let started = all_started.then_some(()).ok_or("a shard that it leads commits nothing");
            leader.router.metrics().rounds.record("start a change log", &started);
        }
        // A removed replica closes its store only once nothing refers to it.
        drop(groups);
        leader.router.parts.host.next_round(INTERVAL).await;
    }
}
