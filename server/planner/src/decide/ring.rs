//! Creates and removes rings, applies an operator's layout to the records, and previews its moves.

mod create;
mod remove;

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{DELETED_KEYSPACE_PREFIX, SYSTEM_KEYSPACE};
use coracle_proto::survival::Survival;
use coracle_proto::{feed_keys, layout, rings, v1};
pub use create::create;
pub use remove::remove;
use tokio::time::Instant;

use super::planning::{make_plan, moves_of};
use super::replica_records::{Constraints, plan_learners};
use crate::observed::ObservedState;
use crate::operations_record::is_active;
use crate::placement::model::Goal;
use crate::record_set::{RecordSet, is_voter};

/// Keyspaces named in a message, which must fit a gRPC trailer.
const NAMED_MAX: usize = 20;

/// The keyspaces of which each ring has its own.
const OWN_KEYSPACES: [&str; 2] = [feed_keys::QUEUES, feed_keys::SUBSCRIPTIONS];

/// Why a request is refused.
type Refusal = (Reason, String);

/// Records a ring's layout and says what will follow, or refuses it.
pub fn set_layout(
    records: &mut RecordSet,
    observed: &ObservedState,
    request: &v1::SetRingRequest,
    now: Instant,
) -> Result<v1::SetRingResponse, Refusal> {
    let map = &mut records.map;
    let ring = rings::find(map, &request.ring).map_err(|why| (Reason::InvalidArgument, why))?;
    let options = request.layout.clone().unwrap_or_default();
    let regions = layout::resolve(layout::of(map, ring), &options)
        .map_err(|why| (Reason::InvalidArgument, why))?;
    layout::check_nodes(&regions, &map.nodes).map_err(|why| (Reason::Conflict, why))?;
    let is_change = regions != layout::of(map, ring);
    // The nodes of a dropped region would refuse the replicas that it still lacks.
    if is_change && rings::has_several(map) && rings::shards(map, ring).any(|it| it.forming) {
        let name = rings::name(map, ring);
        let why = format!("ring {name} still creates its shards: try again, or see coracle doctor");
        return Err((Reason::Conflict, why));
    }
    let replaces_rules = ring == rings::DEFAULT && !map.read_replicas.is_empty();
    layout::set(map, ring, regions);
    let mut response = preview(records, ring, observed, now);
    if replaces_rules {
        let why =
            "the layout replaces the read replicas of coracle replica set: see --read-replicas";
        response.warnings.push(why.to_owned());
    }
    let copied = live_keyspaces(&records.map, ring);
    if rings::has_several(&records.map) && !copied.is_empty() && !response.new_regions.is_empty() {
        let (regions, copied) = (response.new_regions.join(", "), listed(&copied));
        response
            .warnings
            .push(format!("this copies all keys of these keyspaces to {regions}: {copied}"));
    }
    // Its remaining moves and transfers lead to the earlier layout.
    for it in records.operations.list.iter_mut().filter(|it| is_change && is_active(it)) {
        if it.kind() == v1::OperationKind::Balance && it.ring == ring {
            (it.state, it.cancelling) = (v1::OperationState::Running.into(), true);
        }
    }
    Ok(response)
}

/// Returns the ring of a new keyspace. The error is for the requester.
pub fn of_new_keyspace(
    map: &v1::ShardMap,
    request: &v1::CreateKeyspaceRequest,
) -> Result<u64, String> {
    let (ring, name) = (rings::requested(map, request)?, &request.name);
    let owns = |id: &u64| {
        OWN_KEYSPACES.iter().any(|base| feed_keys::is_name_in(base, rings::name(map, *id), name))
    };
    match rings::ids(map).find(owns).filter(|owner| *owner != ring) {
        None => Ok(ring),
        Some(owner) => {
            let owner = rings::name(map, owner);
            Err(format!(
                "the name {name} is reserved for ring {owner}: choose another, or pass --ring {owner}"
            ))
        }
    }
}

/// Returns the names of a ring's keyspaces that clients may use.
fn live_keyspaces(map: &v1::ShardMap, ring: u64) -> Vec<&str> {
    let own = map.keyspaces.iter().filter(|it| it.ring == ring && it.id != SYSTEM_KEYSPACE.0);
    own.map(|it| it.name.as_str()).filter(|it| !it.starts_with(DELETED_KEYSPACE_PREFIX)).collect()
}

/// Joins the first [`NAMED_MAX`] names, and counts the others.
fn listed(names: &[&str]) -> String {
    match names.split_at(names.len().min(NAMED_MAX)) {
        (all, []) => all.join(", "),
        (first, others) => format!("{} and {} more", first.join(", "), others.len()),
    }
}

/// Returns a ring's entry in the map.
fn entry(map: &v1::ShardMap, ring: u64) -> Option<v1::Ring> {
    map.rings.iter().find(|it| it.id == ring).cloned()
}

fn preview(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    now: Instant,
) -> v1::SetRingResponse {
    let mut observed = observed.clone();
    observed.note_dropped(&records.map);
    let (map, plan) = (&records.map, make_plan(records, ring, &observed, Goal::Repair, now));
    let learners = plan_learners(records, ring, &Constraints::default()).add;
    let size = |shard: u64| observed.bytes.get(&shard).copied().unwrap_or(0);
    // A recovery may have left the meta group in a region without any of the ring's keys.
    let holders = records.groups_of(ring).filter(|it| it.id != 0 || !rings::has_several(map));
    let replicas = holders.flat_map(|shard| &shard.replicas);
    let used: BTreeSet<&str> = replicas.map(|it| layout::region_of(map, it.node)).collect();
    let regions = layout::of(map, ring).iter().map(|it| it.region.clone());
    let moves = moves_of(&plan);
    // Only repairs go ahead of other operations.
    let waits = moves.iter().any(|it| !observed.dropped.contains(&it.from_node));
    let active = records.active_in(ring).into_iter();
    let paused = active.filter(|it| it.state() == v1::OperationState::Paused);
    let paused = paused.filter(|_| waits).map(|v1::ClusterOperation { id, .. }| {
        format!("moves wait for operation {id}, which is paused: coracle rebalance resume {id}")
    });
    v1::SetRingResponse {
        ring: entry(map, ring),
        copies: (plan.copies() + learners.len()) as u32,
        bytes: learners.iter().fold(plan.bytes, |sum, (it, _)| sum.saturating_add(size(it.0))),
        new_regions: regions.filter(|region| !used.contains(region.as_str())).collect(),
        survives_region_meanwhile: survives_region(records, ring, &observed, &moves),
        warnings: plan.stalls.iter().map(ToString::to_string).chain(paused).collect(),
    }
}

/// Returns whether every shard of a ring survives a region before and after each move. The controller
/// does not know the links between other nodes.
fn survives_region(
    records: &RecordSet,
    ring: u64,
    observed: &ObservedState,
    moves: &[v1::PlannedMove],
) -> bool {
    let zones = layout::zones(&records.map.nodes);
    let works = |node: u64| !observed.unreachable.contains_key(&node);
    let survives = |voters: &[u64]| Survival::of(voters, &zones, works, |_, _| true).region;
    let voters_of = |shard: &v1::Shard| {
        let voters = shard.replicas.iter().filter(|replica| is_voter(replica));
        (shard.id, voters.map(|voter| voter.node).collect::<Vec<u64>>())
    };
    let mut shards: BTreeMap<u64, Vec<u64>> = records.groups_of(ring).map(voters_of).collect();
    shards.values().all(|voters| survives(voters))
        && moves.iter().all(|step| {
            let voters = shards.entry(step.shard).or_default();
            voters.retain(|node| *node != step.from_node);
            voters.extend((step.to_node != 0).then_some(step.to_node));
            survives(voters)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::balancer::schedule;
    use crate::decide::operations::{Reachability, advance};
    use crate::testing;

    /// The meta group and one shard on n1 to n3 in region a; n4 is in b, and n5 in c.
    fn world() -> (RecordSet, ObservedState) {
        let mut records = testing::records((0..2).map(testing::shard), 5);
        for (node, region) in records.map.nodes.iter_mut().zip("aaabc".chars()) {
            (node.zone, node.region) = (format!("z{}", node.id), region.to_string());
        }
        (records, ObservedState { bytes: [(0, 10), (1, 100)].into(), ..ObservedState::default() })
    }

    #[test]
    fn a_ring_without_a_layout_stays_in_its_regions() {
        let (mut records, observed) = world();
        assert_eq!(make_plan(&records, 0, &observed, Goal::Balance, Instant::now()).copies(), 0);
        records.map.read_replicas.push(v1::ReadReplicas { zone: String::new(), learners: 1 });
        assert_eq!(plan_learners(&records, 0, &Constraints::default()).add, []);
    }

    #[test]
    fn naming_one_region_changes_no_plan() {
        let ((mut records, observed), now) = (world(), Instant::now());
        let plans = ["", "a"].map(|region| {
            records.map.nodes.iter_mut().for_each(|node| region.clone_into(&mut node.region));
            make_plan(&records, 0, &observed, Goal::Balance, now)
        });
        assert!(plans[0].copies() > 0);
        assert_eq!(plans[0], plans[1]);
    }

    #[test]
    fn surviving_a_zone_keeps_the_voters_at_home_and_read_replicas_in_their_region() {
        let ((mut records, observed), now) = (world(), Instant::now());
        let layout = Some(v1::LayoutOptions {
            regions: vec!["a".to_owned()],
            survive: v1::Survive::Zone.into(),
            voters: 0,
            read_replicas: vec![v1::RegionReplicas {
                region: "c".to_owned(),
                voters: 0,
                read_replicas: 1,
            }],
        });
        let request = v1::SetRingRequest { layout, ..Default::default() };
        let preview = set_layout(&mut records, &observed, &request, now).unwrap();
        assert_eq!(preview.new_regions, ["c"]);
        assert_eq!(make_plan(&records, 0, &observed, Goal::Balance, now).copies(), 0);
        let added = plan_learners(&records, 0, &Constraints::default()).add;
        assert_eq!(added.iter().map(|(shard, on)| (shard.0, on.0)).collect::<Vec<_>>(), [(1, 5)]);
    }

    #[test]
    fn a_preview_counts_no_unreachable_voter_and_names_a_paused_operation() {
        let ((mut records, mut observed), now) = (world(), Instant::now());
        for (node, region) in records.map.nodes.iter_mut().zip("abcad".chars()) {
            node.region = region.to_string();
        }
        let state = v1::OperationState::Paused.into();
        records.operations.list.push(v1::ClusterOperation { id: 7, state, ..Default::default() });
        let regions = ["a", "b", "d"].map(str::to_owned).to_vec();
        let layout = Some(v1::LayoutOptions { regions, voters: 3, ..Default::default() });
        let request = v1::SetRingRequest { layout, ..Default::default() };
        let preview = set_layout(&mut records.clone(), &observed, &request, now).unwrap();
        assert!(preview.survives_region_meanwhile);
        assert!(preview.warnings.concat().ends_with("rebalance resume 7"), "{preview:?}");
        observed.unreachable.insert(3, now);
        let preview = set_layout(&mut records, &observed, &request, now).unwrap();
        assert_eq!((preview.copies, preview.survives_region_meanwhile), (2, false));
        assert!(preview.warnings.is_empty(), "a repair waits for nothing: {preview:?}");
    }

    #[test]
    fn a_layout_is_previewed_and_followed_even_without_balancing() {
        let ((mut records, observed), now) = (world(), Instant::now());
        records.operations.balancing_off = true;
        let regions = ["a", "b", "c"].map(str::to_owned).to_vec();
        let layout = Some(v1::LayoutOptions { regions, voters: 3, ..Default::default() });
        let request = v1::SetRingRequest { layout, ..Default::default() };
        let preview = set_layout(&mut records, &observed, &request, now).unwrap();
        assert_eq!((preview.copies, preview.bytes), (4, 220));
        assert_eq!(preview.new_regions, ["b", "c"]);
        assert!(!preview.survives_region_meanwhile);
        assert!(schedule(&mut records, &observed, now, 1_000));
        let moves: Vec<_> = records.operations.active().flat_map(|it| &it.moves).collect();
        assert!(moves.len() == 4 && moves.iter().all(|it| it.from_node <= 3 && it.to_node > 3));
        let target = moves.iter().find(|it| it.shard == 1).expect("a move").to_node;
        let reach = Reachability { unreachable: [target].into(), ..Reachability::default() };
        advance(&mut records, &reach, 1_000);
        let overtakes = records.operations.running_moves().any(|it| it.shard == 1);
        assert!(!overtakes, "the shard's second move waits for its first");
    }
}
