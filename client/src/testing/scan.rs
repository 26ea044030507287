//! Implements scans for the fake cluster: in the order of the keys or of an index, at one version
//! across all shards, with the server's resume tokens.

use std::ops::Bound;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::index::{self, Query};
use coracle_proto::limits;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::token::ScanToken;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;

use super::model::{KeyLocation, Model};
use crate::topology::{NodeId, ShardId};

/// Minimum page size, as on servers.
const PAGE_BYTES_MIN: usize = 16 << 10;

/// A scan in progress. Every page reads at the token's version.
pub(super) struct ScanCursor {
    request: v1::ScanRequest,
    keyspace: KeyspaceId,
    shards: Vec<ShardId>,
    /// The entries that a query has found, in ascending order.
    found: Option<Vec<Bytes>>,
    pub(super) token: ScanToken,
    pub(super) done: bool,
}

impl Model {
    /// Accepts a scan on node `asked` and fixes its version on every shard involved, so that later
    /// writes get higher versions.
    pub(super) fn begin_scan(
        &mut self,
        receiver: NodeId,
        request: v1::ScanRequest,
    ) -> Result<ScanCursor, Fault> {
        self.check_initialized()?;
        limits::check_scan(&request)?;
        limits::check_read(request.read.as_ref())?;
        if request.only_shard.is_some_and(|route| route.shard != 0) {
            let message = "the fake cluster does not support node-to-node scans of one shard";
            return Err(Fault::new(Reason::Unsupported, message));
        }
        let keyspace = self.requested_keyspace(&request.keyspace)?.clone();
        let query = Query::of(&keyspace, &request)?;
        let at_version = request.read.as_ref().map_or(0, |read| read.at_version);
        let mut token = match request.resume_token.is_empty() {
            true => ScanToken::begin(&request, keyspace.id, at_version),
            false => {
                let token = ScanToken::decode(&request.resume_token)?;
                token.check(&request, keyspace.id)?;
                token
            }
        };
        let by_prefix = keyspace.rule.entity_of_prefix(&request.prefix);
        let range = || keyspace.rule.entity_of_range(&request.start, &request.end);
        let entity = query.as_ref().map_or_else(|| by_prefix.or_else(range), Query::entity);
        let shards: Vec<ShardId> = match entity {
            Some(entity) => vec![self.map.locate_key(&keyspace, entity).id],
            None => self.map.ring(keyspace.ring).shards().iter().map(|shard| shard.id).collect(),
        };
        let mut highest = self.now_version();
        for shard in &shards {
            // A multi-shard scan reaches the leaders even if forwarding is off.
            let is_multi_shard = entity.is_none() && self.leader(*shard).is_some();
            let receiver = self.leader(*shard).filter(|_| is_multi_shard).unwrap_or(receiver);
            self.reach_leader(receiver, *shard)?;
            highest = highest.max(self.groups[shard].clock);
        }
        if token.version == 0 {
            token.version = highest;
        }
        for shard in &shards {
            self.check_readable(
                KeyLocation { keyspace: keyspace.id, shard: *shard },
                token.version,
            )?;
            let group = self.groups.get_mut(shard).expect("the shard is in the map");
            group.clock = group.clock.max(token.version);
        }
        let location = KeyLocation { keyspace: keyspace.id, shard: shards[0] };
        let keys = self.keys_after(&request, keyspace.id, &Bytes::new());
        self.check_unchanged(location, keys, request.read.as_ref())?;
        let found = query.map(|query| self.find_entries(&keyspace, &query, token.version));
        let found = found.transpose()?;
        Ok(ScanCursor { request, keyspace: keyspace.id, shards, found, token, done: false })
    }

    /// Serves the pipelined page of a list. It shows the newest state, which meets any consistency.
    pub(super) fn first_page(
        &mut self,
        receiver: NodeId,
        request: v1::ScanRequest,
    ) -> Result<Answer, Fault> {
        let mut cursor =
            self.begin_scan(receiver, v1::ScanRequest { only_shard: None, ..request })?;
        if cursor.shards.len() > 1 {
            return Err(Fault::invalid("only_shard", "a page covers one shard"));
        }
        let mut page = self.next_page(&mut cursor);
        page.served = page.steps.pop();
        Ok(Answer::Scan(page))
    }

    /// Returns the next page at the scan's version.
    pub(super) fn next_page(&self, cursor: &mut ScanCursor) -> v1::ScanResponse {
        let ScanCursor { request, keyspace, shards, found, token, .. } = &*cursor;
        let entries_max = token.remaining.and_then(|count| usize::try_from(count).ok());
        let bytes_max = match request.page_bytes as usize {
            0 => limits::SCAN_PAGE_BYTES,
            requested => requested.clamp(PAGE_BYTES_MIN, limits::SCAN_PAGE_BYTES),
        };
        let (mut entries, mut bytes, mut has_more) = (Vec::new(), 0, false);
        let mut last = token.last_key.clone();
        let places = match found {
            Some(found) => entries_after(found, &token.last_key, request.reverse),
            None => self.keys_after(request, *keyspace, &token.last_key),
        };
        for (examined, place) in places.enumerate() {
            // As on servers, skipped keys count against the page limit, so a page may be empty.
            if examined == self.page_entries || Some(entries.len()) == entries_max {
                has_more = true;
                break;
            }
            let (key, position) = match found.as_ref().and_then(|_| index::key_of(place)) {
                Some(key) => (place.slice_ref(key), place.clone()),
                None => (place.clone(), Bytes::new()),
            };
            let Some(stored) = self.live(*keyspace, &key, token.version) else {
                last = place.clone();
                continue;
            };
            let mut entry = stored.entry();
            if request.keys_only {
                entry.value = Bytes::new();
            }
            bytes += key.len() + position.len() + entry.value.len();
            if bytes > bytes_max && !entries.is_empty() {
                has_more = true;
                break;
            }
            last = place.clone();
            entries.push(v1::KeyValue { key, entry: Some(entry), position });
        }
        let step = |shard: &ShardId| {
            let location = KeyLocation { keyspace: *keyspace, shard: *shard };
            self.served(location, self.groups[shard].last, self.leader(*shard).unwrap_or(NodeId(0)))
        };
        let steps = shards.iter().map(step).collect();
        let token = token.advance(last, entries.len() as u64);
        cursor.done = !has_more || token.remaining == Some(0);
        let page = v1::ScanResponse {
            done: cursor.done,
            entries,
            version: token.version,
            resume_token: token.encode(),
            served: None,
            steps,
        };
        cursor.token = token;
        page
    }

    /// Returns the scan's remaining keys in order, including invisible ones.
    pub(super) fn keys_after<'a>(
        &'a self,
        request: &v1::ScanRequest,
        keyspace: KeyspaceId,
        last: &Bytes,
    ) -> Box<dyn Iterator<Item = &'a Bytes> + 'a> {
        let mut start = Bound::Included(request.start.clone().max(request.prefix.clone()));
        let prefix_end = successor(&request.prefix).filter(|_| !request.prefix.is_empty());
        let ends = [Some(request.end.clone()), prefix_end.map(Bytes::from)];
        let mut end = ends.into_iter().flatten().filter(|end| !end.is_empty()).min();
        match (last.is_empty(), request.reverse) {
            (true, _) => {}
            (false, true) => end = Some(end.map_or(last.clone(), |end| end.min(last.clone()))),
            (false, false) => start = Bound::Excluded(last.clone()),
        }
        let first = match &start {
            Bound::Included(key) | Bound::Excluded(key) => key.clone(),
            Bound::Unbounded => Bytes::new(),
        };
        if end.as_ref().is_some_and(|end| *end <= first) {
            return Box::new(std::iter::empty());
        }
        let start = start.map(|key| (keyspace, key));
        let end = match end {
            Some(end) => Bound::Excluded((keyspace, end)),
            None => Bound::Excluded((KeyspaceId(keyspace.0 + 1), Bytes::new())),
        };
        let keys = self.keys.range((start, end)).map(|((_, key), _)| key);
        match request.reverse {
            true => Box::new(keys.rev()),
            false => Box::new(keys),
        }
    }
}

/// Returns a query's remaining entries in the order of its scan.
fn entries_after<'a>(
    found: &'a [Bytes],
    last: &Bytes,
    reverse: bool,
) -> Box<dyn Iterator<Item = &'a Bytes> + 'a> {
    if reverse {
        let end = found.partition_point(|entry| last.is_empty() || entry < last);
        return Box::new(found[..end].iter().rev());
    }
    Box::new(found[found.partition_point(|entry| entry <= last)..].iter())
}
