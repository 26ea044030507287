//! Computes each keyspace's GC threshold from its retention settings, pins and holds. Compaction
//! drops data based on the flushed copy of this state.
//!
//! **The GC threshold** is the lowest readable version: the group clock minus the keyspace's
//! retention. It never decreases. A longer retention takes effect from the previous threshold
//! (`Retention::min_threshold`), and a new pin must be at or above the threshold. It is derived
//! from replicated state and not stored.
//!
//! **A pin** holds a keyspace's GC threshold at or below a version until an expiry time. Requests
//! for the same keyspace and version share one pin, which lasts until the latest requested time.
//! Pins have no owner and cannot be released: callers request short periods, renew as needed, and
//! let them expire.
//!
//! **A hold** keeps a keyspace's GC threshold at the cursors of its subscriptions and watches (see
//! `hold`).
//!
//! **Imports** keep the GC thresholds of a standby at or below the follower's position. Their
//! beginning, in an empty group, is the one time that a threshold falls (see `import`).
//!
//! **A keyspace's change log** can be off, and a restore skips it. Readers of the log treat the
//! version of the last write that may be missing like a GC threshold (`History::unlogged_upto`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use coracle_proto::{formats, index};

use super::hold::Holds;
use super::import_state::{ImportState, Progress};
pub(crate) use crate::command::COUNTER_BITS;
use crate::command::{Hold, Pin, Settings};
use crate::wire::{Malformed, Reader};

/// Retention of superseded versions in a keyspace without settings: 60 s, twice the longest
/// deadline.
pub const RETENTION_MS: u64 = 60_000;
/// Minimum retention, even for a setting of 0. In-flight requests read at recently fixed versions,
/// and a scan pins its version only after fixing it. Twice the time that a request may wait on a
/// dead node.
pub const RETENTION_MS_MIN: u64 = 5_000;
/// Keyspaces with settings per group; equals the cluster's keyspace limit.
pub const KEYSPACES_MAX: usize = 1_000;
/// Holds per group: one for each keyspace that a shard map can list. Further ones are ignored.
const HOLDS_MAX: usize = KEYSPACES_MAX + 2;
/// The final settings revision, which marks a deleted keyspace.
pub const REVISION_DELETED: u64 = u64::MAX;
/// Pins per group. Each may hold back garbage collection, and every apply processes all of them.
/// Further pins are refused.
pub const PINS_MAX: usize = 64;
/// Maximum lifetime of a pin, counted from its version. Bounds the disk space that an abandoned
/// scan holds.
pub const PIN_MS_MAX: u64 = 600_000;

// The compaction filter must give the entries the same threshold.
const _: () = assert!(index::HIDDEN_BIT == coracle_storage::state::key::HIDDEN_BIT);

const FORMAT_VERSION: u8 = 1;
/// The format of the settings once a keyspace's change log has been off or skipped.
const FORMAT_VERSION_WITH_LOG: u8 = 2;

/// Returns the number of holds that every replica takes from one entry.
pub fn holds_max(active_version: u32) -> usize {
    if active_version >= formats::SAFE_DEFAULTS { HOLDS_MAX } else { KEYSPACES_MAX }
}

/// The outcome of a pin request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum PinOutcome {
    /// The version is pinned for the requested time, or longer if another caller asked for more.
    Held {
        /// Expiry time, in milliseconds of the group clock.
        until_ms: u64,
    },
    /// The version is below the GC threshold.
    Gone {
        /// The GC threshold.
        oldest: u64,
    },
    /// The group has reached its pin limit.
    Full,
    /// The expiry time has passed or exceeds [`PIN_MS_MAX`].
    OutOfRange,
}

/// A keyspace's retention state.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Retention {
    history_ms: u64,
    revision: u64,
    /// The GC threshold when these settings were applied; a lower bound from then on.
    min_threshold: u64,
    log: KeyspaceLog,
}

/// The state of a keyspace's change log. The default is a log that has never been off.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
struct KeyspaceLog {
    is_off: bool,
    /// The version above which no change is missing, unless the log is off.
    from: u64,
}

/// The keyspaces whose changes are logged.
pub(crate) struct LoggedKeyspaces(Arc<BTreeMap<u32, Retention>>);

impl LoggedKeyspaces {
    pub(crate) fn contains(&self, keyspace: u32) -> bool {
        !self.0.get(&keyspace).is_some_and(|retention| retention.log.is_off)
    }
}

/// A group's retention settings, pins and holds. Part of the replicated state.
///
/// Invariants:
/// - a keyspace's GC threshold never decreases, except when imports begin
/// - every pin is at or above its keyspace's GC threshold, so only the lowest pin constrains it
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The group clock after the last entry. Thresholds do not move within an entry.
    clock: u64,
    keyspaces: Arc<BTreeMap<u32, Retention>>,
    /// Expiry time, by keyspace and version.
    pins: BTreeMap<(u32, u64), u64>,
    /// Whether the stored settings and pins are out of date.
    changed: bool,
    /// `None` until holds are first set; the store has no record of them until then.
    holds: Option<Arc<Holds>>,
    /// Whether the stored holds are out of date.
    holds_changed: bool,
    /// `None` unless imports have begun; the store has no record of them until then.
    imports: Option<Arc<ImportState>>,
    /// Whether the stored imports are out of date.
    imports_changed: bool,
}

impl History {
    /// Returns a keyspace's GC threshold, which is also that of its index entries.
    pub fn threshold(&self, keyspace: u32) -> u64 {
        let keyspace = index::owner_of(keyspace).unwrap_or(keyspace);
        let threshold = self.threshold_without_imports(keyspace);
        match &self.imports {
            Some(imports) if !imports.has_ended && self.revision(keyspace) != REVISION_DELETED => {
                threshold.min(imports.of(keyspace).position)
            }
            _ => threshold,
        }
    }

    fn threshold_without_imports(&self, keyspace: u32) -> u64 {
        let retention = self.keyspaces.get(&keyspace);
        let history_ms =
            retention.map_or(RETENTION_MS, |retention| retention.history_ms.max(RETENTION_MS_MIN));
        let horizon_ms = physical_ms(self.clock).saturating_sub(history_ms);
        let unpinned = (horizon_ms << COUNTER_BITS)
            .max(retention.map_or(0, |retention| retention.min_threshold));
        let mut pins = self.pins.range((keyspace, 0)..=(keyspace, u64::MAX));
        let unheld = pins.next().map_or(unpinned, |((_, version), _)| unpinned.min(*version));
        let Some(holds) = &self.holds else { return unheld };
        holds.threshold(keyspace, unheld, |keep_ms| {
            physical_ms(self.clock).saturating_sub(keep_ms) << COUNTER_BITS
        })
    }

    /// Returns the version up to which a keyspace's changes may be missing because its log was off:
    /// the group clock while it is off, and 0 if it never was. Imported bases and restores count
    /// likewise.
    pub fn unlogged_upto(&self, keyspace: u32) -> u64 {
        let log = self.keyspaces.get(&keyspace).map(|retention| retention.log).unwrap_or_default();
        if log.is_off { self.clock } else { log.from.max(self.imported_base(keyspace)) }
    }

    /// Records that the log of a keyspace with settings lacks changes up to `version`.
    pub(super) fn skip_log(&mut self, keyspace: u32, version: u64) {
        if let Some(retention) = Arc::make_mut(&mut self.keyspaces).get_mut(&keyspace) {
            retention.log.from = retention.log.from.max(version);
            self.changed = true;
        }
    }

    /// Returns the keyspaces whose log is on.
    pub(crate) fn logged_keyspaces(&self) -> LoggedKeyspaces {
        LoggedKeyspaces(self.keyspaces.clone())
    }

    /// Returns the holds as they were set, ordered by keyspace.
    pub fn holds(&self) -> Vec<Hold> {
        self.holds.iter().flat_map(|holds| holds.iter()).collect()
    }

    /// Returns the version at which the holds' subscriptions were read; 0 without holds.
    pub(crate) fn holds_read_at(&self) -> u64 {
        self.holds.as_ref().map_or(0, |holds| holds.read_at())
    }

    /// Replaces all holds, unless those in place were read at a higher version.
    pub(crate) fn set_holds(&mut self, read_at: u64, holds: &[Hold]) {
        if self.holds.as_ref().is_some_and(|holds| holds.read_at() > read_at) {
            return;
        }
        let holds = holds.iter().copied().take(HOLDS_MAX);
        let holds = Holds::new(read_at, holds, |keyspace| self.threshold(keyspace));
        (self.holds, self.holds_changed) = (Some(Arc::new(holds)), true);
    }

    /// Returns the revision of a keyspace's settings; 0 if there are none.
    pub fn revision(&self, keyspace: u32) -> u64 {
        self.keyspaces.get(&keyspace).map_or(0, |retention| retention.revision)
    }

    /// Returns the GC thresholds of the keyspaces that have settings, pins, holds or imports.
    pub(crate) fn thresholds(&self) -> BTreeMap<u32, u64> {
        let pinned = self.pins.keys().map(|(keyspace, _)| *keyspace);
        let held = self.holds().into_iter().map(|hold| hold.keyspace);
        let imported = self.imports.iter().flat_map(|imports| imports.keyspaces.keys().copied());
        let keyspaces = self.keyspaces.keys().copied().chain(pinned).chain(held).chain(imported);
        keyspaces.map(|keyspace| (keyspace, self.threshold(keyspace))).collect()
    }

    /// Returns the GC threshold of a keyspace without settings, pins, holds or imports.
    pub(crate) fn default_threshold(&self) -> u64 {
        if self.is_importing() {
            return 0;
        }
        physical_ms(self.clock).saturating_sub(RETENTION_MS) << COUNTER_BITS
    }

    /// Applies settings, unless they are outdated or exceed the keyspace limit, and returns whether
    /// it did.
    pub(crate) fn update_settings(&mut self, settings: &Settings) -> bool {
        let exists = self.keyspaces.contains_key(&settings.keyspace);
        if settings.revision <= self.revision(settings.keyspace)
            || !exists && self.keyspaces.len() >= KEYSPACES_MAX && !self.evict_deleted()
        {
            return false;
        }
        let min_threshold = self.threshold(settings.keyspace);
        let Settings { keyspace, history_ms, revision, change_log_off, .. } = *settings;
        let log = KeyspaceLog { is_off: change_log_off, from: self.unlogged_upto(keyspace) };
        let retention = Retention { history_ms, revision, min_threshold, log };
        Arc::make_mut(&mut self.keyspaces).insert(keyspace, retention);
        self.changed = true;
        true
    }

    /// Frees a slot by removing the settings of a deleted keyspace, which is never read again.
    fn evict_deleted(&mut self) -> bool {
        let mut retention = self.keyspaces.iter();
        let deleted = retention.find(|(_, retention)| retention.revision == REVISION_DELETED);
        let Some(deleted) = deleted.map(|(keyspace, _)| *keyspace) else { return false };
        Arc::make_mut(&mut self.keyspaces).remove(&deleted).is_some()
    }

    /// Creates or extends a pin.
    pub(crate) fn pin(&mut self, pin: &Pin, now_ms: u64) -> PinOutcome {
        let Pin { keyspace, version, until_ms } = *pin;
        let oldest = self.threshold(keyspace);
        if version < oldest {
            return PinOutcome::Gone { oldest };
        }
        let until_ms_max = physical_ms(version).min(now_ms).saturating_add(PIN_MS_MAX);
        if until_ms <= now_ms || until_ms > until_ms_max {
            return PinOutcome::OutOfRange;
        }
        let full = self.pins.len() >= PINS_MAX;
        let expiry_ms = match self.pins.get_mut(&(keyspace, version)) {
            Some(expiry_ms) => expiry_ms,
            None if full => return PinOutcome::Full,
            None => self.pins.entry((keyspace, version)).or_default(),
        };
        *expiry_ms = until_ms.max(*expiry_ms);
        self.changed = true;
        PinOutcome::Held { until_ms: *expiry_ms }
    }

    /// Advances the clock after an entry and removes expired pins.
    pub(crate) fn end_entry(&mut self, clock: u64) {
        self.clock = clock;
        let (now_ms, before) = (physical_ms(clock), self.pins.len());
        self.pins.retain(|_, until_ms| *until_ms > now_ms);
        self.changed |= self.pins.len() < before;
    }

    /// Builds the state from its records and the group clock.
    pub(crate) fn load(
        clock: u64,
        keyspaces: Keyspaces,
        pins: Pins,
        holds: Option<Holds>,
    ) -> History {
        let (keyspaces, holds) = (Arc::new(keyspaces.0), holds.map(Arc::new));
        History { clock, keyspaces, pins: pins.0, holds, ..History::default() }
    }

    /// Merges another group's state. Each keyspace keeps the newer settings, the higher GC
    /// threshold, and both groups' pins at or above it. The holds that were read later win. A log
    /// that was off on either side is complete only above both clocks.
    pub(crate) fn merge(&mut self, other: &History) {
        let newer = other.holds.iter().chain(&self.holds).max_by_key(|holds| holds.read_at());
        let holds = newer.map(|holds| {
            let floor = |keyspace| self.threshold(keyspace).max(other.threshold(keyspace));
            Arc::new(Holds::new(holds.read_at(), holds.iter(), floor))
        });
        let mut pins = other.pins.clone();
        for (pin, until_ms) in &self.pins {
            let expiry_ms = pins.entry(*pin).or_default();
            *expiry_ms = (*expiry_ms).max(*until_ms);
        }
        let pinned = pins.keys().map(|(keyspace, _)| *keyspace);
        let configured = self.keyspaces.keys().chain(other.keyspaces.keys()).copied();
        let all: BTreeSet<u32> = configured.chain(pinned).collect();
        let log = KeyspaceLog::default();
        let unset = Retention { history_ms: RETENTION_MS, revision: 0, min_threshold: 0, log };
        let mut keyspaces = BTreeMap::new();
        for keyspace in all {
            let retention_of =
                |history: &History| history.keyspaces.get(&keyspace).copied().unwrap_or(unset);
            let (ours, theirs) = (retention_of(self), retention_of(other));
            let newer = if theirs.revision > ours.revision { theirs } else { ours };
            let min_threshold = self.threshold(keyspace).max(other.threshold(keyspace));
            let from = match ours.log.is_off || theirs.log.is_off {
                true => self.clock.max(other.clock),
                false => ours.log.from.max(theirs.log.from),
            };
            let log = KeyspaceLog { from, ..newer.log };
            keyspaces.insert(keyspace, Retention { min_threshold, log, ..newer });
        }
        pins.retain(|(keyspace, version), _| *version >= keyspaces[keyspace].min_threshold);
        (self.keyspaces, self.pins, self.changed) = (Arc::new(keyspaces), pins, true);
        self.holds_changed = holds.is_some();
        self.holds = holds;
        if let Some(theirs) = &other.imports {
            Arc::make_mut(self.imports.get_or_insert_default()).merge(theirs);
            self.imports_changed = true;
        }
    }

    /// Marks the records as changed, for writing them to another store.
    pub(crate) fn mark_changed(&mut self) {
        self.changed = true;
        self.holds_changed = self.holds.is_some();
        self.imports_changed = self.imports.is_some();
    }

    /// Returns the encoded holds if they changed.
    pub(crate) fn take_changed_holds(&mut self) -> Option<BytesMut> {
        let changed = std::mem::take(&mut self.holds_changed);
        self.holds.as_ref().filter(|_| changed).map(|holds| holds.encode())
    }

    /// Returns the encoded settings and pins if they changed.
    pub(crate) fn take_changed(&mut self) -> Option<(BytesMut, BytesMut)> {
        if !std::mem::replace(&mut self.changed, false) {
            return None;
        }
        let begin = |format: u8, count: usize| {
            let mut out = BytesMut::with_capacity(5 + 28 * count);
            out.put_u8(format);
            out.put_u32(count as u32);
            out
        };
        let with_log = self.keyspaces.values().any(|it| it.log != KeyspaceLog::default());
        let format = if with_log { FORMAT_VERSION_WITH_LOG } else { FORMAT_VERSION };
        let mut keyspaces = begin(format, self.keyspaces.len());
        for (keyspace, retention) in &*self.keyspaces {
            keyspaces.put_u32(*keyspace);
            keyspaces.put_u64(retention.history_ms);
            keyspaces.put_u64(retention.revision);
            keyspaces.put_u64(retention.min_threshold);
            if with_log {
                keyspaces.put_u8(u8::from(retention.log.is_off));
                keyspaces.put_u64(retention.log.from);
            }
        }
        let mut pins = begin(FORMAT_VERSION, self.pins.len());
        for ((keyspace, version), until_ms) in &self.pins {
            pins.put_u32(*keyspace);
            pins.put_u64(*version);
            pins.put_u64(*until_ms);
        }
        Some((keyspaces, pins))
    }
}

/// The imports of a standby.
impl History {
    /// Returns whether imports have begun, even if they have ended since.
    pub(crate) fn has_begun_imports(&self) -> bool {
        self.imports.is_some()
    }

    /// Returns whether the group accepts imports.
    pub(crate) fn is_importing(&self) -> bool {
        self.imports.as_ref().is_some_and(|imports| !imports.has_ended)
    }

    /// Returns the version of a keyspace's newest imported base; 0 if there is none.
    pub(super) fn imported_base(&self, keyspace: u32) -> u64 {
        self.imports.as_ref().map_or(0, |imports| imports.of(keyspace).base)
    }

    /// Begins imports and forgets the earlier GC thresholds, so that holds can keep what is imported
    /// below them. Returns false, and changes nothing, if they have begun before.
    pub(super) fn begin_imports(&mut self) -> bool {
        if self.has_begun_imports() {
            return false;
        }
        for retention in Arc::make_mut(&mut self.keyspaces).values_mut() {
            retention.min_threshold = 0;
        }
        let lowered =
            |holds: &Arc<Holds>| Arc::new(Holds::new(holds.read_at(), holds.iter(), |_| 0));
        self.holds = self.holds.as_ref().map(lowered);
        self.imports = Some(Arc::default());
        self.mark_changed();
        true
    }

    /// Records an applied import, and forgets those of deleted keyspaces.
    pub(super) fn record_import(&mut self, keyspace: u32, position: u64, is_base: bool) {
        let Some(imports) = self.imports.as_mut().map(Arc::make_mut) else { return };
        let (before, base) = (imports.of(keyspace), if is_base { position } else { 0 });
        imports.raise(keyspace, Progress { position, base });
        self.imports_changed |= imports.of(keyspace) != before;
        let (settings, count) = (&self.keyspaces, imports.keyspaces.len());
        let is_deleted =
            |id: &u32| settings.get(id).is_some_and(|it| it.revision == REVISION_DELETED);
        imports.keyspaces.retain(|id, _| !is_deleted(id));
        self.imports_changed |= imports.keyspaces.len() < count;
    }

    /// Ends imports, if they have begun.
    pub(super) fn end_imports(&mut self) {
        if let Some(imports) = &mut self.imports {
            Arc::make_mut(imports).has_ended = true;
            self.imports_changed = true;
        }
    }

    /// Adds the stored imports to a loaded state.
    pub(super) fn with_imports(self, imports: Option<ImportState>) -> History {
        History { imports: imports.map(Arc::new), ..self }
    }

    /// Returns the encoded imports if they changed.
    pub(super) fn take_changed_imports(&mut self) -> Option<BytesMut> {
        let changed = std::mem::take(&mut self.imports_changed);
        self.imports.as_ref().filter(|_| changed).map(|imports| imports.encode())
    }
}

/// The stored keyspace settings.
#[derive(Default)]
pub(crate) struct Keyspaces(BTreeMap<u32, Retention>);

/// The stored pins.
#[derive(Default)]
pub(crate) struct Pins(BTreeMap<(u32, u64), u64>);

impl Keyspaces {
    pub(crate) fn get(reader: &mut Reader) -> Result<Keyspaces, Malformed> {
        let mut keyspaces = BTreeMap::new();
        let (with_log, item_bytes) = match reader.u8()? {
            FORMAT_VERSION => (false, 28),
            FORMAT_VERSION_WITH_LOG => (true, 37),
            _ => return Err(Malformed("unknown record format version")),
        };
        for _ in 0..reader.count(item_bytes)? {
            let keyspace = reader.u32()?;
            let (history_ms, revision) = (reader.u64()?, reader.u64()?);
            let min_threshold = reader.u64()?;
            let log = match with_log {
                true => KeyspaceLog { is_off: reader.u8()? != 0, from: reader.u64()? },
                false => KeyspaceLog::default(),
            };
            keyspaces.insert(keyspace, Retention { history_ms, revision, min_threshold, log });
        }
        Ok(Keyspaces(keyspaces))
    }
}

impl Pins {
    pub(crate) fn get(reader: &mut Reader) -> Result<Pins, Malformed> {
        let mut pins = BTreeMap::new();
        for _ in 0..read_header(reader, 20)? {
            let (keyspace, version) = (reader.u32()?, reader.u64()?);
            pins.insert((keyspace, version), reader.u64()?);
        }
        Ok(Pins(pins))
    }
}

fn read_header(reader: &mut Reader, item_bytes: usize) -> Result<usize, Malformed> {
    if reader.u8()? != FORMAT_VERSION {
        return Err(Malformed("unknown record format version"));
    }
    reader.count(item_bytes)
}

/// Returns a version's physical part, in milliseconds.
pub(crate) fn physical_ms(version: u64) -> u64 {
    version >> COUNTER_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history that was held at `held_s` from then until 500 s.
    fn held(read_at: u64, held_s: u64) -> History {
        let mut history = History::default();
        history.end_entry(at(held_s));
        history.set_holds(read_at, &[hold(held_s)]);
        history.end_entry(at(500));
        history
    }

    fn hold(seconds: u64) -> Hold {
        Hold { keyspace: 1, version: at(seconds), keep_ms: 1_000_000 }
    }

    fn at(seconds: u64) -> u64 {
        (seconds * 1_000) << COUNTER_BITS
    }

    /// Returns a history at `now_s`, with one revision for each time and `change_log_off`.
    fn switched(switches: &[(u64, bool)], now_s: u64) -> History {
        let mut history = History::default();
        for (revision, &(seconds, change_log_off)) in (1..).zip(switches) {
            history.end_entry(at(seconds));
            history.update_settings(&Settings {
                keyspace: 1,
                history_ms: 0,
                revision,
                change_log_off,
                indexes: None,
            });
        }
        history.end_entry(at(now_s));
        history
    }

    #[test]
    fn merge_keeps_every_gap_of_a_keyspaces_log() {
        let on_again = switched(&[(1, true), (3, false)], 10);
        for (other, upto) in [
            (switched(&[], 20), at(3)),
            (switched(&[(1, true), (5, false)], 20), at(5)),
            (switched(&[(1, true)], 20), at(20)),
            (switched(&[(1, true)], 8), at(10)),
            (switched(&[(1, true), (2, false), (4, true)], 20), at(30)),
        ] {
            for (mut merged, other) in [(on_again.clone(), &other), (other.clone(), &on_again)] {
                merged.merge(other);
                merged.end_entry(at(30));
                assert_eq!((merged.unlogged_upto(1), merged.unlogged_upto(2)), (upto, 0));
            }
        }
    }

    #[test]
    fn settings_keep_their_first_format_until_a_log_is_off() {
        for (switches, format, bytes) in [
            (&[(1, false), (2, false)][..], 1, 33),
            (&[(1, true)][..], 2, 42),
            (&[(1, true), (2, false)][..], 2, 42),
        ] {
            let mut history = switched(switches, 9);
            let (record, _) = history.take_changed().expect("the settings changed");
            assert_eq!((record[0], record.len()), (format, bytes));
            let keyspaces =
                Keyspaces::get(&mut Reader::new(record.freeze())).expect("a valid record");
            assert_eq!(History::load(at(9), keyspaces, Pins::default(), None), history);
        }
    }

    #[test]
    fn merge_keeps_the_newer_holds_and_the_higher_threshold() {
        let (newer, older) = (held(9, 100), held(8, 200));
        for (mut merged, other) in [(newer.clone(), &older), (older.clone(), &newer)] {
            merged.merge(other);
            merged.end_entry(at(600));
            assert_eq!(merged.holds(), [hold(100)]);
            assert_eq!(merged.thresholds(), BTreeMap::from([(1, at(200))]));
            assert!(merged.take_changed_holds().is_some());
        }
    }

    #[test]
    fn merge_with_an_unheld_group_keeps_the_hold_from_that_groups_threshold() {
        let mut merged = History::default();
        merged.end_entry(at(500));
        merged.merge(&held(9, 100));
        merged.end_entry(at(600));
        assert_eq!(merged.threshold(1), at(440));
    }

    #[test]
    fn every_keyspace_of_a_full_map_is_held() {
        let count = holds_max(formats::SAFE_DEFAULTS);
        assert_eq!((holds_max(formats::SAFE_DEFAULTS - 1), count), (1_000, 1_002));
        let hold = |keyspace| Hold { keyspace, version: 1, keep_ms: 1 };
        let (mut history, holds) = (History::default(), Vec::from_iter((0..1_002).map(hold)));
        history.set_holds(1, &holds);
        assert_eq!(history.holds(), holds);
    }
}
