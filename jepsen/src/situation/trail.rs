//! Derives situations from the sequence of failpoints that nodes reach. Pure except for the
//! runtime's clock.

use std::collections::{BTreeMap, BTreeSet};

use coracle_storage::Point;
use tokio::time::Instant;

use super::Situation;

/// A node's work in progress when it crashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unfinished {
    /// Replicas with unsynced entries.
    pub unsynced: BTreeSet<u64>,
    /// The situations that the crash covers.
    pub situations: BTreeSet<Situation>,
}

/// The tracked state of all nodes.
#[derive(Default)]
pub(super) struct Trail {
    lives: BTreeMap<usize, Life>,
    /// Replicas that have applied an entry, in any boot.
    applied: BTreeSet<u64>,
    /// Replicas that have started to absorb their neighbour and have not flushed the result.
    absorbing: BTreeSet<u64>,
    /// Shards that the controller knows to be frozen for a merge.
    frozen: BTreeSet<u64>,
    /// The newest leader of each shard, with its term.
    leaders: BTreeMap<u64, (u64, u64)>,
    /// The shard of every replica that ever led.
    led: BTreeMap<u64, u64>,
    pub(super) answered: BTreeMap<u64, Instant>,
    /// When each replica last passed a leadership check.
    pub(super) checked: BTreeMap<u64, Instant>,
}

/// The tracked state of one node process.
#[derive(Default)]
struct Life {
    /// Number of unsynced appends, by replica.
    appends: BTreeMap<u64, u64>,
    /// Steps in progress: the situation that a crash would cover, and the replica.
    open: BTreeSet<(Situation, u64)>,
}

impl Trail {
    /// Records a failpoint and returns the situation that it implies.
    pub(super) fn pass(&mut self, node: usize, point: Point, of: u64) -> Option<Situation> {
        let life = self.lives.entry(node).or_default();
        if let Some((situation, begins)) = stretch(point) {
            match begins {
                true => life.open.insert((situation, of)),
                false => life.open.remove(&(situation, of)),
            };
        }
        match point {
            Point::TornTailCut => return Some(Situation::TornTailCut),
            Point::LogFull => return Some(Situation::LogFull),
            Point::Truncated => return Some(Situation::EntriesCutOff),
            Point::RetryKnown => return Some(Situation::RetryFindsItsResult),
            Point::SplitExpected => return Some(Situation::ChildMadeAhead),
            Point::SplitRepeated => return Some(Situation::SplitRepeated),
            Point::Finished => return Some(Situation::JointLeftBehind),
            Point::EntriesQueued => *life.appends.entry(of).or_default() += 1,
            Point::EntriesFlushed => {
                let appends = life.appends.entry(of).or_default();
                *appends = appends.saturating_sub(1);
            }
            Point::SnapshotInstalled if self.applied.contains(&of) => {
                return Some(Situation::SnapshotBehindThePurge);
            }
            Point::Applied => {
                self.applied.insert(of);
            }
            Point::NeighbourFound if !self.absorbing.insert(of) => {
                return Some(Situation::AbsorbRepeated);
            }
            Point::NeighbourFlushed => {
                self.absorbing.remove(&of);
            }
            Point::Frozen => {
                self.frozen.insert(of);
            }
            Point::Absorbed => self.frozen.clear(),
            Point::Thawed if self.frozen.remove(&of) => {
                return Some(Situation::CancelledWhenFrozen);
            }
            Point::ReadChecked => {
                self.checked.insert(of, Instant::now());
            }
            Point::ReadAsked if self.is_deposed(of) => {
                return Some(Situation::DeposedLeaderIsAsked);
            }
            _ => {}
        }
        None
    }

    pub(super) fn leads(&mut self, shard: u64, term: u64, replica: u64) {
        self.led.insert(replica, shard);
        let newest = self.leaders.entry(shard).or_default();
        *newest = (*newest).max((term, replica));
    }

    /// Returns whether another replica leads now. A replica that handles a read index request
    /// considers itself the leader.
    fn is_deposed(&self, replica: u64) -> bool {
        let newest = self.led.get(&replica).and_then(|shard| self.leaders.get(shard));
        newest.is_some_and(|(_, leader)| *leader != replica)
    }

    pub(super) fn die(&mut self, node: usize) -> Unfinished {
        let Life { appends, open } = self.lives.remove(&node).unwrap_or_default();
        let unsynced = appends.into_iter().filter(|(_, appends)| *appends > 0);
        Unfinished {
            unsynced: unsynced.map(|(replica, _)| replica).collect(),
            situations: open.into_iter().map(|(situation, _)| situation).collect(),
        }
    }
}

/// Returns the situation for a crash between a pair of failpoints, and whether `point` is the first
/// of the pair.
fn stretch(point: Point) -> Option<(Situation, bool)> {
    Some(match point {
        Point::VoteSave => (Situation::DiesWithAVote, true),
        Point::VoteSaved => (Situation::DiesWithAVote, false),
        Point::Flush => (Situation::DiesInAFlush, true),
        Point::Flushed => (Situation::DiesInAFlush, false),
        Point::SnapshotBegun => (Situation::DiesInASnapshot, true),
        Point::SnapshotReceived => (Situation::DiesInASnapshot, false),
        Point::SnapshotSwap => (Situation::DiesInASnapshot, true),
        Point::SnapshotInstalled => (Situation::DiesInASnapshot, false),
        Point::SplitJudged => (Situation::DiesInASplit, true),
        Point::SplitApplied => (Situation::DiesInASplit, false),
        Point::NeighbourFound => (Situation::DiesInAMerge, true),
        Point::NeighbourFlushed => (Situation::DiesInAMerge, false),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_begun_and_not_ended_is_told_of_a_death() {
        let mut trail = Trail::default();
        for point in [Point::VoteSave, Point::VoteSaved, Point::Flush, Point::EntriesQueued] {
            assert_eq!(trail.pass(0, point, 7), None);
        }
        let unfinished = trail.die(0);
        assert_eq!(unfinished.situations, [Situation::DiesInAFlush].into());
        assert_eq!(unfinished.unsynced, [7].into());
        assert_eq!(trail.die(0), Unfinished::default(), "the next process has no work in progress");
    }

    #[test]
    fn what_is_done_again_is_told() {
        let mut trail = Trail::default();
        assert_eq!(trail.pass(0, Point::NeighbourFound, 7), None);
        trail.die(0);
        assert_eq!(trail.pass(0, Point::NeighbourFound, 7), Some(Situation::AbsorbRepeated));
        assert_eq!(trail.pass(0, Point::SnapshotInstalled, 7), None, "the replica had no log");
        trail.pass(0, Point::Applied, 7);
        let known = trail.pass(0, Point::SnapshotInstalled, 7);
        assert_eq!(known, Some(Situation::SnapshotBehindThePurge));
    }

    #[test]
    fn a_leader_is_deposed_once_another_leads() {
        let mut trail = Trail::default();
        trail.leads(1, 3, 11);
        assert_eq!(trail.pass(0, Point::ReadAsked, 11), None);
        trail.leads(1, 4, 12);
        let asked = trail.pass(0, Point::ReadAsked, 11);
        assert_eq!(asked, Some(Situation::DeposedLeaderIsAsked));
        assert_eq!(trail.pass(1, Point::ReadAsked, 12), None);
    }
}
