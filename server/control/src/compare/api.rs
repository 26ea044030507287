//! Checks and answers operators' requests for comparisons and rebuilds.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::compare::Kind as Step;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::META_SHARD;
use coracle_proto::v1::ReplicaVerdict;
use coracle_proto::{peer, v1};
use coracle_server_planner::record_set::is_voter;
use futures_util::future::join_all;
use prost::Message;

use super::record::{self, Record};
use crate::api::Api;
use crate::reply::{decode, encode};

impl Api<'_> {
    pub(crate) async fn request_comparison(&self, body: Bytes) -> Result<Bytes, Fault> {
        let (request, state) =
            (decode::<v1::CompareReplicasRequest>(body)?, &self.controller.comparisons);
        if request.shard == META_SHARD.0 {
            return Err(Fault::invalid("shard", "the meta group cannot be compared"));
        }
        // Read before the record: a running comparison may have fixed its version before the call.
        let running = u64::from(state.is_running.load(Ordering::SeqCst));
        let (record, map) = record::load(self.records).await?;
        find_shard(&map, request.shard)?;
        let next = record.sequence + 1 + running;
        let sequence = if request.sequence == 0 { next } else { request.sequence.min(next) };
        let comparison = record.result(request.shard).filter(|it| it.sequence >= sequence).cloned();
        if comparison.is_none() {
            let mut requested = state.requested.lock();
            let wanted = requested.entry(request.shard).or_default();
            *wanted = sequence.max(*wanted);
            state.has_request.notify_one();
        }
        encode(&v1::CompareReplicasResponse { sequence, comparison })
    }

    pub(crate) async fn request_rebuild(&self, body: Bytes) -> Result<Bytes, Fault> {
        let request: v1::RebuildReplicaRequest = decode(body)?;
        let (record, map) = record::load(self.records).await?;
        let (shard, replica) = find_replica(&map, &request)?;
        // This mark changes nothing, but shows that the node would follow the real one.
        let test = peer::MarkReplica { shard: shard.id, replica: replica.id, ..Default::default() };
        if let Err(why) =
            self.controller.ask_step(replica.node, Step::Mark(test)).await.and_then(|it| it)
        {
            let message = format!("n{} cannot mark its replica: {why}", replica.node);
            return Err(Fault::new(Reason::Conflict, message));
        }
        let mut probes = Vec::new();
        for member in &shard.replicas {
            probes.push(self.probe_member(shard.id, member));
        }
        let statuses: Vec<v1::GroupStatus> = join_all(probes).await.into_iter().flatten().collect();
        let remaining_nodes = check_rebuild(&record, shard, replica, &statuses)?;
        if !request.validate_only {
            let request = v1::RebuildReplicaRequest { replica: replica.id, ..request };
            record::change(self.records, |record, map| {
                // Another request may have marked a replica in the meantime.
                let (shard, replica) = find_replica(map, &request)?;
                check_rebuild(record, shard, replica, &statuses)?;
                record.rebuilds.retain(|id| *id != replica.id);
                record.rebuilds.push(replica.id);
                Ok(())
            })
            .await?;
            self.controller.comparisons.has_marks.notify_one();
        }
        let own = statuses.iter().find(|status| status.replica == replica.id);
        let response = v1::RebuildReplicaResponse {
            replica: replica.id,
            state_bytes: own.map_or(0, |status| status.state_bytes),
            remaining_nodes,
            verdict: record.verdict(shard.id, replica.id).into(),
        };
        encode(&response)
    }

    async fn probe_member(&self, shard: u64, replica: &v1::Replica) -> Option<v1::GroupStatus> {
        let probe = peer::Probe { shard, replica: replica.id, ..Default::default() };
        let body = self.controller.ask_member(replica.node, Kind::Probe(probe)).await.ok()?.ok()?;
        v1::GroupStatus::decode(body).ok()
    }
}

/// Checks that a shard can do without a replica, and returns the nodes of its other working voters.
fn check_rebuild(
    record: &Record,
    shard: &v1::Shard,
    replica: &v1::Replica,
    statuses: &[v1::GroupStatus],
) -> Result<Vec<u64>, Fault> {
    let differs = |it: &v1::Replica| record.verdict(shard.id, it.id) == ReplicaVerdict::Differs;
    let works = |it: &v1::Replica| {
        let status = statuses.iter().find(|status| status.replica == it.id);
        status.is_some_and(|status| matches!(status.role.as_str(), "leader" | "follower"))
            && !record.rebuilds.contains(&it.id)
    };
    let voters: Vec<&v1::Replica> = shard.replicas.iter().filter(|it| is_voter(it)).collect();
    let others = voters.iter().filter(|it| it.id != replica.id && works(it));
    let remaining: Vec<u64> = others.map(|it| it.node).collect();
    let id = shard.id;
    let message = match voters.iter().find(|it| differs(it)) {
        Some(wrong) if !differs(replica) => format!(
            "the replica of shard {id} on n{node} is the one that differs: rebuild it first, with \
             coracle replica rebuild {id} n{node}",
            node = wrong.node
        ),
        _ if 2 * remaining.len() <= voters.len() => format!(
            "shard {id} would lack a majority, with {} of its {} voters working: see coracle \
             replica ls {id}",
            remaining.len(),
            voters.len()
        ),
        _ => return Ok(remaining),
    };
    Err(Fault::new(Reason::Conflict, message))
}

fn find_shard(map: &v1::ShardMap, id: u64) -> Result<&v1::Shard, Fault> {
    let unknown = || Fault::invalid("shard", format!("shard {id} does not exist"));
    map.shards.iter().find(|shard| shard.id == id).ok_or_else(unknown)
}

fn find_replica<'a>(
    map: &'a v1::ShardMap,
    request: &v1::RebuildReplicaRequest,
) -> Result<(&'a v1::Shard, &'a v1::Replica), Fault> {
    let (shard, node) = (find_shard(map, request.shard)?, request.node);
    let id = shard.id;
    let Some(replica) = shard.replicas.iter().find(|replica| replica.node == node) else {
        let message = format!("shard {id} has no replica on n{node}: see coracle replica ls {id}");
        return Err(Fault::invalid("node", message));
    };
    if replica.joining || ![0, replica.id].contains(&request.replica) {
        let message =
            format!("the replica of shard {id} on n{node} is new: see coracle replica ls");
        return Err(Fault::new(Reason::Conflict, message));
    }
    Ok((shard, replica))
}
