//! Finds what only a cluster with several rings can have: a ring that is cut off from the
//! controller, and replicas outside their ring's regions.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::layout;
use coracle_proto::v1::{self, NodeStatusResponse, Severity};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::reach::recover_command;
use super::ring_view::RingView;
use super::text::{count, node_list, ring_list};
use super::view::View;

pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let Some(map) = view.snapshot.map.as_ref().filter(|_| view.has_rings()) else { return };
    let abroad = view.rings.values().filter_map(|ring| replicas_abroad(view, map, ring));
    for draft in controller_unreachable(view).into_iter().chain(abroad) {
        findings.add(draft);
    }
}

/// Reports the rings that serve, although none of their reporting voters hears a majority of the
/// meta group. A ring that shares nodes with that group shares its findings too.
fn controller_unreachable(view: &View<'_>) -> Option<Draft> {
    let meta = view.shards.get(&0)?;
    let hears_majority = |status: &NodeStatusResponse| {
        let heard = meta.voters.iter().filter(|node| !View::has_lost(status, **node));
        heard.count() >= meta.majority()
    };
    let is_cut_off = |ring: &&RingView<'_>| {
        let mut statuses = ring.voters.iter().filter_map(|node| view.status(*node)).peekable();
        meta.voters.iter().all(|node| !ring.nodes.contains(node))
            && statuses.peek().is_some()
            && !statuses.any(hears_majority)
            && view.shards_of(ring).any(|shard| view.has_quorum(shard))
    };
    let rings: Vec<&RingView<'_>> = view.rings.values().filter(is_cut_off).collect();
    let first = rings.first()?;
    let evidence = format!(
        "no majority of the meta group on {} answers {}: reads and writes go on there, but no \
         backups, repairs, splits or scaling",
        node_list(&meta.voters),
        ring_list(rings.iter().filter_map(|ring| ring.name))
    );
    let mut advice = "repair the network between the regions, or start those nodes".to_owned();
    // Whoever still hears the meta group knows that nothing needs a recovery.
    if !view.has_quorum(meta) {
        let lost = view.rings.get(&meta.ring).into_iter().flat_map(|ring| &ring.nodes);
        let lost = lost.filter(|node| view.members.contains_key(node) && view.is_down(**node));
        let command = recover_command(first, lost.copied());
        advice += &format!(". Only if they are destroyed: {command}");
    }
    Some(Draft::new(Problem::ControllerUnreachable, CLUSTER, evidence).advice(advice))
}

/// Reports a ring's replicas in regions that its layout omits, whether the map lists them or only
/// their nodes do. The meta group holds no keys.
fn replicas_abroad(view: &View<'_>, map: &v1::ShardMap, ring: &RingView<'_>) -> Option<Draft> {
    let listed = view.shards_of(ring).flat_map(|it| it.replicas.iter().map(|on| (on.node, it.id)));
    let reported = view.snapshot.nodes.iter().flat_map(|(node, status)| {
        let groups = status.groups.iter().filter(|it| it.ring == ring.id && it.role != "absent");
        groups.map(|group| (*node, group.shard))
    });
    let outside = map.nodes.iter().filter(|node| !ring.names(&node.region));
    let outside: BTreeSet<u64> = outside.map(|node| node.id).collect();
    let is_abroad = |(node, shard): &(u64, u64)| *shard != 0 && outside.contains(node);
    let abroad: BTreeSet<(u64, u64)> = listed.chain(reported).filter(is_abroad).collect();
    if abroad.is_empty() {
        return None;
    }
    let mut places: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for node in abroad.iter().map(|(node, _)| *node).collect::<BTreeSet<_>>() {
        places.entry(layout::region_of(map, node)).or_default().push(node);
    }
    let place = |(region, nodes): (&&str, &Vec<u64>)| match *region {
        "" => format!("on {} without a region", node_list(nodes)),
        region => format!("on {} in {region}", node_list(nodes)),
    };
    let places = places.iter().map(place).collect::<Vec<_>>().join(", and ");
    let evidence = format!("{} outside its regions, {places}", count(abroad.len(), "replica"));
    let shards: Vec<u64> = abroad.iter().map(|(_, shard)| *shard).collect();
    let draft = Draft::new(Problem::ReplicaAbroad, CLUSTER, ring.label(evidence)).shards(&shards);
    Some(match view.is_moving(ring) {
        true => draft.severity(Severity::Info).advice("wait for the moves: see coracle ring ls"),
        false => draft.advice(
            "restart a mislabelled node with its true --region; otherwise see why the replicas \
             stay: coracle rebalance status",
        ),
    })
}
