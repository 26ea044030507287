//! Reads a range within a transaction: merges the run's own writes into it, and records the part
//! that was read, so that the commit notices a key that has come or gone there.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::limits::{DELETE_RANGE_KEYS_MAX, KEY_BYTES_MAX};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{entity, v1};

use super::footprint::{Footprint, contains};
use super::key_writes::KeyWrites;
use super::reader::at;
use super::run::Transaction;
use crate::answer::{Entry, KeyValue};
use crate::error::{Error, ErrorKind};
use crate::request::Pending;
use crate::scan::KeyRange;

/// Builder of a scan within a transaction. Awaiting it yields all its keys, at most 10,000.
#[must_use = "a call does nothing unless awaited"]
pub struct RangeRead {
    tx: Transaction,
    start: Bytes,
    end: Option<Bytes>,
    prefix: Bytes,
    limit: usize,
    reverse: bool,
}

impl Transaction {
    /// Reads a range with the run's own writes: `scan(..).prefix("7/lines/")`. If a key appears,
    /// changes or goes in the part that was read, the transaction runs again.
    ///
    /// Fails with [`ErrorKind::CrossEntity`] unless the range lies within one entity.
    pub fn scan(&self, range: impl KeyRange) -> RangeRead {
        let (start, end) = range.bounds();
        let (tx, prefix) = (self.clone(), Bytes::new());
        RangeRead { tx, start, end, prefix, limit: usize::MAX, reverse: false }
    }
}

impl RangeRead {
    /// Restricts the range to keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> RangeRead {
        self.prefix = prefix.into();
        self
    }

    /// Limits the number of keys. The run does not depend on those after the last.
    pub fn limit(mut self, limit: u64) -> RangeRead {
        self.limit = usize::try_from(limit).unwrap_or(usize::MAX);
        self
    }

    /// Scans in descending key order.
    pub fn reverse(mut self) -> RangeRead {
        self.reverse = true;
        self
    }

    async fn read(self) -> Result<Vec<KeyValue>, Error> {
        let tx = &self.tx;
        let _reading = tx.run.reading.lock().await;
        let range = self.range().await;
        let Some(mut range) = tx.or_spoil(range)? else { return Ok(Vec::new()) };
        let own = tx.update(|footprint| {
            footprint.appends.check_range(&tx.keyspace, &range)?;
            Ok(self.own_writes(footprint, &range))
        })?;
        let (version, unconfirmed) = tx.version().await?;
        // Each own write may hide a stored key. One key beyond the maximum shows an excess.
        let limit = self.limit.saturating_add(own.len()).min(DELETE_RANGE_KEYS_MAX + 1);
        let request = v1::ScanRequest {
            start: range.start.clone(),
            end: range.end.clone(),
            limit: limit as u64,
            reverse: self.reverse,
            read: Some(at(version)),
            ..Default::default()
        };
        let scan = tx.reader().scan(&tx.keyspace, request);
        let stored = tx.read_at(version, unconfirmed, scan).await?;
        let visible = self.merge(&stored, own);
        match visible.last().filter(|_| visible.len() == self.limit) {
            Some(last) if self.reverse => range.start = last.key.clone(),
            Some(last) => range.end = key_after(&last.key),
            None => {}
        }
        let keys = stored.iter().filter(|pair| contains(&range, &pair.key)).count();
        tx.update(|footprint| {
            if keys > DELETE_RANGE_KEYS_MAX {
                let message = format!(
                    "a scan in a transaction reads at most {DELETE_RANGE_KEYS_MAX} keys: set a \
                     limit, or read from snapshot()"
                );
                return Err(Error::unsent(ErrorKind::TooLarge, message).into());
            }
            let check = v1::RangeCheck { keys: keys as u32, version, ..range };
            footprint.ranges.push((tx.keyspace.clone(), check));
            Ok(visible)
        })
    }

    /// Returns the bounds without a prefix, or `None` if there is nothing to read.
    async fn range(&self) -> Result<Option<v1::RangeCheck>, Error> {
        // On the wire, an empty end means none.
        if self.limit == 0 || self.end.as_ref().is_some_and(Bytes::is_empty) {
            return Ok(None);
        }
        let bounds =
            entity::bounds(&self.start, self.end.as_deref().unwrap_or_default(), &self.prefix);
        let Some((start, end)) = bounds else { return Ok(None) };
        let (end, reader, keyspace) =
            (end.unwrap_or_default(), self.tx.reader(), &self.tx.keyspace);
        let rule = reader.context.driver.entity_rule(keyspace, reader.deadline).await?;
        if rule.entity_of_range(&start, &end).is_none() {
            let message = format!(
                "the range may hold several entities of keyspace {keyspace}, and a scan in a \
                 transaction stays within one: use one entity's prefix, or read from snapshot()"
            );
            return Err(Error::from_fault(Fault::new(Reason::CrossEntity, message), 0, false));
        }
        Ok(Some(v1::RangeCheck { start: start.into(), end: end.into(), ..Default::default() }))
    }

    /// Returns the run's writes within the range.
    fn own_writes(&self, footprint: &Footprint, range: &v1::RangeCheck) -> Vec<(Bytes, KeyWrites)> {
        let later = footprint.writes.range(self.tx.place(&range.start)..);
        let within =
            later.take_while(|(place, _)| place.0 == self.tx.keyspace && contains(range, &place.1));
        within.map(|(place, writes)| (place.1.clone(), writes.clone())).collect()
    }

    /// Returns what the run sees, in the scan's order and up to its limit.
    fn merge(&self, stored: &[KeyValue], own: Vec<(Bytes, KeyWrites)>) -> Vec<KeyValue> {
        let mut merged: BTreeMap<Bytes, KeyValue> =
            stored.iter().map(|pair| (pair.key.clone(), pair.clone())).collect();
        for (key, writes) in own {
            // A counter beyond the end of `stored` gets a wrong sum, but lies beyond the limit too.
            match writes.applied_to(merged.get(&key).map(|pair| pair.value.clone())) {
                Some(Entry { value, version, expires_at_ms }) => {
                    merged.insert(key.clone(), KeyValue { key, value, version, expires_at_ms })
                }
                None => merged.remove(&key),
            };
        }
        match self.reverse {
            true => merged.into_values().rev().take(self.limit).collect(),
            false => merged.into_values().take(self.limit).collect(),
        }
    }
}

impl IntoFuture for RangeRead {
    type Output = Result<Vec<KeyValue>, Error>;
    type IntoFuture = Pending<Vec<KeyValue>>;

    fn into_future(self) -> Pending<Vec<KeyValue>> {
        Box::pin(self.read())
    }
}

/// Returns the lowest key above `key`; empty if there is none.
fn key_after(key: &[u8]) -> Bytes {
    Bytes::from(match key.len() < KEY_BYTES_MAX {
        true => [key, &[0u8][..]].concat(),
        false => entity::successor(key).unwrap_or_default(),
    })
}
