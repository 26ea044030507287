//! Estimates the size of a replica's own keys while its store still has those of the other half of
//! a split.
//!
//! A split divides the size by the widths of the arcs, which takes no I/O. Samples then correct
//! that, because one large entity can outweigh the rest of an arc. The estimate is a number of
//! bytes and not a share, since the store shrinks during its cleanup.

use std::io;

use super::applied_state::{AppliedState, no_store};
use crate::apply::GroupState;

/// Entries and bytes that a measurement reads: about 2 % error for values of up to 16 KiB.
const SAMPLES_MAX: usize = 2_000;
const SAMPLE_BYTES_MAX: u64 = 32 << 20;

impl AppliedState {
    /// Estimates the size of the state inside the arc.
    pub(crate) fn arc_bytes(&self) -> u64 {
        self.store_bytes().min(self.estimate().unwrap_or(u64::MAX))
    }

    /// Returns the part of the store's `bytes` that is likely to be inside the arc.
    pub(super) fn without_out_of_range(&self, bytes: u64) -> u64 {
        let Some(estimate) = self.estimate() else { return bytes };
        share(bytes, estimate.into(), self.store_bytes().into())
    }

    fn estimate(&self) -> Option<u64> {
        let is_clean = self.0.summary.read().is_cleaned();
        self.0.arc_bytes.lock().filter(|_| !is_clean)
    }

    /// Estimates the size of one half of a split that is about to be applied.
    pub(super) fn bytes_of_part(&self, half: &GroupState) -> u64 {
        let width = |arc: Option<(u64, u64)>| {
            arc.map_or(0, |(start, end)| u128::from(end.wrapping_sub(start).wrapping_sub(1)) + 1)
        };
        let part = width(half.descriptor.as_ref().and_then(|it| it.arc));
        share(self.arc_bytes(), part, width(self.descriptor().and_then(|it| it.arc)))
    }

    /// Sets the estimate of a split child that does not run yet.
    pub(crate) fn inherit_arc_bytes(&self, bytes: u64) {
        *self.0.arc_bytes.lock() = Some(bytes);
    }

    /// Renews the estimate from a sample of the store. Blocks.
    pub(crate) fn measure_arc(&self) -> io::Result<()> {
        let (store, group) = {
            let current = self.0.current.read();
            (current.store.clone().ok_or_else(no_store)?, current.group.clone())
        };
        let Some(is_inside) = group.arc_filter() else { return Ok(()) };
        let samples = store.sample(SAMPLES_MAX, SAMPLE_BYTES_MAX).map_err(io::Error::other)?;
        let (mut inside, mut all) = (0, 0);
        for sample in samples {
            all += u128::from(sample.bytes);
            inside +=
                u128::from(sample.bytes) * u128::from(is_inside(sample.keyspace, &sample.key));
        }
        let bytes = share(store.engine().approximate_bytes(), inside, all);
        // A snapshot cannot replace the store while this handle exists.
        let current = self.0.current.read();
        if current.group.has_same_arc(&group) {
            *self.0.arc_bytes.lock() = Some(bytes);
        }
        Ok(())
    }
}

/// Returns `bytes` times `part` divided by `whole`, and at most `bytes`.
fn share(bytes: u64, part: u128, whole: u128) -> u64 {
    (u128::from(bytes) * part.min(whole)).checked_div(whole).map_or(bytes, |share| share as u64)
}
