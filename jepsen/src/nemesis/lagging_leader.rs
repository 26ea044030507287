//! Stresses a new leader's first moments: it takes over within milliseconds, has lagged the most,
//! and its clock is behind its predecessor's.

use std::time::Duration;

use coracle_jepsen_check::situation::Situation;
use coracle_raft::types::{NodeId, ShardId};
use tokio::time::Instant;

use super::{Fault, Injector};

/// Maximum clock lag; below the offset that nodes detect.
const CLOCK_LAG_MS_MAX: u64 = 450;
/// Transfer timeout; a transfer waits for the target to catch up.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl Injector<'_> {
    /// Makes a follower's log and clock lag while clients write and read at future versions. Then
    /// transfers leadership to it, and immediately onward.
    pub(super) async fn transfer_to_lagging_follower(&self, end: Instant) {
        let shard = 1 + self.below(4);
        let Some(leader) = self.monitor.borrow().leader(shard) else { return };
        let voters = self.other_voters(leader, shard);
        if voters.is_empty() {
            return;
        }
        let successor = voters[self.below(voters.len() as u64) as usize];
        let (from, to) = (self.cluster.name(leader), self.cluster.name(successor));
        self.count("transfer to a lagging follower");
        // Leave a clock alone if it is already wrong.
        let is_accurate =
            self.cluster.clock(successor).error_ms().unsigned_abs() <= CLOCK_LAG_MS_MAX / 2;
        if self.mix.has(Fault::Clocks) && is_accurate {
            let lag_ms = 1 + self.below(CLOCK_LAG_MS_MAX / 2) as i64;
            self.trace.event(format_args!("the clock of {to} goes back by {lag_ms} ms"));
            self.cluster.clock(successor).jump(-lag_ms);
        }
        self.trace.event(format_args!("{to} lags behind {from}"));
        self.cluster.net.slow(&from, &to, 20);
        self.pause(50, 600, end).await;
        self.cluster.net.slow(&from, &to, 1);
        for (at, to) in [(leader, Some(successor)), (successor, None)] {
            let id = |at: usize| Some(NodeId(self.cluster.node(at)?.status().node?.id));
            let host = self.cluster.node(at).and_then(|node| node.host());
            let Some(group) = host.and_then(|host| host.group(ShardId(shard))) else { return };
            let to = to.and_then(id);
            self.trace.event(format_args!(
                "n{} transfers leadership of {} to {to:?}",
                at + 1,
                group.shard()
            ));
            let deadline = Instant::now() + TRANSFER_TIMEOUT;
            let result =
                tokio::time::timeout_at(deadline, group.transfer_leadership(to, deadline)).await;
            if !matches!(result, Ok(Ok(_))) {
                return;
            }
            self.pause(0, 30, end).await;
        }
        self.cluster.failpoints.coverage.record(Situation::LedForAMoment);
    }
}
