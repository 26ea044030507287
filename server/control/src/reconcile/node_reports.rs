//! Polls every node for a status report about once a second, and builds this node's report.
//!
//! The reports update the controller's observed state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::{DEFAULT_KEYSPACE, META_SHARD, NodeId, Shard};
use coracle_proto::{peer, v1};
use coracle_raft::group::Group;
use coracle_raft::host::ReplicaCondition;
use coracle_raft::raft_status::RaftRole;
use coracle_server_planner::observed::{BalancerSettings, contact_age};
use coracle_server_planner::replica_status::{ABSENT, DAMAGED, STOPPED};
use coracle_storage::ReplicaId;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::commands::membership::member_statuses;
use crate::controller::{Controller, PUBLISH_TIMEOUT};
use crate::interfaces::CommandTarget;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Controller {
    /// Polls all nodes while this node is the controller.
    pub(crate) async fn poll_nodes(&self, stop: &CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            if self.leads_meta() {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = self.collect_reports() => {}
                }
            }
        }
    }

    /// Returns whether this node leads the meta group.
    pub fn leads_meta(&self) -> bool {
        let group = self.host.group(META_SHARD);
        group.is_some_and(|group| group.status().state == RaftRole::Leader)
    }

    /// Returns the balancer settings if this node is the controller.
    pub fn balancer_settings(&self) -> BalancerSettings {
        self.observed.lock().settings
    }

    async fn collect_reports(&self) {
        let Some(map) = self.map.current() else { return };
        let local_id = self.identity_store.identity().map(|(_, node)| node);
        let probes = map.nodes().map(|node| node.id).map(|node| async move {
            let probe = peer::Probe { node: true, ..Default::default() };
            let reply = match local_id == Some(node) {
                true => self.handle_probe(probe),
                false => {
                    let kind = Kind::Probe(probe);
                    self.commands
                        .command(CommandTarget::Node(node), kind, PUBLISH_TIMEOUT)
                        .await
                        .ok()?
                }
            };
            let report = match reply.body.is_empty() {
                // The node is starting. An overloaded node would return an error.
                true if reply.error.is_empty() => None,
                true => return None,
                false => Some(peer::NodeReport::decode(reply.body).ok()?),
            };
            Some((node, report))
        });
        let reports = futures_util::future::join_all(probes).await;
        if !self.leads_meta() {
            return;
        }
        let now = Instant::now();
        let mut observed = self.observed.lock();
        let mut leaders: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for (node, report) in reports.into_iter().flatten() {
            let Some(report) = report else {
                observed.starting.entry(node.0).or_insert(now);
                continue;
            };
            for (shard, term) in observed.apply_report(node.0, &report, now) {
                let leader = leaders.entry(shard).or_default();
                *leader = (term, node.0).max(*leader);
            }
        }
        drop(observed);
        for (shard, (term, node)) in leaders {
            self.map.observe_leader(coracle_proto::shard_map::ShardId(shard), term, NodeId(node));
        }
    }

    /// Builds this node's report.
    pub(crate) fn node_report(&self) -> peer::NodeReport {
        let space = (self.disk_space)();
        let replicas = self.replica_statuses(false);
        let map = self.map.current();
        let uptime = self.started.elapsed();
        let contacts = map.iter().flat_map(|map| map.nodes()).filter_map(|node| {
            let age = contact_age(self.commands.since_contact(node.id), uptime);
            let silent_ms = u64::try_from(age.as_millis()).ok()?;
            Some(peer::NodeHeard { node: node.id.0, silent_ms })
        });
        peer::NodeReport {
            heard: contacts.collect(),
            disk_free_bytes: space.map_or(0, |space| space.free_bytes),
            disk_total_bytes: space.map_or(0, |space| space.total_bytes),
            disk_reserve_bytes: self.disk_reserve,
            replicas: replicas.iter().map(|status| Bytes::from(status.encode_to_vec())).collect(),
        }
    }

    /// Returns the statuses of running replicas and of those that should run here but do not. With
    /// `members`, leaders include their members' progress.
    pub fn replica_statuses(&self, members: bool) -> Vec<v1::GroupStatus> {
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
                .zip(start)
                .is_some_and(|(descriptor, start)| descriptor.owns(DEFAULT_KEYSPACE.0, start))
        };
        self.host.groups().iter().any(covers)
    }
}
