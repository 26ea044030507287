//! Handles the controller's split and merge commands on a group's nodes.
//!
//! This file decodes commands and encodes replies. The raft crate executes them.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::ShardId;
use coracle_proto::{peer, v1};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::error::ChangeError;
use coracle_raft::group::{Group, MergePlan, PrepareMerge, SplitPlan};
use coracle_storage::ReplicaId;
use peer::ReshapeStep;
use prost::Message;
use tokio::time::Instant;

use crate::control::controller::{COMMAND_TIMEOUT, Controller};
use crate::control::decide::reshape;
use crate::control::reply::refused;

impl Controller {
    /// Executes a reshape command on the local leader, or prepares a split on any replica.
    pub(in crate::control) async fn handle_reshape(
        &self,
        asked: peer::Reshape,
    ) -> peer::CommandDone {
        let shard = ShardId(asked.shard);
        let Some(group) = self.host.group(shard) else {
            return refused(format!("shard {shard} has no replica on this node"));
        };
        if asked.step() == ReshapeStep::Points {
            return match points(&group, &asked).await {
                Ok(points) => {
                    let body = points.encode_to_vec().into();
                    peer::CommandDone { body, ..Default::default() }
                }
                Err(why) => refused(why),
            };
        }
        if asked.step() == ReshapeStep::Expect {
            return self.prepare_child(&group, &asked).await;
        }
        let decoded = match command(&asked) {
            Ok(decoded) => decoded,
            Err(why) => return refused(why),
        };
        match execute(&group, decoded).await {
            Ok(()) => {
                let body = self.replica_status(&group, false).encode_to_vec().into();
                peer::CommandDone { body, ..Default::default() }
            }
            Err(error) => {
                let ask_node = match &error {
                    ChangeError::NotLeader { leader } => leader.map_or(0, |node| node.0),
                    _ => 0,
                };
                let reason = match &error {
                    ChangeError::Refused(_) => Reason::Conflict.as_str().to_owned(),
                    _ => String::new(),
                };
                peer::CommandDone {
                    error: error.to_string(),
                    ask_node,
                    reason,
                    ..Default::default()
                }
            }
        }
    }

    async fn prepare_child(&self, group: &Group, asked: &peer::Reshape) -> peer::CommandDone {
        let own = asked.replicas.iter().find(|pair| pair.replica == group.replica().0);
        let Some(own) = own else {
            return refused(format!("the split has no child for replica {}", group.replica().0));
        };
        match self.host.prepare_child(group.shard(), ReplicaId(own.other)).await {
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

fn command(asked: &peer::Reshape) -> Result<GroupCommand, String> {
    let (merge, epoch) = (asked.operation, asked.epoch);
    let pairs = asked.replicas.iter();
    let replicas: BTreeMap<ReplicaId, ReplicaId> =
        pairs.map(|pair| (ReplicaId(pair.replica), ReplicaId(pair.other))).collect();
    Ok(match asked.step() {
        ReshapeStep::Split => GroupCommand::Split(SplitPlan {
            epoch,
            at: asked.at,
            child: ShardId(asked.other),
            replicas,
            rules: rules(asked)?,
        }),
        ReshapeStep::Prepare => GroupCommand::Prepare(PrepareMerge {
            merge,
            epoch,
            other: ShardId(asked.other),
            absorbs: asked.absorbs,
            replicas: replicas.into_keys().collect(),
            rules: rules(asked)?,
        }),
        ReshapeStep::Freeze => GroupCommand::Freeze { merge, epoch },
        ReshapeStep::Thaw => GroupCommand::Thaw { merge, epoch },
        ReshapeStep::End => GroupCommand::End { merge, epoch },
        ReshapeStep::Absorb => {
            let other = v1::Shard::decode(asked.descriptor.clone());
            let other = other.map_err(|error| format!("not a shard: {error}"))?;
            let arc = Some((other.start, other.end));
            GroupCommand::Absorb(MergePlan {
                merge,
                epoch,
                other: Descriptor { shard: other.id, arc, epoch: other.epoch },
                frozen_at: asked.frozen_at,
                replicas,
                rules: rules(asked)?,
            })
        }
        ReshapeStep::Unspecified | ReshapeStep::Points | ReshapeStep::Expect => {
            return Err("reshape command kind is missing or unknown to this version".to_owned());
        }
    })
}

fn rules(asked: &peer::Reshape) -> Result<EntityRules, String> {
    let mut keyspaces = BTreeMap::new();
    for bytes in &asked.keyspaces {
        let keyspace = v1::Keyspace::decode(bytes.clone());
        let keyspace = keyspace.map_err(|error| format!("not a keyspace: {error}"))?;
        let keyspace = coracle_proto::shard_map::Keyspace::from_proto(&keyspace);
        let keyspace = keyspace.map_err(|error| error.to_string())?;
        if keyspace.id != coracle_proto::shard_map::SYSTEM_KEYSPACE {
            keyspaces.insert(keyspace.id.0, keyspace.rule);
        }
    }
    Ok(EntityRules { hash_seed: asked.hash_seed, keyspaces })
}

async fn execute(group: &Group, command: GroupCommand) -> Result<(), ChangeError> {
    // Expire before the caller's timeout.
    let deadline = Instant::now() + COMMAND_TIMEOUT * 3 / 4;
    match command {
        GroupCommand::Split(plan) => group.split(plan, deadline).await.map(drop),
        GroupCommand::Prepare(plan) => group.prepare_merge(plan, deadline).await.map(drop),
        GroupCommand::Freeze { merge, epoch } => {
            let soon = Instant::now() + Duration::from_millis(reshape::FREEZE_MAX_MS);
            group.freeze(merge, epoch, soon).await.map(drop)
        }
        GroupCommand::Thaw { merge, epoch } => group.thaw(merge, epoch, deadline).await.map(drop),
        GroupCommand::Absorb(plan) => group.absorb(plan, deadline).await.map(drop),
        GroupCommand::End { merge, epoch } => {
            group.end_merge(merge, epoch, deadline).await.map(drop)
        }
    }
}

async fn points(group: &Group, asked: &peer::Reshape) -> Result<peer::SplitPoints, String> {
    if !group.leads() {
        return Err("this node does not lead the shard".to_owned());
    }
    let points = group.split_points(rules(asked)?).await.map_err(|error| error.to_string())?;
    let load = points.load.iter().map(|bucket| peer::LoadBucket {
        start: bucket.start,
        reads: bucket.reads,
        writes: bucket.writes,
    });
    Ok(peer::SplitPoints { by_size: points.by_size, bytes: points.bytes, load: load.collect() })
}
