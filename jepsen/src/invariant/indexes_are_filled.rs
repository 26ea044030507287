//! Checks at the end that every replica fills the indexes of the shard map, and then holds their
//! entries and no others. So nothing remains of a dropped index.

use std::sync::Arc;

use coracle_proto::index::Index;
use coracle_proto::shard_map::{META_SHARD, ShardMap};
use coracle_raft::group::Group;
use coracle_raft::state_machine::ReadView;
use coracle_storage::state::KeyRange;
use tokio::time::Instant;

use super::replicas_agree::{DIGEST_TIMEOUT, arc_filter};
use crate::cluster::SimCluster;
use crate::disaster::{eventually, text};
use crate::observer::{ENTRIES_MATCH, Records};

/// Checks the indexes of one keyspace, and fails with the first violation.
pub async fn check(cluster: &SimCluster, keyspace: &str) -> Result<(), String> {
    let are_filled = async || filled_map(cluster, keyspace);
    let map = eventually("every index is filled in the end", are_filled).await?;
    let keyspace = map.keyspace(keyspace).expect("the map has the keyspace's indexes");
    let indexes = keyspace.indexes.iter().map(|index| Index::parse(index, keyspace.rule));
    let indexes: Vec<Index> = indexes.collect::<Result<_, _>>().map_err(|fault| fault.message)?;
    for (name, group) in replicas(cluster) {
        let (map, id, indexes) = (map.clone(), keyspace.id.0, indexes.clone());
        let compare = move |state: &ReadView| {
            let (reader, in_arc, clock) = (&state.reader, arc_filter(map, state), state.clock);
            let records = Records { reader, in_arc: Some(&in_arc), clock };
            records.difference(id, &indexes, KeyRange::all())
        };
        let read = group.read_local(0, Instant::now() + DIGEST_TIMEOUT, compare).await;
        if let Some(why) = read.map_err(text)?.map_err(text)? {
            return Err(format!("{ENTRIES_MATCH}: {name}: {why}"));
        }
    }
    Ok(())
}

/// Returns the newest map, if every replica has exactly its indexes of a keyspace, and all filled.
fn filled_map(cluster: &SimCluster, keyspace: &str) -> Result<Arc<ShardMap>, String> {
    let maps = (0..cluster.len()).filter_map(|at| cluster.node(at)?.map());
    let map = maps.max_by_key(|map| map.epoch()).ok_or("no node has a map")?;
    let keyspace = map.keyspace(keyspace).ok_or("the keyspace is unknown")?;
    for (name, group) in replicas(cluster) {
        let fills = group.indexes();
        let own = fills.iter().filter(|it| it.keyspace == keyspace.id.0);
        let states = own.map(|it| (it.id, it.filled_at.is_some() && !it.is_dropped));
        if !states.eq(keyspace.indexes.iter().map(|index| (index.id, true))) {
            return Err(format!("{name} has {fills:?} for {:?}", keyspace.indexes));
        }
    }
    Ok(map)
}

/// Returns the replicas of the data shards, each with a name for messages.
fn replicas(cluster: &SimCluster) -> Vec<(String, Arc<Group>)> {
    let hosts = (0..cluster.len()).filter_map(|at| Some((at, cluster.node(at)?.host()?)));
    let groups = hosts.flat_map(|(at, host)| host.groups().into_iter().map(move |it| (at, it)));
    let groups = groups.filter(|(_, group)| group.shard() != META_SHARD);
    groups.map(|(at, group)| (format!("shard {} on n{}", group.shard().0, at + 1), group)).collect()
}
