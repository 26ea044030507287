//! Derives the new groups from the plan of a recovery, and records them in the shard map.
//!
//! Ids and epochs follow from the plan alone, so the nodes agree on them without a quorum. They lie
//! far above all that the lost nodes can have assigned.
//!
//! A plan is for one ring and the meta group. Other rings may stay without a majority.
//!
//! A later plan replaces an unfinished one, which a further loss can make impossible to finish. One
//! version decides which subscriptions go on, so some get a needless gap. Hiding all earlier
//! versions would give one to each of them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::{META_SHARD, SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::v1::{self, NodeState};
use coracle_proto::{layout, peer, rings};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Condition, Operation};
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::decide::shard_count;
use coracle_server_planner::operations_record::{Operations, is_active};
use coracle_server_planner::record_set::{RecordSet, RecordsError, is_voter};
use coracle_storage_env::Mutant;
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
        if rings::ids(&map).all(|ring| ring != proto.ring) {
            return Err(format!("the shard map has no ring with the id {}", proto.ring));
        }
        let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        let first_replica = replicas.map(|replica| replica.id).max().unwrap_or(0) + lead(&proto);
        let first_shard = last_shard(&map) + lead(&proto);
        let mut groups = Vec::new();
        for (offset, survivor) in (0_u64..).zip(&proto.survivors) {
            let (id, node) = (survivor.shard, survivor.node);
            let old = map.shards.iter().find(|shard| shard.id == id);
            let old = old.ok_or_else(|| format!("the shard map has no shard {id}"))?;
            if proto.lost.contains(&node) || !is_known(node) {
                return Err(format!("shard {id} needs one survivor on a remaining node"));
            }
            check_region(&map, old, survivor)?;
            let (replica, role) = (first_replica + offset, v1::ReplicaRole::Voter.into());
            let (start, end) = match (survivor.start, survivor.end) {
                (0, 0) => (old.start, old.end),
                arc => arc,
            };
            let shard = v1::Shard {
                id: if id == META_SHARD.0 { id } else { first_shard + offset },
                ring: old.ring,
                start,
                end,
                epoch: old.epoch + lead(&proto),
                replicas: vec![v1::Replica { id: replica, node, role, ..Default::default() }],
                ..Default::default()
            };
            groups.push(NewGroup { survivor: *survivor, shard, replica });
        }
        for shard in &map.shards {
            check_parts(shard, &groups, &proto)?;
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
    pub fn displaces(&self, shard: u64, ring: u64, start: u64) -> bool {
        if shard == META_SHARD.0 || self.map.shards.iter().any(|it| it.id == shard) {
            return self.replaces(shard);
        }
        self.new_data_shards().any(|it| {
            (it.ring == ring || Mutant::RecoversAcrossRings.enabled())
                && (it.start..=it.end.wrapping_sub(1)).contains(&start)
        })
    }

    fn new_data_shards(&self) -> impl Iterator<Item = &v1::Shard> {
        self.groups.iter().map(|group| &group.shard).filter(|it| it.id != META_SHARD.0)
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
        let before =
            if records.map.epoch < self.map.epoch { &self.map } else { &records.map }.clone();
        self.edit(&mut records)?;
        let loss_of = |ring: &str, began_ms: u64| {
            let ring = rings::find(&records.map, ring).ok()?;
            Some(with_unmarked(self.loss(ring)?, rings::losses(&before, ring), began_ms))
        };
        let (cluster_id, last_id) = (&self.map.cluster_id, &mut records.operations.last_id);
        let backups = begin_all_series(state, cluster_id, loss_of, last_id, now_ms)?;
        let mut writes = puts(&records, condition);
        writes.extend(backups);
        // A stale policy would bring back revoked grants.
        let policy = self.proto.policy.as_ref().filter(|policy| policy.revision > revision);
        let policy = policy.filter(|_| self.replaces(META_SHARD.0));
        writes.extend(policy.map(|policy| put(Bytes::from_static(ACCESS), policy, None)));
        Ok((records.map, writes))
    }

    /// Returns the versions between which a ring's writes may be lost. It is `None` if neither
    /// they nor the records of the ring's backups are affected, or if the ring stays down.
    fn loss(&self, ring: u64) -> Option<Loss> {
        // Its backups stand still. Only its own recovery knows the loss, and a marker is final.
        let gone = self.map.nodes.iter().filter(|it| it.state() == NodeState::Gone);
        let lost: Vec<u64> = gone.map(|it| it.id).chain(self.proto.lost.clone()).collect();
        let is_down = |it: &v1::Shard| !self.replaces(it.id) && !may_have_majority(it, &lost);
        // The plan's own ring has been checked with the gone nodes that have returned.
        if ring != self.proto.ring && rings::shards(&self.map, ring).any(is_down) {
            return None;
        }
        let lost_before = self.lost_before();
        if self.new_data_shards().any(|it| it.ring == ring) {
            return Some(Loss { kept_upto: self.proto.kept_upto, lost_before });
        }
        self.replaces(META_SHARD.0).then_some(Loss { kept_upto: lost_before, lost_before })
    }

    fn lost_before(&self) -> u64 {
        HybridTime::at_ms(self.lost_until_ms()).0
    }

    /// Puts the new groups into the records, and marks the lost nodes as gone.
    fn edit(&self, records: &mut RecordSet) -> Result<(), RecordsError> {
        if records.map.epoch < self.map.epoch {
            records.map = self.map.clone();
        }
        let map = &mut records.map;
        // Validating the map finds an arc that has changed otherwise.
        map.shards.retain(|shard| !self.displaces(shard.id, shard.ring, shard.start));
        // A ring may have been removed since the plan was made.
        let known: Vec<u64> = rings::ids(map).collect();
        let new = self.groups.iter().map(|group| group.shard.clone());
        map.shards.extend(new.filter(|shard| known.contains(&shard.ring)));
        map.shards.sort_by_key(|shard| (shard.id != META_SHARD.0, shard.ring, shard.start));
        for node in map.nodes.iter_mut().filter(|node| self.proto.lost.contains(&node.id)) {
            node.set_state(NodeState::Gone);
        }
        // A node that was declared gone may have returned, and now holds the only copy of a shard.
        let has_survivor = |id| self.groups.iter().any(|group| group.survivor.node == id);
        for node in
            map.nodes.iter_mut().filter(|it| it.state() == NodeState::Gone && has_survivor(it.id))
        {
            node.set_state(NodeState::Active);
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
        if self.replaces(META_SHARD.0) {
            // Shards may have revisions that the map has lost, and would take it for outdated. The
            // ids of indexes are revisions too.
            live_keyspaces(map).for_each(|it| it.revision += lead(&self.proto));
        }
        for ring in self.new_data_shards().map(|it| it.ring).collect::<BTreeSet<u64>>() {
            self.record_lost_writes(map, ring);
        }
    }

    fn record_lost_writes(&self, map: &mut v1::ShardMap, ring: u64) {
        let (kept_upto, lost_before) = (self.proto.kept_upto, self.lost_before());
        // `lost_before` describes one loss, so no reader passes an earlier one.
        let (_, readable_from) = rings::losses(map, ring);
        if ring == rings::DEFAULT {
            let losses = map.losses.get_or_insert_default();
            (losses.kept_upto, losses.lost_before) = (kept_upto, lost_before);
        } else if let Some(entry) = map.rings.iter_mut().find(|it| it.id == ring) {
            (entry.kept_upto, entry.lost_before) = (kept_upto, lost_before);
        }
        for keyspace in live_keyspaces(map).filter(|it| it.ring == ring) {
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
            ids.next_shard = ids.next_shard.max(last_shard(map) + 1) + ID_LEAD;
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

/// Widens a loss by the ring's previous one, if a series that began at `began_ms` has outlasted
/// that without a marker. It does so when a recovery rebuilds only a part of its ring.
fn with_unmarked(loss: Loss, (kept_upto, lost_before): (u64, u64), began_ms: u64) -> Loss {
    match HybridTime(lost_before).ms() > began_ms {
        true => Loss { kept_upto: loss.kept_upto.min(kept_upto), ..loss },
        false => loss,
    }
}

fn lead(plan: &v1::RecoveryPlan) -> u64 {
    ID_LEAD * (u64::from(plan.generation) + 1)
}

/// Returns the highest id that a shard or a ring is known to have had.
fn last_shard(map: &v1::ShardMap) -> u64 {
    let listed = map.shards.iter().map(|shard| shard.id).max().unwrap_or(0);
    // A recovery that began before version 6 must derive the same ids after an upgrade. So this
    // reads the version that its plan has stored, without the floor.
    if map.active_version < 6 {
        return listed;
    }
    // A removed ring has used further ids, and so may a meta group that was rebuilt before.
    listed.max(map.new_shards_from.saturating_sub(1))
}

fn live_keyspaces(map: &mut v1::ShardMap) -> impl Iterator<Item = &mut v1::Keyspace> {
    map.keyspaces
        .iter_mut()
        .filter(|it| it.id != SYSTEM_KEYSPACE.0 && it.revision != REVISION_DELETED)
}

/// Checks that a new group takes no keys to a node outside its ring. A survivor may lie in a
/// dropped region, which still holds the keys anyway.
fn check_region(
    map: &v1::ShardMap,
    old: &v1::Shard,
    survivor: &v1::Survivor,
) -> Result<(), String> {
    if old.id == META_SHARD.0 || !rings::has_several(map) {
        return Ok(());
    }
    let node = survivor.node;
    let region = map.nodes.iter().find(|it| it.id == node).map(|it| &it.region);
    if layout::of(map, old.ring).iter().any(|it| Some(&it.region) == region)
        || (survivor.replica != 0 && rings::nodes(map, old.ring).contains(&node))
    {
        return Ok(());
    }
    let (id, ring) = (old.id, rings::name(map, old.ring));
    Err(format!("shard {id} cannot be rebuilt on n{node}, which is outside the ring {ring}"))
}

/// Checks that the arcs of a shard's new groups make up its own. Without any, it must keep its
/// majority, or belong to another ring than the plan's.
fn check_parts(
    shard: &v1::Shard,
    groups: &[NewGroup],
    plan: &v1::RecoveryPlan,
) -> Result<(), String> {
    let parts = groups.iter().filter(|it| it.survivor.shard == shard.id).map(|it| &it.shard);
    let (starts, ends): (Vec<u64>, Vec<u64>) = parts.map(|it| (it.start, it.end)).unzip();
    let id = shard.id;
    match ends.split_last() {
        None if id != META_SHARD.0 && shard.ring != plan.ring => Ok(()),
        None if may_have_majority(shard, &plan.lost) => Ok(()),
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
            ring: rings::DEFAULT,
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
    fn losses_hide_pending_changes_only_from_an_earlier_recovery() {
        let lost_before = HybridTime::at_ms(6_000).0;
        let record = |losses, shards: &[u64]| {
            let keyspaces = vec![v1::Keyspace { id: 1, ..Default::default() }];
            let mut map = v1::ShardMap { losses, keyspaces, ..map(9) };
            let mut plan = plan(&[0, 1]).unwrap();
            plan.groups.retain(|group| shards.contains(&group.survivor.shard));
            plan.record_losses(&mut map);
            let v1::Losses { nodes, lost_before, kept_upto } = map.losses.unwrap();
            (nodes, kept_upto, lost_before, map.keyspaces[0].readable_from)
        };
        assert_eq!(record(None, &[0, 1]), (vec![2, 3], 40, lost_before, 0));
        assert_eq!(record(None, &[0]), (vec![2, 3], 0, 0, 0));
        let earlier = v1::Losses { nodes: vec![3, 7], lost_before: 20, kept_upto: 10 };
        assert_eq!(record(Some(earlier), &[1]), (vec![2, 3, 7], 40, lost_before, 20));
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

    const US: u64 = 6;

    /// Adds the ring `us`, whose only shard is on nodes 6 to 8 in `iad`. Node 9 is there too, and
    /// the others are in `fra`.
    fn two_rings() -> v1::ShardMap {
        let mut map = v1::ShardMap { active_version: coracle_proto::formats::FLOOR, ..map(9) };
        let state = NodeState::Active.into();
        map.nodes.extend((6..=9).map(|id| v1::Node { id, state, ..Default::default() }));
        for node in &mut map.nodes {
            node.region = if node.id < 6 { "fra" } else { "iad" }.to_owned();
        }
        let voter = |node| v1::Replica { id: 60 + node, node, role: 1, ..Default::default() };
        let replicas = (6..=8).map(voter).collect();
        map.shards.push(v1::Shard { id: US, ring: US, epoch: 1, replicas, ..Default::default() });
        map.rings.push(v1::Ring { id: US, name: "us".to_owned(), ..Default::default() });
        for (ring, region) in [(rings::DEFAULT, "fra"), (US, "iad")] {
            let region = v1::RegionReplicas { region: region.into(), voters: 3, read_replicas: 0 };
            layout::set(&mut map, ring, vec![region]);
        }
        map
    }

    /// Plans the recovery of a ring. Each survivor has its shard, node and replica.
    fn ring_plan(
        (map, ring): (v1::ShardMap, u64),
        lost: &[u64],
        survivors: &[(u64, u64, u64)],
    ) -> Result<Plan, String> {
        let survivor =
            |(shard, node, replica)| v1::Survivor { shard, node, replica, start: 0, end: 0 };
        let survivors = survivors.iter().copied().map(survivor).collect();
        let (map, lost) = (Some(map), lost.to_vec());
        Plan::new(v1::RecoveryPlan { map, ring, lost, survivors, ..plan(&[0, 1])?.proto })
    }

    #[test]
    fn plan_must_rebuild_only_its_ring_and_the_meta_group() {
        let lost = [2, 3, 7, 8];
        let plan = |ring, survivors: &[_]| ring_plan((two_rings(), ring), &lost, survivors);
        assert!(plan(US, &[(0, 1, 1), (US, 6, 66)]).is_ok());
        assert!(plan(0, &[(0, 1, 1), (1, 1, 11)]).is_ok());
        assert!(plan(US, &[(0, 1, 1)]).unwrap_err().contains("shard 6 has lost its majority"));
        assert!(plan(US, &[(US, 6, 66)]).unwrap_err().contains("shard 0 has lost its majority"));
        assert!(plan(77, &[(0, 1, 1)]).unwrap_err().contains("no ring"));
    }

    #[test]
    fn new_groups_stay_in_their_ring() {
        let plan = |node| ring_plan((two_rings(), US), &[6, 7, 8], &[(US, node, 0)]);
        assert!(plan(1).unwrap_err().contains("outside the ring us"));
        let plan = plan(9).unwrap();
        assert!(plan.displaces(99, US, 5) && !plan.displaces(99, rings::DEFAULT, 5));
        let mut records = first_records(&plan);
        plan.edit(&mut records).unwrap();
        let shards: Vec<_> = records.map.shards.iter().map(|it| (it.id, it.ring)).collect();
        assert_eq!(shards, [(0, 0), (1, 0), (2, 0), (ID_LEAD + US, US)]);
    }

    #[test]
    fn only_the_recovered_ring_loses_writes() {
        let plan = ring_plan((two_rings(), US), &[7, 8], &[(US, 6, 66)]).unwrap();
        let keyspace = |id, ring| v1::Keyspace { id, ring, ..Default::default() };
        let mut map =
            v1::ShardMap { keyspaces: vec![keyspace(1, 0), keyspace(2, US)], ..two_rings() };
        plan.record_losses(&mut map);
        let losses = [rings::DEFAULT, US].map(|ring| rings::losses(&map, ring));
        assert_eq!(losses, [(0, 0), (40, plan.lost_before())]);
        assert_eq!(map.losses.unwrap().nodes, [7, 8]);
        assert_eq!(map.keyspaces.iter().map(|it| it.revision).collect::<Vec<_>>(), [0, 1]);
        assert!(plan.loss(rings::DEFAULT).is_none() && plan.loss(US).is_some());
    }

    #[test]
    fn ring_that_stays_down_keeps_its_series_until_its_own_recovery() {
        let plan = |lost| ring_plan((two_rings(), 0), lost, &[(0, 1, 1), (1, 1, 11)]).unwrap();
        assert!(plan(&[2, 3]).loss(US).is_some_and(|it| it.kept_upto == it.lost_before));
        assert_eq!(plan(&[2, 3, 7, 8]).loss(US), None);

        let mut again = plan(&[2, 3]);
        let earlier = again.map.nodes.iter_mut().filter(|it| [7, 8].contains(&it.id));
        earlier.for_each(|it| it.set_state(NodeState::Gone));
        assert_eq!(again.loss(US), None, "an earlier recovery has named its lost nodes");
    }

    #[test]
    fn marker_covers_an_earlier_loss_that_its_series_has_outlasted() {
        let (loss, earlier) =
            (Loss { kept_upto: 9, lost_before: 99 }, (5, HybridTime::at_ms(20).0));
        assert_eq!(with_unmarked(loss, earlier, 19), Loss { kept_upto: 5, ..loss });
        assert_eq!(with_unmarked(loss, earlier, 20), loss);
        assert_eq!(with_unmarked(loss, (0, 0), 0), loss);
    }

    #[test]
    fn destroyed_home_region_is_recovered_after_the_meta_group_with_unused_ids() {
        let lost = [1, 2, 3, 4, 5];
        let map = v1::ShardMap { new_shards_from: 3 * ID_LEAD, ..two_rings() };
        let first = ring_plan((map, US), &lost, &[(0, 6, 0)]).unwrap();
        let mut records = first_records(&first);
        first.edit(&mut records).unwrap();
        assert_eq!(records.map.shards[1..], first.map.shards[1..]);
        assert_eq!(records.ids.next_shard, 4 * ID_LEAD);

        let (region, state) = ("fra".to_owned(), NodeState::Active.into());
        records.map.nodes.push(v1::Node { id: 110, region, state, ..Default::default() });
        let second =
            ring_plan((records.map.clone(), 0), &lost, &[(1, 110, 0), (2, 110, 0)]).unwrap();
        assert!(second.new_data_shards().all(|it| it.id >= records.ids.next_shard + ID_LEAD - 1));
        second.edit(&mut records).unwrap();
        assert_eq!(records.map.shards[3], first.map.shards[3]);
        assert_eq!(rings::losses(&records.map, US), (0, 0));
    }
}
