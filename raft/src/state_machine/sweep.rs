//! Sweeps a replica's store step by step, and records the progress in the store.
//!
//! The record describes the store's files and travels with them: through restarts, into snapshots
//! and into split children. It is not replicated, and losing an update only repeats a step.
//!
//! The key of an index entry holds parts of a value. The record's earlier versions and the store's
//! manifest name such keys, so in a store that has had indexes a last step rewrites both.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_proto::index::hidden_keyspace;
use coracle_storage::ReplicaId;
use coracle_storage::state::{Kind, MetaName, OldVersions, ReplicaState, SweepMode, key};

use super::applied_state::{AppliedState, no_store};
use crate::apply::history::physical_ms;
use crate::wire::Reader;

/// The local record of a store's last sweep.
const LAST_SWEEP: MetaName = MetaName(0x81);
const FORMAT_VERSION: u8 = 1;
/// 2⁶⁴ divided by the golden ratio. Its multiples spread consecutive numbers evenly.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
/// Divisor of the period for which a sweep may wait for space above the reserve, once before its
/// first step and once after it. Then it uses the reserve, because the deadline is a guarantee.
const PATIENCE_DIVISOR: u64 = 8;

/// The times of the group clock at which a replica's sweeps start: one per period, at an offset
/// that differs between replicas.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SweepSchedule {
    period_ms: u64,
    offset_ms: u64,
}

impl SweepSchedule {
    /// Returns a replica's schedule.
    pub(crate) fn new(replica: ReplicaId, period: Duration) -> SweepSchedule {
        let period_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX).max(1);
        let fraction = u128::from(replica.0.wrapping_mul(GOLDEN_RATIO));
        SweepSchedule { period_ms, offset_ms: ((fraction * u128::from(period_ms)) >> 64) as u64 }
    }

    /// Returns the number of the period that contains a time of the group clock.
    fn period_at(self, clock: u64) -> u64 {
        physical_ms(clock).saturating_add(self.offset_ms) / self.period_ms
    }
}

/// The progress of a store's last sweep.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Sweep {
    /// The group clock at its start.
    clock: u64,
    /// The last merge in which the group had absorbed another; 0 if none. A later merge brings keys
    /// that this sweep has not covered.
    absorbed: u64,
    /// The physical key at which it continues; empty once it has ended. `Meta` records come last.
    next: Bytes,
}

impl Sweep {
    /// Returns whether the work that is due after this record may no longer wait for space.
    fn is_overdue(&self, schedule: SweepSchedule, clock: u64, absorbed: u64) -> bool {
        let began_ms = physical_ms(self.clock);
        let due_ms = match self.next.is_empty() {
            true => {
                let into_ms = began_ms.saturating_add(schedule.offset_ms) % schedule.period_ms;
                began_ms.saturating_add(schedule.period_ms - into_ms)
            }
            false => began_ms,
        };
        // The keys that a merge has brought may have waited already.
        self.absorbed != absorbed
            || physical_ms(clock).saturating_sub(due_ms) > schedule.period_ms / PATIENCE_DIVISOR
    }

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT_VERSION);
        out.put_u64(self.clock);
        out.put_u64(self.absorbed);
        out.put_u32(self.next.len() as u32);
        out.put_slice(&self.next);
        out.freeze()
    }

    fn decode(bytes: Bytes) -> Option<Sweep> {
        let mut reader = Reader::new(bytes);
        reader.u8().ok().filter(|version| *version == FORMAT_VERSION)?;
        let (clock, absorbed) = (reader.u64().ok()?, reader.u64().ok()?);
        Some(Sweep { clock, absorbed, next: reader.bytes().ok()? })
    }
}

impl AppliedState {
    /// Returns whether [`AppliedState::sweep_step`] has work. Blocks.
    pub(crate) fn is_sweep_due(&self, schedule: SweepSchedule) -> io::Result<bool> {
        Ok(self.due_sweep(&self.store()?, schedule)?.is_some())
    }

    /// Runs one step of the sweep that is due, if any, and returns whether more steps follow.
    /// Blocks for a few seconds.
    pub(crate) fn sweep_step(&self, schedule: SweepSchedule) -> io::Result<bool> {
        // A snapshot cannot replace the store while this handle exists.
        let store = self.store()?;
        let Some(mut sweep) = self.due_sweep(&store, schedule)? else { return Ok(false) };
        let meta_start = Bytes::from(Kind::Meta.range().start);
        if sweep.next == meta_start {
            self.sweep_part(Kind::Meta.range(), self.sweep_mode(&store, schedule)?)?;
            store.engine().rewrite_manifest().map_err(io::Error::other)?;
            sweep.next = Bytes::new();
        } else if !sweep.next.is_empty() {
            let range = sweep.next.to_vec()..Kind::Change.range().end;
            let mode = self.sweep_mode(&store, schedule)?;
            sweep.next = self.sweep_part(range, mode)?.unwrap_or_default().into();
            if sweep.next.is_empty()
                && store.meta(MetaName::HAS_HAD_INDEXES).map_err(io::Error::other)?.is_some()
            {
                sweep.next = meta_start.clone();
            }
        }
        let mut batch = store.indexed_batch();
        batch.put_meta(LAST_SWEEP, sweep.encode());
        {
            // A store has one writer at a time.
            let _current = self.0.current.write();
            store.write(batch.into_batch()).map_err(io::Error::other)?;
        }
        self.flush()?;
        // The last step is too short to need a pause before it.
        if sweep.next == meta_start {
            return self.sweep_step(schedule);
        }
        Ok(!sweep.next.is_empty())
    }

    /// Returns the mode of the step that is due.
    fn sweep_mode(&self, store: &ReplicaState, schedule: SweepSchedule) -> io::Result<SweepMode> {
        let last = store.meta(LAST_SWEEP).map_err(io::Error::other)?.and_then(Sweep::decode);
        let summary = self.0.summary.read();
        let absorbed = summary.merge.absorbed.unwrap_or(0);
        let is_overdue = last.is_some_and(|it| it.is_overdue(schedule, summary.clock, absorbed));
        Ok(if is_overdue { SweepMode::Thorough } else { SweepMode::ThoroughSparingReserve })
    }

    /// Returns the sweep to begin or continue. A store without a record gets one as if it had just
    /// been swept, so that an upgraded node does not rewrite all its stores at once.
    fn due_sweep(
        &self,
        store: &ReplicaState,
        schedule: SweepSchedule,
    ) -> io::Result<Option<Sweep>> {
        let (clock, absorbed) = {
            let summary = self.0.summary.read();
            (summary.clock, summary.merge.absorbed.unwrap_or(0))
        };
        let last = store.meta(LAST_SWEEP).map_err(io::Error::other)?.and_then(Sweep::decode);
        // `Meta` records hold no values, and they change even in an idle group.
        let new = Sweep { clock, absorbed, next: Kind::Meta.range().end.into() };
        Ok(match last {
            None => Some(Sweep { next: Bytes::new(), ..new }),
            Some(last) if last.absorbed != absorbed => Some(new),
            Some(last) if !last.next.is_empty() => Some(last),
            Some(last) if schedule.period_at(last.clock) < schedule.period_at(clock) => Some(new),
            Some(_) => None,
        })
    }

    /// Sweeps a first part of `range` at the applied GC thresholds, and returns the start of the
    /// rest. Blocks for a few seconds.
    pub(crate) fn sweep_part(
        &self,
        range: Range<Vec<u8>>,
        mode: SweepMode,
    ) -> io::Result<Option<Vec<u8>>> {
        let store = self.store()?;
        // Only a flush passes the thresholds to the compaction filter.
        self.flush()?;
        store.sweep(range, mode).map_err(io::Error::other)
    }

    /// Tracks a keyspace's deletes from now on, and returns whether any are unreclaimed. Blocks
    /// while a batch is written.
    pub(crate) fn track_deletes(&self, keyspace: u32) -> io::Result<bool> {
        let current = self.0.current.read();
        let store = current.store.as_ref().ok_or_else(no_store)?;
        Ok(store.deletes().track(keyspace, current.group.clock))
    }

    /// Returns the range whose deletes have left the keyspace's history, and counts it as swept.
    pub(crate) fn take_due_deletes(&self, keyspace: u32) -> io::Result<Option<Range<Vec<u8>>>> {
        let threshold = self.0.summary.read().history.threshold(keyspace);
        Ok(self.store()?.deletes().take_due(keyspace, threshold))
    }

    /// Discards what is known of a keyspace's deletes, so that all of it is swept next time.
    pub(crate) fn untrack_deletes(&self, keyspace: u32) -> io::Result<()> {
        self.store().map(|store| store.deletes().untrack(keyspace))
    }

    /// See [`ReplicaState::old_versions`]. Includes the keyspace's index entries.
    pub(crate) fn old_versions(
        &self,
        keyspace: u32,
        between: (u64, u64),
    ) -> io::Result<OldVersions> {
        let store = self.store()?;
        let estimate = |id| store.old_versions(id, between).map_err(io::Error::other);
        let (mut old, entries) = (estimate(keyspace)?, estimate(hidden_keyspace(keyspace))?);
        old.keyspace_bytes += entries.keyspace_bytes;
        old.values.extend(entries.values);
        Ok(old)
    }

    /// See [`ReplicaState::recent_bytes`]. Counts only the arc, with the index entries.
    pub(crate) fn recent_bytes(&self, keyspace: u32, horizon: u64) -> io::Result<u64> {
        let store = self.store()?;
        self.bytes_with_entries(keyspace, |id| store.recent_bytes(id, horizon))
    }

    /// Estimates the bytes of a keyspace and its index entries in the arc. May read files.
    pub(crate) fn keyspace_bytes(&self, keyspace: u32) -> io::Result<u64> {
        let store = self.store()?;
        let stored = |id| store.engine().approximate_bytes_in(key::data_range(id, b"", None));
        self.bytes_with_entries(keyspace, stored)
    }

    /// Returns whether a keyspace's index entries take any noticeable space. May read files.
    pub(crate) fn has_entries(&self, keyspace: u32) -> io::Result<bool> {
        let (store, range) = (self.store()?, key::data_range(hidden_keyspace(keyspace), b"", None));
        Ok(store.engine().approximate_bytes_in(range).map_err(io::Error::other)? > 0)
    }

    fn bytes_with_entries(
        &self,
        keyspace: u32,
        estimate: impl Fn(u32) -> Result<u64, coracle_storage::Error>,
    ) -> io::Result<u64> {
        let bytes: Result<u64, _> =
            [keyspace, hidden_keyspace(keyspace)].into_iter().map(estimate).sum();
        Ok(self.without_out_of_range(bytes.map_err(io::Error::other)?))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use coracle_storage::state::{MapEngines, OpenState};
    use coracle_storage_env::fs::faulty::{FaultyFs, Loss};

    use super::*;
    use crate::apply::history::COUNTER_BITS;

    const PERIOD: Duration = Duration::from_secs(1_000);

    fn open(disk: &FaultyFs) -> AppliedState {
        let engines = MapEngines::new(Arc::new(disk.clone()));
        let store = ReplicaState::open(&engines, Path::new("/state"), OpenState { create: true });
        AppliedState::open(store.expect("a healthy disk")).expect("valid records")
    }

    fn set_clock(state: &AppliedState, seconds: u64) {
        state.0.summary.write().clock = (seconds * 1_000) << COUNTER_BITS;
    }

    #[test]
    fn one_sweep_per_period_despite_restarts() {
        let schedule = SweepSchedule::new(ReplicaId(0), PERIOD);
        let (mut disk, mut swept) = (FaultyFs::new(1), Vec::new());
        for seconds in (100..3_000).step_by(400) {
            let state = open(&disk);
            set_clock(&state, seconds);
            if state.is_sweep_due(schedule).expect("a healthy disk") {
                assert!(!state.sweep_step(schedule).expect("a healthy disk"));
                swept.push(seconds);
            }
            drop(state);
            disk = disk.crash(Loss::All);
        }
        // The first step only writes the record.
        assert_eq!(swept, [100, 1_300, 2_100]);
    }

    #[test]
    fn interrupted_sweep_continues_unless_a_merge_came_between() {
        let (state, schedule) = (open(&FaultyFs::new(1)), SweepSchedule::new(ReplicaId(0), PERIOD));
        let store = state.store().expect("open");
        let interrupted = Sweep { clock: 0, absorbed: 0, next: Bytes::from_static(b"\x10m") };
        let mut batch = store.indexed_batch();
        batch.put_meta(LAST_SWEEP, interrupted.encode());
        store.write(batch.into_batch()).expect("a healthy disk");
        let due = || state.due_sweep(&store, schedule).expect("a healthy disk");
        assert_eq!(due(), Some(interrupted));
        state.0.summary.write().merge.absorbed = Some(7);
        assert_eq!(due(), Some(Sweep { clock: 0, absorbed: 7, next: Bytes::from_static(&[2]) }));
    }

    #[test]
    fn overdue_sweep_uses_the_reserve() {
        let (state, schedule) = (open(&FaultyFs::new(1)), SweepSchedule::new(ReplicaId(0), PERIOD));
        let store = state.store().expect("open");
        let uses_reserve = |seconds| {
            set_clock(&state, seconds);
            state.sweep_mode(&store, schedule).expect("a healthy disk") == SweepMode::Thorough
        };
        set_clock(&state, 100);
        state.sweep_step(schedule).expect("a healthy disk");
        assert_eq!([1_000, 1_125, 1_126, 2_001].map(uses_reserve), [false, false, true, true]);
        let next = Bytes::from_static(b"\x10m");
        let mut batch = store.indexed_batch();
        batch.put_meta(LAST_SWEEP, Sweep { clock: 0, absorbed: 0, next }.encode());
        store.write(batch.into_batch()).expect("a healthy disk");
        assert_eq!([125, 126].map(uses_reserve), [false, true]);
        state.0.summary.write().merge.absorbed = Some(7);
        assert!(uses_reserve(1));
    }

    #[test]
    fn replicas_with_consecutive_ids_start_far_apart() {
        let offset_ms = |id| SweepSchedule::new(ReplicaId(id), PERIOD).offset_ms;
        for id in 1..100 {
            assert!(offset_ms(id) < 1_000_000);
            assert!(offset_ms(id).abs_diff(offset_ms(id + 1)) > 200_000, "{id}");
            assert!(offset_ms(id).abs_diff(offset_ms(id + 2)) > 200_000, "{id}");
        }
    }

    #[test]
    fn golden_sweep_record() {
        let sweep = Sweep { clock: 2, absorbed: 3, next: Bytes::from_static(b"k") };
        let bytes = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\x01k";
        assert_eq!(sweep.encode()[..], bytes[..]);
        assert_eq!(Sweep::decode(Bytes::from_static(bytes)), Some(sweep));
    }
}
