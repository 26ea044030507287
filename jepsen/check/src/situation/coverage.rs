//! Counts the situations that one run reaches.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_storage_env::Failpoint;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Situation;
use super::tracker::{Tracker, Unfinished};

/// The situations that a run has reached. Clones share the counts.
#[derive(Clone, Default)]
pub struct Coverage(Arc<Mutex<CoverageState>>);

#[derive(Default)]
struct CoverageState {
    situations: BTreeMap<Situation, u64>,
    tracker: Tracker,
}

impl Coverage {
    /// Records a situation once.
    pub fn record(&self, situation: Situation) {
        self.record_times(situation, 1);
    }

    /// Records a situation `times` times.
    pub fn record_times(&self, situation: Situation, times: u64) {
        if times > 0 {
            *self.0.lock().situations.entry(situation).or_default() += times;
        }
    }

    /// Records that a node reached a failpoint.
    pub fn record_hit(&self, node: usize, failpoint: Failpoint, subject: u64) {
        let mut state = self.0.lock();
        if let Some(situation) = state.tracker.record_hit(node, failpoint, subject) {
            *state.situations.entry(situation).or_default() += 1;
        }
    }

    /// Records that a replica leads its group in a term.
    pub fn record_leader(&self, shard: u64, term: u64, replica: u64) {
        self.0.lock().tracker.record_leader(shard, term, replica);
    }

    /// Records that a shard acknowledged a write.
    pub fn record_ack(&self, shard: u64) {
        self.0.lock().tracker.last_ack.insert(shard, Instant::now());
    }

    /// Returns when a shard last acknowledged a write.
    pub fn last_ack(&self, shard: u64) -> Option<Instant> {
        self.0.lock().tracker.last_ack.get(&shard).copied()
    }

    /// Records a node's crash and returns its work in progress.
    pub fn record_crash(&self, node: usize) -> Unfinished {
        self.0.lock().tracker.record_crash(node)
    }

    /// Returns how often each situation was reached.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let state = self.0.lock();
        state.situations.iter().map(|(it, times)| (it.name().to_owned(), *times)).collect()
    }
}
