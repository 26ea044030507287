//! Sends the commands of splits and merges to a group's leader, which it finds on the way.

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, rings, v1};
use coracle_server_planner::record_set::RecordSet;
use peer::ReshapeStep;
use prost::Message;

use crate::controller::Controller;
use crate::interfaces::COMMAND_TIMEOUT;

/// Maximum hops to find a leader.
const HOPS_MAX: usize = 3;

/// Failure of a reshape command.
pub(super) struct ReshapeError {
    pub(super) why: String,
    /// The leader node, if the group refused outright.
    pub(super) refused_by: Option<u64>,
}

impl Controller {
    /// Guesses a shard's leader when no replica reports being one.
    pub(super) fn guess_leader(
        &self,
        records: &RecordSet,
        shard: u64,
        attempt: usize,
    ) -> Option<NodeId> {
        let hint = self.observed.lock().leaders.get(&shard).copied();
        let shard = records.map.shards.iter().find(|it| it.id == shard)?;
        let voters = shard.replicas.iter().filter(|r| r.role() == v1::ReplicaRole::Voter);
        nth_target(hint, voters.map(|replica| replica.node), attempt).map(NodeId)
    }

    /// Sends a command to a group's leader, following redirects.
    pub(super) async fn send_reshape(
        &self,
        to: NodeId,
        command: peer::Reshape,
    ) -> Result<Bytes, ReshapeError> {
        let failure = |why: String| ReshapeError { why, refused_by: None };
        let mut to = to;
        for _ in 0..HOPS_MAX {
            let call = self.nodes.send(to, Kind::Reshape(command.clone()), COMMAND_TIMEOUT);
            let reply = call.await.map_err(|error| failure(error.why))?;
            if reply.error.is_empty() {
                return Ok(reply.body);
            }
            if reply.ask_node == 0 || reply.ask_node == to.0 {
                let refused_by = (!reply.reason.is_empty()).then_some(to.0);
                return Err(ReshapeError { why: reply.error, refused_by });
            }
            to = NodeId(reply.ask_node);
        }
        Err(failure("the group has no stable leader".to_owned()))
    }

    /// Fetches candidate split points from a shard's leader.
    pub(crate) async fn split_points(
        &self,
        records: &RecordSet,
        shard: u64,
    ) -> Result<peer::SplitPoints, String> {
        let step = ReshapeStep::Points.into();
        let mut why = format!("s{shard} has no leader");
        for attempt in 0..HOPS_MAX {
            let Some(to) = self.guess_leader(records, shard, attempt) else { break };
            let command = peer::Reshape { shard, step, ..Default::default() };
            match self.send_reshape(to, with_rules(command, records)).await {
                Ok(body) => {
                    return peer::SplitPoints::decode(body).map_err(|error| error.to_string());
                }
                Err(failure) => why = failure.why,
            }
        }
        Err(why)
    }
}

/// Returns the node to contact: the presumed leader, then each other voter in turn. A follower can
/// forward to a leader that the controller does not reach.
fn nth_target(hint: Option<u64>, voters: impl Iterator<Item = u64>, attempt: usize) -> Option<u64> {
    let others = voters.filter(|node| Some(*node) != hint);
    let targets: Vec<u64> = hint.into_iter().chain(others).collect();
    targets.get(attempt % targets.len().max(1)).copied()
}

/// Attaches the entity rules of the ring's keyspaces, read after the command's epoch. A keyspace
/// that has left the map needs none: nobody reads its remains, and a merge does not copy them.
pub(super) fn with_rules(command: peer::Reshape, records: &RecordSet) -> peer::Reshape {
    let ring = rings::of_shard(&records.map, command.shard);
    let keyspaces = records.map.keyspaces.iter().filter(|keyspace| keyspace.ring == ring);
    peer::Reshape {
        keyspaces: keyspaces.map(|keyspace| keyspace.encode_to_vec().into()).collect(),
        hash_seed: records.map.hash_seed,
        ..command
    }
}

#[cfg(test)]
mod tests {
    use coracle_server_planner::testing;

    use super::*;

    #[test]
    fn attempts_reach_every_voter() {
        let targets = |hint: Option<u64>, voters: u64| -> Vec<u64> {
            (0..4).filter_map(|attempt| nth_target(hint, 1..=voters, attempt)).collect()
        };
        assert_eq!(targets(Some(2), 2), [2, 1, 2, 1]);
        assert_eq!(targets(Some(2), 3), [2, 1, 3, 2]);
        assert_eq!(targets(None, 3), [1, 2, 3, 1]);
    }

    #[test]
    fn rules_do_not_grow_with_the_ids_that_a_recovery_skips() {
        let mut records = testing::records(std::iter::empty(), 3);
        let keyspace =
            |id, name: &str| v1::Keyspace { id, name: name.into(), ..Default::default() };
        records.map.keyspaces = vec![keyspace(1, "default"), keyspace(3, "orders")];
        records.ids.next_keyspace = 1_000_004;
        let sent = with_rules(peer::Reshape::default(), &records).keyspaces.into_iter();
        let sent = sent.map(|bytes| v1::Keyspace::decode(bytes).expect("a keyspace"));
        assert_eq!(sent.take(3).collect::<Vec<_>>(), records.map.keyspaces);
    }
}
