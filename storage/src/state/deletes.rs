//! Tracks where and when keys were deleted, in the keyspaces whose space a caller wants back soon.
//!
//! The record is in memory only. A keyspace's first use therefore assumes that any of its keys may
//! have been deleted.

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::Mutex;

use crate::state::batch::{Batch, BatchOp};
use crate::state::{key, value};

/// The unreclaimed deletes of a store, with one entry per tracked keyspace.
#[derive(Default)]
pub struct Deletes(Mutex<BTreeMap<u32, Option<Pending>>>);

/// The unreclaimed deletes of one keyspace.
struct Pending {
    /// Physical keys that cover them, with all versions of each key.
    range: Range<Vec<u8>>,
    /// GC threshold from which the next sweep is worthwhile.
    due: u64,
    /// Version of the newest one.
    newest: u64,
}

impl Deletes {
    /// Starts to track a keyspace, unless it is tracked, and returns whether it has unreclaimed
    /// deletes. `clock` must be at least every version written so far.
    pub fn track(&self, keyspace: u32, clock: u64) -> bool {
        let unknown =
            || Some(Pending { range: key::data_range(keyspace, b"", None), due: 0, newest: clock });
        self.0.lock().entry(keyspace).or_insert_with(unknown).is_some()
    }

    /// Stops tracking a keyspace, as after a failed sweep.
    pub fn untrack(&self, keyspace: u32) {
        self.0.lock().remove(&keyspace);
    }

    /// Returns the range to sweep at the keyspace's GC threshold, and counts it as swept. A series
    /// of deletes is due twice: when the threshold reaches the first, and the last known by then.
    pub fn take_due(&self, keyspace: u32, threshold: u64) -> Option<Range<Vec<u8>>> {
        let mut keyspaces = self.0.lock();
        let tracked = keyspaces.get_mut(&keyspace)?;
        let pending = tracked.as_mut().filter(|pending| pending.due <= threshold)?;
        if pending.newest <= threshold {
            return tracked.take().map(|pending| pending.range);
        }
        pending.due = pending.newest;
        Some(pending.range.clone())
    }

    /// Records the tombstones of a batch.
    pub(crate) fn record(&self, batch: &Batch) {
        for op in &batch.ops {
            if let BatchOp::Put(physical, stored) | BatchOp::PutNew(physical, stored) = op
                && stored[..] == value::TOMBSTONE
                && let Some(keyspace) = key::keyspace_of(physical)
                && let Some(tracked) = self.0.lock().get_mut(&keyspace)
                && let Some((prefix, version)) = key::split_data(physical)
            {
                add(tracked, prefix.to_vec()..key::data_prefix_end(prefix), version);
            }
        }
    }
}

fn add(tracked: &mut Option<Pending>, versions: Range<Vec<u8>>, version: u64) {
    *tracked = Some(match tracked.take() {
        None => Pending { range: versions, due: version, newest: version },
        Some(Pending { range, due, newest }) => Pending {
            range: range.start.min(versions.start)..range.end.max(versions.end),
            due,
            newest: newest.max(version),
        },
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(deletes: &Deletes, (keyspace, user_key): (u32, &[u8]), version: u64, dead: bool) {
        let mut batch = Batch::new();
        batch.put(key::data(keyspace, user_key, version), value::encode(dead, 0, b""));
        deletes.record(&batch);
    }

    #[test]
    fn first_use_assumes_deletes_everywhere() {
        let (deletes, all) = (Deletes::default(), key::data_range(1, b"", None));
        assert!(deletes.track(1, 50));
        assert_eq!(deletes.take_due(1, 10), Some(all.clone()));
        assert_eq!(deletes.take_due(1, 49), None);
        assert_eq!(deletes.take_due(1, 50), Some(all));
        assert!(!deletes.track(1, 90));
        deletes.untrack(1);
        assert!(deletes.track(1, 90));
    }

    #[test]
    fn only_deletes_below_the_threshold_are_due() {
        let deletes = Deletes::default();
        deletes.track(1, 0);
        deletes.take_due(1, 0);
        write(&deletes, (1, b"a"), 5, false);
        write(&deletes, (2, b"a"), 6, true);
        assert!(!deletes.track(1, 6), "a put, and a delete in another keyspace");
        write(&deletes, (1, b"m"), 10, true);
        write(&deletes, (1, b"c"), 20, true);
        let range = key::data_prefix(1, b"c")..key::data_prefix_end(&key::data_prefix(1, b"m"));
        let due = [9, 10, 19, 20, 99].map(|threshold| deletes.take_due(1, threshold));
        assert_eq!(due, [None, Some(range.clone()), None, Some(range), None]);
    }
}
