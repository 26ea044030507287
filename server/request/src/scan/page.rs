//! Reads one scan page from one shard: selects the visible versions and decides where the page
//! ends.
//!
//! A page ends at its byte or entry limit, at the scan's limit, or after examining enough stored
//! versions to occupy a thread for long. It may then be empty, but its token still advances. No
//! iterator outlives a page.
//!
//! For a query, the range and the token consist of entries, and the page has the entries' keys.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_proto::entity::{EntityRule, successor};
use coracle_proto::index::{self, Query};
use coracle_proto::limits::{READS_PER_WRITE, SCAN_PAGE_BYTES, SCAN_PAGE_ENTRIES};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DEFAULT_KEYSPACE, Keyspace, ShardMap};
use coracle_proto::token::{ScanToken, TokenError, check_map_is_current};
use coracle_proto::{ring, v1};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Entity;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::group::{FixedVersion, Group, LockScope};
use coracle_raft::state_machine::{IndexReader, ReadView};
use coracle_raft::types::Position;
use coracle_storage::Error as StorageError;
use coracle_storage::state::value::{HEADER_BYTES, decode_header, is_absent_at};
use coracle_storage::state::{Cursor, DeadRunSkipper, View, key};
use coracle_storage_env::Mutant;
use tokio::time::Instant;

use super::query;
use crate::call::error::ServeError;
use crate::call::response::{self, entry_bytes};
use crate::get::consistency::{check_unchanged, unchanged_since};
use crate::get::read::{check_retained, fix};

/// Minimum page size; a smaller page is not worth a request.
pub(crate) const PAGE_BYTES_MIN: usize = 16 << 10;
/// Entry limit up to which a page is first tried as a cached read. A longer page would exceed the
/// work that such a read may do, and repays the handoff to a blocking thread.
const CACHED_ENTRIES_MAX: usize = 128;
/// The same for the first page of a scan, because most lists end far below their limit.
const CACHED_FIRST_ENTRIES_MAX: usize = 1_024;
/// Stored versions examined after which a page ends: tens of milliseconds on one thread, for
/// deleted and live keys alike.
const EXAMINED_MAX: usize = 32_768;
/// Bytes examined after which a page ends. Overwritten large values cost as much to read as live
/// ones.
const EXAMINED_BYTES_MAX: usize = 16 << 20;
/// Deleted or expired keys in one page from which their range is compacted early: milliseconds of
/// work for every scan.
const DEAD_KEYS_MIN: usize = 4_096;
/// Bytes of their values that count as one more such key, because they take as long to read.
const DEAD_KEY_BYTES: usize = 2 << 10;
/// Versions of one key to step over before seeking past the rest; about the cost of a seek.
const STEPS_BEFORE_SEEK: usize = 8;
/// Keys after one with that many versions that a forward page leaves by a seek at their second
/// version. Busy keys, such as counters, tend to be neighbours.
const EAGER_SEEKS: usize = 8;
/// Examined versions that a query's read of one key counts as, which allows a page a thousand.
const STEPS_PER_READ: usize = 32;
/// Entries whose keys a query reads together, and so in parallel from a slow disk.
const READS_TOGETHER: usize = 256;
/// Allocation chunk sizes for keys and values. Larger items get the size they need.
const KEYS_BYTES: usize = 4 << 10;
const VALUES_BYTES: usize = 16 << 10;

/// Parameters of one page.
#[derive(Clone, Debug)]
pub(crate) struct PageSpec {
    keyspace: u32,
    rule: EntityRule,
    hash_seed: u64,
    /// Key range of the whole scan.
    range: Range,
    /// Part of the range that remains after the token.
    remaining: Range,
    keys_only: bool,
    page_bytes: usize,
    page_entries: usize,
    /// Scan position. Its version is 0 while the leader may still choose it.
    token: ScanToken,
    /// The version after which no examined key may have changed.
    unchanged_since: Option<u64>,
    /// Whether one shard must have all keys of the range.
    is_whole: bool,
    query: Option<Arc<QuerySpec>>,
}

/// A query, with what its errors need to know of its keyspace.
#[derive(Debug)]
struct QuerySpec {
    query: Query,
    keyspace_name: String,
    revision: u64,
}

/// A version to fix, and what to read at it.
#[derive(Clone, Debug)]
pub(crate) struct FixSpec {
    /// Version to fix; 0 lets the leader choose.
    pub(crate) version: u64,
    /// Proposed version, which the leader uses if it is high enough; 0 means the leader's clock.
    pub(crate) proposed: u64,
    /// Page to read, only if the requested version is the one fixed.
    pub(crate) page: Option<PageSpec>,
}

/// The key range `start..end`; unbounded without `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Range {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
}

/// Result of reading a page.
#[derive(Debug, Default)]
pub(crate) struct Page {
    entries: Vec<v1::KeyValue>,
    /// Last key examined, visible or not; empty if there was none.
    last_key: Bytes,
    /// Whether the page reached the end of the range.
    done: bool,
    version: u64,
    dead: DeadKeys,
    /// Entries that their keys do not yield.
    pub(super) strays: u64,
}

/// The deleted and expired keys that a page skipped.
#[derive(Debug, Default)]
struct DeadKeys {
    /// Their number. Large ones count several times, unless a skipped run had them.
    count: usize,
    /// The version from which all of them are dead.
    since: u64,
    /// The physical keys around the runs that were counted. They can lie beyond the page.
    runs: Option<std::ops::Range<Vec<u8>>>,
}

impl Page {
    pub(super) fn entries(&self) -> &[v1::KeyValue] {
        &self.entries
    }

    /// Returns the keys of a forward page, and the start of the next one unless this is the last.
    pub(crate) fn into_keys(self) -> (Vec<Bytes>, Option<Bytes>) {
        let next = (!self.done).then(|| [&self.last_key[..], &[0]].concat().into());
        (self.entries.into_iter().map(|entry| entry.key).collect(), next)
    }
}

impl Range {
    fn of(request: &v1::ScanRequest) -> Range {
        let start = request.start.clone().max(request.prefix.clone()).to_vec();
        let end = (!request.end.is_empty()).then(|| request.end.to_vec());
        let prefix_end = successor(&request.prefix).filter(|_| !request.prefix.is_empty());
        let end = match (end, prefix_end) {
            (Some(end), Some(prefix_end)) => Some(end.min(prefix_end)),
            (end, prefix_end) => end.or(prefix_end),
        };
        Range { start, end }
    }

    /// Returns the part of the range after `last`, in scan direction.
    fn after(&self, last: &[u8], reverse: bool) -> Range {
        if last.is_empty() {
            return self.clone();
        }
        if reverse {
            let end = self.end.as_deref().map_or(last, |end| end.min(last));
            return Range { start: self.start.clone(), end: Some(end.to_vec()) };
        }
        let mut next = last.to_vec();
        next.push(0);
        Range { start: self.start.clone().max(next), end: self.end.clone() }
    }

    fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }
}

impl PageSpec {
    /// Builds the parameters from a request whose limits were checked.
    pub(crate) fn new(
        map: &ShardMap,
        keyspace: &Keyspace,
        request: &v1::ScanRequest,
    ) -> Result<PageSpec, Fault> {
        let query = query::of(map, keyspace, request)?;
        let range = match query.as_ref().map(Query::range) {
            Some((start, end)) => Range { start: start.to_vec(), end: Some(end.to_vec()) },
            None => Range::of(request),
        };
        let token = if request.resume_token.is_empty() {
            let at_version = request.read.as_ref().map_or(0, |read| read.at_version);
            ScanToken::begin(request, keyspace.id, at_version)
        } else {
            let invalid = |error: TokenError| Fault::invalid("resume_token", error.to_string());
            let token = ScanToken::decode(&request.resume_token).map_err(invalid)?;
            check_map_is_current(map, token.keyspace)?;
            token.check(request, keyspace.id).map_err(invalid)?;
            token
        };
        keyspace.check_version(token.version)?;
        let requested = match request.page_bytes as usize {
            0 => SCAN_PAGE_BYTES,
            requested => requested,
        };
        let unchanged_since = unchanged_since(request.read.as_ref())?;
        let spec = PageSpec {
            keyspace: keyspace.id.0,
            rule: keyspace.rule,
            hash_seed: map.hash_seed(),
            remaining: range.after(&token.last_key, request.reverse),
            range,
            keys_only: request.keys_only,
            page_bytes: requested.clamp(PAGE_BYTES_MIN, SCAN_PAGE_BYTES),
            page_entries: page_entries(request),
            token,
            unchanged_since,
            is_whole: request.ignores_version,
            query: query.map(|query| {
                let (keyspace_name, revision) = (keyspace.name.clone(), keyspace.revision);
                Arc::new(QuerySpec { query, keyspace_name, revision })
            }),
        };
        if let Some(since) = unchanged_since {
            keyspace.check_version(since)?;
            if spec.entity(keyspace).is_none() {
                let message = "unchanged_since needs a range within one entity: narrow the range";
                return Err(Fault::new(Reason::CrossEntity, message));
            }
        }
        Ok(spec)
    }

    /// Returns the entity if the whole range lies within one, and thus on one shard.
    pub(crate) fn entity(&self, keyspace: &Keyspace) -> Option<Vec<u8>> {
        if let Some(spec) = &self.query {
            return spec.query.entity().map(<[u8]>::to_vec);
        }
        let end = self.range.end.as_deref().unwrap_or_default();
        keyspace.rule.entity_of_range(&self.range.start, end).map(<[u8]>::to_vec)
    }

    /// Returns the scan position.
    pub(crate) fn token(&self) -> &ScanToken {
        &self.token
    }

    /// Returns the same page with at most this many entries and bytes.
    pub(super) fn shortened(&self, entries: usize, bytes: usize) -> PageSpec {
        let (page_entries, page_bytes) =
            (self.page_entries.min(entries), self.page_bytes.min(bytes));
        PageSpec { page_entries, page_bytes, ..self.clone() }
    }

    /// Returns whether a page is the scan's last.
    pub(super) fn ends_with(&self, page: &Page) -> bool {
        page.done || self.token.remaining.is_some_and(|keys| keys <= page.entries.len() as u64)
    }

    /// Returns the entities whose locks concern the page. `position` is that of its only entity.
    pub(super) fn scope(&self, position: Option<u64>) -> LockScope {
        let keyspace = self.keyspace;
        match position {
            Some(position) => LockScope::Entities([Entity { keyspace, position }].into()),
            None => LockScope::Keyspace(keyspace),
        }
    }

    /// Returns whether a shard may serve the page. `epoch` is the caller's, or 0.
    pub(super) fn is_served_by(
        &self,
        shard: &Descriptor,
        epoch: u64,
        position: Option<u64>,
    ) -> bool {
        if let Some(position) = position {
            return shard.owns(self.keyspace, position);
        }
        let needs_ring = self.is_whole && !Mutant::ListsPartOfRing.enabled();
        shard.arc.is_some_and(|arc| !needs_ring || arc == (0, 0))
            && (epoch == 0 || epoch == shard.epoch)
    }

    /// Returns whether the range or the limit is exhausted.
    fn is_exhausted(&self) -> bool {
        self.remaining.is_empty() || self.token.remaining == Some(0)
    }

    /// Returns whether this is the scan's first page.
    pub(super) fn is_first(&self) -> bool {
        self.token.last_key.is_empty()
    }

    /// Returns the load that a page counts as, in keys read. An empty one costs about a write.
    pub(crate) fn load_keys(page: &Page) -> u64 {
        READS_PER_WRITE + page.entries.len() as u64
    }

    /// Converts a page into a response.
    pub(crate) fn response(&self, page: Page, served: v1::Served) -> v1::ScanResponse {
        let done = self.ends_with(&page);
        let last =
            if page.last_key.is_empty() { self.token.last_key.clone() } else { page.last_key };
        let mut token = self.token.advance(last, page.entries.len() as u64);
        token.version = page.version;
        v1::ScanResponse {
            done,
            entries: page.entries,
            version: page.version,
            resume_token: token.encode(),
            served: Some(served),
            steps: Vec::new(),
        }
    }

    /// Returns the physical keys that a page has examined or skipped.
    fn examined(&self, page: &Page) -> std::ops::Range<Vec<u8>> {
        let mut range = self.remaining.clone();
        match self.token.reverse {
            true => range.start = page.last_key.to_vec(),
            false => range.end = Some([&page.last_key[..], &[0]].concat()),
        }
        hull(self.physical(&range), page.dead.runs.clone())
    }

    fn physical(&self, range: &Range) -> std::ops::Range<Vec<u8>> {
        let keyspace = match self.query {
            Some(_) => index::hidden_keyspace(self.keyspace),
            None => self.keyspace,
        };
        key::data_range(keyspace, &range.start, range.end.as_deref())
    }

    fn entries_max(&self) -> usize {
        let remaining = self.token.remaining.and_then(|count| usize::try_from(count).ok());
        remaining.map_or(self.page_entries, |count| count.min(self.page_entries))
    }
}

/// Reads a page from a replica. `fixed` is the version, if already fixed. `position` is the ring
/// position of a single-entity scan.
pub(crate) async fn read_page(
    group: &Group,
    spec: &PageSpec,
    fixed: Option<FixedVersion>,
    epoch: u64,
    position: Option<u64>,
    deadline: Instant,
) -> Result<(Page, Position), ServeError> {
    let (keyspace, scope) = (spec.keyspace, spec.scope(position));
    let fixed = match (fixed, spec.token.version) {
        (Some(fixed), _) => fixed,
        (None, 0) => group.choose_version(None, &scope, deadline).await?,
        (None, requested) => fix(group, Some(requested), deadline).await?,
    };
    let version = fixed.version;
    let page_spec = spec.clone();
    let read_fn = move |view: &ReadView| {
        let serves = |shard: &&Descriptor| page_spec.is_served_by(shard, epoch, position);
        let descriptor = view.descriptor.as_ref().filter(serves);
        let descriptor =
            descriptor.ok_or_else(|| ServeError::StaleRoute(view.descriptor.clone()))?;
        let page = page_spec.read(view, descriptor, version)?;
        Ok::<_, ServeError>((page, view.position, descriptor.arc))
    };
    let cached_max = if spec.is_first() { CACHED_FIRST_ENTRIES_MAX } else { CACHED_ENTRIES_MAX };
    let (page, at, arc) = if spec.entries_max() <= cached_max {
        group.read_scope_cached_first(fixed, scope, deadline, read_fn).await??
    } else {
        group.read_scope_at(fixed, scope, deadline, read_fn).await??
    };
    let page = page.ok_or_else(|| spec.unfilled(group))?;
    if page.dead.count >= DEAD_KEYS_MIN {
        group.report_dead_keys(spec.keyspace, spec.examined(&page), page.dead.since);
    }
    let oldest_needed = spec.unchanged_since.map_or(version, |since| since.min(version));
    check_retained(group, keyspace, oldest_needed, arc)?;
    Ok((page, at))
}

/// Fixes a version on a shard and returns the shard's arc. Also reads a page if the fixed version
/// is the requested one.
pub(crate) async fn fix_version(
    group: &Group,
    spec: &FixSpec,
    epoch: u64,
    deadline: Instant,
) -> Result<(v1::FixVersionResponse, Option<Page>, Position), ServeError> {
    let (_, before) = group.threshold_and_descriptor(DEFAULT_KEYSPACE.0);
    let current = before.as_ref().filter(|current| epoch == 0 || epoch == current.epoch);
    let Some((epoch, (start, end))) =
        current.and_then(|current| Some((current.epoch, current.arc?)))
    else {
        return Err(ServeError::StaleRoute(before));
    };
    // A scan covers one keyspace. Snapshots, bases and the closing of keyspaces cover the shard.
    let scope = match &spec.page {
        Some(page) => LockScope::Keyspace(page.keyspace),
        None => LockScope::Shard,
    };
    let fixed = match (spec.version, spec.proposed) {
        (0, proposed) => {
            let from = (proposed > 0 && group.leads()).then_some(proposed);
            group.choose_version(from, &scope, deadline).await?
        }
        (version, _) => fix(group, Some(version), deadline).await?,
    };
    // Epochs only rise, so an equal epoch before and after also held when the version was fixed.
    // The child of a split in between would not know the fixed version. Later ownership changes are
    // caught by the epoch in each page request.
    let page_spec = spec.page.as_ref().filter(|_| fixed.version == spec.version.max(spec.proposed));
    let (page, at) = match page_spec {
        Some(page) => {
            let (page, at) = read_page(group, page, Some(fixed), epoch, None, deadline).await?;
            (Some(page), at)
        }
        None => (None, group.wait_for_scope(fixed, &scope, deadline).await?),
    };
    let (_, descriptor) = group.threshold_and_descriptor(DEFAULT_KEYSPACE.0);
    if descriptor.as_ref().is_none_or(|after| after.epoch != epoch) {
        return Err(ServeError::StaleRoute(descriptor));
    }
    let version = fixed.version;
    Ok((v1::FixVersionResponse { version, start, end, epoch, served: None, page: None }, page, at))
}

impl PageSpec {
    /// Returns `None` if a query's index is not filled at the version.
    fn read(
        &self,
        view: &ReadView,
        descriptor: &Descriptor,
        version: u64,
    ) -> Result<Option<Page>, ServeError> {
        let mut page = Page { version, done: self.is_exhausted(), ..Page::default() };
        let index =
            self.query.as_ref().map(|it| view.index_reader(self.keyspace, &it.query, version));
        if matches!(index, Some(None)) {
            return Ok(None);
        }
        if page.done {
            return Ok(Some(page));
        }
        let (reader, view, reverse) = (&view.reader, view.reader.view(), self.token.reverse);
        let cursor = view.seek(self.physical(&self.remaining), reverse)?;
        let mut keys = KeyIter::new(view, cursor, reverse, version);
        // A check for changes must see every tombstone.
        keys.skipper = reader.skipper(version).filter(|_| self.unchanged_since.is_none());
        if !self.keys_only && self.query.is_none() {
            keys.values = Some(BytesMut::with_capacity(VALUES_BYTES));
        }
        match index.flatten() {
            Some(mut index) => {
                self.add_indexed_keys(&mut page, &mut keys, &mut index)?;
                page.strays = index.strays();
            }
            None => self.add_keys(&mut page, &mut keys, descriptor)?,
        }
        page.dead = keys.dead;
        Ok(Some(page))
    }

    /// Builds the error for a query whose index a replica has not filled.
    fn unfilled(&self, group: &Group) -> ServeError {
        match self.query.as_deref() {
            Some(it) if group.settings_revision(self.keyspace) <= it.revision => {
                index::not_filled(&it.keyspace_name, &it.query.index().definition().name).into()
            }
            // A newer map may show that the index was dropped.
            _ => ServeError::StaleRoute(group.descriptor()),
        }
    }

    /// Adds the keys of the live entries among `entries`.
    fn add_indexed_keys(
        &self,
        page: &mut Page,
        entries: &mut KeyIter<'_>,
        index: &mut IndexReader<'_>,
    ) -> Result<(), StorageError> {
        let mut bytes = 0;
        while !page.done && page.entries.len() < self.entries_max() && !entries.is_exhausted() {
            let wanted = READS_TOGETHER.min(self.entries_max() - page.entries.len());
            let (mut live, mut last, mut is_end) = (Vec::new(), None, false);
            while live.len() < wanted && !entries.is_exhausted() {
                let Some((entry, found)) = entries.next()? else {
                    is_end = true;
                    break;
                };
                live.extend(found.filter(|found| !found.absent).map(|_| entry.clone()));
                last = Some(entry);
            }
            for (at, position) in live.iter().enumerate() {
                if let Some((key, stored)) = index.read(&live[at..])? {
                    entries.examined_bytes += stored.value.len();
                    let value = if self.keys_only { Bytes::new() } else { stored.value.clone() };
                    let entry = Some(v1::Entry { value, ..response::entry(stored) });
                    let found = v1::KeyValue { key, entry, position: position.clone() };
                    bytes += entry_bytes(&found);
                    if bytes > self.page_bytes && !page.entries.is_empty() {
                        return Ok(());
                    }
                    page.entries.push(found);
                }
                page.last_key = position.clone();
                if entries.examined_bytes >= EXAMINED_BYTES_MAX {
                    return Ok(());
                }
            }
            entries.examined += live.len() * STEPS_PER_READ;
            page.last_key = last.unwrap_or_else(|| page.last_key.clone());
            page.done = is_end;
        }
        Ok(())
    }

    fn add_keys(
        &self,
        page: &mut Page,
        keys: &mut KeyIter<'_>,
        descriptor: &Descriptor,
    ) -> Result<(), ServeError> {
        let (mut bytes, version) = (0, page.version);
        // The last key examined, if it is not visible.
        let mut hidden = None;
        while page.entries.len() < self.entries_max() && !keys.is_exhausted() {
            let Some((user_key, found)) = keys.next()? else {
                page.done = true;
                break;
            };
            let owned = |key: &[u8]| {
                let entity = self.rule.entity(key);
                let position = ring::position(self.hash_seed, self.keyspace, entity);
                descriptor.owns(self.keyspace, position.0)
            };
            if let Some((found, since)) = found.zip(self.unchanged_since) {
                check_unchanged(&user_key, (found.version, found.expires_at), since, version)?;
            }
            if let Some(found) = found.filter(|found| !found.absent && owned(&user_key)) {
                let value = keys.take_value();
                let expires_at_ms = HybridTime(found.expires_at).ms();
                let entry = v1::Entry { value, version: found.version, expires_at_ms };
                let entry =
                    v1::KeyValue { key: user_key, entry: Some(entry), position: Bytes::new() };
                bytes += entry_bytes(&entry);
                if bytes > self.page_bytes && !page.entries.is_empty() {
                    break;
                }
                page.entries.push(entry);
                hidden = None;
            } else {
                hidden = Some(user_key);
            }
        }
        let last_visible = || page.entries.last().map(|entry| entry.key.clone());
        page.last_key = hidden.or_else(last_visible).unwrap_or_default();
        Ok(())
    }
}

/// Iterator over the user keys of a range that counts the versions it examines.
struct KeyIter<'a> {
    view: &'a dyn View,
    cursor: Box<dyn Cursor + 'a>,
    reverse: bool,
    version: u64,
    /// The physical prefix of the last key.
    prefix: Vec<u8>,
    /// Buffer from which user keys are split off.
    keys: BytesMut,
    /// Buffer from which values are split off, if they are wanted. Holds the last key's value, if
    /// that is visible.
    values: Option<BytesMut>,
    examined: usize,
    examined_bytes: usize,
    /// What is left of [`EAGER_SEEKS`].
    eager_seeks: usize,
    dead: DeadKeys,
    skipper: Option<DeadRunSkipper>,
}

/// Metadata of a key's visible version. [`KeyIter::take_value`] returns the value.
#[derive(Clone, Copy)]
struct VisibleVersion {
    version: u64,
    expires_at: u64,
    absent: bool,
}

impl<'a> KeyIter<'a> {
    fn new(view: &'a dyn View, cursor: Box<dyn Cursor + 'a>, reverse: bool, version: u64) -> Self {
        KeyIter {
            view,
            cursor,
            reverse,
            version,
            prefix: Vec::new(),
            keys: BytesMut::with_capacity(KEYS_BYTES),
            values: None,
            examined: 0,
            examined_bytes: 0,
            eager_seeks: 0,
            dead: DeadKeys::default(),
            skipper: None,
        }
    }

    fn is_exhausted(&self) -> bool {
        self.examined >= EXAMINED_MAX || self.examined_bytes >= EXAMINED_BYTES_MAX
    }

    /// Returns the next key with its version at the scan's, if any. That may be absent. It
    /// may leave out keys that are absent.
    fn next(&mut self) -> Result<Option<(Bytes, Option<VisibleVersion>)>, StorageError> {
        let (mut found, mut is_newest) = (None, true);
        let (mut steps, bytes_before) = (0, self.examined_bytes);
        let is_eager = self.eager_seeks > 0 && !self.reverse;
        self.eager_seeks = self.eager_seeks.saturating_sub(1);
        while let Some((physical, stored)) = self.cursor.entry()? {
            let (prefix, version) = split(physical)?;
            if steps == 0 {
                self.prefix.clear();
                self.prefix.extend_from_slice(prefix);
            } else if prefix != self.prefix {
                break;
            }
            steps += 1;
            is_newest &= version <= self.version;
            self.examined += 1;
            self.examined_bytes += physical.len() + stored.len();
            // Versions sort newest first, so the first match wins going forward and the last in
            // reverse.
            if version <= self.version && (self.reverse || found.is_none()) {
                found = Some(decode_version(
                    (physical, version),
                    stored,
                    self.version,
                    self.values.as_mut(),
                )?);
            }
            self.cursor.advance();
            if steps > STEPS_BEFORE_SEEK {
                self.eager_seeks = EAGER_SEEKS;
            }
            if steps > STEPS_BEFORE_SEEK || (is_eager && steps > 1 && found.is_some()) {
                self.skip(&mut found)?;
                // In reverse, the newest version comes last.
                is_newest &= !self.reverse;
                break;
            }
        }
        if steps == 0 {
            return Ok(None);
        }
        let dead_since = found.filter(|it| it.absent).map(|it| it.version.max(it.expires_at));
        if let Some(since) = dead_since {
            self.dead.count += 1 + (self.examined_bytes - bytes_before) / DEAD_KEY_BYTES;
            self.dead.since = self.dead.since.max(since);
        }
        if let Some(skipper) = &mut self.skipper
            && let Some(run) = skipper.pass(&self.prefix, dead_since.filter(|_| is_newest))
        {
            self.examined += STEPS_BEFORE_SEEK;
            self.dead.count += run.keys;
            self.dead.since = self.dead.since.max(run.since);
            self.cursor.seek_to(if self.reverse { &run.range.start } else { &run.range.end })?;
            self.dead.runs = Some(hull(run.range, self.dead.runs.take()));
        }
        let keyspace = key::decode_prefix_into(&self.prefix, &mut self.keys);
        keyspace.ok_or_else(|| corruption(&self.prefix))?;
        Ok(Some((self.keys.split().freeze(), found)))
    }

    /// Seeks past a key's remaining versions, and looks up the visible one among them.
    fn skip(&mut self, found: &mut Option<VisibleVersion>) -> Result<(), StorageError> {
        self.examined += 2 * STEPS_BEFORE_SEEK;
        if self.reverse || found.is_none() {
            let first = self.view.first(&key::data_at(&self.prefix, self.version), &self.prefix)?;
            *found = match first {
                Some((physical, stored)) => {
                    let (_, version) = split(&physical)?;
                    Some(decode_version(
                        (&physical, version),
                        &stored,
                        self.version,
                        self.values.as_mut(),
                    )?)
                }
                None => None,
            };
        }
        if self.reverse {
            // The bare prefix is not an entry and sorts before all of the key's versions.
            self.cursor.seek_to(&self.prefix)
        } else {
            self.cursor.seek_to(&key::data_prefix_end(&self.prefix))
        }
    }

    /// Takes the value of the last key, which must be visible. Values that are not taken retain no
    /// memory.
    fn take_value(&mut self) -> Bytes {
        self.values.as_mut().map_or_else(Bytes::new, |values| values.split().freeze())
    }
}

/// Decodes a stored version as seen at `read_version`. Unless it is absent, its value replaces the
/// contents of `values`.
fn decode_version(
    (physical, version): (&[u8], u64),
    stored: &[u8],
    read_version: u64,
    values: Option<&mut BytesMut>,
) -> Result<VisibleVersion, StorageError> {
    let (tombstone, expires_at) = decode_header(stored).map_err(|_| corruption(physical))?;
    let absent = is_absent_at(tombstone, expires_at, read_version);
    if let Some(values) = values.filter(|_| !absent) {
        values.clear();
        values.extend_from_slice(&stored[HEADER_BYTES..]);
    }
    Ok(VisibleVersion { version, expires_at, absent })
}

/// Returns the smallest range that contains both.
fn hull<T: Ord>(one: std::ops::Range<T>, other: Option<std::ops::Range<T>>) -> std::ops::Range<T> {
    let Some(other) = other else { return one };
    one.start.min(other.start)..one.end.max(other.end)
}

fn split(physical: &[u8]) -> Result<(&[u8], u64), StorageError> {
    key::split_data(physical).ok_or_else(|| corruption(physical))
}

/// Builds a corruption error without revealing the key. The file is unknown, because the store's
/// checksums matched.
fn corruption(physical: &[u8]) -> StorageError {
    StorageError::Corruption {
        file: "state".into(),
        offset: 0,
        why: format!("cannot decode a stored version with a key of {} bytes", physical.len()),
    }
}

/// Returns the entry limit of a page.
pub(crate) fn page_entries(request: &v1::ScanRequest) -> usize {
    match request.page_entries as usize {
        0 => SCAN_PAGE_ENTRIES,
        requested => requested.min(SCAN_PAGE_ENTRIES),
    }
}

/// Returns what orders a result: its position in a query, and otherwise its key.
pub(super) fn sort_key(found: &v1::KeyValue) -> &Bytes {
    if found.position.is_empty() { &found.key } else { &found.position }
}
