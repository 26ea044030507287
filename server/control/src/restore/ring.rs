//! Decides whether a restore may fill the ring that it names.

use std::collections::BTreeSet;

use coracle_proto::feed_keys::{self, QUEUES, SUBSCRIPTIONS};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{layout, rings, v1};

use super::checks::{conflict, named};

/// Returns the id of the ring to fill, unless the restore would mix rings or go abroad.
pub(super) fn check(map: &v1::ShardMap, request: &v1::BeginRestoreRequest) -> Result<u64, Fault> {
    let ring = rings::find(map, &request.ring).map_err(|why| {
        Fault::invalid("ring", format!("{why}, or fill another ring with --ring NAME"))
    })?;
    for wanted in &request.keyspaces {
        check_keyspace(map, ring, &wanted.name)?;
    }
    let mut abroad = regions(map, ring);
    abroad.retain(|region| request.regions.iter().all(|it| it != region));
    if abroad.is_empty() || request.regions.is_empty() || request.accept_abroad {
        return Ok(ring);
    }
    let shown = abroad.into_iter().map(|it| if it.is_empty() { "an unnamed region" } else { it });
    Err(conflict(format!(
        "the backup's data belongs in {}, but ring {} would store it in {}: fill another ring with \
         --ring NAME, or accept that with --accept-abroad",
        request.regions.join(", "),
        rings::name(map, ring),
        shown.collect::<Vec<_>>().join(", ")
    )))
}

/// Refuses a keyspace of another ring, or the name of another ring's queues or subscriptions.
fn check_keyspace(map: &v1::ShardMap, ring: u64, name: &str) -> Result<(), Fault> {
    let reserves = |other: &u64| {
        let is_own = |base| feed_keys::is_name_in(base, rings::name(map, *other), name);
        is_own(QUEUES) || is_own(SUBSCRIPTIONS)
    };
    let owner = named(map, name).map(|it| it.ring).or_else(|| rings::ids(map).find(reserves));
    let Some(owner) = owner.filter(|owner| *owner != ring) else { return Ok(()) };
    let message = format!(
        "keyspace {name} belongs to ring {}, and the restore fills ring {}: restore it under \
         another name with --as, or fill its ring with --ring",
        rings::name(map, owner),
        rings::name(map, ring)
    );
    Err(Fault::new(Reason::KeyspaceExists, message))
}

/// Returns the regions of a ring's layout or, if it has none, those of its replicas.
fn regions(map: &v1::ShardMap, ring: u64) -> BTreeSet<&str> {
    let listed = layout::of(map, ring);
    if !listed.is_empty() {
        return listed.iter().map(|it| it.region.as_str()).collect();
    }
    let replicas = rings::shards(map, ring).flat_map(|shard| &shard.replicas);
    let hosts: BTreeSet<u64> = replicas.map(|replica| replica.node).collect();
    hosts.into_iter().map(|node| layout::region_of(map, node)).collect()
}
