//! Implements watches and snapshots for the fake cluster. Each look at the log first fixes a
//! version on all shards that have a quorum; the other shards' arcs stand still.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_proto::entity;
use coracle_proto::feed::{self, ARC_AHEAD_MS, PAGE_BYTES_MAX, PAGE_CHANGES_MAX};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::ring::{Arc, Position};
use coracle_proto::shard_map::{KeyspaceId, RingId};
use coracle_proto::v1;

use super::change_log::LogKey;
use super::model::{KeyLocation, Model, version_at};
use crate::topology::ShardId;

/// A watch in progress.
pub(super) struct WatchCursor {
    request: v1::WatchRequest,
    pub(super) keyspace: KeyspaceId,
    ring: RingId,
    /// The first key, and the exclusive end if there is one.
    bounds: (Vec<u8>, Option<Vec<u8>>),
    /// The position of the range, if it lies within one entity.
    entity: Option<Position>,
    /// The watched arcs, in ring order.
    arcs: Vec<WatchedArc>,
    /// The highest check that was received and not answered; 0 for none.
    pub(super) check: u64,
}

/// A watched arc within one shard.
struct WatchedArc {
    arc: Arc,
    shard: ShardId,
    /// All changes below it have been sent.
    next: LogKey,
    /// Its shard has no quorum and may hold keys of the range.
    is_stuck: bool,
}

impl Model {
    /// Fixes one version on all shards of the named `rings`, or of `default` without any. `silent`
    /// are the shards that have lost their quorum.
    pub(super) fn snapshot(
        &mut self,
        rings: &[String],
        silent: &BTreeSet<ShardId>,
    ) -> Result<u64, Fault> {
        self.check_initialized()?;
        for name in rings.iter().map(String::as_str).chain(rings.is_empty().then_some("")) {
            let unknown = || Fault::invalid("rings", format!("there is no ring {name:?}"));
            let shards = self.map.ring_named(name).ok_or_else(unknown)?.shards();
            if let Some(shard) = shards.iter().find(|shard| !self.has_quorum(shard.id, silent)) {
                return Err(no_quorum(shard.id));
            }
        }
        Ok(self.fix_version(silent))
    }

    /// Accepts a watch, and returns it with its first response.
    pub(super) fn begin_watch(
        &mut self,
        request: v1::WatchRequest,
        silent: &BTreeSet<ShardId>,
    ) -> Result<(WatchCursor, v1::WatchResponse), Fault> {
        self.check_initialized()?;
        feed::check_watch(&request)?;
        let keyspace = self.requested_keyspace(&request.keyspace)?;
        keyspace.check_change_log()?;
        let bounds = entity::bounds(&request.start, &request.end, &request.prefix);
        let by_range = || keyspace.rule.entity_of_range(&request.start, &request.end);
        let entity = keyspace.rule.entity_of_prefix(&request.prefix).or_else(by_range);
        let ring = [v1::ArcVersion::default()];
        let arcs = if request.arcs.is_empty() { &ring[..] } else { &request.arcs };
        let part = |arc: &v1::ArcVersion| WatchedArc {
            arc: Arc::new(arc.start, arc.end).expect("the arcs were checked"),
            shard: ShardId(0),
            next: after(arc.version.max(request.after_version)),
            is_stuck: false,
        };
        let mut cursor = WatchCursor {
            keyspace: keyspace.id,
            ring: keyspace.ring,
            bounds: bounds.ok_or_else(feed::empty_range)?,
            entity: entity.map(|entity| self.map.position_of(keyspace, entity)),
            arcs: arcs.iter().map(part).collect(),
            check: request.check,
            request,
        };
        self.locate_arcs(&mut cursor, silent);
        let now = self.fix_version(silent);
        for part in &mut cursor.arcs {
            let location = KeyLocation { keyspace: cursor.keyspace, shard: part.shard };
            match part.upto() {
                0 if part.is_stuck => return Err(no_quorum(part.shard)),
                0 => part.next = after(now),
                version => self.check_readable(location, version)?,
            }
        }
        let first = cursor.response(Vec::new());
        Ok((cursor, first))
    }

    /// Returns the watch's next response, which may have nothing new.
    pub(super) fn next_changes(
        &mut self,
        cursor: &mut WatchCursor,
        silent: &BTreeSet<ShardId>,
    ) -> Result<v1::WatchResponse, Fault> {
        if self.requested_keyspace(&cursor.request.keyspace)?.id != cursor.keyspace {
            return Err(Fault::new(Reason::UnknownKeyspace, "the watched keyspace was deleted"));
        }
        self.requested_keyspace(&cursor.request.keyspace)?.check_change_log()?;
        self.locate_arcs(cursor, silent);
        let fixed = self.fix_version(silent);
        let flowing = cursor.arcs.iter().filter(|part| !part.is_stuck);
        let first = flowing.map(|part| part.next.clone()).min().unwrap_or_else(|| after(fixed));
        if first.0 <= self.changes.dropped(cursor.keyspace) {
            let message = "the watch has fallen behind the keyspace's history";
            let oldest =
                self.gc_threshold(cursor.keyspace).max(self.changes.dropped(cursor.keyspace));
            return Err(
                Fault::new(Reason::VersionGone, message).with(metadata::OLDEST_VERSION, oldest)
            );
        }
        let (changes, rest) = self.read_page(cursor, first);
        let next = rest.clone().unwrap_or_else(|| after(fixed));
        for part in cursor.arcs.iter_mut().filter(|part| !part.is_stuck && part.next < next) {
            part.next = next.clone();
        }
        let mut response = cursor.response(changes);
        if rest.is_none() && cursor.check != 0 {
            response.checked = std::mem::take(&mut cursor.check);
            let stuck = cursor.arcs.iter().filter(|part| part.is_stuck);
            response.unchecked = stuck.map(|part| part.to_wire(0)).collect();
        }
        Ok(response)
    }

    /// Returns a page of changes from `first` on, and where the next page begins if it is full.
    fn read_page(&self, cursor: &WatchCursor, first: LogKey) -> (Vec<v1::Change>, Option<LogKey>) {
        let (mut page, mut bytes) = (Vec::new(), 0);
        for change in self.changes.read(cursor.keyspace, first).filter(|it| cursor.wants(it)) {
            let change = cursor.trim(change.clone());
            bytes += bytes_of(&change);
            let is_full = page.len() == PAGE_CHANGES_MAX.min(self.page_entries);
            if is_full || (bytes > PAGE_BYTES_MAX && !page.is_empty()) {
                return (page, Some((change.version, change.key)));
            }
            page.push(change);
        }
        (page, None)
    }

    /// Cuts the arcs at the present shard boundaries, and marks those that are stuck.
    fn locate_arcs(&self, cursor: &mut WatchCursor, silent: &BTreeSet<ShardId>) {
        for part in std::mem::take(&mut cursor.arcs) {
            let mut rest = Some(part.arc);
            while let Some(whole) = rest {
                let shard = self.map.ring(cursor.ring).locate(whole.start());
                let end = shard.arc.expect("a shard of the ring has an arc").end();
                let halves = whole.split(Position(end));
                let arc = halves.map_or(whole, |(left, _)| left);
                rest = halves.map(|(_, right)| right);
                let has_keys = cursor.entity.is_none_or(|position| arc.contains(position));
                let is_stuck = has_keys && !self.has_quorum(shard.id, silent);
                cursor.arcs.push(WatchedArc {
                    arc,
                    shard: shard.id,
                    next: part.next.clone(),
                    is_stuck,
                });
            }
        }
    }

    /// Fixes the newest version on all shards that have a quorum, and returns it.
    fn fix_version(&mut self, silent: &BTreeSet<ShardId>) -> u64 {
        let version =
            self.groups.values().map(|group| group.clock).fold(self.now_version(), u64::max);
        let shards = self.map.data_shards().iter().map(|shard| shard.id);
        let shards: Vec<ShardId> = shards.filter(|shard| self.has_quorum(*shard, silent)).collect();
        for shard in shards {
            self.groups.get_mut(&shard).expect("the shard is in the map").clock = version;
        }
        version
    }

    fn has_quorum(&self, shard: ShardId, silent: &BTreeSet<ShardId>) -> bool {
        !silent.contains(&shard)
            && self.leader(shard).is_some_and(|node| !self.down.contains(&node))
    }
}

impl WatchCursor {
    /// Returns whether the change is watched, unsent, and on a shard that can be read.
    fn wants(&self, change: &v1::Change) -> bool {
        let ((start, end), key) = (&self.bounds, &change.key[..]);
        let index = self.arcs.partition_point(|part| part.arc.last().0 < change.position);
        let is_due = self.arcs.get(index).is_some_and(|part| {
            let is_unsent = (change.version, &change.key) >= (part.next.0, &part.next.1);
            part.arc.contains(Position(change.position)) && !part.is_stuck && is_unsent
        });
        is_due && key >= &start[..] && end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Removes what the watch did not ask for, and a replaced value that does not fit.
    fn trim(&self, mut change: v1::Change) -> v1::Change {
        change.before = change.before.filter(|_| self.request.with_before);
        if self.request.keys_only {
            let entries = change.entry.iter_mut().chain(&mut change.before);
            entries.for_each(|entry| entry.value = Bytes::new());
        }
        if bytes_of(&change) > PAGE_BYTES_MAX
            && let Some(before) = &mut change.before
        {
            (before.value, change.before_left_out) = (Bytes::new(), true);
        }
        change
    }

    fn response(&self, changes: Vec<v1::Change>) -> v1::WatchResponse {
        let resolved_version = self.arcs.iter().map(WatchedArc::upto).min().unwrap_or_default();
        let far = resolved_version + version_at(ARC_AHEAD_MS);
        let ahead = self.arcs.iter().filter(|part| part.upto() >= far);
        let arcs = ahead.map(|part| part.to_wire(part.upto())).collect();
        v1::WatchResponse { changes, resolved_version, arcs, ..Default::default() }
    }
}

impl WatchedArc {
    /// Returns the version up to which all changes have been sent.
    fn upto(&self) -> u64 {
        self.next.0 - 1
    }

    fn to_wire(&self, version: u64) -> v1::ArcVersion {
        v1::ArcVersion { start: self.arc.start().0, end: self.arc.end(), version }
    }
}

/// Returns the first place in the log above `version`.
fn after(version: u64) -> LogKey {
    (version.saturating_add(1), Bytes::new())
}

fn bytes_of(change: &v1::Change) -> usize {
    let entries = change.entry.iter().chain(&change.before);
    change.key.len() + entries.map(|entry| entry.value.len()).sum::<usize>()
}

fn no_quorum(shard: ShardId) -> Fault {
    let message = "cannot fix a version: the shard's leader is missing or has no majority";
    Fault::new(Reason::NoQuorum, message).with(metadata::SHARD, shard)
}
