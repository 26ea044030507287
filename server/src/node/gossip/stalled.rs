//! Tracks shards that have pending entries but commit nothing. Leaders report them with every
//! heartbeat, so that a replica on a critically full disk resumes accepting entries.
//!
//! A lagging replica cannot determine this itself. The other voters' nodes may be up and have
//! space, yet have lost their replica or be partitioned from the leader only.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::shard_map::ShardId;
use tokio::time::Instant;

/// Interval between checks of the shards that this node leads. A shard that commits nothing between
/// two checks is stalled.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Lifetime of a leader's report: several heartbeats.
const REPORT_TTL: Duration = Duration::from_secs(3);

/// Stalled shards, detected locally or reported by other leaders.
#[derive(Debug, Default)]
pub(super) struct StalledShards {
    /// Time of the last check, and the commit index of each shard that had pending entries.
    last_check: Option<(Instant, BTreeMap<ShardId, u64>)>,
    /// Stalled shards that this node leads.
    local: Vec<u64>,
    /// Stalled shards of other leaders, with the time of the last report.
    reported: BTreeMap<ShardId, Instant>,
}

impl StalledShards {
    /// Returns the stalled shards that this node leads. `pending` yields the commit index of each
    /// shard with pending entries.
    pub(super) fn local(
        &mut self,
        now: Instant,
        pending: impl FnOnce() -> BTreeMap<ShardId, u64>,
    ) -> Vec<u64> {
        if self.last_check.as_ref().is_none_or(|(at, _)| now - *at >= CHECK_INTERVAL) {
            let pending = pending();
            let before = self.last_check.take().map(|(_, before)| before).unwrap_or_default();
            let is_stalled =
                |(shard, committed): &(&ShardId, &u64)| before.get(shard) == Some(committed);
            self.local = pending.iter().filter(is_stalled).map(|(shard, _)| shard.0).collect();
            self.last_check = Some((now, pending));
        }
        self.local.clone()
    }

    /// Records a leader's report of stalled shards.
    pub(super) fn record(&mut self, now: Instant, shards: &[u64]) {
        self.reported.extend(shards.iter().map(|shard| (ShardId(*shard), now)));
    }

    /// Returns whether `shard` was recently reported as stalled.
    pub(super) fn is_reported(&mut self, now: Instant, shard: ShardId) -> bool {
        self.reported.retain(|_, at| now - *at < REPORT_TTL);
        self.reported.contains_key(&shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_stalls_where_entries_wait_and_nothing_is_committed() {
        let (mut stalled, began) = (StalledShards::default(), Instant::now());
        let mut led = |ms: u64, pending: &[(u64, u64)]| {
            let pending = pending.iter().map(|(shard, committed)| (ShardId(*shard), *committed));
            stalled.local(began + Duration::from_millis(ms), || pending.collect())
        };
        assert_eq!(led(0, &[(1, 7), (2, 7), (3, 7)]), [0; 0]);
        assert_eq!(led(999, &[(1, 7), (2, 7), (3, 7)]), [0; 0], "the result is cached");
        // s2 makes progress and s3 is idle.
        assert_eq!(led(1_000, &[(1, 7), (2, 8)]), [1]);
        assert_eq!(led(2_000, &[(2, 9)]), [0; 0]);
    }

    #[test]
    fn stall_report_expires() {
        let (mut stalled, began) = (StalledShards::default(), Instant::now());
        stalled.record(began, &[4]);
        let before = began + REPORT_TTL - Duration::from_millis(1);
        assert!(
            stalled.is_reported(before, ShardId(4)) && !stalled.is_reported(before, ShardId(5))
        );
        assert!(!stalled.is_reported(began + REPORT_TTL, ShardId(4)));
    }
}
