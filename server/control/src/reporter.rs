//! Builds this node's report, and the statuses of its replicas.
//!
//! Reports are always whole. Sending differences would be a second protocol, to save an estimated
//! 1 % of a core at 100 nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coracle_proto::shard_map::{DEFAULT_KEYSPACE, Node, NodeId, Shard, ShardMap};
use coracle_proto::{peer, v1};
use coracle_raft::group::{Agreement, Group};
use coracle_raft::host::{Host, ReplicaCondition};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::Role;
use coracle_server_base::config::CpuTotals;
use coracle_server_base::load::Loads;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::observed::{REGION_ROUND_TRIP_MAX, contact_age};
use coracle_server_planner::replica_status::{ABSENT, DAMAGED, STOPPED};
use coracle_storage::ReplicaId;
use coracle_storage_env::fs::Space;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::interfaces::{IdentityStore, PeerCommands};
use super::parts::ControlParts;
use super::usage::{Totals, UsageMeter};
use super::work::WorkMeter;

/// What a node with a slot adds to its reports.
pub struct SlotReport {
    /// The setting `node.slot`.
    pub slot: u32,
    /// Returns the recent processor use in thousandths of the node's cores, if those are known.
    pub cpu_permille: Arc<dyn Fn() -> Option<u32> + Send + Sync>,
}

/// The part of an agent that describes its node.
pub(crate) struct Reporter {
    host: Arc<Host>,
    map: Arc<MapCache>,
    commands: Arc<dyn PeerCommands>,
    identity_store: Arc<dyn IdentityStore>,
    loads: Arc<Loads>,
    /// Start time of this node.
    pub(super) started: Instant,
    disk_space: Arc<dyn Fn() -> Option<Space> + Send + Sync>,
    disk_reserve: u64,
    pub(super) slot: OnceLock<SlotReport>,
    pub(super) vitals: OnceLock<Box<dyn Fn() -> v1::NodeVitals + Send + Sync>>,
    pub(super) cpu: OnceLock<Box<dyn Fn() -> Option<CpuTotals> + Send + Sync>>,
    work: Mutex<WorkMeter>,
    usage: Mutex<UsageMeter>,
    known_since: Mutex<KnownSince>,
}

/// Since when this node has known each node of its map. One that it has never heard counts as silent
/// from then on. A new controller has not seen the joins, and would take a longer silence for an
/// outage.
#[derive(Default)]
struct KnownSince(BTreeMap<NodeId, Instant>);

impl KnownSince {
    /// Notes the map's nodes. Those of the first map are known since this node has `started`.
    fn note(&mut self, nodes: impl Iterator<Item = NodeId>, started: Instant, now: Instant) {
        let new = if self.0.is_empty() { started } else { now };
        self.0 = nodes.map(|node| (node, self.0.get(&node).copied().unwrap_or(new))).collect();
    }
}

impl Reporter {
    pub(crate) fn new(parts: &ControlParts, loads: Arc<Loads>) -> Reporter {
        Reporter {
            host: parts.host.clone(),
            map: parts.map.clone(),
            commands: parts.commands.clone(),
            identity_store: parts.identity_store.clone(),
            loads,
            started: Instant::now(),
            disk_space: parts.disk_space.clone(),
            disk_reserve: parts.disk_reserve,
            slot: OnceLock::new(),
            vitals: OnceLock::new(),
            cpu: OnceLock::new(),
            work: Mutex::default(),
            usage: Mutex::default(),
            known_since: Mutex::default(),
        }
    }

    /// Builds this node's report.
    pub(crate) fn node_report(&self) -> peer::NodeReport {
        let space = (self.disk_space)();
        let replicas = self.replica_statuses(false);
        let map = self.map.current();
        let stuck = self.host.stuck_replicas().into_iter().map(|it| peer::StuckReplica {
            replica: it.replica.0,
            needed_bytes: it.needed_bytes,
            freed_bytes: it.freed_bytes,
        });
        peer::NodeReport {
            stuck: stuck.collect(),
            heard: map.as_deref().map(|map| self.contacts(map)).unwrap_or_default(),
            disk_free_bytes: space.map_or(0, |space| space.free_bytes),
            disk_total_bytes: space.map_or(0, |space| space.total_bytes),
            disk_reserve_bytes: self.disk_reserve,
            slot: self.slot.get().map(|it| it.slot),
            cpu_permille: self.slot.get().and_then(|it| (it.cpu_permille)()),
            cores: self.commands.local_node().cores,
            work: self.work(),
            usage: self.usage(),
            far_from_region: map.as_deref().is_some_and(|map| self.is_far_from_region(map)),
            replicas: replicas.iter().map(|status| Bytes::from(status.encode_to_vec())).collect(),
        }
    }

    /// Returns how long each node of the map has been silent.
    fn contacts(&self, map: &ShardMap) -> Vec<peer::NodeHeard> {
        let mut known = self.known_since.lock();
        known.note(map.nodes().map(|node| node.id), self.started, Instant::now());
        let contacts = known.0.iter().filter_map(|(node, since)| {
            let age = contact_age(self.commands.since_contact(*node), since.elapsed());
            let silent_ms = u64::try_from(age.as_millis()).ok()?;
            Some(peer::NodeHeard { node: node.0, silent_ms })
        });
        contacts.collect()
    }

    /// Returns whether most of the measured nodes of this one's region, itself included, are distant.
    fn is_far_from_region(&self, map: &ShardMap) -> bool {
        let Some((_, local)) = self.identity_store.identity() else { return false };
        if map.default_ring().layout().is_empty() {
            return false;
        }
        let region = map.region_of(local);
        let is_peer = |it: &&Node| {
            it.region == region && it.id != local && self.commands.has_contact_with(it.id)
        };
        let trips =
            map.nodes().filter(is_peer).filter_map(|node| self.commands.round_trip(node.id));
        let (far, near): (Vec<_>, Vec<_>) = trips.partition(|trip| *trip > REGION_ROUND_TRIP_MAX);
        far.len() > near.len() + 1
    }

    fn work(&self) -> Option<peer::NodeWork> {
        let totals =
            || self.host.groups().iter().map(|it| (it.shard().0, it.apply_time())).collect();
        let vitals = || self.vitals.get().map(|read| read());
        self.work.lock().read(totals, vitals, Instant::now())
    }

    fn usage(&self) -> Option<peer::ProcessorUsage> {
        let of_group =
            |it: &Arc<Group>| (it.shard().0, (self.loads.counts(it.shard()), it.apply_time()));
        let totals = || {
            let cpu = self.cpu.get()?()?;
            Some(Totals { cpu, replicas: self.host.groups().iter().map(of_group).collect() })
        };
        self.usage.lock().read(totals, Instant::now())
    }

    /// Returns the statuses of running replicas and of those that should run here but do not. With
    /// `members`, leaders include their members' progress.
    pub(crate) fn replica_statuses(&self, members: bool) -> Vec<v1::GroupStatus> {
        let groups = self.host.groups();
        self.loads.retain(|shard| groups.iter().any(|group| group.shard() == shard));
        let running = groups.iter().map(|group| self.replica_status(group, members));
        running.chain(self.lost_replicas()).collect()
    }

    /// Returns the status of a local replica.
    pub(crate) fn replica_status(&self, group: &Group, members: bool) -> v1::GroupStatus {
        let (status, rates) = (group.status(), self.loads.rates(group.shard()));
        let (descriptor, merge) = (group.descriptor(), group.merge_status());
        let (start, end) =
            descriptor.as_ref().and_then(|descriptor| descriptor.arc).unwrap_or_default();
        v1::GroupStatus {
            shard: group.shard().0,
            ring: descriptor.as_ref().map_or(0, |descriptor| descriptor.ring),
            replica: group.replica().0,
            role: match status.state {
                RaftRole::Leader => "leader",
                RaftRole::Stopped => STOPPED,
                _ if group.is_damaged() => DAMAGED,
                RaftRole::Follower => "follower",
                RaftRole::Candidate => "candidate",
                RaftRole::Learner => "learner",
            }
            .to_owned(),
            term: status.term,
            leader_node: status.leader.map_or(0, |node| node.0),
            last_index: status.last_index.unwrap_or(0),
            applied_index: status.applied.map_or(0, |at| at.index),
            first_index: status.purged.map_or(0, |at| at.index + 1),
            epoch: descriptor.map_or(0, |descriptor| descriptor.epoch),
            state_bytes: group.state_bytes(),
            joint: status.joint,
            differs: group.agreement() == Agreement::Differs,
            // The node adds them, since the data plane fills them.
            indexes: Vec::new(),
            members: if members { member_statuses(group) } else { Vec::new() },
            reads_per_second: rates.reads,
            writes_per_second: rates.writes,
            start,
            end,
            merging: merge.merging.unwrap_or(0),
            frozen_for: merge.frozen.map_or(0, |frozen| frozen.merge),
            frozen_at: merge.frozen.map_or(0, |frozen| frozen.index),
            foreign_free: merge.clean_epoch.unwrap_or(0),
            absorbed: merge.absorbed.map_or(0, |absorbed| absorbed.merge),
            absorbed_durable: merge.absorbed.is_some_and(|absorbed| absorbed.flushed),
        }
    }

    /// Returns the replicas that the map places here but that do not run. Only voters are reported
    /// absent: learners may be in the middle of creation or removal.
    fn lost_replicas(&self) -> Vec<v1::GroupStatus> {
        let local_id = self.identity_store.identity().map(|(_, node)| node);
        let (Some(map), Some(local_id)) = (self.map.current(), local_id) else { return Vec::new() };
        let lost_status = |shard: &Shard| {
            let replica = shard.replica_on(local_id)?;
            let votes = shard.voters().any(|voter| voter.id == replica.id) && !shard.forming;
            let role = match self.host.condition(ReplicaId(replica.id.0)) {
                ReplicaCondition::Damaged if self.host.group(shard.id).is_none() => DAMAGED,
                ReplicaCondition::Absent if votes && !self.awaits_split(shard) => ABSENT,
                _ => return None,
            };
            Some(v1::GroupStatus {
                shard: shard.id.0,
                ring: shard.ring.0,
                replica: replica.id.0,
                role: role.to_owned(),
                ..Default::default()
            })
        };
        map.all_shards().filter_map(lost_status).collect()
    }

    /// Returns whether a pending split will create this shard's local replica: the local parent has
    /// not applied the split and still covers the arc.
    pub(crate) fn awaits_split(&self, shard: &Shard) -> bool {
        let covers = |group: &Arc<Group>| {
            let (descriptor, arc) = (group.descriptor(), shard.arc.as_ref());
            let start = arc.map(|arc| arc.start().0).filter(|_| group.shard() != shard.id);
            descriptor
                .filter(|descriptor| descriptor.ring == shard.ring.0)
                .zip(start)
                .is_some_and(|(descriptor, start)| descriptor.owns(DEFAULT_KEYSPACE.0, start))
        };
        self.host.groups().iter().any(covers)
    }
}

/// Returns the local leader's view of a group's members; empty on a follower.
pub(crate) fn member_statuses(group: &Group) -> Vec<v1::MemberStatus> {
    let (status, lags) = (group.status(), group.lags());
    let to_status = |(id, lag): (u64, coracle_raft::lag::Lag)| {
        let member = status.members.get(&id)?;
        let ms = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let is_leader = Some(id) == status.leader_replica;
        Some(v1::MemberStatus {
            replica: id,
            node: member.node.0,
            role: role(member.role).into(),
            matched_index: match is_leader {
                true => status.last_index.unwrap_or(0),
                false => member.matched.map_or(0, |at| at.index),
            },
            lag_entries: lag.entries,
            lag_ms: ms(lag.age),
            heard_ms: if is_leader { 0 } else { member.last_contact.map_or(u64::MAX, ms) },
            snapshot_bytes: group.snapshot_bytes_of(id),
        })
    };
    lags.into_iter().filter_map(to_status).collect()
}

pub(crate) fn role(role: Role) -> v1::ReplicaRole {
    match role {
        Role::Voter => v1::ReplicaRole::Voter,
        Role::Learner => v1::ReplicaRole::Learner,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_node_that_joins_is_not_silent_since_the_start_of_this_one() {
        let (mut known, started) = (KnownSince::default(), Instant::now());
        let [first, joined, later] = [1, 3_600, 7_200].map(|it| started + Duration::from_secs(it));
        known.note([1, 2].map(NodeId).into_iter(), started, first);
        known.note([1, 2, 3].map(NodeId).into_iter(), started, joined);
        known.note([1, 3].map(NodeId).into_iter(), started, later);
        assert_eq!(known.0, BTreeMap::from([(NodeId(1), started), (NodeId(3), joined)]));
    }
}
