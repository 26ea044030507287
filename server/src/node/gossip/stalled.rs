//! Tracks shards that have pending entries but commit nothing. Leaders report them with every
//! heartbeat, so that a replica on a nearly full disk resumes accepting entries.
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
    led: Vec<u64>,
    /// Stalled shards of other leaders, with the time of the last report.
    reported: BTreeMap<ShardId, Instant>,
}

impl StalledShards {
    /// Returns the stalled shards that this node leads. `waiting` yields the commit index of each
    /// shard with pending entries.
    pub(super) fn led(
        &mut self,
        now: Instant,
        waiting: impl FnOnce() -> BTreeMap<ShardId, u64>,
    ) -> Vec<u64> {
        if self.last_check.as_ref().is_none_or(|(at, _)| now - *at >= CHECK_INTERVAL) {
            let waiting = waiting();
            let before = self.last_check.take().map(|(_, before)| before).unwrap_or_default();
            let stalls =
                |(shard, committed): &(&ShardId, &u64)| before.get(shard) == Some(committed);
            self.led = waiting.iter().filter(stalls).map(|(shard, _)| shard.0).collect();
            self.last_check = Some((now, waiting));
        }
        self.led.clone()
    }

    /// Records a leader's report of stalled shards.
    pub(super) fn record(&mut self, now: Instant, shards: &[u64]) {
        self.reported.extend(shards.iter().map(|shard| (ShardId(*shard), now)));
    }

    /// Returns whether `shard` was recently reported as stalled.
    pub(super) fn stalls(&mut self, now: Instant, shard: ShardId) -> bool {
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
        let mut led = |ms: u64, waiting: &[(u64, u64)]| {
            let waiting = waiting.iter().map(|(shard, committed)| (ShardId(*shard), *committed));
            stalled.led(began + Duration::from_millis(ms), || waiting.collect())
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
        assert!(stalled.stalls(before, ShardId(4)) && !stalled.stalls(before, ShardId(5)));
        assert!(!stalled.stalls(began + REPORT_TTL, ShardId(4)));
    }
}
