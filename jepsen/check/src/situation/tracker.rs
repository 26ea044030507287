//! Derives situations from the sequence of failpoints that nodes reach. Pure except for the
//! runtime's clock.

use std::collections::{BTreeMap, BTreeSet};

use coracle_storage_env::Failpoint;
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
    shard_of: BTreeMap<u64, u64>,
    pub(super) last_ack: BTreeMap<u64, Instant>,
}

/// The tracked state of one node process.
#[derive(Default)]
struct ProcessState {
    /// Number of unsynced appends, by replica.
    appends: BTreeMap<u64, u64>,
    /// Steps in progress: the situation that a crash would cover, and the replica.
    in_progress: BTreeSet<(Situation, u64)>,
}

impl Tracker {
    /// Records a failpoint and returns the situation that it implies.
    pub(super) fn record_hit(
        &mut self,
        node: usize,
        failpoint: Failpoint,
        subject: u64,
    ) -> Option<Situation> {
        let process = self.processes.entry(node).or_default();
        if let Some((situation, begins)) = crash_window(failpoint) {
            match begins {
                true => process.in_progress.insert((situation, subject)),
                false => process.in_progress.remove(&(situation, subject)),
            };
        }
        match failpoint {
            Failpoint::TornTailCut => return Some(Situation::TornTailCut),
            Failpoint::LogFull => return Some(Situation::LogFull),
            Failpoint::Truncated => return Some(Situation::EntriesCutOff),
            Failpoint::RetryKnown => return Some(Situation::RetryFindsItsResult),
            Failpoint::SplitExpected => return Some(Situation::ChildMadeAhead),
            Failpoint::SplitRepeated => return Some(Situation::SplitRepeated),
            Failpoint::Finished => return Some(Situation::JointLeftBehind),
            Failpoint::EntriesQueued => *process.appends.entry(subject).or_default() += 1,
            Failpoint::EntriesFlushed => {
                let appends = process.appends.entry(subject).or_default();
                *appends = appends.saturating_sub(1);
            }
            Failpoint::SnapshotInstalled if self.applied.contains(&subject) => {
                return Some(Situation::SnapshotBehindThePurge);
            }
            Failpoint::Applied => {
                self.applied.insert(subject);
            }
            Failpoint::NeighbourFound if !self.absorbing.insert(subject) => {
                return Some(Situation::AbsorbRepeated);
            }
            Failpoint::NeighbourFlushed => {
                self.absorbing.remove(&subject);
            }
            Failpoint::Frozen => {
                self.frozen.insert(subject);
            }
            Failpoint::Absorbed => self.frozen.clear(),
            Failpoint::Thawed if self.frozen.remove(&subject) => {
                return Some(Situation::CancelledWhenFrozen);
            }
            Failpoint::ReadAsked => {
                return self.is_deposed(subject).then_some(Situation::DeposedLeaderIsAsked);
            }
            _ => {}
        }
        None
    }

    pub(super) fn record_leader(&mut self, shard: u64, term: u64, replica: u64) {
        self.shard_of.insert(replica, shard);
        let newest = self.leaders.entry(shard).or_default();
        *newest = (*newest).max((term, replica));
    }

    /// Returns whether another replica leads now. A replica that handles a read index request
    /// considers itself the leader.
    fn is_deposed(&self, replica: u64) -> bool {
        let newest = self.shard_of.get(&replica).and_then(|shard| self.leaders.get(shard));
        newest.is_some_and(|(_, leader)| *leader != replica)
    }

    pub(super) fn record_crash(&mut self, node: usize) -> Unfinished {
        let ProcessState { appends, in_progress } =
            self.processes.remove(&node).unwrap_or_default();
        let unsynced = appends.into_iter().filter(|(_, appends)| *appends > 0);
        Unfinished {
            unsynced: unsynced.map(|(replica, _)| replica).collect(),
            situations: in_progress.into_iter().map(|(situation, _)| situation).collect(),
        }
    }
}

/// Returns the situation for a crash between a pair of failpoints, and whether `failpoint` is the first
/// of the pair.
fn crash_window(failpoint: Failpoint) -> Option<(Situation, bool)> {
    Some(match failpoint {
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
        for failpoint in
            [Failpoint::VoteSave, Failpoint::VoteSaved, Failpoint::Flush, Failpoint::EntriesQueued]
        {
            assert_eq!(tracker.record_hit(0, failpoint, 7), None);
        }
        let unfinished = tracker.record_crash(0);
        assert_eq!(unfinished.situations, [Situation::DiesInAFlush].into());
        assert_eq!(unfinished.unsynced, [7].into());
        assert_eq!(
            tracker.record_crash(0),
            Unfinished::default(),
            "the next process has no work in progress"
        );
    }

    #[test]
    fn repeated_steps_are_reported() {
        let mut tracker = Tracker::default();
        assert_eq!(tracker.record_hit(0, Failpoint::NeighbourFound, 7), None);
        tracker.record_crash(0);
        assert_eq!(
            tracker.record_hit(0, Failpoint::NeighbourFound, 7),
            Some(Situation::AbsorbRepeated)
        );
        assert_eq!(
            tracker.record_hit(0, Failpoint::SnapshotInstalled, 7),
            None,
            "the replica had no log"
        );
        tracker.record_hit(0, Failpoint::Applied, 7);
        let situation = tracker.record_hit(0, Failpoint::SnapshotInstalled, 7);
        assert_eq!(situation, Some(Situation::SnapshotBehindThePurge));
    }

    #[test]
    fn a_leader_is_deposed_once_another_leads() {
        let mut tracker = Tracker::default();
        tracker.record_leader(1, 3, 11);
        assert_eq!(tracker.record_hit(0, Failpoint::ReadAsked, 11), None);
        tracker.record_leader(1, 4, 12);
        let situation = tracker.record_hit(0, Failpoint::ReadAsked, 11);
        assert_eq!(situation, Some(Situation::DeposedLeaderIsAsked));
        assert_eq!(tracker.record_hit(1, Failpoint::ReadAsked, 12), None);
    }
}
