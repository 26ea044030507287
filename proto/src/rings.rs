//! Looks up the rings of a shard map in its wire form, and hides them from callers that do not know
//! rings. [`Ring`](crate::shard_map::Ring) serves a validated map.
//!
//! With several rings, a new keyspace must name its own, since a forgotten one would put data
//! abroad.

use std::collections::BTreeSet;

use crate::layout::{self, DEFAULT_RING};
use crate::limits::{RING_NAME_MAX, check_keyspace_name};
use crate::{formats, v1};

/// The id of the ring `default`.
pub const DEFAULT: u64 = 0;

/// Returns the ids of all rings, that of `default` first.
pub fn ids(map: &v1::ShardMap) -> impl Iterator<Item = u64> + Clone {
    let others = map.rings.iter().map(|ring| ring.id).filter(|id| *id != DEFAULT);
    std::iter::once(DEFAULT).chain(others)
}

/// Returns whether there is a ring other than `default`.
pub fn has_several(map: &v1::ShardMap) -> bool {
    map.rings.iter().any(|ring| ring.id != DEFAULT)
}

/// Returns a ring's name; empty if the map lacks the ring.
pub fn name(map: &v1::ShardMap, ring: u64) -> &str {
    match ring {
        DEFAULT => DEFAULT_RING,
        _ => map.rings.iter().find(|it| it.id == ring).map_or("", |it| &it.name),
    }
}

/// Returns the id of a ring. The empty name means `default`. The error is for the operator.
pub fn find(map: &v1::ShardMap, wanted: &str) -> Result<u64, String> {
    let found = ids(map).find(|id| wanted.is_empty() || name(map, *id) == wanted);
    found.ok_or_else(|| {
        let known: Vec<&str> = ids(map).map(|id| name(map, id)).collect();
        format!(
            "there is no ring {wanted:?}, only {}: see `coracle ring ls` and `coracle ring create`",
            known.join(", ")
        )
    })
}

/// Returns the ring in which a request creates a keyspace. If it names none, that is the ring of the
/// existing keyspace, or else the only one. The error is for the requester.
pub fn requested(map: &v1::ShardMap, request: &v1::CreateKeyspaceRequest) -> Result<u64, String> {
    let keyspace = &request.name;
    if !request.ring.is_empty() {
        return find(map, &request.ring);
    }
    if let Some(existing) = map.keyspaces.iter().find(|it| it.name == *keyspace) {
        return Ok(existing.ring);
    }
    // Clients of 0.6.0 send no name for `default`, and must work during an upgrade.
    if !has_several(map) || map.active_version < formats::SAFE_DEFAULTS {
        return Ok(DEFAULT);
    }
    let known: Vec<&str> = ids(map).map(|id| name(map, id)).collect();
    Err(format!(
        "the cluster has several rings ({}), so a new keyspace must name its own: pass the option \
         `ring`, or call create_keyspace_in or CreateKeyspaceIn, or run `coracle keyspace create \
         {keyspace} --ring RING`. Naming `default` takes a client of 0.7.0 or later",
        known.join(", ")
    ))
}

/// Checks the name of a new ring. The error is for the operator.
pub fn check_name(name: &str) -> Result<(), String> {
    if name.len() <= RING_NAME_MAX && check_keyspace_name(name).is_ok() {
        return Ok(());
    }
    Err(format!(
        "{name:?} cannot name a ring: use 1 to {RING_NAME_MAX} of the characters a-z, 0-9, _ and -"
    ))
}

/// Returns a ring's shards in the map's order, without the meta group.
pub fn shards(map: &v1::ShardMap, ring: u64) -> impl Iterator<Item = &v1::Shard> + Clone {
    map.shards.iter().filter(move |shard| shard.id != 0 && shard.ring == ring)
}

/// Returns the ring of a shard; `default` for the meta group and for an unknown shard.
pub fn of_shard(map: &v1::ShardMap, shard: u64) -> u64 {
    map.shards.iter().find(|it| it.id == shard).map_or(DEFAULT, |it| it.ring)
}

/// Returns the desired voters of a ring's shards, given enough nodes.
pub fn voters(map: &v1::ShardMap, ring: u64) -> u32 {
    match (ring, map.replicas) {
        (DEFAULT, 0) => 3,
        (DEFAULT, voters) => voters,
        _ => layout::of(map, ring).iter().map(|region| region.voters).sum(),
    }
}

/// Returns the nodes that may see a ring's keys, by the rule of
/// [`Ring::includes`](crate::shard_map::Ring::includes).
pub fn nodes(map: &v1::ShardMap, ring: u64) -> BTreeSet<u64> {
    let (is_alone, layout) = (!has_several(map), layout::of(map, ring));
    let is_inside = |node: &&v1::Node| is_alone || layout.iter().any(|it| it.region == node.region);
    let hosts = shards(map, ring).flat_map(|shard| &shard.replicas).map(|replica| replica.node);
    map.nodes.iter().filter(is_inside).map(|node| node.id).chain(hosts).collect()
}

/// Returns what recoveries have given up in a ring, as `kept_upto` and `lost_before` of
/// [`v1::Losses`].
pub fn losses(map: &v1::ShardMap, ring: u64) -> (u64, u64) {
    let found = match ring {
        DEFAULT => map.losses.as_ref().map(|it| (it.kept_upto, it.lost_before)),
        _ => map.rings.iter().find(|it| it.id == ring).map(|it| (it.kept_upto, it.lost_before)),
    };
    found.unwrap_or_default()
}

/// Removes all other rings than `default` with their shards and keyspaces, and the nodes that
/// neither `default` nor the meta group uses. Nodes of 0.6.0 send that to callers without
/// [`RINGS`](crate::cluster::RINGS), and tests imitate them.
pub fn keep_default(map: &mut v1::ShardMap) {
    if !has_several(map) {
        return;
    }
    let mut kept = nodes(map, DEFAULT);
    map.shards.retain(|shard| shard.ring == DEFAULT);
    kept.extend(map.shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.node));
    map.nodes.retain(|node| kept.contains(&node.id));
    map.keyspaces.retain(|keyspace| keyspace.ring == DEFAULT);
    map.rings.retain(|ring| ring.id == DEFAULT);
}
