//! Counts the situations that one run reaches.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_storage::Failpoint;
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
    pub fn passed(&self, node: usize, point: Failpoint, of: u64) {
        let mut seen = self.0.lock();
        if let Some(situation) = seen.tracker.pass(node, point, of) {
            *seen.situations.entry(situation).or_default() += 1;
        }
    }

    /// Records that a replica leads its group in a term.
    pub fn leads(&self, shard: u64, term: u64, replica: u64) {
        self.0.lock().tracker.leads(shard, term, replica);
    }

    /// Records that a shard acknowledged a write.
    pub fn acknowledged(&self, shard: u64) {
        self.0.lock().tracker.acknowledged.insert(shard, Instant::now());
    }

    /// Returns when a shard last acknowledged a write.
    pub fn last_ack(&self, shard: u64) -> Option<Instant> {
        self.0.lock().tracker.acknowledged.get(&shard).copied()
    }

    /// Returns when a replica last passed a leadership check.
    pub fn last_check(&self, replica: u64) -> Option<Instant> {
        self.0.lock().tracker.checked.get(&replica).copied()
    }

    /// Records a node's crash and returns its work in progress.
    pub fn died(&self, node: usize) -> Unfinished {
        self.0.lock().tracker.die(node)
    }

    /// Returns how often each situation was reached.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let seen = self.0.lock();
        seen.situations.iter().map(|(it, times)| (it.name().to_owned(), *times)).collect()
    }
}
