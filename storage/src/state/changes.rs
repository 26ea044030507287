//! Buffers changes not yet written to a store, coalesces them per key, and overlays them on reads.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Bound, Deref, Range};

use bytes::Bytes;

use crate::error::Error;
use crate::state::batch::BatchOp;
use crate::state::engine::{self, Cursor, View};
use crate::state::physical::PhysicalKey;

/// Pending change of a key.
#[derive(Clone, Eq, PartialEq, Debug)]
pub(crate) enum KeyChange {
    /// Put of a key that is not in the store; a later delete cancels it.
    New(Bytes),
    /// Put of a key that may be in the store.
    Put(Bytes),
    /// Deletion.
    Delete,
}

impl KeyChange {
    fn value(&self) -> Option<&Bytes> {
        match self {
            KeyChange::New(value) | KeyChange::Put(value) => Some(value),
            KeyChange::Delete => None,
        }
    }

    fn bytes(&self) -> usize {
        self.value().map_or(0, Bytes::len)
    }
}

/// Memory per change besides key and value: their handles and a share of a tree node.
const CHANGE_OVERHEAD_BYTES: usize = 128;

/// Pending changes in key order, one per key.
#[derive(Clone, Default)]
pub(crate) struct Changes {
    changes: BTreeMap<PhysicalKey, KeyChange>,
    /// Total size of keys and values.
    bytes: usize,
}

impl Changes {
    /// Adds a single-key batch operation.
    pub(crate) fn add(&mut self, op: BatchOp) {
        match op {
            BatchOp::Put(key, value) => self.put(key, value),
            BatchOp::PutNew(key, value) => self.put_new(key, value),
            BatchOp::Delete(key) => self.delete(key),
            BatchOp::DeleteRange(..) => unreachable!("range deletes are not buffered"),
        }
    }

    fn put(&mut self, key: PhysicalKey, value: Bytes) {
        self.change(key, |before| match before {
            Some(KeyChange::New(_)) => Some(KeyChange::New(value)),
            _ => Some(KeyChange::Put(value)),
        });
    }

    /// Sets a key that exists neither here nor in the store.
    fn put_new(&mut self, key: PhysicalKey, value: Bytes) {
        self.change(key, |before| match before {
            // Deleted only here: the store may still have it.
            Some(KeyChange::Put(_) | KeyChange::Delete) => Some(KeyChange::Put(value)),
            _ => Some(KeyChange::New(value)),
        });
    }

    pub(crate) fn delete(&mut self, key: PhysicalKey) {
        self.change(key, |before| match before {
            Some(KeyChange::New(_)) => None,
            _ => Some(KeyChange::Delete),
        });
    }

    /// Discards the changes in a range that the store deletes.
    pub(crate) fn forget_range(&mut self, from: &[u8], to: &[u8]) {
        let bounds = (Bound::Included(from), Bound::Excluded(to));
        if is_empty(bounds) {
            return;
        }
        let range = self.changes.range::<[u8], _>(bounds);
        let keys: Vec<PhysicalKey> = range.map(|(key, _)| key.clone()).collect();
        keys.into_iter().for_each(|key| self.change(key, |_| None));
    }

    /// Replaces the change of `key` with the result of `to`.
    fn change(
        &mut self,
        key: PhysicalKey,
        to: impl FnOnce(Option<&KeyChange>) -> Option<KeyChange>,
    ) {
        let key_bytes = key.len();
        match self.changes.entry(key) {
            Entry::Vacant(slot) => {
                if let Some(change) = to(None) {
                    self.bytes += key_bytes + change.bytes();
                    slot.insert(change);
                }
            }
            Entry::Occupied(mut slot) => {
                self.bytes -= key_bytes + slot.get().bytes();
                match to(Some(slot.get())) {
                    Some(change) => {
                        self.bytes += key_bytes + change.bytes();
                        slot.insert(change);
                    }
                    None => {
                        slot.remove();
                    }
                }
            }
        }
    }

    /// Returns the pending value of a key; `None` if it is unchanged.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        self.changes.get(key).map(KeyChange::value)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the memory used.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes + self.changes.len() * CHANGE_OVERHEAD_BYTES
    }

    /// Converts the changes to batch operations.
    pub(crate) fn into_ops(self) -> impl ExactSizeIterator<Item = BatchOp> {
        self.changes.into_iter().map(|(key, change)| match change {
            KeyChange::New(value) => BatchOp::PutNew(key, value),
            KeyChange::Put(value) => BatchOp::Put(key, value),
            KeyChange::Delete => BatchOp::Delete(key),
        })
    }

    /// Returns the first entry at or after `from` with this prefix, with the changes overlaid on
    /// `below`.
    pub(crate) fn first(
        &self,
        from: &[u8],
        prefix: &[u8],
        below: impl Fn(&[u8]) -> Result<Option<(Bytes, Bytes)>, Error>,
    ) -> Result<Option<(Bytes, Bytes)>, Error> {
        let in_prefix = (Bound::Included(from), Bound::Unbounded);
        let here = self.changes.range::<[u8], _>(in_prefix);
        let mut here = here.take_while(|(key, _)| key.starts_with(prefix));
        let put =
            here.find_map(|(key, change)| Some((key.clone().into(), change.value()?.clone())));
        let mut stored = below(from)?;
        while let Some((key, _)) = &stored
            && self.changes.contains_key(&key[..])
        {
            // Overwritten or deleted: continue in the store right after this key.
            let mut behind = key.to_vec();
            behind.push(0);
            stored = below(&behind)?;
        }
        Ok(match (put, stored) {
            (Some(put), Some(stored)) if stored.0 < put.0 => Some(stored),
            (Some(put), _) => Some(put),
            (None, stored) => stored,
        })
    }
}

/// A store view with pending changes overlaid.
pub(crate) struct OverlayView<C> {
    pub(crate) changes: C,
    pub(crate) below: Box<dyn View>,
}

impl<C: Deref<Target = Changes> + Send> View for OverlayView<C> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match self.changes.get(key) {
            Some(value) => Ok(value.cloned()),
            None => self.below.get(key),
        }
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.changes.first(from, prefix, |from| self.below.first(from, prefix))
    }

    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        let below = self.below.seek(range.clone(), reverse)?;
        Ok(Box::new(OverlayCursor {
            changes: &self.changes,
            next_change: if reverse {
                Bound::Excluded(range.end.clone())
            } else {
                Bound::Included(range.start.clone())
            },
            range,
            reverse,
            below,
            source: None,
        }))
    }
}

struct OverlayCursor<'a> {
    changes: &'a Changes,
    range: Range<Vec<u8>>,
    reverse: bool,
    /// Lower bound (in reverse: upper bound) of the remaining changes.
    next_change: Bound<Vec<u8>>,
    below: Box<dyn Cursor + 'a>,
    /// Source of the current entry, once resolved.
    source: Option<Source<'a>>,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    /// A pending key and value.
    KeyChange(&'a [u8], &'a Bytes),
    /// The store's entry, or the end of the range.
    Below,
}

impl<'a> OverlayCursor<'a> {
    fn peek_change(&self) -> Option<(&'a PhysicalKey, &'a KeyChange)> {
        let (start, end) =
            (Bound::Included(&self.range.start[..]), Bound::Excluded(&self.range.end[..]));
        let own = self.next_change.as_ref().map(|key| &key[..]);
        let bounds = if self.reverse { (start, own) } else { (own, end) };
        if is_empty(bounds) {
            return None;
        }
        let mut rest = self.changes.changes.range::<[u8], _>(bounds);
        if self.reverse { rest.next_back() } else { rest.next() }
    }

    /// Finds the source of the next entry, skipping deleted and overwritten ones.
    fn next_source(&mut self) -> Result<Source<'a>, Error> {
        loop {
            let Some((key, change)) = self.peek_change() else {
                return Ok(Source::Below);
            };
            let below = self.below.entry()?.map(|(below, _)| below.cmp(&key[..]));
            match below.map(|order| if self.reverse { order.reverse() } else { order }) {
                Some(Ordering::Less) => return Ok(Source::Below),
                Some(Ordering::Equal) => self.below.advance(),
                Some(Ordering::Greater) | None => {}
            }
            self.next_change = Bound::Excluded(key.to_vec());
            if let Some(value) = change.value() {
                return Ok(Source::KeyChange(key, value));
            }
        }
    }
}

impl Cursor for OverlayCursor<'_> {
    fn entry(&mut self) -> Result<Option<engine::Entry<'_>>, Error> {
        let source = match self.source {
            Some(source) => source,
            None => self.next_source()?,
        };
        self.source = Some(source);
        match source {
            Source::KeyChange(key, value) => Ok(Some((key, value))),
            Source::Below => self.below.entry(),
        }
    }

    fn advance(&mut self) {
        if let Some(Source::Below) = self.source.take() {
            self.below.advance();
        }
    }

    fn seek_to(&mut self, key: &[u8]) -> Result<(), Error> {
        self.source = None;
        self.below.seek_to(key)?;
        self.next_change = if self.reverse {
            if key < &self.range.end[..] {
                Bound::Included(key.to_vec())
            } else {
                Bound::Excluded(self.range.end.clone())
            }
        } else {
            Bound::Included(key.max(&self.range.start[..]).to_vec())
        };
        Ok(())
    }
}

/// Returns whether the bounds are empty or inverted, on which `BTreeMap::range` may panic.
fn is_empty(bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> bool {
    match bounds {
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (
            Bound::Included(from) | Bound::Excluded(from),
            Bound::Excluded(to) | Bound::Included(to),
        ) => from >= to,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> PhysicalKey {
        b"key"[..].into()
    }

    const VALUE: Bytes = Bytes::from_static(b"value");

    fn steps(make: impl Fn(&mut Changes)) -> Vec<BatchOp> {
        let mut changes = Changes::default();
        make(&mut changes);
        let memory = changes.memory_bytes();
        let ops: Vec<_> = changes.into_ops().collect();
        assert_eq!(memory > 0, !ops.is_empty());
        ops
    }

    #[test]
    fn delete_cancels_put_of_new_key() {
        let came_to_nothing = steps(|changes| {
            changes.put_new(key(), VALUE);
            changes.put(key(), VALUE);
            changes.delete(key());
        });
        assert_eq!(came_to_nothing, []);
        let may_be_stored = steps(|changes| {
            changes.put(key(), VALUE);
            changes.delete(key());
        });
        assert_eq!(may_be_stored, [BatchOp::Delete(key())]);
    }

    #[test]
    fn put_after_delete_is_not_new() {
        let steps = steps(|changes| {
            changes.delete(key());
            changes.put_new(key(), VALUE);
            changes.delete(key());
        });
        assert_eq!(steps, [BatchOp::Delete(key())]);
    }

    #[test]
    fn discarded_changes_use_no_memory() {
        let steps = steps(|changes| {
            changes.put(key(), VALUE);
            changes.delete(b"kez"[..].into());
            changes.forget_range(b"kez", b"key");
            changes.forget_range(b"key", b"kez\0");
        });
        assert_eq!(steps, []);
    }
}
