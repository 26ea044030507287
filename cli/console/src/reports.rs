//! Derives from the nodes' statuses how long a node has been silent, and how far each replica is
//! behind. Performs no I/O.

use std::collections::BTreeMap;

use coracle_cli_base::cluster_state;
use coracle_proto::v1::{GroupStatus, MemberStatus, NodeStatusResponse};
use serde::Serialize;

/// What a status has in place of the time since a contact that never happened.
const NEVER_MS: u64 = u64::MAX;

/// The members of a shard, as its leader sees them.
#[derive(Serialize)]
pub(crate) struct ShardLag {
    shard: u64,
    replicas: Vec<ReplicaLag>,
}

/// The entries that a member has not acknowledged, and the age of the oldest.
#[derive(Serialize)]
struct ReplicaLag {
    replica: u64,
    entries: Option<u64>,
    ms: Option<u64>,
}

/// Returns the time since any peer heard each node, which the finding `node_down` also gives.
pub(crate) fn silences_ms<'a>(
    statuses: impl Iterator<Item = &'a NodeStatusResponse>,
) -> BTreeMap<u64, u64> {
    let mut silences = BTreeMap::new();
    for peer in statuses.flat_map(|it| &it.peers).filter(|it| it.silent_ms != NEVER_MS) {
        let least = silences.entry(peer.node).or_insert(peer.silent_ms);
        *least = peer.silent_ms.min(*least);
    }
    silences
}

/// Returns the shards that have a leader. Of two leaders, that of the later term counts.
pub(crate) fn lags<'a>(statuses: impl Iterator<Item = &'a NodeStatusResponse>) -> Vec<ShardLag> {
    let groups = statuses.flat_map(|it| &it.groups);
    let mut leaders: Vec<&GroupStatus> = groups.filter(|it| it.role == "leader").collect();
    leaders.sort_by_key(|it| (it.shard, std::cmp::Reverse(it.term)));
    leaders.dedup_by_key(|it| it.shard);
    let of_shard = |it: &GroupStatus| ShardLag {
        shard: it.shard,
        replicas: it.members.iter().map(lag).collect(),
    };
    leaders.into_iter().map(of_shard).collect()
}

fn lag(member: &MemberStatus) -> ReplicaLag {
    let (entries, ms) = cluster_state::lag(member).unzip();
    ReplicaLag { replica: member.replica, entries, ms }
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1::PeerStatus;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_is_silent_since_its_last_word_to_any_peer() {
        let statuses = [(21_500, NEVER_MS), (21_000, NEVER_MS), (NEVER_MS, NEVER_MS)].map(|it| {
            let peer = |node, silent_ms| PeerStatus { node, silent_ms, ..Default::default() };
            NodeStatusResponse { peers: vec![peer(2, it.0), peer(5, it.1)], ..Default::default() }
        });
        assert_eq!(silences_ms(statuses.iter()), BTreeMap::from([(2, 21_000)]));
    }

    #[test]
    fn a_member_that_the_latest_leader_has_not_heard_has_no_lag() {
        let member = |replica, matched_index: u64, heard_ms| MemberStatus {
            replica,
            matched_index,
            heard_ms,
            lag_entries: 449 - matched_index,
            lag_ms: 42_000,
            ..Default::default()
        };
        let status = |role: &str, term, members| {
            let role = role.to_owned();
            let group = GroupStatus { shard: 7, role, term, members, ..Default::default() };
            NodeStatusResponse { groups: vec![group], ..Default::default() }
        };
        let members = vec![member(1, 400, 42_000), member(2, 0, NEVER_MS), member(3, 0, 50)];
        let statuses = [
            status("leader", 2, vec![member(2, 449, 0)]),
            status("leader", 3, members),
            status("candidate", 4, Vec::new()),
        ];
        let replicas = json!([
            {"replica": 1, "entries": 49, "ms": 42_000},
            {"replica": 2, "entries": null, "ms": null},
            {"replica": 3, "entries": 449, "ms": 42_000},
        ]);
        assert_eq!(json!(lags(statuses.iter())), json!([{"shard": 7, "replicas": replicas}]));
    }
}
