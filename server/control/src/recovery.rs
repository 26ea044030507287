//! Derives the new groups from the plan of a recovery, and records them in the shard map.
//!
//! Ids and epochs follow from the plan alone, so the nodes agree on them without a quorum. They lie
//! far above all that the lost nodes can have assigned.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::{META_SHARD, SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::v1::{self, NodeState};
use coracle_proto::{formats, peer};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Condition, Operation};
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::decide::shard_count;
use coracle_server_planner::operations_record::{Operations, is_active};
use coracle_server_planner::record_set::{RecordSet, RecordsError, is_voter};
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use super::backup::{Loss, begin_all_series};
use super::records::{self, ACCESS, Records, put, puts, unavailable, unreadable};

/// Time after the survey up to which versions and request ids may belong to lost writes: twice the
/// bound on clock skew.
pub const LOST_MARGIN: Duration = Duration::from_secs(1);
/// Lead of new ids and epochs over those in the plan's map, for each generation of the plan.
const ID_LEAD: u64 = 1_000_000;
/// The same for the ids of nodes and operations, which operators type, and which rise slowly.
const SHORT_ID_LEAD: u64 = 100;
/// The highest generation of a plan. Each takes another lost node.
const GENERATION_MAX: u32 = 100;
/// Timeout of reading the records. The caller repeats the attempt.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// A validated plan.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The plan as it was sent.
    pub proto: v1::RecoveryPlan,
    /// The newest map that any remaining node had.
    pub map: v1::ShardMap,
    /// The groups to rebuild.
    pub groups: Vec<NewGroup>,
}

/// A group with one voter that replaces one without a majority.
#[derive(Debug, Clone)]
pub struct NewGroup {
    /// The replica from which it is built.
    pub survivor: v1::Survivor,
    /// Its entry in the new map.
    pub shard: v1::Shard,
    /// Its voter's id.
    pub replica: u64,
}

impl Plan {
    /// Validates a plan. The error is meant for the operator.
    pub fn new(proto: v1::RecoveryPlan) -> Result<Plan, String> {
        let map = proto.map.clone().ok_or("the plan has no shard map")?;
        ShardMap::from_proto(&map).map_err(|error| error.to_string())?;
        if proto.id == 0 || proto.lost.is_empty() || proto.time_ms == 0 {
            return Err("the plan needs an id, a time and a lost node".to_owned());
        }
        if proto.generation > GENERATION_MAX {
            return Err(format!("the plan's generation is above {GENERATION_MAX}"));
        }
        let is_known = |id: u64| map.nodes.iter().any(|node| node.id == id);
        if let Some(node) = proto.lost.iter().find(|node| !is_known(**node)) {
            return Err(format!("the cluster has no node n{node}"));
        }
        let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        let first_replica = replicas.map(|replica| replica.id).max().unwrap_or(0) + lead(&proto);
        let first_shard = map.shards.iter().map(|shard| shard.id).max().unwrap_or(0) + lead(&proto);
        let mut groups = Vec::new();
        for (offset, survivor) in (0_u64..).zip(&proto.survivors) {
            let (id, node) = (survivor.shard, survivor.node);
            let old = map.shards.iter().find(|shard| shard.id == id);
            let old = old.ok_or_else(|| format!("the shard map has no shard {id}"))?;
            if proto.lost.contains(&node) || !is_known(node) {
                return Err(format!("shard {id} needs one survivor on a remaining node"));
            }
            let (replica, role) = (first_replica + offset, v1::ReplicaRole::Voter.into());
            let (start, end) = match (survivor.start, survivor.end) {
                (0, 0) => (old.start, old.end),
                arc => arc,
            };
            let shard = v1::Shard {
                id: if id == META_SHARD.0 { id } else { first_shard + offset },
                start,
                end,
                epoch: old.epoch + lead(&proto),
                replicas: vec![v1::Replica { id: replica, node, role, ..Default::default() }],
                ..Default::default()
            };
            groups.push(NewGroup { survivor: *survivor, shard, replica });
        }
        for shard in &map.shards {
            check_parts(shard, &groups, &proto.lost)?;
        }
        Ok(Plan { proto, map, groups })
    }

    /// Returns the lowest epoch of a map that records this recovery.
    pub fn first_epoch(&self) -> u64 {
        self.map.epoch + lead(&self.proto)
    }

    /// Returns a time after all that the lost nodes did.
    pub fn lost_until_ms(&self) -> u64 {
        self.proto.time_ms + LOST_MARGIN.as_secs() * 1_000
    }

    /// Returns whether a shard of the plan's map is rebuilt.
    pub fn replaces(&self, shard: u64) -> bool {
        self.groups.iter().any(|group| group.survivor.shard == shard)
    }

    /// Returns whether a new group takes the place of this shard, which the plan's map may lack: a
    /// split's child, a merge's right half, or a group of an earlier generation.
    pub fn displaces(&self, shard: u64, start: u64) -> bool {
        if shard == META_SHARD.0 || self.map.shards.iter().any(|it| it.id == shard) {
            return self.replaces(shard);
        }
        let mut new = self.groups.iter().map(|group| &group.shard);
        new.any(|it| it.id != META_SHARD.0 && (it.start..=it.end.wrapping_sub(1)).contains(&start))
    }

    /// Returns the map after the recovery, and the batch that records it, which is empty if that is
    /// done. The backups change in it too, so that no controller continues their old series.
    fn writes(
        &self,
        state: &ReadView,
        now_ms: u64,
    ) -> Result<(v1::ShardMap, Vec<Operation>), RecordsError> {
        let (mut records, revision, condition) = match read_with_policy_revision(state) {
            Err(RecordsError::NoMap) if self.replaces(META_SHARD.0) => {
                (first_records(self), 0, Condition::IfAbsent)
            }
            read => read.map(|(records, revision)| {
                let condition = Condition::IfVersion(records.version);
                (records, revision, condition)
            })?,
        };
        if records.map.epoch >= self.first_epoch() {
            return Ok((records.map, Vec::new()));
        }
        self.edit(&mut records)?;
        let recovery = (self.map.cluster_id.as_str(), self.loss());
        let backups = begin_all_series(state, recovery, &mut records.operations.last_id, now_ms)?;
        let mut writes = puts(&records, condition);
        writes.extend(backups);
        // A stale policy would bring back revoked grants.
        let policy = self.proto.policy.as_ref().filter(|policy| policy.revision > revision);
        let policy = policy.filter(|_| self.replaces(META_SHARD.0));
        writes.extend(policy.map(|policy| put(Bytes::from_static(ACCESS), policy, None)));
        Ok((records.map, writes))
    }

    /// Returns the versions between which writes may be lost.
    fn loss(&self) -> Loss {
        let lost_before = HybridTime::at_ms(self.lost_until_ms()).0;
        let kept_upto = if self.keeps_all_data() { lost_before } else { self.proto.kept_upto };
        Loss { kept_upto, lost_before }
    }

    fn keeps_all_data(&self) -> bool {
        self.groups.iter().all(|group| group.shard.id == META_SHARD.0)
    }

    /// Puts the new groups into the records, and marks the lost nodes as gone.
    fn edit(&self, records: &mut RecordSet) -> Result<(), RecordsError> {
        if records.map.epoch < self.map.epoch {
            records.map = self.map.clone();
        }
        let map = &mut records.map;
        // Validating the map finds an arc that has changed otherwise.
        map.shards.retain(|shard| !self.displaces(shard.id, shard.start));
        map.shards.extend(self.groups.iter().map(|group| group.shard.clone()));
        map.shards.sort_by_key(|shard| (shard.id != META_SHARD.0, shard.start));
        for node in map.nodes.iter_mut().filter(|node| self.proto.lost.contains(&node.id)) {
            node.set_state(NodeState::Gone);
        }
        self.record_losses(map);
        map.epoch = map.epoch.max(self.first_epoch());
        self.raise_ids(records);
        self.drop_stale_work(records);
        records.begin_epoch()
    }

    /// Names the lost nodes, and refuses the versions that may have shown lost writes.
    fn record_losses(&self, map: &mut v1::ShardMap) {
        let losses = map.losses.get_or_insert_default();
        losses.nodes.extend(&self.proto.lost);
        losses.nodes.sort_unstable();
        losses.nodes.dedup();
        let mut keyspaces: Vec<_> = map.keyspaces.iter_mut().collect();
        keyspaces.retain(|it| it.id != SYSTEM_KEYSPACE.0 && it.revision != REVISION_DELETED);
        if self.replaces(META_SHARD.0) {
            // Shards may have revisions that the map has lost, and would take it for outdated.
            keyspaces.iter_mut().for_each(|it| it.revision += lead(&self.proto));
        }
        if self.keeps_all_data() {
            return;
        }
        let lost_before = self.loss().lost_before;
        // Older releases ignore `lost_before`. It describes one loss, so no reader passes an
        // earlier one.
        let readable_from = if formats::from_wire(map.active_version) >= formats::FULLER_RECORDS {
            losses.kept_upto = self.proto.kept_upto;
            std::mem::replace(&mut losses.lost_before, lost_before)
        } else {
            lost_before
        };
        for keyspace in keyspaces {
            keyspace.readable_from = keyspace.readable_from.max(readable_from);
            // The revision's entry moves the clocks of idle groups past the loss.
            keyspace.revision += 1;
        }
    }

    fn raise_ids(&self, records: &mut RecordSet) {
        let (map, ids) = (&records.map, &mut records.ids);
        for shard in &map.shards {
            ids.next_shard = ids.next_shard.max(shard.id + 1);
            let replicas = shard.replicas.iter().map(|replica| replica.id + 1);
            ids.next_replica = replicas.fold(ids.next_replica, u64::max);
        }
        if self.replaces(META_SHARD.0) {
            let nodes = map.nodes.iter().map(|node| node.id + 1);
            ids.next_node = nodes.fold(ids.next_node, u64::max) + SHORT_ID_LEAD;
            let keyspaces = map.keyspaces.iter().map(|keyspace| keyspace.id + 1);
            ids.next_keyspace = keyspaces.fold(ids.next_keyspace, u32::max) + ID_LEAD as u32;
            ids.next_shard += ID_LEAD;
            records.operations.last_id += SHORT_ID_LEAD;
        }
    }

    /// Drops the work that was planned for the old groups. The controller plans repairs and
    /// decommissions anew. A reshape of other shards goes on, if its record is known to be current.
    fn drop_stale_work(&self, records: &mut RecordSet) {
        let goes_on = |operation: &v1::ClusterOperation| {
            let shards = match (&operation.split, &operation.merge) {
                (Some(split), _) => [split.shard; 2],
                (_, Some(merge)) => [merge.left, merge.right],
                _ => return false,
            };
            !self.replaces(META_SHARD.0) && !shards.into_iter().any(|shard| self.replaces(shard))
        };
        records.operations.list.retain(|operation| !is_active(operation) || goes_on(operation));
        records.leaving.retain(|leaving| {
            !self.replaces(leaving.shard)
                && (leaving.taken_by == 0 || !self.replaces(leaving.taken_by))
        });
    }
}

fn lead(plan: &v1::RecoveryPlan) -> u64 {
    ID_LEAD * (u64::from(plan.generation) + 1)
}

/// Checks that a shard keeps its majority, or that the arcs of its new groups make up its own.
fn check_parts(shard: &v1::Shard, groups: &[NewGroup], lost: &[u64]) -> Result<(), String> {
    let parts = groups.iter().filter(|it| it.survivor.shard == shard.id).map(|it| &it.shard);
    let (starts, ends): (Vec<u64>, Vec<u64>) = parts.map(|it| (it.start, it.end)).unzip();
    let id = shard.id;
    match ends.split_last() {
        None if may_have_majority(shard, lost) => Ok(()),
        None => Err(format!(
            "shard {id} has lost its majority, and the plan does not rebuild it: repeat `coracle \
             recover`"
        )),
        Some((end, cuts))
            if (starts[0], *end) == (shard.start, shard.end)
                && *cuts == starts[1..]
                && starts.is_sorted_by(|left, right| left < right)
                && cuts.iter().all(|cut| id != META_SHARD.0 && *cut <= end.wrapping_sub(1)) =>
        {
            Ok(())
        }
        Some(_) => Err(format!("shard {id} needs one survivor for each part of its arc")),
    }
}

/// Returns whether a shard can have a majority without the `lost` nodes. The map learns late of a
/// promotion, so a replica that is about to vote counts.
pub(crate) fn may_have_majority(shard: &v1::Shard, lost: &[u64]) -> bool {
    let voters = shard.replicas.iter().filter(|replica| is_voter(replica)).count();
    let remaining = shard.replicas.iter().filter(|replica| !lost.contains(&replica.node));
    2 * remaining.filter(|replica| is_voter(replica) || replica.becomes_voter).count() > voters
}

impl Records {
    /// Records a recovery, unless that is done, and returns the map. Works only on the meta group's
    /// leader, even while the records are withheld.
    pub fn record_recovery<'a>(
        &'a self,
        plan: &'a Plan,
    ) -> BoxFuture<'a, Result<v1::ShardMap, RecordsError>> {
        Box::pin(self.record_recovery_unboxed(plan))
    }

    async fn record_recovery_unboxed(&self, plan: &Plan) -> Result<v1::ShardMap, RecordsError> {
        let group = self.meta_group()?;
        if !group.leads() {
            return Err(RecordsError::NotLeader);
        }
        let deadline = Instant::now() + group.timing().stretch(READ_TIMEOUT, 2);
        let (owned, now_ms) = (plan.clone(), self.now_ms());
        let read = group.read(deadline, move |state: &ReadView| owned.writes(state, now_ms)).await;
        let (map, writes) = read.map_err(unavailable)??;
        if writes.is_empty() {
            return Ok(map);
        }
        match self.commit(writes).await? {
            true => Ok(map),
            false => Err(RecordsError::Unavailable("the records changed meanwhile".to_owned())),
        }
    }
}

/// Returns the records of a meta group that began empty.
fn first_records(plan: &Plan) -> RecordSet {
    // Whether init chose the count is lost. If a small one stayed, later nodes would lead nothing.
    let default = shard_count::possible_default(&plan.map);
    let (shards_requested, has_default_shards) = (default.unwrap_or(0), default.is_some());
    let operations = Operations { shards_requested, has_default_shards, ..Operations::default() };
    let ids = peer::IdCounters::default();
    RecordSet { map: plan.map.clone(), ids, leaving: Vec::new(), operations, version: 0 }
}

fn read_with_policy_revision(state: &ReadView) -> Result<(RecordSet, u64), RecordsError> {
    let found = state.reader.get_at(SYSTEM_KEYSPACE.0, ACCESS, u64::MAX);
    let found = found.map_err(|error| unreadable(&error))?;
    let policy = found.map(|found| v1::Policy::decode(found.value)).transpose();
    let policy = policy.map_err(|error| unreadable(&error))?;
    Ok((records::read(state)?, policy.map_or(0, |policy| policy.revision)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The meta group and shard 1 are on nodes 1 to 3, and shard 2 is on nodes 1, 4 and 5.
    fn map(epoch: u64) -> v1::ShardMap {
        let shard = |id: u64, start, end, nodes: [u64; 3]| {
            let voter =
                |node| v1::Replica { id: id * 10 + node, node, role: 1, ..Default::default() };
            let replicas = nodes.map(voter).to_vec();
            v1::Shard { id, start, end, epoch: 1, replicas, ..Default::default() }
        };
        let shards =
            vec![shard(0, 0, 0, [1, 2, 3]), shard(1, 0, 9, [1, 2, 3]), shard(2, 9, 0, [1, 4, 5])];
        let node = |id| v1::Node { id, state: NodeState::Active.into(), ..Default::default() };
        let nodes = (1..=5).map(node).collect();
        v1::ShardMap { cluster_id: "c".to_owned(), epoch, shards, nodes, ..Default::default() }
    }

    fn plan(shards: &[u64]) -> Result<Plan, String> {
        let survivor = |shard: &u64| v1::Survivor {
            shard: *shard,
            node: 1,
            replica: shard * 10 + 1,
            start: 0,
            end: 0,
        };
        Plan::new(v1::RecoveryPlan {
            id: 7,
            lost: vec![2, 3],
            map: Some(map(9)),
            policy: None,
            time_ms: 5_000,
            kept_upto: 40,
            generation: 0,
            survivors: shards.iter().map(survivor).collect(),
        })
    }

    #[test]
    fn group_without_majority_or_survivor_is_refused() {
        assert!(plan(&[1]).unwrap_err().contains("shard 0 has lost its majority"));
        assert!(plan(&[0, 1, 1]).unwrap_err().contains("shard 1 needs one survivor"));
    }

    #[test]
    fn a_later_generation_replaces_the_recorded_groups_of_an_earlier_one_with_parts() {
        let first = plan(&[0, 1]).unwrap();
        let mut records = first_records(&first);
        first.edit(&mut records).unwrap();
        let part = |start, end| v1::Survivor { start, end, ..first.proto.survivors[1] };
        let second = |parts: [v1::Survivor; 2]| {
            let survivors = [&first.proto.survivors[..1], &parts[..]].concat();
            Plan::new(v1::RecoveryPlan { generation: 1, survivors, ..first.proto.clone() })
        };
        assert!(second([part(0, 4), part(5, 9)]).is_err(), "a position has no owner");
        let second = second([part(0, 4), part(4, 9)]).unwrap();
        assert!(records.map.epoch < second.first_epoch());
        second.edit(&mut records).unwrap();
        let shards: Vec<_> = records.map.shards.iter().map(|it| (it.id, it.start)).collect();
        assert_eq!(shards, [(0, 0), (2 * ID_LEAD + 3, 0), (2 * ID_LEAD + 4, 4), (2, 9)]);
    }

    #[test]
    fn losses_hide_pending_changes_only_below_version_4_or_from_an_earlier_recovery() {
        let lost_before = HybridTime::at_ms(6_000).0;
        let record = |active_version, losses, shards: &[u64]| {
            let keyspaces = vec![v1::Keyspace { id: 1, ..Default::default() }];
            let mut map = v1::ShardMap { active_version, losses, keyspaces, ..map(9) };
            let mut plan = plan(&[0, 1]).unwrap();
            plan.groups.retain(|group| shards.contains(&group.survivor.shard));
            plan.record_losses(&mut map);
            let v1::Losses { nodes, lost_before, kept_upto } = map.losses.unwrap();
            (nodes, kept_upto, lost_before, map.keyspaces[0].readable_from)
        };
        assert_eq!(record(4, None, &[0, 1]), (vec![2, 3], 40, lost_before, 0));
        assert_eq!(record(3, None, &[0, 1]), (vec![2, 3], 0, 0, lost_before));
        assert_eq!(record(4, None, &[0]), (vec![2, 3], 0, 0, 0));
        let earlier = v1::Losses { nodes: vec![3, 7], lost_before: 20, kept_upto: 10 };
        assert_eq!(record(4, Some(earlier), &[1]), (vec![2, 3, 7], 40, lost_before, 20));
    }

    #[test]
    fn revisions_pass_those_that_a_lost_meta_group_may_have_sent() {
        for (shards, expected) in [(&[0][..], ID_LEAD), (&[1], 1), (&[0, 1], ID_LEAD + 1)] {
            let keyspace = |id, revision| v1::Keyspace { id, revision, ..Default::default() };
            let keyspaces = vec![keyspace(1, 0), keyspace(2, REVISION_DELETED)];
            let (mut map, mut plan) =
                (v1::ShardMap { keyspaces, ..map(9) }, plan(&[0, 1]).unwrap());
            plan.groups.retain(|group| shards.contains(&group.survivor.shard));
            plan.record_losses(&mut map);
            let revisions: Vec<u64> = map.keyspaces.iter().map(|it| it.revision).collect();
            assert_eq!(revisions, [expected, REVISION_DELETED], "{shards:?}");
        }
    }

    #[test]
    fn stale_records_take_the_newest_map_and_lose_their_operations() {
        let running = v1::OperationState::Running.into();
        let list = vec![v1::ClusterOperation { id: 1, state: running, ..Default::default() }];
        let mut stale = map(4);
        stale.nodes.pop();
        let mut records = RecordSet {
            map: stale,
            ids: peer::IdCounters { next_node: 5, ..Default::default() },
            leaving: Vec::new(),
            operations: Operations { list, ..Operations::default() },
            version: 1,
        };
        let plan = plan(&[0, 1]).unwrap();
        plan.edit(&mut records).unwrap();
        let RecordSet { map, ids, operations, .. } = records;
        let shards: Vec<_> = map.shards.iter().map(|it| (it.id, it.replicas.len())).collect();
        assert_eq!(shards, [(0, 1), (ID_LEAD + 3, 1), (2, 3)]);
        let gone = map.nodes.iter().filter(|node| node.state() == NodeState::Gone);
        assert_eq!(gone.map(|node| node.id).collect::<Vec<_>>(), [2, 3]);
        assert!(map.epoch > plan.first_epoch() && operations.list.is_empty());
        assert!(ids.next_node > 5 && ids.next_shard > ID_LEAD + 3);
        assert!(plan.groups.iter().all(|group| group.replica < ids.next_replica));
    }
}
