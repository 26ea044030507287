//! Decides whether this node is cut off from leaders, so that its watches should go elsewhere.
//!
//! A shard that is down for all nodes is no reason: its watches would wait on any node, and a
//! client that resumes without arcs would need the other shards' history for the whole outage. So a
//! node counts as cut off only in two cases:
//!
//! - Another node reaches a leader that this one does not. A *probe* asks the shard's voters.
//! - It reaches no leader of the ring. If the same holds for all nodes, no shard moves on, and
//!   `holds` keeps the history from which the watches resume.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardId;
use tokio::time::Instant;

/// Time for which one of the two cases must last: several elections.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);
/// Time without a leader before a shard's first probe, and between any two probes of a node.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The shards whose leaders this node does not reach.
#[derive(Default)]
pub(super) struct Reach {
    lost: BTreeMap<ShardId, Lost>,
    is_probing: bool,
    /// Time by which the elections of distant nodes take longer.
    allowance: Duration,
}

struct Lost {
    since: Instant,
    /// The end of the last probe, or `since`.
    probed_at: Instant,
    /// The first and the last time at which a probe found a leader, if the last one did.
    witnessed: Option<(Instant, Instant)>,
}

impl Reach {
    pub(super) fn new(allowance: Duration) -> Reach {
        Reach { allowance, ..Reach::default() }
    }

    /// Records that an attempt found no leader of a shard.
    pub(super) fn miss(&mut self, shard: ShardId, now: Instant) {
        self.lost.entry(shard).or_insert(Lost { since: now, probed_at: now, witnessed: None });
    }

    /// Records an answer of a shard's leader.
    pub(super) fn hit(&mut self, shard: ShardId) {
        self.lost.remove(&shard);
    }

    pub(super) fn is_lost(&self, shard: ShardId) -> bool {
        self.lost.contains_key(&shard)
    }

    pub(super) fn lost(&self) -> impl Iterator<Item = ShardId> {
        self.lost.keys().copied()
    }

    /// Forgets the shards that are no longer polled.
    pub(super) fn retain(&mut self, is_polled: impl Fn(ShardId) -> bool) {
        self.lost.retain(|shard, _| is_polled(*shard));
    }

    /// Returns the shard to probe now, if any. One with a witness comes first, others take turns.
    pub(super) fn start_probe(&mut self, now: Instant) -> Option<ShardId> {
        let last = self.lost.values().map(|lost| lost.probed_at).max()?;
        if self.is_probing || now < last + PROBE_INTERVAL {
            return None;
        }
        self.is_probing = true;
        let next = self.lost.iter().min_by_key(|(_, it)| (it.witnessed.is_none(), it.probed_at));
        next.map(|(shard, _)| *shard)
    }

    /// Records whether a probe found another node that reaches the shard's leader.
    pub(super) fn end_probe(&mut self, shard: ShardId, has_leader: bool, now: Instant) {
        self.is_probing = false;
        if let Some(lost) = self.lost.get_mut(&shard) {
            let first = lost.witnessed.map_or(now, |(first, _)| first);
            (lost.probed_at, lost.witnessed) = (now, has_leader.then_some((first, now)));
        }
    }

    /// Returns a shard that this node is cut off from. `shards` is the number of the ring's shards.
    pub(super) fn cut_off_from(&self, shards: usize, now: Instant) -> Option<ShardId> {
        let after = CUT_OFF_AFTER + self.allowance;
        let is_long = |lost: &&Lost| now >= lost.since + after;
        let is_isolated = self.lost.values().filter(is_long).count() == shards;
        // One probe is not enough: at the end of an outage, some node hears of the leader first.
        let is_witnessed =
            |lost: &Lost| lost.witnessed.is_some_and(|(first, last)| last >= first + after);
        let found = self.lost.iter().find(|(_, lost)| is_isolated || is_witnessed(lost));
        found.map(|(shard, _)| *shard)
    }
}

/// Returns whether a poll's error says that it found no leader. Other errors are those of a leader
/// that is slow or busy, which it is for every node.
pub(super) fn is_miss(fault: &Fault) -> bool {
    use Reason::{Draining, NoQuorum, NotLeader, Unreachable};
    matches!(fault.reason, Draining | NoQuorum | NotLeader | Unreachable)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ShardId = ShardId(1);
    const TWO: ShardId = ShardId(2);

    /// Misses `lost` of three shards for a minute, with probes that `has_leader` answers. Returns
    /// the second from which the node is cut off, and from which shard.
    fn verdict(
        lost: &[ShardId],
        has_leader: impl Fn(ShardId, u64) -> bool,
    ) -> Option<(u64, ShardId)> {
        let (mut reach, start) = (Reach::default(), Instant::now());
        (0..60).find_map(|second| {
            let now = start + Duration::from_secs(second);
            lost.iter().for_each(|shard| reach.miss(*shard, now));
            if let Some(shard) = reach.start_probe(now) {
                reach.end_probe(shard, has_leader(shard, second), now);
            }
            reach.cut_off_from(3, now).map(|shard| (second, shard))
        })
    }

    #[test]
    fn a_node_is_cut_off_if_it_reaches_no_leader_or_misses_one_that_others_reach() {
        assert_eq!(verdict(&[ONE, TWO, ShardId(3)], |_, _| false), Some((5, ONE)));
        assert_eq!(verdict(&[ONE, TWO], |shard, _| shard == TWO), Some((7, TWO)));
    }

    #[test]
    fn a_shard_that_is_down_for_all_or_only_just_back_cuts_nobody_off() {
        assert_eq!(verdict(&[ONE, TWO], |_, _| false), None);
        assert_eq!(verdict(&[ONE], |_, second| second % 10 < 4), None);
    }

    #[test]
    fn an_answer_starts_the_time_anew() {
        let (mut reach, start) = (Reach::default(), Instant::now());
        reach.miss(ONE, start);
        reach.hit(ONE);
        reach.miss(ONE, start + PROBE_INTERVAL);
        assert_eq!(reach.cut_off_from(1, start + CUT_OFF_AFTER), None);
    }
}
