//! Converts the shard map and a node's status to JSON for a support report.
//!
//! Each field is named here, so that a new one enters reports only after review. The hash seed
//! stays out: with it, positions such as a shard's start would confirm guessed keys.

use coracle_proto::{formats, v1};
use serde_json::{Value, json};

fn each<T>(items: &[T], convert: impl Fn(&T) -> Value) -> Vec<Value> {
    items.iter().map(convert).collect()
}

/// Converts the shard map.
pub(super) fn map(map: &v1::ShardMap) -> Value {
    json!({
        "clusterId": map.cluster_id,
        "epoch": map.epoch,
        "activeVersion": formats::from_wire(map.active_version),
        "replicas": map.replicas,
        "readReplicas": each(&map.read_replicas, read_replicas),
        "nodes": each(&map.nodes, node),
        "shards": each(&map.shards, shard),
        "keyspaces": each(&map.keyspaces, keyspace),
    })
}

fn read_replicas(setting: &v1::ReadReplicas) -> Value {
    json!({"zone": setting.zone, "learners": setting.learners})
}

fn keyspace(keyspace: &v1::Keyspace) -> Value {
    json!({
        "id": keyspace.id,
        "name": keyspace.name,
        "historyMs": keyspace.history_ms,
        "closed": keyspace.fence != 0,
        "indexes": each(&keyspace.indexes, |it| json!({"id": it.id, "name": it.name})),
    })
}

fn node(node: &v1::Node) -> Value {
    json!({
        "id": node.id,
        "address": node.address,
        "peerAddress": node.peer_address,
        "httpAddress": node.http_address,
        "zone": node.zone,
        "region": node.region,
        "state": node.state().as_str_name(),
        "version": node.version,
        "weight": node.weight,
    })
}

fn shard(shard: &v1::Shard) -> Value {
    json!({
        "id": shard.id,
        "start": format!("{:016x}", shard.start),
        "end": format!("{:016x}", shard.end),
        "epoch": shard.epoch,
        "leaderNode": shard.leader_node,
        "leaderTerm": shard.leader_term,
        "forming": shard.forming,
        "replicas": each(&shard.replicas, replica),
    })
}

fn replica(replica: &v1::Replica) -> Value {
    json!({
        "id": replica.id,
        "node": replica.node,
        "role": replica.role().as_str_name(),
        "joining": replica.joining,
        "becomesVoter": replica.becomes_voter,
        "replaces": replica.replaces,
        "goes": replica.goes,
    })
}

/// Converts a node's status.
pub fn status(status: &v1::NodeStatusResponse) -> Value {
    json!({
        "node": status.node.as_ref().map(node),
        "clusterId": status.cluster_id,
        "startCount": status.start_count,
        "uptimeMs": status.uptime_ms,
        "draining": status.draining,
        "diskFreeBytes": status.disk_free_bytes,
        "diskTotalBytes": status.disk_total_bytes,
        "logBytes": status.log_bytes,
        "storageKeyId": status.storage_key_id,
        "recovering": status.recovering,
        "problems": each(&status.problems, problem),
        "warnings": each(&status.warnings, problem),
        "vitals": status.vitals.as_ref().map(vitals),
        "peers": each(&status.peers, peer),
        "groups": each(&status.groups, group),
    })
}

fn problem(problem: &v1::NodeProblem) -> Value {
    json!({
        "name": problem.name,
        "detail": problem.detail,
        "next": problem.next,
        "shards": problem.shards,
    })
}

fn vitals(vitals: &v1::NodeVitals) -> Value {
    json!({
        "version": vitals.version,
        "syncP99Us": vitals.sync_p99_us,
        "diskReserveBytes": vitals.disk_reserve_bytes,
        "memoryBytes": vitals.memory_bytes,
        "memoryLimitBytes": vitals.memory_limit_bytes,
        "cpuMillicores": vitals.cpu_millicores,
        "cpuLimitMillicores": vitals.cpu_limit_millicores,
        "latePermille": vitals.late_permille,
        "cpuThrottledPermille": vitals.cpu_throttled_permille,
        "cpuPressurePermille": vitals.cpu_pressure_permille,
        "requests": vitals.requests,
        "requestsOverloaded": vitals.requests_overloaded,
        "leadershipsLost": vitals.leaderships_lost,
        "hotShards": vitals.hot_shards,
        "lockedEntities": vitals.locked_entities,
    })
}

fn peer(peer: &v1::PeerStatus) -> Value {
    json!({
        "node": peer.node,
        "address": peer.address,
        "connected": peer.connected,
        "silentMs": unless_never(peer.silent_ms),
        "roundTripUs": peer.round_trip_us,
    })
}

fn group(group: &v1::GroupStatus) -> Value {
    json!({
        "shard": group.shard,
        "replica": group.replica,
        "role": group.role,
        "term": group.term,
        "leaderNode": group.leader_node,
        "firstIndex": group.first_index,
        "appliedIndex": group.applied_index,
        "lastIndex": group.last_index,
        "epoch": group.epoch,
        "stateBytes": group.state_bytes,
        "joint": group.joint,
        "readsPerSecond": group.reads_per_second,
        "writesPerSecond": group.writes_per_second,
        "merging": group.merging,
        "frozenFor": group.frozen_for,
        "members": each(&group.members, member),
        "indexes": each(&group.indexes, index_fill),
    })
}

fn index_fill(fill: &v1::IndexFill) -> Value {
    json!({
        "keyspace": fill.keyspace,
        "index": fill.index,
        "filled": fill.filled,
        "keysRead": fill.keys_read,
        "stalledMs": fill.stalled_ms,
        "waitsFor": fill.waits_for,
    })
}

fn member(member: &v1::MemberStatus) -> Value {
    json!({
        "replica": member.replica,
        "node": member.node,
        "role": member.role().as_str_name(),
        "matchedIndex": member.matched_index,
        "lagEntries": member.lag_entries,
        "lagMs": member.lag_ms,
        "heardMs": unless_never(member.heard_ms),
    })
}

/// Returns a time since the last contact, or `None` if there never was any.
fn unless_never(ms: u64) -> Option<u64> {
    (ms != u64::MAX).then_some(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_map_hides_its_hash_seed_and_join_nonces() {
        let nodes = vec![v1::Node { id: 4_321, join_nonce: 7_777, ..Default::default() }];
        let text = map(&v1::ShardMap { hash_seed: 7_777, nodes, ..Default::default() }).to_string();
        assert!(text.contains("4321") && !text.contains("7777"), "{text}");
    }

    #[test]
    fn the_map_shows_its_active_version() {
        for (active_version, shown) in [(0, 6), (7, 7)] {
            let converted = map(&v1::ShardMap { active_version, ..Default::default() });
            assert_eq!(converted["activeVersion"], shown);
        }
    }
}
