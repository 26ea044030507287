//! Handles the controller's split and merge commands on a group's nodes.
//!
//! This file decodes commands and encodes replies. The raft crate executes them.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::{peer, v1};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::error::ChangeError;
use coracle_raft::group::{Group, MergePlan, PrepareMerge, SplitPlan};
use coracle_server_planner::decide::reshape;
use coracle_storage::ReplicaId;
use peer::ReshapeStep;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;

use crate::agent::Agent;
use crate::interfaces::{COMMAND_TIMEOUT, CommandTarget};
use crate::reply::refused;

impl Agent {
    /// Executes a reshape command on the local leader, or prepares a split on any replica.
    pub(super) async fn handle_reshape(&self, request: peer::Reshape) -> peer::CommandDone {
        let shard = ShardId(request.shard);
        let Some(group) = self.host.group(shard) else {
            return refused(format!("shard {shard} has no replica on this node"));
        };
        if request.step() == ReshapeStep::Points {
            return match split_points(&group, &request).await {
                Ok(points) => {
                    let body = points.encode_to_vec().into();
                    peer::CommandDone { body, ..Default::default() }
                }
                Err(why) => refused(why),
            };
        }
        if request.step() == ReshapeStep::Expect {
            return self.prepare_child(&group, &request).await;
        }
        let decoded = match decode_command(&request) {
            Ok(decoded) => decoded,
            Err(why) => return refused(why),
        };
        match execute(&group, decoded).await {
            Ok(()) => {
                let body = self.reporter.replica_status(&group, false).encode_to_vec().into();
                peer::CommandDone { body, ..Default::default() }
            }
            Err(error) => self.forward_or_refuse(request, error).await,
        }
    }

    /// Replies to a command that failed here. A follower forwards the commands that end a freeze
    /// or a merge, because the controller may be cut off from the leader. A node that gets such a
    /// command can only know a leader of a later term, so forwarding cannot loop.
    pub(crate) async fn forward_or_refuse(
        &self,
        request: peer::Reshape,
        error: ChangeError,
    ) -> peer::CommandDone {
        let leader: Option<NodeId> = match &error {
            ChangeError::NotLeader { leader } => *leader,
            _ => None,
        };
        let local_id = self.identity_store.identity().map(|(_, node)| node);
        let unblocks =
            matches!(request.step(), ReshapeStep::Thaw | ReshapeStep::Absorb | ReshapeStep::End);
        if let Some(leader) = leader.filter(|leader| unblocks && Some(*leader) != local_id) {
            // Expire after the leader's deadline and before the caller's timeout.
            let (target, timeout) = (CommandTarget::Node(leader), COMMAND_TIMEOUT * 7 / 8);
            let reply = self.commands.command(target, Kind::Reshape(request), timeout).await;
            return reply.unwrap_or_else(|failure| refused(failure.why));
        }
        let reason = match &error {
            ChangeError::Refused(_) => Reason::Conflict.as_str().to_owned(),
            _ => String::new(),
        };
        let ask_node = leader.map_or(0, |node| node.0);
        peer::CommandDone { error: error.to_string(), ask_node, reason, ..Default::default() }
    }

    async fn prepare_child(&self, group: &Group, request: &peer::Reshape) -> peer::CommandDone {
        let local = request.replicas.iter().find(|pair| pair.replica == group.replica().0);
        let Some(local) = local else {
            return refused(format!("the split has no child for replica {}", group.replica().0));
        };
        match self.host.prepare_child(group.shard(), ReplicaId(local.other)).await {
            Ok(()) => peer::CommandDone::default(),
            Err(error) => refused(error.to_string()),
        }
    }
}

/// A decoded reshape command.
enum GroupCommand {
    Split(SplitPlan),
    Prepare(PrepareMerge),
    Freeze { merge: u64, epoch: u64 },
    Thaw { merge: u64, epoch: u64 },
    Absorb(MergePlan),
    End { merge: u64, epoch: u64 },
}

fn decode_command(request: &peer::Reshape) -> Result<GroupCommand, String> {
    let (merge, epoch) = (request.operation, request.epoch);
    let pairs = request.replicas.iter();
    let replicas: BTreeMap<ReplicaId, ReplicaId> =
        pairs.map(|pair| (ReplicaId(pair.replica), ReplicaId(pair.other))).collect();
    Ok(match request.step() {
        ReshapeStep::Split => GroupCommand::Split(SplitPlan {
            epoch,
            at: request.at,
            child: ShardId(request.other),
            replicas,
            rules: decode_rules(request)?,
        }),
        ReshapeStep::Prepare => GroupCommand::Prepare(PrepareMerge {
            merge,
            epoch,
            other: ShardId(request.other),
            absorbs: request.absorbs,
            replicas: replicas.into_keys().collect(),
            rules: decode_rules(request)?,
        }),
        ReshapeStep::Freeze => GroupCommand::Freeze { merge, epoch },
        ReshapeStep::Thaw => GroupCommand::Thaw { merge, epoch },
        ReshapeStep::End => GroupCommand::End { merge, epoch },
        ReshapeStep::Absorb => {
            let other = v1::Shard::decode(request.descriptor.clone());
            let other = other.map_err(|error| format!("not a shard: {error}"))?;
            let arc = Some((other.start, other.end));
            GroupCommand::Absorb(MergePlan {
                merge,
                epoch,
                other: Descriptor { shard: other.id, ring: other.ring, arc, epoch: other.epoch },
                frozen_at: request.frozen_at,
                replicas,
                rules: decode_rules(request)?,
            })
        }
        ReshapeStep::Unspecified | ReshapeStep::Points | ReshapeStep::Expect => {
            return Err("reshape command kind is missing or unknown to this version".to_owned());
        }
    })
}

fn decode_rules(request: &peer::Reshape) -> Result<EntityRules, String> {
    let mut keyspaces = BTreeMap::new();
    for bytes in &request.keyspaces {
        let keyspace = v1::Keyspace::decode(bytes.clone());
        let keyspace = keyspace.map_err(|error| format!("not a keyspace: {error}"))?;
        let keyspace = coracle_proto::shard_map::Keyspace::from_proto(&keyspace);
        let keyspace = keyspace.map_err(|error| error.to_string())?;
        if keyspace.id != coracle_proto::shard_map::SYSTEM_KEYSPACE {
            keyspaces.insert(keyspace.id.0, keyspace.rule);
        }
    }
    Ok(EntityRules { hash_seed: request.hash_seed, keyspaces })
}

async fn execute(group: &Group, command: GroupCommand) -> Result<(), ChangeError> {
    // Expire before the caller's timeout.
    let deadline = Instant::now() + group.timing().stretch(COMMAND_TIMEOUT * 3 / 4, 3);
    match command {
        GroupCommand::Split(plan) => group.split(plan, deadline).await.map(drop),
        GroupCommand::Prepare(plan) => group.prepare_merge(plan, deadline).await.map(drop),
        GroupCommand::Freeze { merge, epoch } => {
            let within = Duration::from_millis(reshape::FREEZE_MAX_MS);
            let freeze_deadline = Instant::now() + group.timing().stretch(within, 3);
            group.freeze(merge, epoch, freeze_deadline).await.map(drop)
        }
        GroupCommand::Thaw { merge, epoch } => group.thaw(merge, epoch, deadline).await.map(drop),
        GroupCommand::Absorb(plan) => group.absorb(plan, deadline).await.map(drop),
        GroupCommand::End { merge, epoch } => {
            group.end_merge(merge, epoch, deadline).await.map(drop)
        }
    }
}

async fn split_points(group: &Group, request: &peer::Reshape) -> Result<peer::SplitPoints, String> {
    if !group.leads() {
        return Err("this node does not lead the shard".to_owned());
    }
    let points =
        group.split_points(decode_rules(request)?).await.map_err(|error| error.to_string())?;
    let load = points.load.iter().map(|bucket| peer::LoadBucket {
        start: bucket.start,
        reads: bucket.reads,
        writes: bucket.writes,
    });
    Ok(peer::SplitPoints { by_size: points.by_size, bytes: points.bytes, load: load.collect() })
}
