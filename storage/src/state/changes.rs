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
pub(crate) const CHANGE_OVERHEAD_BYTES: usize = 128;

/// Pending changes in key order, one per key.
#[derive(Clone, Default)]
pub(crate) struct Changes {
    changes: BTreeMap<PhysicalKey, KeyChange>,
    /// Total size of keys and values.
    bytes: usize,
}

impl Changes {
    /// Adds a batch operation other than a range delete.
    pub(crate) fn add(&mut self, op: BatchOp) {
        match op {
            BatchOp::Put(key, value) => self.put(key, value),
            BatchOp::PutNew(key, value) => self.put_new(key, value),
            BatchOp::Delete(key) => self.delete(key),
            BatchOp::Result(op) => op.into_ops().into_iter().for_each(|op| self.add(op)),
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
    pub(crate) fn discard_range(&mut self, from: &[u8], to: &[u8]) {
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
        update: impl FnOnce(Option<&KeyChange>) -> Option<KeyChange>,
    ) {
        let key_bytes = key.len();
        match self.changes.entry(key) {
            Entry::Vacant(slot) => {
                if let Some(change) = update(None) {
                    self.bytes += key_bytes + change.bytes();
                    slot.insert(change);
                }
            }
            Entry::Occupied(mut slot) => {
                self.bytes -= key_bytes + slot.get().bytes();
                match update(Some(slot.get())) {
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

    /// Returns the first changed key at or after `from` with this prefix, and its pending value.
    pub(crate) fn first_change(
        &self,
        from: &[u8],
        prefix: &[u8],
    ) -> Option<(&PhysicalKey, Option<&Bytes>)> {
        let (key, change) =
            self.changes.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).next()?;
        key.starts_with(prefix).then(|| (key, change.value()))
    }

    /// Returns the first entry at or after `from` with this prefix, with the changes overlaid on
    /// `base`.
    pub(crate) fn first(
        &self,
        from: &[u8],
        prefix: &[u8],
        base: impl Fn(&[u8]) -> Result<Option<(Bytes, Bytes)>, Error>,
    ) -> Result<Option<(Bytes, Bytes)>, Error> {
        let in_prefix = (Bound::Included(from), Bound::Unbounded);
        let pending = self.changes.range::<[u8], _>(in_prefix);
        let mut pending = pending.take_while(|(key, _)| key.starts_with(prefix));
        let put =
            pending.find_map(|(key, change)| Some((key.clone().into(), change.value()?.clone())));
        let mut stored = base(from)?;
        while let Some((key, _)) = &stored
            && self.changes.contains_key(&key[..])
        {
            // Overwritten or deleted: continue in the store right after this key.
            let mut next_key = key.to_vec();
            next_key.push(0);
            stored = base(&next_key)?;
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
    pub(crate) base: Box<dyn View>,
}

impl<C: Deref<Target = Changes> + Send> View for OverlayView<C> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match self.changes.get(key) {
            Some(value) => Ok(value.cloned()),
            None => self.base.get(key),
        }
    }

    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.changes.first(from, prefix, |from| self.base.first(from, prefix))
    }

    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error> {
        let base = self.base.seek(range.clone(), reverse)?;
        Ok(Box::new(OverlayCursor {
            changes: &self.changes,
            next_change: if reverse {
                Bound::Excluded(range.end.clone())
            } else {
                Bound::Included(range.start.clone())
            },
            range,
            reverse,
            base,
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
    base: Box<dyn Cursor + 'a>,
    /// Source of the current entry, once resolved.
    source: Option<Source<'a>>,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    /// A pending key and value.
    Change(&'a [u8], &'a Bytes),
    /// The store's entry, or the end of the range.
    Base,
}

impl<'a> OverlayCursor<'a> {
    fn peek_change(&self) -> Option<(&'a PhysicalKey, &'a KeyChange)> {
        let (start, end) =
            (Bound::Included(&self.range.start[..]), Bound::Excluded(&self.range.end[..]));
        let next = self.next_change.as_ref().map(|key| &key[..]);
        let bounds = if self.reverse { (start, next) } else { (next, end) };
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
                return Ok(Source::Base);
            };
            let base = self.base.entry()?.map(|(base, _)| base.cmp(&key[..]));
            match base.map(|order| if self.reverse { order.reverse() } else { order }) {
                Some(Ordering::Less) => return Ok(Source::Base),
                Some(Ordering::Equal) => self.base.advance(),
                Some(Ordering::Greater) | None => {}
            }
            self.next_change = Bound::Excluded(key.to_vec());
            if let Some(value) = change.value() {
                return Ok(Source::Change(key, value));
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
            Source::Change(key, value) => Ok(Some((key, value))),
            Source::Base => self.base.entry(),
        }
    }

    fn advance(&mut self) {
        if let Some(Source::Base) = self.source.take() {
            self.base.advance();
        }
    }

    fn seek_to(&mut self, key: &[u8]) -> Result<(), Error> {
        self.source = None;
        self.base.seek_to(key)?;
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

    fn ops_after(edit: impl Fn(&mut Changes)) -> Vec<BatchOp> {
        let mut changes = Changes::default();
        edit(&mut changes);
        let memory = changes.memory_bytes();
        let ops: Vec<_> = changes.into_ops().collect();
        assert_eq!(memory > 0, !ops.is_empty());
        ops
    }

    #[test]
    fn delete_cancels_put_of_new_key() {
        let cancelled = ops_after(|changes| {
            changes.put_new(key(), VALUE);
            changes.put(key(), VALUE);
            changes.delete(key());
        });
        assert_eq!(cancelled, []);
        let may_be_stored = ops_after(|changes| {
            changes.put(key(), VALUE);
            changes.delete(key());
        });
        assert_eq!(may_be_stored, [BatchOp::Delete(key())]);
    }

    #[test]
    fn put_after_delete_is_not_new() {
        let ops = ops_after(|changes| {
            changes.delete(key());
            changes.put_new(key(), VALUE);
            changes.delete(key());
        });
        assert_eq!(ops, [BatchOp::Delete(key())]);
    }

    #[test]
    fn discarded_changes_use_no_memory() {
        let ops = ops_after(|changes| {
            changes.put(key(), VALUE);
            changes.delete(b"kez"[..].into());
            changes.discard_range(b"kez", b"key");
            changes.discard_range(b"key", b"kez\0");
        });
        assert_eq!(ops, []);
    }
}
