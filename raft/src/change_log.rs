//! Reads a shard's change log from a view: pages of changes, or only the changed keys.
//! `apply::change_log` writes it.
//!
//! The only cursor is a version, and within a large batch also a key. It means the same on every
//! replica, and before and after a split or merge. An answer says up to which version it is
//! complete. Later writes lie above that version, so a deposed leader's answer is old, never wrong.
//!
//! Splits and merges copy records whole. Records therefore list keys outside the arc, overlap each
//! other, and during a merge reach beyond the group clock. Readers filter by position and version,
//! and a change is next only once the following record begins above it.
//!
//! A locked entity may yet change at any version above its lock. Answers therefore end below the
//! shard's oldest write lock.
//!
//! Compaction ignores views, so both reads check the arc and the GC threshold again at their end.

use std::collections::BTreeMap;
use std::iter::once;

use bytes::Bytes;
use coracle_proto::feed::{PAGE_BYTES_MAX, PAGE_CHANGES_MAX};
use coracle_storage::state::{
    Lookup, PREFETCH_WINDOW, Prefetch, Versioned, Wanted, change_records,
};
use coracle_storage_env::Mutant;

use crate::state_machine::ReadView;

/// Bytes of records per read, which bound its time also where nothing matches. Beyond it a page
/// ends at the next version, and changed keys are skipped.
const SCANNED_BYTES_MAX: usize = 2 << 20;
/// Bytes of values read per page, including those that are not sent. Beyond it the page ends.
const LOADED_BYTES_MAX: usize = 8 << 20;
/// Upper bound on the encoded size of a change's or an entry's fields other than key and value.
const FIELDS_BYTES: usize = 40;

/// A request for one page of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeQuery {
    /// The keyspace.
    pub keyspace: u32,
    /// `[start, end)` on the ring, `end = 0` meaning 2⁶⁴. The shard must hold `start`.
    pub arc: (u64, u64),
    /// The version above which changes are wanted.
    pub after: u64,
    /// If not empty, the key up to which the changes of version `after + 1` were received.
    pub after_key: Bytes,
    /// The first key.
    pub start: Bytes,
    /// The exclusive end of the keys; empty for the end of the keyspace.
    pub end: Bytes,
    /// Whether to leave the values empty.
    pub keys_only: bool,
    /// Whether to read the replaced entries too.
    pub with_before: bool,
    /// A fixed version whose writes the view includes; 0 if there is none.
    pub fixed: u64,
    /// The highest version that is wanted; `None` for no limit.
    pub upto: Option<u64>,
}

/// The ring position of a keyspace's key; `None` if the keyspace is unknown.
pub type PositionOf<'a> = &'a dyn Fn(u32, &[u8]) -> Option<u64>;

/// Whether the change with a version and a key is wanted.
pub type ChangeFilter<'a> = &'a dyn Fn(u64, &[u8]) -> bool;

/// A put or a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedChange {
    /// The key.
    pub key: Bytes,
    /// The version of the write.
    pub version: u64,
    /// The ring position of the key's entity.
    pub position: u64,
    /// The new entry, even if it has expired since; `None` for a deletion.
    pub entry: Option<Versioned>,
    /// The replaced entry, if it was asked for and was live at `version`.
    pub before: Option<Versioned>,
    /// Whether `before` lacks its value, with which this change alone would exceed a page.
    pub before_left_out: bool,
}

/// The answer to a [`ChangeQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangePage {
    /// The end of the arc that it covers. After a split it is below the requested end.
    pub end: u64,
    /// The changes, ordered by version and key.
    pub changes: Vec<LoggedChange>,
    /// The version up to which the changes are complete with this page; at least `after`.
    pub upto: u64,
    /// If not empty, the key up to which the changes of version `upto + 1` are complete too.
    pub last_key: Bytes,
    /// Whether the page ended before the log did.
    pub more: bool,
}

/// A request for the keys that changed above a version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyQuery {
    /// The keyspaces.
    pub keyspaces: Vec<u32>,
    /// As in [`ChangeQuery`].
    pub arc: (u64, u64),
    /// The version above which changes are wanted; 0 asks only for the present version.
    pub after: u64,
    /// As in [`ChangeQuery`].
    pub fixed: u64,
    /// The encoded size beyond which the keys are skipped.
    pub bytes_max: usize,
}

/// The answer to a [`KeyQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedKeys {
    /// As in [`ChangePage`].
    pub end: u64,
    /// The keyspace, key and version of each change, in no particular order.
    pub keys: Vec<(u32, Bytes, u64)>,
    /// The version up to which the keys are complete; at least `after`.
    pub upto: u64,
    /// Whether the keys are left out, so that any key may have changed.
    pub skipped: bool,
}

/// A view cannot supply the changes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangesError {
    /// Start the log, then read again.
    #[error("the shard's change log has not started")]
    NotStarted,
    /// Start from a snapshot.
    #[error("the shard has no changes before version {oldest}")]
    Gone {
        /// The lowest version after which changes can be read.
        oldest: u64,
    },
    /// Route again by a newer shard map. The shard is frozen, does not hold the arc's start or was
    /// split during the read, or the caller's map lacks the keyspace.
    #[error("the shard does not serve this arc")]
    Moved,
    /// The state could not be read.
    #[error("storage: {0}")]
    Storage(String),
}

impl From<coracle_storage::Error> for ChangesError {
    fn from(error: coracle_storage::Error) -> ChangesError {
        ChangesError::Storage(error.to_string())
    }
}

/// Reads one page. A page with `more` always moves the cursor, even if it has no changes. Blocks.
pub fn read_changes(
    view: &ReadView,
    query: &ChangeQuery,
    position: PositionOf<'_>,
) -> Result<ChangePage, ChangesError> {
    read_filtered_changes(view, query, position, &|_, _| true)
}

/// Like [`read_changes`], without the changes that `filter` refuses.
pub fn read_filtered_changes(
    view: &ReadView,
    query: &ChangeQuery,
    position: PositionOf<'_>,
    filter: ChangeFilter<'_>,
) -> Result<ChangePage, ChangesError> {
    read_page(view, query, position, filter, LOADED_BYTES_MAX).map(|(page, _)| page)
}

/// Reads a page that reaches the end of the log, and deducts the values that it loads, sent or not,
/// from `bytes_left`. Gives up at an error, and at the first change beyond `bytes_left`. Blocks.
pub fn read_few_changes(
    view: &ReadView,
    query: &ChangeQuery,
    position: PositionOf<'_>,
    bytes_left: &mut usize,
) -> Option<ChangePage> {
    let (page, loaded_bytes) = read_page(view, query, position, &|_, _| true, *bytes_left).ok()?;
    *bytes_left = bytes_left.checked_sub(loaded_bytes)?;
    (!page.more).then_some(page)
}

/// Returns a page that ends once `loaded_bytes_max` of values are read, and how many bytes were.
fn read_page(
    view: &ReadView,
    query: &ChangeQuery,
    position: PositionOf<'_>,
    filter: ChangeFilter<'_>,
    loaded_bytes_max: usize,
) -> Result<(ChangePage, usize), ChangesError> {
    let arc = held_arc(view, query.arc)?;
    check_readable(view, query)?;
    let wanted_upto = query.upto.unwrap_or(u64::MAX);
    let mut pager = Pager {
        view,
        query,
        settled: settled_upto(view).min(wanted_upto),
        arc: if Mutant::TellsMissing.enabled() { query.arc } else { arc },
        pending: BTreeMap::new(),
        prefetch: Prefetch::cautious(view.prefetcher.as_ref()),
        changes: Vec::new(),
        page_bytes: 0,
        loaded_bytes: 0,
        loaded_bytes_max,
    };
    let cut = pager.fill(position, filter);
    // These come first, because they explain a value that the pager did not find.
    if !view.is_arc_kept() && !Mutant::TellsMissing.enabled() {
        return Err(ChangesError::Moved);
    }
    check_readable(view, query)?;
    let cut = cut?;
    let more = cut.is_some();
    let Cut { upto, last_key } = cut.unwrap_or_else(|| {
        let upto = complete_upto(view, query.after, query.fixed).min(wanted_upto).max(query.after);
        // A view from before version `after + 1` must not reset the reader's place within it.
        let last_key = if upto == query.after { query.after_key.clone() } else { Bytes::new() };
        Cut { upto, last_key }
    });
    let page = ChangePage { end: arc.1, changes: pager.changes, upto, last_key, more };
    Ok((page, pager.loaded_bytes))
}

/// Reads all changed keys, or none if they are too many or too old: it never fails with
/// [`ChangesError::Gone`]. Blocks.
pub fn read_changed_keys(
    view: &ReadView,
    query: &KeyQuery,
    position: PositionOf<'_>,
) -> Result<ChangedKeys, ChangesError> {
    let arc = held_arc(view, query.arc)?;
    let is_readable = || {
        let reaches = |keyspace: &u32| oldest_version(view, *keyspace) <= query.after;
        query.after > 0 && query.keyspaces.iter().all(reaches)
    };
    let keys = if is_readable() { changed_keys(view, query, arc, position)? } else { None };
    if !view.is_arc_kept() {
        return Err(ChangesError::Moved);
    }
    let keys = keys.filter(|_| is_readable());
    let (upto, skipped) = (complete_upto(view, query.after, query.fixed), keys.is_none());
    Ok(ChangedKeys { end: arc.1, keys: keys.unwrap_or_default(), upto, skipped })
}

/// Returns the version up to which a reader that has reached the end of the log has all changes.
/// Every write gets a version above both the group clock and the fixed versions, or above its lock.
fn complete_upto(view: &ReadView, after: u64, fixed: u64) -> u64 {
    let ahead = if Mutant::RunsAhead.enabled() { 250 << 16 } else { 0 };
    (view.clock + ahead).max(fixed).min(below_locks(view)).max(after)
}

/// Returns the version up to which the view's changes may be reported.
fn settled_upto(view: &ReadView) -> u64 {
    view.clock.min(below_locks(view))
}

fn below_locks(view: &ReadView) -> u64 {
    let oldest = view.locks.oldest_write().filter(|_| !Mutant::FeedIgnoresLocks.enabled());
    oldest.map_or(u64::MAX, |version| version - 1)
}

/// Returns the part of `asked` that the view holds and logs.
fn held_arc(view: &ReadView, asked: (u64, u64)) -> Result<(u64, u64), ChangesError> {
    let held = view.descriptor.as_ref().and_then(|descriptor| descriptor.arc);
    let held = held.filter(|held| contains(*held, asked.0)).ok_or(ChangesError::Moved)?;
    if view.change_log_from.is_none() {
        return Err(ChangesError::NotStarted);
    }
    let last = held.1.wrapping_sub(1).min(asked.1.wrapping_sub(1));
    Ok((asked.0, last.wrapping_add(1)))
}

fn contains((start, end): (u64, u64), position: u64) -> bool {
    (start..=end.wrapping_sub(1)).contains(&position)
}

/// Returns the lowest version after which the view still has every change.
fn oldest_version(view: &ReadView, keyspace: u32) -> u64 {
    let threshold = view.threshold(keyspace).max(view.compacted_threshold(keyspace));
    let threshold = if Mutant::TellsMissing.enabled() { 0 } else { threshold };
    threshold.max(view.change_log_from.unwrap_or(view.clock)).max(view.unlogged_upto(keyspace))
}

fn check_readable(view: &ReadView, query: &ChangeQuery) -> Result<(), ChangesError> {
    let oldest = oldest_version(view, query.keyspace);
    if query.after < oldest { Err(ChangesError::Gone { oldest }) } else { Ok(()) }
}

/// The keyspace, key and version of changes.
type Keys = Vec<(u32, Bytes, u64)>;

/// Returns the changed keys in `arc`; `None` if they exceed a limit or have no known position.
fn changed_keys(
    view: &ReadView,
    query: &KeyQuery,
    arc: (u64, u64),
    position: PositionOf<'_>,
) -> Result<Option<Keys>, ChangesError> {
    let (mut keys, mut bytes, mut scanned) = (Vec::new(), 0, 0);
    let settled = settled_upto(view);
    for &keyspace in &query.keyspaces {
        for record in change_records(view.reader.view(), keyspace, query.after, settled)? {
            let record = record?;
            scanned += record.stored_bytes();
            for change in record {
                let (version, key) = change?;
                if version <= query.after || version > settled {
                    continue;
                }
                let Some(position) = position(keyspace, &key) else { return Ok(None) };
                if contains(arc, position) {
                    bytes += key.len() + FIELDS_BYTES;
                    keys.push((keyspace, key, version));
                }
            }
            if bytes > query.bytes_max || scanned > SCANNED_BYTES_MAX {
                return Ok(None);
            }
        }
    }
    Ok(Some(keys))
}

/// The cursor at the end of a page.
struct Cut {
    upto: u64,
    last_key: Bytes,
}

/// A page under construction.
struct Pager<'a> {
    view: &'a ReadView,
    query: &'a ChangeQuery,
    /// See [`settled_upto`].
    settled: u64,
    arc: (u64, u64),
    /// Positions by version and key, of matching changes that a later record may still precede.
    pending: BTreeMap<(u64, Bytes), u64>,
    prefetch: Prefetch<'a>,
    changes: Vec<LoggedChange>,
    page_bytes: usize,
    loaded_bytes: usize,
    loaded_bytes_max: usize,
}

impl Pager<'_> {
    /// Fills the page, and returns its end unless that is the end of the log.
    fn fill(
        &mut self,
        position: PositionOf<'_>,
        filter: ChangeFilter<'_>,
    ) -> Result<Option<Cut>, ChangesError> {
        let (view, query, settled) = (self.view, self.query, self.settled);
        let mut scanned = 0;
        for record in change_records(view.reader.view(), query.keyspace, query.after, settled)? {
            let record = record?;
            let mut upto = record.first.saturating_sub(1);
            let mut ends = scanned >= SCANNED_BYTES_MAX;
            if Mutant::CutsByLast.enabled()
                && let Some(((last, _), _)) = self.pending.last_key_value()
                && *last > upto
            {
                (upto, ends) = (*last, true);
            }
            // A slow disk reads the values of many records together.
            let gathers =
                !ends && self.prefetch.is_active() && self.pending.len() < PREFETCH_WINDOW;
            if !gathers && let Some(cut) = self.load_upto(upto)? {
                return Ok(Some(cut));
            }
            // A page that ended at `after` would be asked for again for ever.
            if ends && upto > query.after {
                return Ok(Some(Cut { upto, last_key: Bytes::new() }));
            }
            scanned += record.stored_bytes();
            for change in record {
                let (version, key) = change?;
                if !self.is_wanted(version, &key) || !filter(version, &key) {
                    continue;
                }
                let position = position(query.keyspace, &key).ok_or(ChangesError::Moved)?;
                if contains(self.arc, position) {
                    self.pending.insert((version, key), position);
                }
            }
        }
        self.load_upto(settled)
    }

    fn is_wanted(&self, version: u64, key: &Bytes) -> bool {
        let ChangeQuery { after, after_key, start, end, .. } = self.query;
        if version <= *after || version > self.settled {
            return false;
        }
        let is_received = version - 1 == *after && !after_key.is_empty() && key <= after_key;
        !is_received && key >= start && (end.is_empty() || key < end)
    }

    /// Moves the pending changes up to a version to the page. Returns its end if it becomes full.
    fn load_upto(&mut self, upto: u64) -> Result<Option<Cut>, ChangesError> {
        while self.pending.first_key_value().is_some_and(|((version, _), _)| *version <= upto)
            && let Some(((version, key), position)) = self.pending.pop_first()
        {
            let is_full = self.changes.len() >= PAGE_CHANGES_MAX
                || self.loaded_bytes >= self.loaded_bytes_max;
            if is_full {
                return Ok(Some(self.cut_before(version)));
            }
            let (keyspace, this) = (self.query.keyspace, (version, key));
            self.prefetch.before(once(&this).chain(self.pending.keys()).map(|(version, key)| {
                Lookup { keyspace, key: key.clone(), wants: Wanted::Version(*version) }
            }));
            let change = self.load(this.1, version, position)?;
            self.page_bytes += encoded_bytes(&change);
            if self.page_bytes > PAGE_BYTES_MAX && !self.changes.is_empty() {
                return Ok(Some(self.cut_before(version)));
            }
            self.changes.push(change);
        }
        Ok(None)
    }

    /// Returns the end of a page whose first missing change has this version.
    fn cut_before(&self, version: u64) -> Cut {
        let last = self.changes.last().filter(|last| last.version == version);
        Cut { upto: version - 1, last_key: last.map(|last| last.key.clone()).unwrap_or_default() }
    }

    /// Reads a change's entries.
    fn load(
        &mut self,
        key: Bytes,
        version: u64,
        position: u64,
    ) -> Result<LoggedChange, ChangesError> {
        let (reader, keyspace) = (&self.view.reader, self.query.keyspace);
        let written = reader.get_version(keyspace, &key, version)?;
        if written.is_none() && !Mutant::TellsMissing.enabled() {
            // A deletion would have left a tombstone.
            let why = format!("the change log lists version {version}, which the store lacks");
            return Err(ChangesError::Storage(why));
        }
        let before = match self.query.with_before {
            true => reader.get_at(keyspace, &key, version - 1)?,
            false => None,
        };
        let entry = self.count(written).filter(|written| !written.tombstone);
        let before = self.count(before).filter(|before| !before.is_absent_at(version));
        let mut change =
            LoggedChange { key, version, position, entry, before, before_left_out: false };
        if encoded_bytes(&change) > PAGE_BYTES_MAX
            && let Some(before) = &mut change.before
        {
            change.before_left_out = !before.value.is_empty();
            before.value = Bytes::new();
        }
        Ok(change)
    }

    /// Counts an entry as loaded, and returns it with its value only if that is wanted.
    fn count(&mut self, mut found: Option<Versioned>) -> Option<Versioned> {
        if let Some(found) = &mut found {
            self.loaded_bytes += found.value.len();
            if self.query.keys_only {
                found.value = Bytes::new();
            }
        }
        found
    }
}

/// Returns an upper bound on a change's size in a response.
fn encoded_bytes(change: &LoggedChange) -> usize {
    let entries = change.entry.iter().chain(&change.before);
    let entry_bytes: usize = entries.map(|entry| entry.value.len() + FIELDS_BYTES).sum();
    change.key.len() + FIELDS_BYTES + entry_bytes
}

#[cfg(test)]
mod tests;
