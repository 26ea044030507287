//! Records a new ring, whose shards are empty and *forming*. The controller then creates their
//! voters as it does after init, and adds the read replicas like any others.

use coracle_proto::limits::{RINGS_MAX, SHARDS_MAX};
use coracle_proto::reason::Reason;
use coracle_proto::ring::equal_arcs;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{feed_keys, layout, peer, rings, v1};

use super::{OWN_KEYSPACES, Refusal, entry, survives_region};
use crate::decide::planning::{placed_as, settings};
use crate::decide::shard_count;
use crate::observed::{ObservedState, REGION_ROUND_TRIP_MAX};
use crate::placement::model::Goal;
use crate::placement::{Candidate, place};
use crate::record_set::RecordSet;

/// Records a new ring, or refuses it. A ring that exists with the same layout stays as it is, since
/// the request may be a retry.
pub fn create(
    records: &mut RecordSet,
    observed: &ObservedState,
    request: &v1::SetRingRequest,
) -> Result<v1::SetRingResponse, Refusal> {
    let (map, name) = (&records.map, &request.ring);
    let (invalid, conflict) = (|why| (Reason::InvalidArgument, why), |why| (Reason::Conflict, why));
    rings::check_name(name).map_err(invalid)?;
    let regions =
        layout::resolve(&[], &request.layout.clone().unwrap_or_default()).map_err(invalid)?;
    if let Ok(ring) = rings::find(map, name) {
        if ring == rings::DEFAULT || layout::of(map, ring) != regions {
            let why = format!("ring {name} exists: change its layout with coracle ring set {name}");
            return Err(conflict(why));
        }
        return Ok(v1::SetRingResponse { ring: entry(map, ring), ..Default::default() });
    }
    if rings::ids(map).count() >= RINGS_MAX {
        let next = "see coracle ring ls and coracle ring rm";
        return Err((Reason::TooLarge, format!("a cluster has at most {RINGS_MAX} rings: {next}")));
    }
    check_cluster(map, name)
        .and_then(|()| layout::check_nodes(&regions, &map.nodes))
        .map_err(conflict)?;
    let ring = records.ids.next_shard;
    let new_regions = regions.iter().map(|it| it.region.clone()).collect();
    records.map.rings.push(v1::Ring {
        id: ring,
        name: name.clone(),
        regions,
        ..Default::default()
    });
    let count = match request.shards {
        0 => shard_count::for_new_ring(&records.map, ring),
        count => count.into(),
    };
    add_shards(records, ring, observed, count).map_err(conflict)?;
    let is_default = request.shards == 0;
    records.operations.ask_shards(peer::RingShards { ring, requested: count, is_default });
    let risk = "the cluster has a backup. If a standby follows it, end that standby first: \
                it would lack this ring, and its promotion would retire all rings";
    Ok(v1::SetRingResponse {
        ring: entry(&records.map, ring),
        new_regions,
        survives_region_meanwhile: survives_region(records, ring, observed, &[]),
        warnings: Vec::from_iter(records.map.has_deltas.then(|| risk.to_owned())),
        ..Default::default()
    })
}

/// Checks that the cluster can get another ring of this name.
fn check_cluster(map: &v1::ShardMap, name: &str) -> Result<(), String> {
    let reserved = OWN_KEYSPACES.map(|base| feed_keys::name_in(base, name));
    let why = if map.role() != v1::ClusterRole::Primary {
        "a cluster that is a standby, is retired or is in a switchover cannot have a second ring: \
         see coracle standby status"
            .to_owned()
    } else if layout::of(map, rings::DEFAULT).is_empty() {
        let voters =
            rings::shards(map, rings::DEFAULT).next().map(|it| layout::voters_by_region(map, it));
        let used = voters.into_iter().flat_map(|it| it.into_keys());
        let used: Vec<&str> = used.map(|it| if it.is_empty() { "REGION" } else { it }).collect();
        format!(
            "the ring default needs a layout first, which keeps its data where it is: coracle ring \
             set --regions {}",
            used.join(",")
        )
    } else if let Some(taken) = map.keyspaces.iter().find(|it| reserved.contains(&it.name)) {
        format!(
            "ring {name} needs the name of keyspace {} for its own: choose another name for the ring",
            taken.name
        )
    } else {
        return Ok(());
    };
    Err(why)
}

/// Adds `count` shards with equal arcs. Their ids are the highest, so the map stays sorted by ring.
fn add_shards(
    records: &mut RecordSet,
    ring: u64,
    observed: &ObservedState,
    count: u64,
) -> Result<(), String> {
    // Once a group has split, the map must accept the child.
    let taken = records.map.shards.len() - 1 + records.operations.active_splits().count();
    let free = SHARDS_MAX.saturating_sub(taken);
    if count > free as u64 {
        return Err(format!(
            "a cluster has at most {SHARDS_MAX} shards, which leaves {free} and not {count} for this \
             ring: pass fewer in --shards"
        ));
    }
    let settings = settings(records, ring, observed, Goal::Balance);
    let placed = place(&candidates(&records.map, ring, observed)?, count as usize, &settings);
    let RecordSet { map, ids, .. } = records;
    for (nodes, arc) in placed.into_iter().zip(equal_arcs(count as u32)) {
        let role = v1::ReplicaRole::Voter.into();
        let voter = |(node, id): (NodeId, u64)| v1::Replica {
            id,
            node: node.0,
            role,
            ..Default::default()
        };
        let replicas: Vec<v1::Replica> =
            nodes.into_iter().zip(ids.next_replica..).map(voter).collect();
        ids.next_replica += replicas.len() as u64;
        map.shards.push(v1::Shard {
            id: ids.next_shard,
            ring,
            start: arc.start().0,
            end: arc.end(),
            epoch: 1,
            replicas,
            forming: true,
            ..Default::default()
        });
        ids.next_shard += 1;
    }
    Ok(())
}

/// Returns the nodes that can take the ring's voters now, unless they are too few for its layout.
fn candidates(
    map: &v1::ShardMap,
    ring: u64,
    observed: &ObservedState,
) -> Result<Vec<Candidate>, String> {
    let mut voting = layout::of(map, placed_as(ring)).to_vec();
    voting.retain(|it| it.voters > 0);
    voting.iter_mut().for_each(|it| it.read_replicas = 0);
    let mislabelled = observed.mislabelled(map);
    let fault = |node: &v1::Node| match node.id {
        id if observed.unreachable.contains_key(&id) => Some(format!("n{id} does not answer")),
        id if node.state() != v1::NodeState::Active => Some(format!("n{id} is not in service")),
        id if observed.full.contains(&id) => {
            Some(format!("the disk of n{id} is under its reserve"))
        }
        id if mislabelled.contains(&id) => Some(format!(
            "n{id} is more than {} ms from most nodes of its --region",
            REGION_ROUND_TRIP_MAX.as_millis()
        )),
        _ => None,
    };
    let inside = map.nodes.iter().filter(|node| voting.iter().any(|it| it.region == node.region));
    let fit: Vec<v1::Node> = inside.clone().filter(|node| fault(node).is_none()).cloned().collect();
    if layout::check_nodes(&voting, &fit).is_err() {
        let faults: Vec<String> = inside.filter_map(fault).collect();
        let faults = super::listed(&Vec::from_iter(faults.iter().map(String::as_str)));
        return Err(format!(
            "too few nodes or zones can take the ring's voters now ({faults}): see coracle node ls"
        ));
    }
    let zones = layout::zones(&map.nodes);
    let candidate = |node: v1::Node| Candidate {
        node: NodeId(node.id),
        zone: zones[&node.id].to_string(),
        region: node.region,
    };
    Ok(fit.into_iter().map(candidate).collect())
}
