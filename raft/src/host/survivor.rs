//! Rebuilds a group that has lost its majority, from one surviving replica.
//!
//! The survivor's whole log is applied to a copy of its store, since even the last entries may have
//! been acknowledged. The copy then becomes a group with one voter, by the steps of a split child
//! (`split_child`). The survivor itself does not change, so after a crash the work begins again.
//!
//! The new group may take only a part of the survivor's arc. Like a split child it then hides the
//! other keys, so both halves of an unfinished split or merge can come from one survivor. A merge
//! in the log is completed from the node's frozen replica, since later entries write to both halves.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use bytes::BytesMut;
use coracle_storage::log::{Log, LogEntry};
use coracle_storage::state::{Engines, OpenState, ReplicaState, checkpoint};
use coracle_storage::{Error, ReplicaId};
use coracle_storage_env::Mutant;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::replica_dir::{clear_dir, copy_store};
use super::split_child::{campaign_until_elected, write_records};
use super::{Host, LockKey, log_callback, log_result};
use crate::apply::CHILD_START;
use crate::command::descriptor::Descriptor;
use crate::command::entity_rules::EntityRules;
use crate::command::{AbsorbShard, Command, TimestampedCommand, needs_own_batch};
use crate::entry::{decode_payload, get_log_id, put_vote};
use crate::group::{Frozen, Group};
use crate::log_store::READ_BYTES_MAX;
use crate::state_machine::{AppliedState, store_dir};
use crate::types::{
    Entry, MemberNode, Membership, NodeId, Position, ShardId, StoredMembership, Vote, id_bytes,
    id_from_bytes, log_id, position,
};
use crate::wire::Reader;

/// Lead of a rebuilt group's first term over the survivor's last. The meta group keeps its shard
/// id, and of two leader hints the higher term wins. The new epoch is added, since it rises from
/// one attempt at a recovery to the next.
const TERM_LEAD: u64 = 1_000_000;

/// What a replica's log and state mean for a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSurvey {
    /// The last entry in the log.
    pub last: Position,
    /// Whether a split or merge has begun in the log or the state, and has not ended.
    pub reshaping: bool,
    /// The positions of the splits that it has not applied.
    pub splits_at: Vec<u64>,
    /// Its descriptor, as it will be after the merge with `absorbs`.
    pub descriptor: Option<Descriptor>,
    /// The shard that an unapplied entry absorbs, if its frozen replica on this node is intact.
    pub absorbs: Option<ShardId>,
}

/// A group to build from a survivor.
#[derive(Debug, Clone)]
pub struct Rebuild {
    /// The surviving replica, which must be quarantined. Without one, the group begins empty.
    pub survivor: Option<ReplicaId>,
    /// The node's quarantined replicas that are intact. Only these can complete a merge.
    pub intact: Vec<ReplicaId>,
    /// The new group's only voter.
    pub replica: ReplicaId,
    /// This node.
    pub node: NodeId,
    /// The new group's descriptor, whose arc lies within the survivor's.
    pub descriptor: Descriptor,
    /// The rules of all keyspaces, which find the keys outside that arc.
    pub rules: EntityRules,
    /// A time after all that the lost replicas did. New versions are later, and request ids up to
    /// it are refused unless their result is stored.
    pub lost_until_ms: u64,
}

impl Host {
    /// Returns the log of all replicas, from which the fault harness learns what a survivor holds.
    #[doc(hidden)]
    pub fn log(&self) -> &Log {
        &self.context.log
    }

    /// Describes a running replica for the choice of a survivor.
    pub async fn survey(&self, group: &Group) -> Result<LogSurvey, Error> {
        let (log, replica) = (self.context.log.clone(), group.replica());
        // Read before the merge's progress, so that no entry is missed between the two.
        let applied = group.state().applied();
        let (merge, descriptor) = (group.merge_status(), group.descriptor());
        let mut reshaping = merge.merging.is_some()
            || merge.frozen.is_some()
            || merge.absorbed.is_some_and(|absorbed| !absorbed.flushed);
        let read = move || {
            let (mut splits_at, mut merges) = (Vec::new(), Vec::new());
            read_to_end(&log, replica, applied.index + 1, |entries| {
                for entry in entries.iter().filter(|entry| needs_own_batch(&entry.payload)) {
                    reshaping = true;
                    match TimestampedCommand::decode(&entry.payload).map(|it| it.command) {
                        Ok(Command::Split(split)) => splits_at.push(split.at),
                        Ok(Command::Absorb(plan)) => merges.push(plan),
                        _ => {}
                    }
                }
                Ok(true)
            })?;
            let last = last_position(&log, replica)?.unwrap_or(applied);
            Ok((LogSurvey { last, reshaping, splits_at, descriptor, absorbs: None }, merges))
        };
        let (mut survey, merges) = self.run_blocking(read).await?;
        for plan in merges.iter().filter(|plan| self.has_neighbour(replica, plan)) {
            if let Some(merged) = survey.descriptor.as_ref().and_then(|it| merged(it, plan)) {
                (survey.descriptor, survey.absorbs) =
                    (Some(merged), Some(ShardId(plan.other.shard)));
            }
        }
        Ok(survey)
    }

    /// Returns whether the replica that `replica` is to absorb is intact, and durably frozen.
    fn has_neighbour(&self, replica: ReplicaId, plan: &AbsorbShard) -> bool {
        let frozen = Frozen { merge: plan.merge, index: plan.frozen_at };
        self.group(ShardId(plan.other.shard)).is_some_and(|other| {
            plan.replicas.get(&replica.0) == Some(&other.replica().0)
                && other.merge_status().frozen == Some(frozen)
                && !other.is_damaged()
                && other.status().failed.is_none()
        })
    }

    /// Builds and starts the new group, unless it runs. Durable when it returns. The caller must
    /// not drop the future, because a partial creation would block the shard until a restart.
    pub fn rebuild(&self, plan: Rebuild) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.rebuild_unboxed(plan))
    }

    async fn rebuild_unboxed(&self, plan: Rebuild) -> Result<(), Error> {
        let (shard, replica) = (ShardId(plan.descriptor.shard), plan.replica);
        let _shard = self.locks.lock(LockKey::Shard(shard)).await;
        let _survivor = match plan.survivor {
            Some(survivor) => Some(self.locks.lock(LockKey::Replica(survivor)).await),
            None => None,
        };
        let _replica = self.locks.lock(LockKey::Replica(replica)).await;
        if self.group(shard).is_some_and(|group| group.replica() == replica) {
            return Ok(());
        }
        if self.ever_existed(replica)? {
            let why = format!("the new replica {} exists but is not running", replica.0);
            return Err(Error::invalid(why));
        }
        let (log, mut term) = (&self.context.log, TERM_LEAD + plan.descriptor.epoch);
        if let Some(survivor) = plan.survivor {
            if !self.has_failed(survivor) {
                return Err(Error::invalid(format!("replica {} is not stopped", survivor.0)));
            }
            term += last_position(log, survivor)?.map_or(0, |last| last.term);
        }
        let (engines, shards) = (self.context.engines.clone(), self.shards_dir.clone());
        let (entries, descriptor) = (log.clone(), plan.descriptor.clone());
        let build = move || build_store(&*engines, &entries, &shards, &plan);
        let state = self.run_blocking(build).await?;

        let mut vote = BytesMut::new();
        put_vote(&mut vote, &Vote::new(term, replica.0));
        let (done, created) = oneshot::channel();
        log.create(replica, log_callback(done));
        let (done, voted) = oneshot::channel();
        log.save_vote(replica, vote.freeze(), log_callback(done));
        let (done, purged) = oneshot::channel();
        log.purge(replica, CHILD_START.index, id_bytes(&log_id(CHILD_START)), log_callback(done));
        log_result(created.await)?;
        log_result(voted.await)?;
        log_result(purged.await)?;
        let store_path = store_dir(&self.shards_dir, replica.0);
        let group = self.start(replica, store_path, state, descriptor, false).await?;
        campaign_until_elected(&group).await;
        Ok(())
    }
}

/// Returns the descriptor after a merge, unless the arcs do not meet: then it is already applied.
fn merged(left: &Descriptor, plan: &AbsorbShard) -> Option<Descriptor> {
    let ((start, middle), (begin, end)) = left.arc.zip(plan.other.arc)?;
    let epoch = plan.merged_epoch(left);
    let joined = Descriptor { shard: left.shard, ring: left.ring, arc: Some((start, end)), epoch };
    (middle == begin && left.ring == plan.other.ring).then_some(joined)
}

/// Creates the new replica's store; durable when it returns. Blocks.
fn build_store(
    engines: &dyn Engines,
    log: &Log,
    shards: &Path,
    plan: &Rebuild,
) -> Result<AppliedState, Error> {
    let dir = store_dir(shards, plan.replica.0);
    let failed = |error: io::Error| Error::io(&dir, error);
    let state = match plan.survivor {
        Some(survivor) => {
            let (from, open) = (store_dir(shards, survivor.0), OpenState { create: false });
            let copy = copy_store(engines, &ReplicaState::open(engines, &from, open)?, &dir)?;
            let state = AppliedState::open(copy).map_err(failed)?;
            let kept = plan.descriptor.arc.map_or(0, |(start, _)| start);
            let neighbour = |merge: &AbsorbShard| {
                let other = merge.replicas.get(&survivor.0).copied().map(ReplicaId);
                let Some(other) = other.filter(|it| plan.intact.contains(it)) else {
                    return Ok(None);
                };
                let (from, open) = (store_dir(shards, other.0), OpenState { create: false });
                let store = ReplicaState::open(engines, &from, open).map_err(io::Error::other)?;
                Ok(AppliedState::open(store)?.frozen_replica(merge.merge))
            };
            replay_log(log, survivor, state.next_index(), |entries| {
                state.replay(entries, kept, neighbour).map_err(failed)
            })?;
            state
        }
        None => {
            clear_dir(engines, &dir)?;
            checkpoint::mark_incomplete(&*engines.fs(), &dir)?;
            let empty = ReplicaState::open(engines, &dir, OpenState { create: true })?;
            AppliedState::open(empty).map_err(failed)?
        }
    };
    let (store, mut group) = state.into_parts().map_err(failed)?;
    let held = group.descriptor.as_ref().map(|descriptor| descriptor.arc);
    if plan.survivor.is_some() && held != Some(plan.descriptor.arc) {
        let arcs = held.flatten().zip(plan.descriptor.arc);
        let covers = |(held, new): ((u64, u64), (u64, u64))| {
            held.0 <= new.0 && new.1.wrapping_sub(1) <= held.1.wrapping_sub(1)
        };
        if !arcs.is_some_and(covers) {
            return Err(Error::invalid(
                "its log ends with an arc that lacks a part of the new one",
            ));
        }
        group.add_rules_for_smaller_arc(&plan.rules);
    }
    group.rebuild(plan.descriptor.clone(), CHILD_START, plan.lost_until_ms);
    let nodes = BTreeMap::from([(plan.replica.0, MemberNode { node: plan.node })]);
    let members = Membership::new(vec![BTreeSet::from([plan.replica.0])], nodes);
    let members = members.map_err(|error| Error::invalid(error.to_string()))?;
    let membership = StoredMembership::new(Some(log_id(CHILD_START)), members);
    write_records(&store, &plan.descriptor, group, &membership)?;
    store.flush()?;
    let state = AppliedState::open(store).map_err(failed)?;
    checkpoint::finish_create(&*engines.fs(), &dir)?;
    Ok(state)
}

/// Passes the survivor's entries from index `next` on to `apply`, while it returns true.
fn replay_log(
    log: &Log,
    survivor: ReplicaId,
    next: u64,
    apply: impl Fn(&[Entry]) -> Result<bool, Error>,
) -> Result<(), Error> {
    read_to_end(log, survivor, next, |mut entries| {
        if Mutant::SkipsSurvivorTail.enabled() {
            let hint = log.state(survivor)?.committed;
            let committed = hint.and_then(|hint| get_log_id(&mut Reader::new(hint)).ok()?);
            entries.retain(|entry| committed.as_ref().is_some_and(|id| entry.index <= id.index()));
        }
        let decode = |entry: LogEntry| decode_payload(id_from_bytes(&entry.id), entry.payload);
        let entries: Result<Vec<Entry>, _> = entries.into_iter().map(decode).collect();
        let entries = entries.map_err(|error| Error::invalid(error.to_string()))?;
        apply(&entries)
    })
}

fn last_position(log: &Log, replica: ReplicaId) -> Result<Option<Position>, Error> {
    Ok(log.state(replica)?.last.map(|(_, id)| position(&id_from_bytes(&id))))
}

/// Passes the entries from index `next` on to `visit`, in pieces, while it returns true. Blocks.
fn read_to_end(
    log: &Log,
    replica: ReplicaId,
    mut next: u64,
    mut visit: impl FnMut(Vec<LogEntry>) -> Result<bool, Error>,
) -> Result<(), Error> {
    let end = log.state(replica)?.last.map_or(0, |(index, _)| index + 1);
    while next < end {
        let entries = log.read(replica, next..end, READ_BYTES_MAX)?;
        if entries.first().is_none_or(|entry| entry.index != next) {
            let why = format!("the log of replica {} lacks entry {next}", replica.0);
            return Err(Error::invalid(why));
        }
        next += entries.len() as u64;
        if !visit(entries)? {
            break;
        }
    }
    Ok(())
}
