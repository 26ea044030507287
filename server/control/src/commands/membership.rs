//! Executes the controller's membership commands and answers its probes.
//!
//! Handles `ChangeMembers`, `HandOver`, `DestroyReplica` and `Probe`.

use std::time::Duration;

use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::{peer, v1};
use coracle_raft::error::ChangeError;
use coracle_raft::host::ReplicaCondition;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::Role;
use coracle_server_planner::replica_status::{ABSENT, DAMAGED};
use coracle_storage::ReplicaId;
use peer::MemberChange;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;

use crate::controller::{COMMAND_TIMEOUT, Controller};
use crate::interfaces::CommandTarget;
use crate::publisher::PUBLISH_TIMEOUT;
use crate::reply::refused;
use crate::reporter::{member_statuses, role};

impl Controller {
    /// Changes or just reads the membership of a group that this node leads. Replies with the
    /// resulting membership, confirmed by a quorum.
    pub(crate) async fn change_members(&self, request: peer::ChangeMembers) -> peer::CommandDone {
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
    pub(crate) async fn handle_transfer(&self, request: peer::HandOver) -> Result<(), String> {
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

    pub(crate) async fn send_transfer(
        &self,
        node: NodeId,
        transfer: peer::HandOver,
    ) -> Result<(), String> {
        if self.identity_store.is_local(node) {
            return self.handle_transfer(transfer).await;
        }
        let kind = Kind::HandOver(transfer);
        let reply = self.commands.command(CommandTarget::Node(node), kind, COMMAND_TIMEOUT).await?;
        if reply.error.is_empty() { Ok(()) } else { Err(reply.error) }
    }

    /// Asks a node to destroy a replica permanently.
    pub(crate) async fn send_destroy(
        &self,
        node: u64,
        destroy: peer::DestroyReplica,
    ) -> Result<(), String> {
        if self.identity_store.is_local(NodeId(node)) {
            return self.handle_destroy(destroy).await;
        }
        let target = CommandTarget::Node(NodeId(node));
        let kind = Kind::DestroyReplica(destroy);
        // On a slow disk the deletion continues in the background, so other shards need not wait.
        let reply = self.commands.command(target, kind, PUBLISH_TIMEOUT).await?;
        if reply.error.is_empty() { Ok(()) } else { Err(reply.error) }
    }

    /// Destroys a local replica permanently. After a timeout the deletion continues and the caller
    /// retries.
    pub(crate) async fn handle_destroy(&self, request: peer::DestroyReplica) -> Result<(), String> {
        let (shard, replica) = (ShardId(request.shard), ReplicaId(request.replica));
        let destroyed = self.host.destroy(shard, replica);
        match tokio::time::timeout(PUBLISH_TIMEOUT * 3 / 4, destroyed).await {
            Ok(destroyed) => destroyed.map_err(|error| error.to_string()),
            Err(_) => Err(format!("replica {} is still being removed", request.replica)),
        }
    }

    /// Fetches a replica's status. Returns `None` if its node is starting or times out.
    pub(crate) async fn probe(
        &self,
        shard: u64,
        replica: v1::Replica,
        timeout: Duration,
    ) -> Option<v1::GroupStatus> {
        let probe = peer::Probe { shard, replica: replica.id, ..Default::default() };
        let local = self.identity_store.is_local(NodeId(replica.node));
        let reply = match local {
            true => self.handle_probe(probe),
            false => {
                let target = CommandTarget::Node(NodeId(replica.node));
                self.commands.command(target, Kind::Probe(probe), timeout).await.ok()?
            }
        };
        let status = v1::GroupStatus::decode(reply.body).ok()?;
        (status.replica == replica.id).then_some(status)
    }

    /// Replies with the requested replica status, node report or init plan.
    pub(crate) fn handle_probe(&self, probe: peer::Probe) -> peer::CommandDone {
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
        let (shard, replica, role) = (probe.shard, probe.replica, role.to_owned());
        let status = v1::GroupStatus { shard, replica, role, ..Default::default() };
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
