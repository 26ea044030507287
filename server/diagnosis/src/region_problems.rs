//! Finds lost regions, shards and leaders that are not where the layout wants them, and regions that
//! are too distant for the timeouts.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::layout;
use coracle_proto::v1::{self, NodeState, OperationState, Severity};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::reach::recover_command;
use super::regions::{Region, Regions, region_of};
use super::ring_view::RingView;
use super::text::{node_list, ring_list, shards_with_verb};
use super::view::{ShardView, View};

/// Silence after which the controller replaces a node's voters, if the balancer's setting is unknown.
const DOWN_AFTER_MS: u64 = 300_000;

pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let Some(map) = &view.snapshot.map else { return };
    unused_regions(view, map, findings);
    let regions = Regions::of_view(view, None);
    let holds_replicas =
        |it: &&Region| it.nodes.iter().any(|node| !view.shards_on(*node).is_empty());
    let used: Vec<&Region> = regions.list.iter().filter(holds_replicas).collect();
    let is_used = |name: &str| used.iter().any(|region| region.name == name);
    let distant = regions.voters_too_distant().or_else(|| regions.too_distant(is_used));
    if let Some((evidence, advice)) = distant {
        findings.add(Draft::new(Problem::RoundTripTooLong, CLUSTER, evidence).advice(advice));
    }
    let down: Vec<&Region> = used.iter().copied().filter(|region| region.nodes_up == 0).collect();
    if !down.is_empty() {
        let describe =
            |it: &&Region| format!("no node of {} answers: {}", it.name, node_list(&it.nodes));
        let evidence = down.iter().map(describe).collect::<Vec<_>>().join("; ");
        let advice = silent_rings_advice(view).unwrap_or_else(|| {
            let ring = if view.has_rings() { " RING" } else { "" };
            format!(
                "bring the nodes or their network back; if the region is lost for good, name \
                 another with coracle ring set{ring} --regions"
            )
        });
        findings.add(Draft::new(Problem::RegionDown, CLUSTER, evidence).advice(advice));
    }
    let down: BTreeSet<u64> = down.iter().flat_map(|region| region.nodes.iter().copied()).collect();
    for ring in view.rings.values().filter(|ring| !ring.layout.is_empty()) {
        layout_unmet(view, map, ring, &down, findings);
        leaders_away(view, ring, findings);
    }
}

/// Returns the advice if whole rings are silent. From here a cut link looks like their loss, and a
/// recovery would then discard a ring that serves.
fn silent_rings_advice(view: &View<'_>) -> Option<String> {
    let silent = view.silent_rings();
    let first = *silent.first()?;
    let members = || first.nodes.iter().filter_map(|node| view.members.get(node));
    let there = members().find(|node| first.voters.contains(&node.id))?;
    let serves = if silent.len() == 1 { "serves" } else { "serve" };
    let mut advice = format!(
        "{} probably still {serves} behind a cut link: check on a machine in {} with coracle \
         doctor --endpoints {}, and repair the network or start the nodes",
        ring_list(silent.iter().filter_map(|ring| ring.name)),
        there.region,
        there.address
    );
    // Without the meta group, `controller_unreachable` names the recovery that comes first.
    if view.shards.get(&0).is_some_and(|meta| view.has_quorum(meta)) {
        let lost = members().map(|node| node.id).filter(|node| view.is_down(*node));
        advice += &format!(". Only if they are destroyed: {}", recover_command(first, lost));
    }
    Some(advice)
}

/// Reports the empty nodes whose region rules them out, as a mistyped one does.
fn unused_regions(view: &View<'_>, map: &v1::ShardMap, findings: &mut Findings) {
    let abroad = layout::nodes_abroad(map);
    let mut unused: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for id in view.members_in(NodeState::Active) {
        let region = layout::region_of(map, id);
        let is_unlisted =
            view.rings.values().all(|ring| !ring.layout.is_empty() && !ring.names(region));
        let is_idle = view.shards_on(id).is_empty() && !view.is_down(id);
        if is_idle && (is_unlisted || abroad.contains(&id)) {
            unused.entry(region).or_default().push(id);
        }
    }
    for (region, nodes) in unused {
        let place = match region {
            "" => "without a region".to_owned(),
            region => format!("in region {region}"),
        };
        let keeps = if view.has_rings() { "the rings keep" } else { "the ring keeps" };
        let evidence = format!("{keeps} no replicas on nodes {place}: {}", node_list(&nodes));
        let advice = "restart a node with another --region, name its region with coracle ring \
                      set, or decommission it";
        let draft = Draft::new(Problem::SettingsDiffer, nodes[0], evidence);
        findings.add(draft.severity(Severity::Info).advice(advice));
    }
}

/// Adds `layout_unmet`. The nodes in `excused` are in a region that has its own finding.
fn layout_unmet(
    view: &View<'_>,
    map: &v1::ShardMap,
    ring: &RingView<'_>,
    excused: &BTreeSet<u64>,
    findings: &mut Findings,
) {
    let down_after = view.snapshot.balancing.as_ref().map_or(DOWN_AFTER_MS, |it| it.down_after_ms);
    let is_lost = |node: u64| {
        let is_overdue = view.is_down(node) && view.contact(node).silent_ms() >= down_after;
        !view.members.contains_key(&node) || (is_overdue && !excused.contains(&node))
    };
    let is_unmet = |shard: &&v1::Shard| {
        let mut voters = shard.replicas.iter().filter(|it| it.role() == v1::ReplicaRole::Voter);
        !shard.forming && (!layout::is_met(map, shard) || voters.any(|it| is_lost(it.node)))
    };
    let shards = map.shards.iter().filter(|shard| shard.ring == ring.id);
    let shards: Vec<u64> = shards.filter(is_unmet).map(|shard| shard.id).collect();
    if shards.is_empty() {
        return;
    }
    let voting = ring.layout.iter().filter(|region| region.voters > 0);
    let wanted: Vec<String> = voting.map(|it| format!("{} in {}", it.voters, it.region)).collect();
    let lack = shards_with_verb(&shards, "lacks", "lack");
    let evidence = format!("{lack} the layout's voters: {}", wanted.join(", "));
    let draft = Draft::new(Problem::LayoutUnmet, CLUSTER, ring.label(evidence)).shards(&shards);
    let is_short = |wanted: &&v1::RegionReplicas| {
        let there = view.members.values().filter(|node| node.region == wanted.region);
        let staying = there.filter(|it| it.state() != NodeState::Decommissioning);
        staying.filter(|node| !is_lost(node.id)).count() < wanted.voters as usize
    };
    let paused = view.snapshot.operations.iter().find(|it| it.state() == OperationState::Paused);
    findings.add(match (ring.layout.iter().find(is_short), paused) {
        (Some(short), _) => draft.advice(format!(
            "start a node with --region {}, or choose other regions with coracle ring set",
            short.region
        )),
        _ if view.is_moving(ring) => {
            draft.severity(Severity::Info).advice("wait for the moves: see coracle operation ls")
        }
        (None, Some(paused)) => draft.advice(format!(
            "the moves wait for a paused operation: coracle rebalance resume {}",
            paused.id
        )),
        (None, None) => draft.advice("see why nothing moves: coracle rebalance status"),
    });
}

fn leaders_away(view: &View<'_>, ring: &RingView<'_>, findings: &mut Findings) {
    let rank = |node: u64| layout::rank(ring.layout, region_of(view, node));
    let could_lead = |shard: &ShardView<'_>, node: u64| {
        view.members.get(&node).is_some_and(|it| it.state() == NodeState::Active)
            && view.may_vote(shard, node)
            && !view.is_restarting(node)
            && view.status(node).is_none_or(|status| status.problems.is_empty())
    };
    let is_away = |shard: &&ShardView<'_>| {
        let is_better = |node: &u64| {
            shard.leader.is_some_and(|leader| rank(*node) < rank(leader))
                && could_lead(shard, *node)
        };
        shard.voters.iter().any(is_better)
    };
    let shards: Vec<u64> = view.shards_of(ring).filter(is_away).map(|shard| shard.id).collect();
    if shards.is_empty() {
        return;
    }
    let are = shards_with_verb(&shards, "is", "are");
    let evidence =
        ring.label(format!("{are} led from a later region of the layout than necessary"));
    let advice = "wait a minute if a region has just returned; otherwise see whether its voters \
                  lag: coracle replica ls";
    findings
        .add(Draft::new(Problem::LeadersAway, CLUSTER, evidence).shards(&shards).advice(advice));
}
