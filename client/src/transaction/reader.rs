//! Sends the reads of one run, and checks that they are still current.
//!
//! A run reads at one version. Its first read is linearizable instead if it stays within one
//! entity, so a run that reads no more needs neither a version nor a validation. The second read
//! chooses the version, and repeats the first at it.
//!
//! A first read of a few entities of one shard is linearizable too, because a read at a version
//! waits for the shard's entries in flight. It shows one version, but perhaps not the newest, as
//! when it has waited for a lock. So a run that commits nothing still validates it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::{formats, limits, v1};
use futures_util::TryStreamExt;
use futures_util::future::{try_join, try_join_all};
use tokio::time::Instant;

use super::footprint::{Footprint, LOGICAL_BITS, Reads, Spoiled, quoted};
use crate::answer::{Entry, KeyValue};
use crate::error::{Error, ErrorKind};
use crate::request::{CallContext, MultiGet, batch_get};
use crate::scan::Scan;

/// Keys of several entities in a linearizable first read, which a second read would repeat. More
/// are read at a version.
const FIRST_READ_KEYS_MAX: usize = 16;

/// The entries of a first read, with [`Footprint::first_span`].
pub(super) type FirstRead = (Vec<Option<Entry>>, Option<v1::VersionSpan>);

/// The settings of a run's requests.
pub(super) struct Reader {
    pub(super) context: CallContext,
    pub(super) deadline: Instant,
    /// See the field of `Transact`.
    pub(super) version_min: u64,
}

/// Returns the options of a read at a version. At 0 it is linearizable.
pub(super) fn at(at_version: u64) -> v1::ReadOptions {
    v1::ReadOptions { at_version, ..Default::default() }
}

impl Reader {
    /// Reads the current state of keys. Returns `None` unless one request can read it atomically,
    /// or if an earlier run has needed a version.
    pub(super) async fn first_read(
        &self,
        keyspace: &Arc<str>,
        keys: &[Bytes],
    ) -> Result<Option<FirstRead>, Error> {
        if self.version_min > 0 || keys.len() > limits::BATCH_GET_KEYS_MAX {
            return Ok(None);
        }
        let rule = self.context.driver.entity_rule(keyspace, self.deadline).await?;
        let is_one_entity = keys.iter().all(|key| rule.entity(key) == rule.entity(&keys[0]));
        if !is_one_entity && !self.are_few_on_one_shard(keyspace, keys) {
            return Ok(None);
        }
        let numbered: Vec<(usize, Bytes)> = keys.iter().cloned().enumerate().collect();
        match batch_get(self.context_in(keyspace), &numbered, None).await {
            Err(error) if error.kind() == ErrorKind::TooLarge => Ok(None),
            Err(error) => Err(error),
            Ok((entries, _)) if is_one_entity => Ok(Some((entries, None))),
            Ok((entries, span)) => {
                // On the wire, 0 means no version.
                let span = span.filter(|span| span.first.max(1) <= span.last);
                Ok(span.map(|span| (entries, Some(span))))
            }
        }
    }

    /// Returns whether a linearizable read of these keys will probably need only one round.
    fn are_few_on_one_shard(&self, keyspace: &str, keys: &[Bytes]) -> bool {
        let table = self.context.driver.watcher.routes.table();
        let Ok(first) = table.route(keyspace, &keys[0]) else { return false };
        let is_beside =
            |key: &Bytes| table.route(keyspace, key).is_ok_and(|it| it.shard == first.shard);
        // The nodes of 0.6.0 report no versions.
        first.map.active_version() >= formats::SAFE_DEFAULTS
            && keys.len() <= FIRST_READ_KEYS_MAX
            && keys[1..].iter().all(is_beside)
    }

    /// Returns the estimated cluster time, raised to the highest version that the client has seen.
    pub(super) async fn choose_version(&self) -> Result<u64, Error> {
        let driver = &self.context.driver;
        let now = driver.checked_time_ms(self.deadline).await? << LOGICAL_BITS;
        let session = &driver.watcher.session;
        // On the wire, 0 means the newest version.
        Ok(now.max(session.highest_version()).max(self.version_min).max(1))
    }

    pub(super) async fn get(
        &self,
        keyspace: &Arc<str>,
        keys: Vec<Bytes>,
        read: v1::ReadOptions,
    ) -> Result<Vec<Option<Entry>>, Error> {
        let results = MultiGet::new(self.context_in(keyspace), keys).each_with(Some(read)).await;
        results.into_iter().collect()
    }

    pub(super) async fn scan(
        &self,
        keyspace: &Arc<str>,
        request: v1::ScanRequest,
    ) -> Result<Vec<KeyValue>, Error> {
        let request = v1::ScanRequest { keyspace: keyspace.as_ref().to_owned(), ..request };
        Scan::of(self.context_in(keyspace), request).stream().try_collect().await
    }

    /// Checks that a run's first read, which is of one keyspace, has the same result at `version`.
    pub(super) async fn compare(&self, reads: &Reads, version: u64) -> Result<(), Spoiled> {
        let Some((keyspace, _)) = reads.keys().next() else { return Ok(()) };
        let keys: Vec<Bytes> = reads.keys().map(|place| place.1.clone()).collect();
        let entries = self.get(keyspace, keys, at(version)).await?;
        let version_of = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.version);
        let mut names = Vec::new();
        for (((_, key), earlier), entry) in reads.iter().zip(&entries) {
            if version_of(earlier) != version_of(entry) {
                names.push(quoted(key));
            }
        }
        if names.is_empty() { Ok(()) } else { Err(Spoiled::Changed { names, version }) }
    }

    /// Checks that nothing which the run has read was written, was deleted or has expired since its
    /// version. All of it was then current when the earliest of these requests was served.
    pub(super) async fn validate(&self, footprint: &Footprint) -> Result<(), Spoiled> {
        let read_at = footprint.version.or(footprint.first_span.map(|span| span.last));
        let Some(unchanged_since) = read_at else { return Ok(()) };
        let read = v1::ReadOptions { unchanged_since, ..Default::default() };
        let mut by_keyspace: BTreeMap<&Arc<str>, Vec<Bytes>> = BTreeMap::new();
        for (keyspace, key) in footprint.reads.keys() {
            by_keyspace.entry(keyspace).or_default().push(key.clone());
        }
        let (mut gets, mut scans) = (Vec::new(), Vec::new());
        for (keyspace, keys) in by_keyspace {
            gets.push(self.get(keyspace, keys, read.clone()));
        }
        for (keyspace, range) in &footprint.ranges {
            let (start, end, read) = (range.start.clone(), range.end.clone(), Some(read.clone()));
            let scan = v1::ScanRequest { start, end, read, keys_only: true, ..Default::default() };
            scans.push(self.scan(keyspace, scan));
        }
        try_join(try_join_all(gets), try_join_all(scans)).await?;
        Ok(())
    }

    fn context_in(&self, keyspace: &Arc<str>) -> CallContext {
        let timeout = Some(self.deadline.saturating_duration_since(Instant::now()));
        let keyspace = keyspace.clone();
        CallContext { keyspace, timeout, any_replica: false, ..self.context.clone() }
    }
}
