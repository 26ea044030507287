//! Prepares one delete-range step on one shard: bounds the work of its log entry and computes the
//! remainder. `DeleteRange` sequences the steps.
//!
//! Apply may count only live keys, since only those are the same on all replicas. To bound the rest
//! of its work, the leader first scans its own state and sets the step's end key. That scan need
//! not be fresh: apply handles concurrent writes, and the group's queue bounds their number.

use bytes::Bytes;
use coracle_proto::limits::{
    DELETE_RANGE_EXAMINED_BYTES_MAX, DELETE_RANGE_EXAMINED_MAX, DELETE_RANGE_KEYS_MAX,
    DELETE_RANGE_SKIPPED_BYTES_MAX, DELETE_RANGE_STEP_KEYS,
};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::ring::{Arc, Position};
use coracle_proto::shard_map::{Keyspace, ShardMap};
use coracle_proto::token::DeleteToken;
use coracle_proto::{delete_range, v1};
use coracle_raft::apply;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{self, Change, DeleteRange, KeyHashing, NO_FENCE};
use coracle_raft::group::Group;
use coracle_raft::state_machine::ReadView;
use coracle_storage::Error as StorageError;
use coracle_storage::state::key;
use coracle_storage::state::value::{decode_header, is_absent_at};
use tokio::time::Instant;

use crate::call::error::ServeError;
use crate::call::request_ids::required_id;

/// The work after which a step ends. The same as for a scan page.
const STEP_WORK_MAX: Work = Work { versions: 32_768, live_bytes: 16 << 20, dead_bytes: 16 << 20 };
/// The work above which an atomic delete-range, or the range checks of an entity, are refused.
const ATOMIC_WORK_MAX: Work = Work {
    versions: DELETE_RANGE_EXAMINED_MAX,
    live_bytes: DELETE_RANGE_EXAMINED_BYTES_MAX,
    dead_bytes: DELETE_RANGE_SKIPPED_BYTES_MAX,
};
/// Versions of one key to step over before seeking past the rest; about the cost of a seek.
const STEPS_BEFORE_SEEK: usize = 8;

/// What apply examines in a range.
#[derive(Clone, Copy, Debug, Default)]
struct Work {
    /// Stored versions, of deleted and live keys alike.
    versions: usize,
    live_bytes: usize,
    /// Bytes of deleted, expired and overwritten versions.
    dead_bytes: usize,
}

impl Work {
    fn exceeds(&self, max: &Work) -> bool {
        self.versions > max.versions
            || self.live_bytes > max.live_bytes
            || self.dead_bytes > max.dead_bytes
    }

    /// Builds the error for work above [`ATOMIC_WORK_MAX`], which apply must not count. Like any
    /// rejection, it says nothing about a pending earlier attempt with the same id.
    fn refusal(&self, what: &str, remedy: &str) -> Fault {
        let max = ATOMIC_WORK_MAX;
        let wait = ", or wait until they have left the keyspace's history and are compacted";
        let (excess, wait) = if self.live_bytes > max.live_bytes {
            (format!("{} MiB of keys and values", max.live_bytes >> 20), "")
        } else if self.dead_bytes > max.dead_bytes {
            (format!("{} MiB of deleted, expired or replaced values", max.dead_bytes >> 20), wait)
        } else {
            (format!("{} versions, deleted and replaced ones included", max.versions), wait)
        };
        let message = format!("{what} covers more than {excess}: {remedy}{wait}");
        // Released clients know only this name for all three limits.
        range_too_large("DELETE_RANGE_EXAMINED_MAX", max.versions as u64, message)
    }
}

/// An atomic delete-range, or one step of a non-atomic one.
#[derive(Clone, Debug)]
pub(crate) struct RangeSpec {
    id: command::RequestId,
    keyspace: u32,
    /// The remaining key range.
    start: Bytes,
    end: Option<Bytes>,
    limit: u32,
    atomic: bool,
    /// Entity rule and hash seed, if the range spans several entities.
    hashing: Option<KeyHashing>,
    scope: RangeScope,
}

#[derive(Clone, Debug)]
enum RangeScope {
    /// An atomic delete within the entity at this position.
    Entity(Position),
    /// A step on the only open arc of this token.
    OpenArc(DeleteToken),
}

impl RangeSpec {
    /// Builds the step from a request whose limits were checked.
    pub(crate) fn new(
        map: &ShardMap,
        keyspace: &Keyspace,
        request: &v1::DeleteRangeRequest,
    ) -> Result<RangeSpec, Fault> {
        let Some(requested) = delete_range::read(map, keyspace, request)? else {
            return Err(Fault::invalid("end", "the range is empty: no key can be in it"));
        };
        let scope = match (requested.open_arc(request)?, requested.position) {
            (Some(open_arc), _) => RangeScope::OpenArc(open_arc),
            (None, Some(position)) => RangeScope::Entity(position),
            (None, None) => unreachable!("an atomic delete-range has one entity"),
        };
        let start = match &scope {
            RangeScope::OpenArc(token) => token.open_arcs[0].from.clone().max(requested.start),
            RangeScope::Entity(_) => requested.start,
        };
        let limit = match request.step_keys as usize {
            _ if request.atomic => DELETE_RANGE_KEYS_MAX,
            0 => DELETE_RANGE_STEP_KEYS,
            requested => requested.min(DELETE_RANGE_KEYS_MAX),
        };
        let hashing = KeyHashing { rule: keyspace.rule, hash_seed: map.hash_seed() };
        let id = required_id(request.request_id.as_ref())?;
        keyspace.check_request_id(id.created_ms)?;
        Ok(RangeSpec {
            id,
            keyspace: keyspace.id.0,
            start,
            end: requested.end,
            limit: limit as u32,
            atomic: request.atomic,
            hashing: requested.position.is_none().then_some(hashing),
            scope,
        })
    }

    /// Returns the ring position at which the step begins.
    pub(crate) fn position(&self) -> Position {
        match &self.scope {
            RangeScope::Entity(position) => *position,
            RangeScope::OpenArc(token) => token.open_arcs[0].arc.start(),
        }
    }

    /// Returns the fence: keys whose newest version is above it are kept.
    fn fence(&self) -> u64 {
        match &self.scope {
            // The request id already makes an atomic delete apply only once.
            RangeScope::Entity(_) => NO_FENCE,
            RangeScope::OpenArc(token) => token.version,
        }
    }

    /// Returns the token for the work left after an applied step: `Some(None)` for an atomic
    /// delete, `None` if the step covered the wrong arc.
    pub(crate) fn remaining(
        &self,
        next: Bytes,
        arc: Option<(u64, u64)>,
    ) -> Option<Option<DeleteToken>> {
        let (start, end) = arc?;
        let arc = Arc::new(start, end)?;
        let mut token = match &self.scope {
            RangeScope::Entity(position) => return arc.contains(*position).then_some(None),
            RangeScope::OpenArc(token) => token.clone(),
        };
        let is_done = next.is_empty() || self.end.as_ref().is_some_and(|end| next >= *end);
        let open_arc_start = token.open_arcs[0].arc.start().0;
        token.settle(open_arc_start, arc, (!is_done).then_some(next)).then_some(Some(token))
    }

    /// Builds the write to propose, with the end key that the leader chose.
    fn to_write(&self, epoch: u64, end: Option<Bytes>) -> command::Write {
        let range = DeleteRange {
            end: end.unwrap_or_default(),
            limit: self.limit,
            fence: self.fence(),
            atomic: self.atomic,
            hashing: self.hashing,
        };
        let change = Change::DeleteRange(range);
        let operation = command::Operation { key: self.start.clone(), condition: None, change };
        let (id, keyspace, position) = (self.id, self.keyspace, self.position().0);
        command::Write { id, keyspace, position, epoch, operations: vec![operation] }
    }
}

/// Result of preparing a step on the leader.
pub(crate) enum PreparedStep {
    /// The write to propose.
    Propose(command::Write),
    /// The stored result, for a retry whose range has since become too large.
    Stored(apply::Reply),
}

/// Determines on the leader how far one entry may delete, and builds the write.
pub(crate) async fn prepare(
    group: &Group,
    spec: &RangeSpec,
    epoch: u64,
    deadline: Instant,
) -> Result<PreparedStep, ServeError> {
    let range = spec.clone();
    let read_fn = move |view: &ReadView| {
        let descriptor = view.descriptor.as_ref().filter(|descriptor| {
            descriptor.arc.is_some() && descriptor.serves(range.keyspace, range.position().0, epoch)
        });
        let descriptor =
            descriptor.ok_or_else(|| ServeError::StaleRoute(view.descriptor.clone()))?;
        let mut work = Work::default();
        let extent = range.scan_extent(view, descriptor, &mut work)?;
        Ok::<_, ServeError>((extent, work))
    };
    let end = match group.read_local(0, deadline, read_fn).await?? {
        (ScanExtent::Whole, _) => spec.end.clone(),
        (ScanExtent::UpTo(key), _) if !spec.atomic => Some(key),
        (ScanExtent::UpTo(_), work) => {
            return stored_or_too_large(group, spec, work, deadline).await;
        }
    };
    Ok(PreparedStep::Propose(spec.to_write(epoch, end)))
}

/// Checks that apply can afford the range checks of a step. Together they have the limits of one
/// atomic delete-range.
pub(crate) async fn check_ranges(
    group: &Group,
    write: &command::Write,
    deadline: Instant,
) -> Result<(), ServeError> {
    let mut ranges = Vec::new();
    for operation in &write.operations {
        let Change::CheckRange(check) = &operation.change else { continue };
        ranges.push(RangeSpec {
            id: write.id,
            keyspace: write.keyspace,
            start: operation.key.clone(),
            end: (!check.end.is_empty()).then(|| check.end.clone()),
            limit: check.keys,
            atomic: true,
            hashing: None,
            scope: RangeScope::Entity(Position(write.position)),
        });
    }
    if ranges.is_empty() {
        return Ok(());
    }
    let read_fn = move |view: &ReadView| -> Result<(), ServeError> {
        let descriptor = view.descriptor.as_ref().ok_or(ServeError::StaleRoute(None))?;
        let mut work = Work::default();
        for range in &ranges {
            let extent = range.scan_extent(view, descriptor, &mut work)?;
            if extent != ScanExtent::Whole {
                let what = "what the transaction has scanned in one entity";
                return Err(work.refusal(what, "scan a smaller range").into());
            }
        }
        Ok(())
    };
    group.read_local(0, deadline, read_fn).await?
}

/// Handles an atomic delete-range that is now too large. A retry gets its stored result, as it
/// would from apply; a first attempt is rejected.
async fn stored_or_too_large(
    group: &Group,
    spec: &RangeSpec,
    work: Work,
    deadline: Instant,
) -> Result<PreparedStep, ServeError> {
    let id = spec.id;
    group.await_earlier_attempt(id, deadline).await?;
    let read_fn = move |view: &ReadView| apply::stored_range_reply(view.reader.view(), &id);
    match group.read(deadline, read_fn).await? {
        Ok(Some(reply)) => Ok(PreparedStep::Stored(reply)),
        Ok(None) => Err(work.refusal("the atomic delete-range", "delete without atomic").into()),
        Err(error) => {
            let message = format!("failed to read the stored result: {error}");
            Err(Fault::new(Reason::Internal, message).into())
        }
    }
}

/// Extent of the leader's scan.
#[derive(Debug, PartialEq, Eq)]
enum ScanExtent {
    /// The whole range.
    Whole,
    /// Everything before this key.
    UpTo(Bytes),
}

impl RangeSpec {
    /// Scans the range, and adds what it examines to `work`.
    fn scan_extent(
        &self,
        view: &ReadView,
        descriptor: &Descriptor,
        work: &mut Work,
    ) -> Result<ScanExtent, StorageError> {
        let work_max = if self.atomic { ATOMIC_WORK_MAX } else { STEP_WORK_MAX };
        if self.end.as_ref().is_some_and(|end| *end <= self.start) {
            return Ok(ScanExtent::Whole);
        }
        let range = key::data_range(self.keyspace, &self.start, self.end.as_deref());
        let mut cursor = view.reader.view().seek(range, false)?;
        // A key may take an entry of each index with it. The limits of an atomic delete are fixed.
        let records =
            if self.atomic { 1 } else { 1 + view.indexes.of_keyspace(self.keyspace).count() };
        let (mut prefix, mut older, mut live) = (Vec::new(), 0, 0_usize);
        while let Some((physical, stored)) = cursor.entry()? {
            let bytes = physical.len() + stored.len();
            work.versions += 1;
            if !prefix.is_empty() && physical.starts_with(&prefix) {
                work.dead_bytes += bytes;
                older += 1;
                if older == STEPS_BEFORE_SEEK {
                    work.versions += STEPS_BEFORE_SEEK;
                    cursor.seek_to(&key::data_prefix_end(&prefix))?;
                } else {
                    cursor.advance();
                }
                continue;
            }
            let (key_prefix, version) =
                key::split_data(physical).ok_or_else(|| corruption(physical))?;
            (prefix, older) = (key_prefix.to_vec(), 0);
            let (_, user_key) = key::decode_prefix(&prefix).ok_or_else(|| corruption(&prefix))?;
            let (tombstone, expires_at) =
                decode_header(stored).map_err(|_| corruption(physical))?;
            let is_absent = is_absent_at(tombstone, expires_at, view.clock);
            match is_absent {
                true => work.dead_bytes += bytes,
                false => work.live_bytes += bytes * records,
            }
            // For an atomic delete, apply enforces the key limit and stops at the first excess key.
            let full = !self.atomic && live * records >= self.limit as usize;
            // Never stop at the first key: every step must make progress.
            if full || (work.versions > 1 && work.exceeds(&work_max)) {
                return Ok(ScanExtent::UpTo(user_key.into()));
            }
            let is_live = version <= self.fence() && !is_absent;
            live += usize::from(is_live && self.owns(descriptor, &user_key));
            cursor.advance();
        }
        Ok(ScanExtent::Whole)
    }

    fn owns(&self, descriptor: &Descriptor, key: &[u8]) -> bool {
        let owned =
            |owned: KeyHashing| descriptor.owns(self.keyspace, owned.position(self.keyspace, key));
        self.hashing.is_none_or(owned)
    }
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

/// Builds the error for an atomic delete-range over too much data. Nothing was deleted.
pub(crate) fn range_too_large(limit: &str, max: u64, message: String) -> Fault {
    Fault::new(Reason::TooLarge, message).with(metadata::LIMIT, limit).with(metadata::MAX, max)
}
