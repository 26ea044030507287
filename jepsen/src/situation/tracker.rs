//! Derives situations from the sequence of failpoints that nodes reach. Pure except for the
//! runtime's clock.

use std::collections::{BTreeMap, BTreeSet};

use coracle_storage::Failpoint;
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
pub(super) struct Tracker {
    processes: BTreeMap<usize, ProcessState>,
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
    pub(super) acknowledged: BTreeMap<u64, Instant>,
    /// When each replica last passed a leadership check.
    pub(super) checked: BTreeMap<u64, Instant>,
}

/// The tracked state of one node process.
#[derive(Default)]
struct ProcessState {
    /// Number of unsynced appends, by replica.
    appends: BTreeMap<u64, u64>,
    /// Steps in progress: the situation that a crash would cover, and the replica.
    open: BTreeSet<(Situation, u64)>,
}

impl Tracker {
    /// Records a failpoint and returns the situation that it implies.
    pub(super) fn pass(&mut self, node: usize, point: Failpoint, of: u64) -> Option<Situation> {
        let process = self.processes.entry(node).or_default();
        if let Some((situation, begins)) = crash_window(point) {
            match begins {
                true => process.open.insert((situation, of)),
                false => process.open.remove(&(situation, of)),
            };
        }
        match point {
            Failpoint::TornTailCut => return Some(Situation::TornTailCut),
            Failpoint::LogFull => return Some(Situation::LogFull),
            Failpoint::Truncated => return Some(Situation::EntriesCutOff),
            Failpoint::RetryKnown => return Some(Situation::RetryFindsItsResult),
            Failpoint::SplitExpected => return Some(Situation::ChildMadeAhead),
            Failpoint::SplitRepeated => return Some(Situation::SplitRepeated),
            Failpoint::Finished => return Some(Situation::JointLeftBehind),
            Failpoint::EntriesQueued => *process.appends.entry(of).or_default() += 1,
            Failpoint::EntriesFlushed => {
                let appends = process.appends.entry(of).or_default();
                *appends = appends.saturating_sub(1);
            }
            Failpoint::SnapshotInstalled if self.applied.contains(&of) => {
                return Some(Situation::SnapshotBehindThePurge);
            }
            Failpoint::Applied => {
                self.applied.insert(of);
            }
            Failpoint::NeighbourFound if !self.absorbing.insert(of) => {
                return Some(Situation::AbsorbRepeated);
            }
            Failpoint::NeighbourFlushed => {
                self.absorbing.remove(&of);
            }
            Failpoint::Frozen => {
                self.frozen.insert(of);
            }
            Failpoint::Absorbed => self.frozen.clear(),
            Failpoint::Thawed if self.frozen.remove(&of) => {
                return Some(Situation::CancelledWhenFrozen);
            }
            Failpoint::ReadChecked => {
                self.checked.insert(of, Instant::now());
            }
            Failpoint::ReadAsked if self.is_deposed(of) => {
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
        let ProcessState { appends, open } = self.processes.remove(&node).unwrap_or_default();
        let unsynced = appends.into_iter().filter(|(_, appends)| *appends > 0);
        Unfinished {
            unsynced: unsynced.map(|(replica, _)| replica).collect(),
            situations: open.into_iter().map(|(situation, _)| situation).collect(),
        }
    }
}

/// Returns the situation for a crash between a pair of failpoints, and whether `point` is the first
/// of the pair.
fn crash_window(point: Failpoint) -> Option<(Situation, bool)> {
    Some(match point {
        Failpoint::VoteSave => (Situation::DiesWithAVote, true),
        Failpoint::VoteSaved => (Situation::DiesWithAVote, false),
        Failpoint::Flush => (Situation::DiesInAFlush, true),
        Failpoint::Flushed => (Situation::DiesInAFlush, false),
        Failpoint::SnapshotBegun => (Situation::DiesInASnapshot, true),
        Failpoint::SnapshotReceived => (Situation::DiesInASnapshot, false),
        Failpoint::SnapshotSwap => (Situation::DiesInASnapshot, true),
        Failpoint::SnapshotInstalled => (Situation::DiesInASnapshot, false),
        Failpoint::SplitJudged => (Situation::DiesInASplit, true),
        Failpoint::SplitApplied => (Situation::DiesInASplit, false),
        Failpoint::NeighbourFound => (Situation::DiesInAMerge, true),
        Failpoint::NeighbourFlushed => (Situation::DiesInAMerge, false),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_reports_work_in_progress() {
        let mut tracker = Tracker::default();
        for point in
            [Failpoint::VoteSave, Failpoint::VoteSaved, Failpoint::Flush, Failpoint::EntriesQueued]
        {
            assert_eq!(tracker.pass(0, point, 7), None);
        }
        let unfinished = tracker.die(0);
        assert_eq!(unfinished.situations, [Situation::DiesInAFlush].into());
        assert_eq!(unfinished.unsynced, [7].into());
        assert_eq!(
            tracker.die(0),
            Unfinished::default(),
            "the next process has no work in progress"
        );
    }

    #[test]
    fn repeated_steps_are_reported() {
        let mut tracker = Tracker::default();
        assert_eq!(tracker.pass(0, Failpoint::NeighbourFound, 7), None);
        tracker.die(0);
        assert_eq!(tracker.pass(0, Failpoint::NeighbourFound, 7), Some(Situation::AbsorbRepeated));
        assert_eq!(
            tracker.pass(0, Failpoint::SnapshotInstalled, 7),
            None,
            "the replica had no log"
        );
        tracker.pass(0, Failpoint::Applied, 7);
        let known = tracker.pass(0, Failpoint::SnapshotInstalled, 7);
        assert_eq!(known, Some(Situation::SnapshotBehindThePurge));
    }

    #[test]
    fn a_leader_is_deposed_once_another_leads() {
        let mut tracker = Tracker::default();
        tracker.leads(1, 3, 11);
        assert_eq!(tracker.pass(0, Failpoint::ReadAsked, 11), None);
        tracker.leads(1, 4, 12);
        let asked = tracker.pass(0, Failpoint::ReadAsked, 11);
        assert_eq!(asked, Some(Situation::DeposedLeaderIsAsked));
        assert_eq!(tracker.pass(1, Failpoint::ReadAsked, 12), None);
    }
}
