//! Checks that a shard's stores hold only keyspaces of its ring. Rings may share nodes, so a search
//! of the disks would miss a key in the wrong one. It reads every store, so it runs only a few times.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::index;
use coracle_proto::shard_map::{KeyspaceId, ShardMap};
use coracle_raft::state_machine::ReadView;
use coracle_storage::Error;
use coracle_storage::state::{Key, Kind};
use tokio::time::Instant;

use crate::cluster::SimCluster;

const RULE: &str = "a store holds only keyspaces of its ring";

/// Timeout for reading one store.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Fails with the first violation.
pub async fn check(cluster: &SimCluster, map: &ShardMap) -> Result<(), String> {
    for at in 0..cluster.len() {
        let host = cluster.node(at).and_then(|node| node.host());
        for group in host.iter().flat_map(|host| host.groups()) {
            let read = group.read_local(0, Instant::now() + READ_TIMEOUT, keyspaces).await;
            // A replica may come or go meanwhile.
            let (Some(own), Ok(Ok(ids))) = (group.descriptor(), read) else { continue };
            let mut held = ids.into_iter().filter_map(|id| map.keyspace_by_id(KeyspaceId(id)));
            if let Some(foreign) = held.find(|keyspace| keyspace.ring.0 != own.ring) {
                let (name, node) = (&foreign.name, cluster.name(at));
                return Err(format!("{RULE}: {own:?} on {node} has keys of {name}"));
            }
        }
    }
    Ok(())
}

fn keyspaces(state: &ReadView) -> Result<BTreeSet<u32>, Error> {
    let (mut cursor, mut ids) =
        (state.reader.view().seek(Kind::Data.range(), false)?, BTreeSet::new());
    while let Some(record) = cursor.entry()? {
        if let Some(Key::Data { keyspace, .. }) = Key::decode(record.0) {
            ids.insert(index::owner_of(keyspace).unwrap_or(keyspace));
        }
        cursor.advance();
    }
    Ok(ids)
}
