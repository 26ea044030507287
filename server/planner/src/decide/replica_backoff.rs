//! Times out joining replicas and backs off from nodes where they failed.
//!
//! The state is in memory. A new controller starts afresh, which only costs time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// Time for which a reachable node may refuse to create a replica.
const REFUSED_MAX: Duration = Duration::from_secs(30);
/// Time without progress after which a joining replica stops counting against the concurrency
/// limit.
const STALLED_AFTER: Duration = Duration::from_secs(60);
/// Time for which a snapshot may stand still before its joining replica is abandoned. A replica
/// that sets no record, of snapshot bytes or of lag, gets its copy time at the minimum rate on top:
/// its snapshot may wait for others, or begin anew under another leader.
const STUCK_MIN: Duration = Duration::from_secs(3_600);
const BYTES_PER_SECOND_MIN: u64 = 2 << 20;
/// Initial backoff for a shard and node after a failure; doubles each time.
const BACKOFF_MIN: Duration = Duration::from_secs(30);
/// Maximum backoff. Failures are forgotten this long after their backoff ends.
const BACKOFF_MAX: Duration = Duration::from_secs(1_800);
/// Number of shards in backoff on a node at which all shards avoid it.
const NODE_FAILURES: usize = 2;

/// Targets that get no new replicas for now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Avoided {
    /// Nodes that every shard avoids.
    pub nodes: BTreeSet<u64>,
    /// Avoided (shard, node) pairs.
    pub targets: BTreeSet<(u64, u64)>,
}

/// Progress of joining replicas, and backoff of failed targets.
#[derive(Debug, Default)]
pub struct ReplicaBackoff {
    joining: BTreeMap<u64, JoinProgress>,
    /// By shard and node.
    failed: BTreeMap<(u64, u64), TargetBackoff>,
}

#[derive(Debug)]
struct JoinProgress {
    /// Last known size of the shard.
    bytes: u64,
    progress_at: Instant,
    matched: u64,
    /// Lowest lag so far, in entries.
    lag_min: u64,
    /// Latest and highest bytes of its snapshot; 0 until a leader reports some.
    snapshot_bytes: u64,
    snapshot_bytes_max: u64,
    /// Time of the creation, of the most snapshot bytes or of the lowest lag. Under writes,
    /// `matched` also rises on a replica that never catches up or is never promoted.
    gained_at: Instant,
    refused_since: Option<Instant>,
}

#[derive(Debug)]
struct TargetBackoff {
    failures: u32,
    until: Instant,
}

impl ReplicaBackoff {
    /// Tracks exactly these joining replicas, given with their shard sizes.
    pub fn track(&mut self, now: Instant, joining: &BTreeMap<u64, u64>) {
        self.joining.retain(|replica, _| joining.contains_key(replica));
        for (replica, bytes) in joining {
            let new = || JoinProgress {
                bytes: 0,
                progress_at: now,
                matched: 0,
                lag_min: u64::MAX,
                snapshot_bytes: 0,
                snapshot_bytes_max: 0,
                gained_at: now,
                refused_since: None,
            };
            self.joining.entry(*replica).or_insert_with(new).bytes = *bytes;
        }
        self.failed.retain(|_, failed| now < failed.until + BACKOFF_MAX);
    }

    /// Notes a replica's matched log index and its lag in entries.
    pub fn note_matched(&mut self, now: Instant, replica: u64, matched: u64, lag: u64) {
        let Some(joining) = self.joining.get_mut(&replica) else { return };
        if joining.matched < matched {
            (joining.progress_at, joining.matched, joining.refused_since) = (now, matched, None);
        }
        if lag < joining.lag_min {
            (joining.gained_at, joining.lag_min) = (now, lag);
        }
    }

    /// Notes the bytes of its snapshot that a replica has. They fall when a pass finds that files
    /// were replaced, and are 0 without a transfer.
    pub fn note_snapshot(&mut self, now: Instant, replica: u64, bytes: u64) {
        let Some(joining) = self.joining.get_mut(&replica) else { return };
        if bytes > 0 && bytes != joining.snapshot_bytes {
            (joining.progress_at, joining.snapshot_bytes) = (now, bytes);
            joining.refused_since = None;
        }
        if bytes > joining.snapshot_bytes_max {
            (joining.gained_at, joining.snapshot_bytes_max) = (now, bytes);
        }
    }

    /// Notes the result of a create command.
    pub fn note_create(&mut self, now: Instant, replica: u64, refused: bool) {
        let Some(joining) = self.joining.get_mut(&replica) else { return };
        match refused {
            true => drop(joining.refused_since.get_or_insert(now)),
            false => {
                (joining.progress_at, joining.gained_at, joining.refused_since) = (now, now, None)
            }
        }
    }

    /// Returns the replicas to abandon.
    pub fn stuck(&self, now: Instant) -> BTreeSet<u64> {
        self.joining_where(|joining| {
            let copying = Duration::from_secs(joining.bytes / BYTES_PER_SECOND_MIN);
            now.duration_since(joining.gained_at) >= STUCK_MIN + copying
                || joining.snapshot_bytes > 0
                    && now.duration_since(joining.progress_at) >= STUCK_MIN
                || joining
                    .refused_since
                    .is_some_and(|since| now.duration_since(since) >= REFUSED_MAX)
        })
    }

    /// Returns the replicas that no longer count against the concurrency limit.
    pub fn stalled(&self, now: Instant) -> BTreeSet<u64> {
        self.joining_where(|joining| now.duration_since(joining.progress_at) >= STALLED_AFTER)
    }

    fn joining_where(&self, predicate: impl Fn(&JoinProgress) -> bool) -> BTreeSet<u64> {
        let found = self.joining.iter().filter(|(_, joining)| predicate(joining));
        found.map(|(replica, _)| *replica).collect()
    }

    /// Notes that a replica was abandoned. If it was `lost` rather than stuck, the first failure
    /// has no backoff.
    pub fn note_abandoned(&mut self, now: Instant, shard: u64, node: u64, lost: bool) {
        let new = TargetBackoff { failures: 0, until: now };
        let failed = self.failed.entry((shard, node)).or_insert(new);
        let doublings = if lost { failed.failures.checked_sub(1) } else { Some(failed.failures) };
        failed.failures += 1;
        let wait = doublings.map(|times| BACKOFF_MIN.saturating_mul(1 << times.min(10)));
        failed.until = now + wait.unwrap_or_default().min(BACKOFF_MAX);
    }

    /// Returns the targets in backoff.
    pub fn avoided(&self, now: Instant) -> Avoided {
        let failed = self.failed.iter().filter(|(_, failed)| now < failed.until);
        let targets: BTreeSet<(u64, u64)> = failed.map(|(target, _)| *target).collect();
        let mut shards: BTreeMap<u64, usize> = BTreeMap::new();
        targets.iter().for_each(|(_, node)| *shards.entry(*node).or_default() += 1);
        let nodes = shards.into_iter().filter(|(_, shards)| *shards >= NODE_FAILURES);
        Avoided { nodes: nodes.map(|(node, _)| node).collect(), targets }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    fn set(replicas: &[u64]) -> BTreeSet<u64> {
        replicas.iter().copied().collect()
    }

    /// Replicas of small shards.
    fn small(replicas: &[u64]) -> BTreeMap<u64, u64> {
        replicas.iter().map(|replica| (*replica, 0)).collect()
    }

    #[test]
    fn timeout_grows_with_shard_size() {
        let (mut backoff, start) = (ReplicaBackoff::default(), Instant::now());
        backoff.track(start, &BTreeMap::from([(1, 0), (2, 64 << 30)]));
        assert_eq!(backoff.stuck(at(start, 3_600)), set(&[1]));
        assert_eq!(backoff.stuck(at(start, 36_000)), set(&[1]));
        assert_eq!(backoff.stuck(at(start, 37_000)), set(&[1, 2]));
    }

    #[test]
    fn refused_replica_times_out_and_progressing_one_does_not() {
        let (mut backoff, start) = (ReplicaBackoff::default(), Instant::now());
        backoff.track(start, &small(&[1, 2, 3]));
        for second in (0..5_000).step_by(10) {
            let now = at(start, second);
            backoff.track(now, &small(&[1, 2, 3]));
            backoff.note_create(now, 1, true);
            backoff.note_matched(now, 2, second, 5_000 - second);
            let (stuck, stalled) = (backoff.stuck(now), backoff.stalled(now));
            assert_eq!(stuck.contains(&1), second >= 30, "{second}");
            assert_eq!(stalled.contains(&3), second >= 60, "{second}");
            assert_eq!(stuck.contains(&3), second >= 3_600, "{second}");
            assert!(!stuck.contains(&2) && !stalled.contains(&2), "{second}");
        }
        let now = at(start, 5_000);
        backoff.note_create(now, 1, false);
        assert_eq!(backoff.stuck(now), set(&[3]), "replica 1 was finally created");
        backoff.track(now, &small(&[2]));
        assert_eq!(backoff.stuck(now), set(&[]));
    }

    #[test]
    fn replica_that_advances_without_gaining_times_out() {
        let (mut backoff, start) = (ReplicaBackoff::default(), Instant::now());
        backoff.track(start, &small(&[1, 2]));
        for second in (0..5_000).step_by(10) {
            let now = at(start, second);
            // Replica 1 is slower than the writes. The group refuses to promote replica 2.
            backoff.note_matched(now, 1, second, 2_000 + second);
            backoff.note_matched(now, 2, second, 0);
            let stuck = if second >= 3_600 { set(&[1, 2]) } else { set(&[]) };
            assert_eq!(backoff.stuck(now), stuck, "{second}");
            assert_eq!(backoff.stalled(now), set(&[]), "both use resources");
        }
    }

    #[test]
    fn a_snapshot_is_judged_by_its_progress() {
        let (mut backoff, start) = (ReplicaBackoff::default(), Instant::now());
        // The copy time is 8,192 s.
        backoff.track(start, &[1, 2, 3].map(|replica| (replica, 16 << 30)).into());
        for second in (0..20_000).step_by(10) {
            let now = at(start, second);
            // Replica 1 is slow, replica 2 stands still, and replica 3 begins again and again.
            backoff.note_snapshot(now, 1, 1 + second);
            backoff.note_snapshot(now, 2, 1);
            backoff.note_snapshot(now, 3, 1 + second % 20);
            let stuck = [1, 2, 3].map(|replica| backoff.stuck(now).contains(&replica));
            assert_eq!(stuck, [false, second >= 3_600, second >= 11_802], "{second}");
            assert!(backoff.stalled(now).is_subset(&set(&[2])), "{second}");
        }
    }

    #[test]
    fn backoff_grows_per_target() {
        let (mut backoff, start) = (ReplicaBackoff::default(), Instant::now());
        backoff.note_abandoned(start, 7, 4, false);
        assert_eq!(backoff.avoided(at(start, 29)).targets, [(7, 4)].into());
        assert_eq!(backoff.avoided(at(start, 29)).nodes, set(&[]));
        assert_eq!(backoff.avoided(at(start, 30)), Avoided::default());
        backoff.note_abandoned(at(start, 100), 7, 4, false);
        assert_eq!(backoff.avoided(at(start, 159)).targets.len(), 1);
        assert_eq!(backoff.avoided(at(start, 160)), Avoided::default());
        backoff.note_abandoned(at(start, 200), 8, 4, false);
        backoff.note_abandoned(at(start, 201), 9, 4, false);
        assert_eq!(backoff.avoided(at(start, 202)).nodes, set(&[4]), "n4 failed two shards");
        for time in 0..40 {
            backoff.note_abandoned(at(start, 300 + time), 7, 4, false);
        }
        assert_eq!(backoff.avoided(at(start, 340 + 1_800)), Avoided::default(), "capped");
        backoff.track(at(start, 10_000), &small(&[]));
        backoff.note_abandoned(at(start, 10_000), 7, 4, false);
        assert_eq!(backoff.avoided(at(start, 10_030)), Avoided::default(), "long forgotten");
    }

    #[test]
    fn lost_replica_backs_off_from_the_second_failure() {
        let (mut backoff, start) = (ReplicaBackoff::default(), Instant::now());
        backoff.note_abandoned(start, 7, 4, true);
        assert_eq!(backoff.avoided(start), Avoided::default());
        backoff.note_abandoned(at(start, 60), 7, 4, true);
        assert_eq!(backoff.avoided(at(start, 61)).targets, [(7, 4)].into());
        assert_eq!(backoff.avoided(at(start, 90)), Avoided::default());
    }
}
