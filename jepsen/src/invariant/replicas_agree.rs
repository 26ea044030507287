//! Checks that replicas with the same applied index have the same state. Runs at the end, when all
//! replicas have caught up.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::index;
use coracle_proto::shard_map::{KeyspaceId, ShardMap};
use coracle_raft::group::Group;
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::Position;
use coracle_storage::state::ArcFilter;
use tokio::time::Instant;

use crate::cluster::SimCluster;

/// Timeout for one digest, which reads the whole store.
pub(super) const DIGEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A digest of a replica's state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Digest {
    position: Position,
    clock: u64,
    hash: u64,
}

/// Waits until the replicas of every group agree; returns the differences left at the timeout.
pub async fn check(cluster: &SimCluster, timeout: Duration) -> Vec<String> {
    let deadline = Instant::now() + timeout;
    loop {
        let diffs = differences(cluster).await;
        // Different states at the same index never converge; different indexes may.
        let is_final = diffs.iter().any(|(is_final, _)| *is_final);
        if diffs.is_empty() || is_final || Instant::now() >= deadline {
            return diffs.into_iter().map(|(_, why)| why).collect();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn differences(cluster: &SimCluster) -> Vec<(bool, String)> {
    let mut groups: Vec<(usize, Arc<Group>)> = Vec::new();
    for node in 0..cluster.len() {
        let host = cluster.node(node).and_then(|node| node.host());
        groups.extend(host.iter().flat_map(|host| host.groups()).map(|group| (node, group)));
    }
    groups.sort_by_key(|(node, group)| (group.shard(), *node));
    let Some(map) = (0..cluster.len()).find_map(|at| cluster.node(at)?.map()) else {
        return vec![(false, "no node has a map".to_owned())];
    };
    let mut diffs = Vec::new();
    for replicas in groups.chunk_by(|(_, one), (_, other)| one.shard() == other.shard()) {
        let shard = replicas[0].1.shard();
        let mut digests: Vec<(usize, Digest)> = Vec::new();
        for (node, group) in replicas {
            match digest(group, map.clone()).await {
                Ok(digest) => digests.push((*node, digest)),
                Err(why) => diffs.push((false, format!("{shard} on n{}: {why}", node + 1))),
            }
        }
        for pair in digests.windows(2) {
            let ((left, one), (right, other)) = (pair[0], pair[1]);
            if one != other {
                let (left, right) = (left + 1, right + 1);
                let why = format!("{shard}: n{left} shows {one:?}, n{right} shows {other:?}");
                diffs.push((
                    one.position == other.position,
                    format!("equal index, equal state: {why}"),
                ));
            }
        }
    }
    diffs
}

/// Hashes only keys in the group's arc: replicas drop out-of-range keys at different times.
async fn digest(group: &Group, map: Arc<ShardMap>) -> Result<Digest, String> {
    let compute = move |state: &ReadView| {
        let hash = state.reader.state_hash(Some(&arc_filter(map, state)), state.clock);
        hash.map(|hash| Digest { position: state.position, clock: state.clock, hash })
    };
    let read = group.read_local(0, Instant::now() + DIGEST_TIMEOUT, compute).await;
    read.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Returns the filter for the keys in a view's arc, and for their entries in indexes.
pub(super) fn arc_filter(map: Arc<ShardMap>, state: &ReadView) -> ArcFilter {
    let descriptor = state.descriptor.clone();
    Arc::new(move |keyspace, key| {
        let of_entry = index::owner_of(keyspace).and_then(|id| Some((id, index::key_of(key)?)));
        let (keyspace, key) = of_entry.unwrap_or((keyspace, key));
        let position = match map.keyspace_by_id(KeyspaceId(keyspace)) {
            Some(keyspace) => map.position_of(keyspace, key).0,
            None => 0,
        };
        descriptor.as_ref().is_some_and(|descriptor| descriptor.owns(keyspace, position))
    })
}
