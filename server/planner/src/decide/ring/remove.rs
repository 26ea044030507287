//! Takes a ring out of the records. Its replicas are then leaving, and the controller destroys them.

use coracle_proto::reason::Reason;
use coracle_proto::{feed_keys, peer, rings, v1};

use super::{OWN_KEYSPACES, Refusal, entry, listed, live_keyspaces};
use crate::record_set::RecordSet;

/// Removes a ring that nothing uses, or refuses that. `backups` are the names of its backups.
pub fn remove(
    records: &mut RecordSet,
    name: &str,
    backups: &[String],
) -> Result<v1::SetRingResponse, Refusal> {
    let ring = rings::find(&records.map, name).map_err(|why| (Reason::InvalidArgument, why))?;
    if ring == rings::DEFAULT {
        let why = "the ring default cannot be removed: move it with coracle ring set default";
        return Err((Reason::InvalidArgument, why.to_owned()));
    }
    if let Some(why) = obstacle(records, ring, backups) {
        return Err((Reason::Conflict, format!("ring {name} {why}")));
    }
    let RecordSet { map, leaving, operations, .. } = records;
    let removed = entry(map, ring);
    for shard in rings::shards(map, ring) {
        leaving.extend(shard.replicas.iter().map(|it| peer::LeavingReplica {
            shard: shard.id,
            replica: it.id,
            node: it.node,
            ..Default::default()
        }));
    }
    map.shards.retain(|shard| shard.ring != ring);
    map.rings.retain(|it| it.id != ring);
    operations.ring_shards.retain(|it| it.ring != ring);
    Ok(v1::SetRingResponse { ring: removed, ..Default::default() })
}

/// Says what still uses a ring, and what to do about it.
fn obstacle(records: &RecordSet, ring: u64, backups: &[String]) -> Option<String> {
    let (map, name) = (&records.map, rings::name(&records.map, ring));
    let is_own = |it: &&str| OWN_KEYSPACES.iter().any(|base| feed_keys::is_name_in(base, name, it));
    let (own, others): (Vec<&str>, Vec<&str>) =
        live_keyspaces(map, ring).into_iter().partition(is_own);
    Some(if !others.is_empty() {
        format!("has keyspaces: delete {} with coracle keyspace delete", listed(&others))
    } else if !own.is_empty() {
        format!(
            "keeps its queues or subscriptions in {}, which stay when they are empty: delete them \
             with coracle keyspace delete",
            listed(&own)
        )
    } else if map.keyspaces.iter().any(|keyspace| keyspace.ring == ring) {
        "still removes the keys of a deleted keyspace, which takes at least a minute and needs \
         all its shards: try again later, or see coracle doctor"
            .to_owned()
    } else if let Some(backup) = backups.first() {
        format!("has a backup: end it with coracle backup end {backup}")
    } else {
        let id = records.active_in(ring).first()?.id;
        format!("is part of operation {id}: wait for it, or run coracle operation cancel {id}")
    })
}
