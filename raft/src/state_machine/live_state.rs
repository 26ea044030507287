//! Holds a replica's open store with its metadata, and tracks which merge progress is durable.

use std::io;
use std::sync::{Arc, Weak};

use bytes::{BufMut, Bytes, BytesMut};
use coracle_storage::state::{CachedReads, Engine, Filter, FilterState, MetaName, ReplicaState};

use super::child_backlog::ChildBacklog;
use super::recent_imports::RecentImports;
use crate::apply::dedup::{DedupSize, RefusedClient};
use crate::apply::history::History;
use crate::apply::{GroupState, Indexes, Membership, MergeState};
use crate::command::descriptor::Descriptor;
use crate::command::entity_rules::EntityRules;
use crate::entry::{decode_stored_membership, get_log_id, put_log_id};
use crate::locks::Locks;
use crate::types::{LogId, Position, StoredMembership, position};
use crate::wire::{Malformed, Reader};

/// The store and its metadata as of the last batch.
pub(super) struct LiveState {
    /// `None` during a snapshot swap and after closing.
    pub(super) store: Option<ReplicaState>,
    pub(super) group: GroupState,
    pub(super) last_applied: Option<LogId>,
    pub(super) membership: Arc<StoredMembership>,
    pub(super) durable: DurableProgress,
    /// The epoch at which this store had no out-of-range keys. Not replicated.
    pub(super) clean_epoch: Option<u64>,
    /// The epoch of a cleanup that had to spare a keyspace without a known entity rule. Sizes and
    /// balancing take it for `clean_epoch`, because few writes can precede a split that lacks their
    /// rule. A merge would revive even those, so its announcement resets this. Not stored.
    pub(super) provisional_epoch: Option<u64>,
    /// The batches retained for a prepared child store.
    pub(super) backlog: Option<ChildBacklog>,
    /// See [`super::AppliedState::has_imported`].
    pub(super) imports: RecentImports,
}

/// A copy of the metadata that async tasks read without waiting for a store write.
pub(super) struct Summary {
    /// The handle for cached reads; `None` once the store is closing.
    pub(super) cached_reads: Option<CachedReads>,
    pub(super) position: Position,
    pub(super) membership: Arc<StoredMembership>,
    pub(super) filter: Arc<Filter>,
    pub(super) clock: u64,
    pub(super) ceiling: u64,
    pub(super) descriptor: Option<Descriptor>,
    pub(super) history: History,
    pub(super) change_log_from: Option<u64>,
    pub(super) locks: Locks,
    pub(super) indexes: Indexes,
    /// Weak, so that statistics do not keep a store open during a swap.
    pub(super) engine: Weak<dyn Engine>,
    /// Expires when the store is closed.
    pub(super) open_marker: Weak<()>,
    pub(super) clean_epoch: Option<u64>,
    pub(super) provisional_epoch: Option<u64>,
    pub(super) rules: Arc<EntityRules>,
    pub(super) merge: MergeState,
    pub(super) durable: DurableProgress,
    pub(super) dedup_size: DedupSize,
    pub(super) refused_client: Option<RefusedClient>,
}

/// The merge progress that survives a crash of this replica.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct DurableProgress {
    pub(super) frozen: Option<(u64, u64)>,
    pub(super) absorbed: Option<u64>,
    pub(super) clean_epoch: Option<u64>,
}

impl Summary {
    /// Returns whether a cleanup has dropped all out-of-range keys that it can identify.
    pub(super) fn is_cleaned(&self) -> bool {
        self.clean_epoch.or(self.provisional_epoch).is_some()
    }
}

impl LiveState {
    pub(super) fn summary(&self) -> Summary {
        let store = self.store.as_ref().expect("the store is open");
        Summary {
            clock: self.group.clock,
            ceiling: self.group.ceiling,
            cached_reads: Some(store.cached_reads()),
            position: self.last_applied.as_ref().map(position).unwrap_or_default(),
            membership: self.membership.clone(),
            filter: store.filter().clone(),
            descriptor: self.group.descriptor.clone(),
            history: self.group.history.clone(),
            change_log_from: self.group.change_log_from(),
            locks: self.group.locks().clone(),
            indexes: self.group.indexes.clone(),
            engine: Arc::downgrade(store.engine()),
            open_marker: store.engine().open_marker(),
            clean_epoch: self.clean_epoch,
            provisional_epoch: self.provisional_epoch,
            rules: self.group.lineage.rules().clone(),
            merge: self.group.merge,
            durable: self.durable,
            dedup_size: self.group.dedup.size(),
            refused_client: self.group.dedup.refused(),
        }
    }

    pub(super) fn inherited_at(&self) -> u64 {
        self.group.lineage.record().position().index
    }

    /// Returns the compaction filter state to install once this state is durable.
    pub(super) fn filter(&self) -> FilterState {
        FilterState {
            clock: self.group.clock,
            index: self.last_applied.map_or(0, |id| id.index()),
            threshold: self.group.history.default_threshold(),
            thresholds: self.group.history.thresholds(),
            arc: self.group.arc_filter(),
            arc_bounds: self.group.descriptor.as_ref().and_then(|descriptor| descriptor.arc),
            ..FilterState::default()
        }
    }

    pub(super) fn load(store: ReplicaState) -> io::Result<Self> {
        let mut group = GroupState::load(&mut store.indexed_batch()).map_err(io::Error::other)?;
        let last_applied = read_applied(&store)?;
        let membership = match store.meta(MetaName::MEMBERSHIP).map_err(io::Error::other)? {
            Some(bytes) => decode_stored_membership(bytes)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?,
            None => StoredMembership::default(),
        };
        group.membership = members(&membership);
        let clean_epoch = match store.meta(MetaName::IN_RANGE_SINCE).map_err(io::Error::other)? {
            Some(bytes) => Some(decode_clean_epoch(bytes)?),
            None => None,
        };
        let (membership, durable) = (Arc::new(membership), DurableProgress::default());
        let (store, provisional_epoch, backlog) = (Some(store), None, None);
        let mut loaded = Self {
            store,
            group,
            last_applied,
            membership,
            clean_epoch,
            provisional_epoch,
            durable,
            backlog,
            imports: RecentImports::unknown_upto(last_applied.map_or(0, |id| id.index())),
        };
        // Freshly loaded state is durable.
        loaded.durable = loaded.progress();
        if loaded.may_be_absorbing()
            && let Some(store) = &loaded.store
        {
            store.filter().set_paused(true);
        }
        Ok(loaded)
    }

    /// Returns the progress that a flush would make durable.
    pub(super) fn progress(&self) -> DurableProgress {
        let merge = self.group.merge;
        let clean_epoch = self.clean_epoch;
        DurableProgress { frozen: merge.frozen, absorbed: merge.absorbed, clean_epoch }
    }

    /// Records a completed flush. Flushes may finish out of order, so values that have changed
    /// since are ignored.
    pub(super) fn record_flush(&mut self, flushed: DurableProgress) {
        let (current, durable) = (self.progress(), &mut self.durable);
        if flushed.frozen == current.frozen {
            durable.frozen = current.frozen;
        }
        if flushed.absorbed == current.absorbed {
            durable.absorbed = current.absorbed;
        }
        if flushed.clean_epoch == current.clean_epoch {
            durable.clean_epoch = current.clean_epoch;
        }
    }

    /// Returns whether compaction may resume: the durable arc covers all keys copied from a
    /// neighbour.
    pub(super) fn may_resume_compaction(&self) -> bool {
        self.durable.absorbed == self.group.merge.absorbed && !self.may_be_absorbing()
    }

    /// Returns whether the store may have a neighbour's keys that are still outside the arc, as
    /// after a crash before the absorb batch was durable. Only a replica that is durably free of
    /// out-of-range keys starts copying.
    pub(super) fn may_be_absorbing(&self) -> bool {
        let merge = self.group.merge;
        let absorbing = |(id, absorbs)| absorbs && merge.absorbed != Some(id);
        merge.merging.is_some_and(absorbing) && self.clean_epoch.is_some()
    }
}

/// Extracts the parts of a membership that commands check.
pub(super) fn members(stored: &StoredMembership) -> Membership {
    let membership = stored.membership();
    Membership {
        at: stored.log_id().as_ref().map(position).unwrap_or_default(),
        joint: membership.get_joint_config().len() > 1,
        replicas: membership.nodes().map(|(id, _)| *id).collect(),
    }
}

pub(crate) fn applied_bytes(id: &LogId) -> Bytes {
    let mut bytes = BytesMut::with_capacity(size_of::<Option<LogId>>());
    put_log_id(&mut bytes, &Some(*id));
    bytes.freeze()
}

/// Returns the last entry applied to a store.
pub(super) fn read_applied(store: &ReplicaState) -> io::Result<Option<LogId>> {
    let applied = store.meta(MetaName::APPLIED).map_err(io::Error::other)?;
    Ok(applied.map(decode_applied).transpose()?.flatten())
}

pub(crate) fn decode_applied(bytes: Bytes) -> io::Result<Option<LogId>> {
    let mut reader = Reader::new(bytes);
    let id = get_log_id(&mut reader);
    id.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

pub(super) fn encode_clean_epoch(epoch: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(9);
    bytes.put_u8(1);
    bytes.put_u64(epoch);
    bytes.freeze()
}

fn decode_clean_epoch(bytes: Bytes) -> io::Result<u64> {
    let mut reader = Reader::new(bytes);
    let epoch = match reader.u8() {
        Ok(1) => reader.u64(),
        _ => Err(Malformed("unknown cleanup record format version")),
    };
    epoch.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
