//! Creates and destroys replicas, changes a group's members and leader, and answers probes.

use std::collections::BTreeMap;

use coracle_proto::shard_map::{META_SHARD, NodeId, ShardId};
use coracle_proto::{peer, v1};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::error::ChangeError;
use coracle_raft::host::ReplicaCondition;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::Role;
use coracle_server_planner::replica_status::{ABSENT, DAMAGED};
use coracle_storage::ReplicaId;
use peer::MemberChange;
use prost::Message;
use tokio::time::Instant;

use crate::agent::Agent;
use crate::interfaces::COMMAND_TIMEOUT;
use crate::publisher::PUBLISH_TIMEOUT;
use crate::reply::refused;
use crate::reporter::{member_statuses, role};

impl Agent {
    /// Creates a local replica, and initializes its group if asked to. Idempotent.
    pub(crate) async fn create_replica(&self, create: peer::CreateReplica) -> Result<(), String> {
        let shard = v1::Shard::decode(create.descriptor).map_err(|error| error.to_string())?;
        let arc = (shard.id != META_SHARD.0).then_some((shard.start, shard.end));
        let initial = Descriptor { shard: shard.id, ring: shard.ring, arc, epoch: shard.epoch };
        if !initial.is_valid() {
            return Err(format!("invalid descriptor for s{}", shard.id));
        }
        self.check_region(&shard)?;
        let members: BTreeMap<u64, NodeId> =
            shard.replicas.iter().map(|r| (r.id, NodeId(r.node))).collect();
        // The replica list of a forming shard never changes, so all replicas get the same entry 0.
        let bootstrap = (shard.forming && !create.initialize).then(|| members.clone());
        let group = self.host.create_with_members(ReplicaId(create.replica), initial, bootstrap);
        let group = group.await.map_err(|error| error.to_string())?;
        if create.initialize {
            group.initialize(members).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Changes or just reads the membership of a group that this node leads. Replies with the
    /// resulting membership, confirmed by a quorum.
    pub(super) async fn change_members(&self, request: peer::ChangeMembers) -> peer::CommandDone {
        let shard = ShardId(request.shard);
        let Some(group) = self.host.group(shard) else {
            return refused(format!("shard {shard} has no replica on this node"));
        };
        // Expire before the caller's timeout.
        let deadline = Instant::now() + group.timing().stretch(COMMAND_TIMEOUT * 3 / 4, 3);
        let (replica, node) = (ReplicaId(request.replica), NodeId(request.node));
        let changed = match request.change() {
            MemberChange::Unspecified => Ok(0),
            MemberChange::AddLearner => {
                group.add_learner(replica, node, request.epoch, deadline).await
            }
            MemberChange::RemoveLearner => {
                group.remove_learner(replica, request.epoch, deadline).await
            }
            MemberChange::Voters => {
                let nonzero = |id: u64| (id != 0).then_some(ReplicaId(id));
                let (add, remove) = (nonzero(request.replica), nonzero(request.remove));
                if add.is_none() && group.is_suspect() {
                    // A damaged leader could not send the replacement a snapshot.
                    return refused(format!("the leader of {shard} is itself damaged"));
                }
                group.change_voters(add, remove, request.epoch, deadline).await
            }
            MemberChange::Finish => group.finish_change(deadline).await,
        };
        let read = match changed {
            Ok(_) => group.members(deadline).await,
            Err(error) => Err(error),
        };
        let confirmed = match read {
            Ok(members) => members,
            Err(error) => return change_error_reply(&error),
        };
        // Progress comes from the leader's current status, membership from the confirmed read.
        let progress = member_statuses(&group);
        let member = |(id, (node, raft_role)): (u64, (NodeId, Role))| {
            let reported = progress.iter().find(|member| member.replica == id).copied();
            let unknown = v1::MemberStatus {
                lag_entries: u64::MAX,
                lag_ms: u64::MAX,
                heard_ms: u64::MAX,
                ..Default::default()
            };
            v1::MemberStatus {
                replica: id,
                node: node.0,
                role: role(raft_role).into(),
                ..reported.unwrap_or(unknown)
            }
        };
        let status = v1::GroupStatus {
            shard: shard.0,
            ring: group.descriptor().map_or(0, |descriptor| descriptor.ring),
            replica: group.replica().0,
            epoch: confirmed.epoch,
            joint: confirmed.joint,
            state_bytes: group.state_bytes(),
            members: confirmed.members.into_iter().map(member).collect(),
            ..Default::default()
        };
        peer::CommandDone { body: status.encode_to_vec().into(), ..Default::default() }
    }

    /// Transfers a shard's leadership. Succeeds if this node no longer leads it.
    pub(super) async fn handle_transfer(&self, request: peer::HandOver) -> Result<(), String> {
        let shard = ShardId(request.shard);
        let Some(group) = self.host.group(shard) else {
            return Err(format!("shard {shard} has no replica on this node"));
        };
        if group.status().state != RaftRole::Leader {
            return Ok(());
        }
        let to = (request.to_node != 0).then_some(NodeId(request.to_node));
        let transferred = group
            .transfer_leadership(
                to,
                Instant::now() + group.timing().stretch(COMMAND_TIMEOUT * 3 / 4, 3),
            )
            .await;
        transferred
            .map(drop)
            .map_err(|error| format!("leadership transfer of shard {shard} failed: {error}"))
    }

    /// Destroys a local replica permanently. After a timeout the deletion continues and the caller
    /// retries.
    pub(super) async fn handle_destroy(&self, request: peer::DestroyReplica) -> Result<(), String> {
        let (shard, replica) = (ShardId(request.shard), ReplicaId(request.replica));
        let destroyed = self.host.destroy(shard, replica);
        match tokio::time::timeout(PUBLISH_TIMEOUT * 3 / 4, destroyed).await {
            Ok(destroyed) => destroyed.map_err(|error| error.to_string()),
            Err(_) => Err(format!("replica {} is still being removed", request.replica)),
        }
    }

    /// Replies with the requested replica status, node report or init plan.
    pub(super) fn handle_probe(&self, probe: peer::Probe) -> peer::CommandDone {
        if probe.node {
            let body = self.reporter.node_report().encode_to_vec().into();
            return peer::CommandDone { body, ..Default::default() };
        }
        if probe.plan {
            let body = self.identity_store.plan().unwrap_or_default();
            return peer::CommandDone { body, ..Default::default() };
        }
        if probe.replica == 0 {
            return peer::CommandDone::default();
        }
        let running = self.host.group(ShardId(probe.shard));
        let running = running.filter(|group| group.replica().0 == probe.replica);
        if let Some(group) = running.filter(|group| group.status().failed.is_none()) {
            let body = self.reporter.replica_status(&group, false).encode_to_vec().into();
            return peer::CommandDone { body, ..Default::default() };
        }
        let map = self.map.current();
        let shard = map.as_ref().and_then(|map| map.shard(ShardId(probe.shard)));
        let role = match self.host.condition(ReplicaId(probe.replica)) {
            ReplicaCondition::Running => "",
            ReplicaCondition::Absent
                if shard.is_some_and(|shard| self.reporter.awaits_split(shard)) =>
            {
                ""
            }
            ReplicaCondition::Damaged => DAMAGED,
            ReplicaCondition::Absent => ABSENT,
        };
        let ring = shard.map_or(0, |shard| shard.ring.0);
        let (shard, replica, role) = (probe.shard, probe.replica, role.to_owned());
        let status = v1::GroupStatus { shard, ring, replica, role, ..Default::default() };
        peer::CommandDone { body: status.encode_to_vec().into(), ..Default::default() }
    }
}

fn change_error_reply(error: &ChangeError) -> peer::CommandDone {
    let ask_node = match error {
        ChangeError::NotLeader { leader } => leader.map_or(0, |node| node.0),
        _ => 0,
    };
    peer::CommandDone { error: error.to_string(), ask_node, ..Default::default() }
}
