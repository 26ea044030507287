//! Finds lost regions, shards and leaders that are not where the layout wants them, and regions that
//! are too distant for the timeouts.

use std::collections::BTreeSet;

use coracle_proto::layout;
use coracle_proto::v1::{self, NodeState, OperationState, Severity};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::regions::{Region, Regions, region_of};
use super::text::{node_list, shards_with_verb};
use super::view::{ShardView, View};

/// Silence after which the controller replaces a node's voters, if the balancer's setting is unknown.
const DOWN_AFTER_MS: u64 = 300_000;

pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let Some(map) = &view.snapshot.map else { return };
    unrecorded_regions(view, map, findings);
    let regions = Regions::of_view(view);
    let holds_replicas =
        |it: &&Region| it.nodes.iter().any(|node| !view.shards_on(*node).is_empty());
    let used: Vec<&Region> = regions.list.iter().filter(holds_replicas).collect();
    let is_used = |name: &str| used.iter().any(|region| region.name == name);
    if let Some((evidence, advice)) = regions.too_distant(is_used) {
        findings.add(Draft::new(Problem::RoundTripTooLong, CLUSTER, evidence).advice(advice));
    }
    let down: Vec<&Region> = used.iter().copied().filter(|region| region.nodes_up == 0).collect();
    if !down.is_empty() {
        let describe =
            |it: &&Region| format!("no node of {} answers: {}", it.name, node_list(&it.nodes));
        let evidence = down.iter().map(describe).collect::<Vec<_>>().join("; ");
        let advice = "bring the nodes or their network back; if the region is lost for good, name \
                      another with coracle ring set default --regions";
        findings.add(Draft::new(Problem::RegionDown, CLUSTER, evidence).advice(advice));
    }
    if !layout::of(map).is_empty() {
        let down: BTreeSet<u64> =
            down.iter().flat_map(|region| region.nodes.iter().copied()).collect();
        layout_unmet(view, map, &down, findings);
        leaders_away(view, layout::of(map), findings);
    }
}

/// Reports the nodes whose region the cluster has not accepted.
fn unrecorded_regions(view: &View<'_>, map: &v1::ShardMap, findings: &mut Findings) {
    for (id, status) in view.reports() {
        let Some(named) = status.node.as_ref().filter(|it| !it.region.is_empty()) else { continue };
        let why = match region_of(view, id) {
            recorded if recorded.is_empty() || recorded == named.region => {
                layout::check_region(map, id, &named.zone, &named.region).err()
            }
            recorded => Some(format!("it was in {recorded} first, and a region is set once")),
        };
        if let Some(why) = why {
            let evidence = format!("n{id} names region {} in vain: {why}", named.region);
            let advice =
                format!("unless an upgrade is under way, correct --region or --zone of n{id}");
            findings.add(Draft::new(Problem::SettingsDiffer, id, evidence).advice(advice));
        }
    }
}

/// Adds `layout_unmet`. The nodes in `excused` are in a region that has its own finding.
fn layout_unmet(
    view: &View<'_>,
    map: &v1::ShardMap,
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
    let shards: Vec<u64> = map.shards.iter().filter(is_unmet).map(|shard| shard.id).collect();
    if shards.is_empty() {
        return;
    }
    let voting = layout::of(map).iter().filter(|region| region.voters > 0);
    let wanted: Vec<String> = voting.map(|it| format!("{} in {}", it.voters, it.region)).collect();
    let lack = shards_with_verb(&shards, "lacks", "lack");
    let evidence = format!("{lack} the layout's voters: {}", wanted.join(", "));
    let draft = Draft::new(Problem::LayoutUnmet, CLUSTER, evidence).shards(&shards);
    // Only the controller knows the operations, but every node sees their replicas.
    let is_moving = view.snapshot.operations.iter().any(|it| it.state() == OperationState::Running)
        || map.shards.iter().flat_map(|shard| &shard.replicas).any(|it| it.becomes_voter);
    findings.add(match is_moving {
        true => {
            draft.severity(Severity::Info).advice("wait for the moves: see coracle operation ls")
        }
        false => draft.advice("start a node in the region that lacks one: see coracle region ls"),
    });
}

fn leaders_away(view: &View<'_>, wanted: &[v1::RegionReplicas], findings: &mut Findings) {
    let rank = |node: u64| layout::rank(wanted, region_of(view, node));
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
    let shards: Vec<u64> = view.shards.values().filter(is_away).map(|shard| shard.id).collect();
    if shards.is_empty() {
        return;
    }
    let are = shards_with_verb(&shards, "is", "are");
    let evidence = format!("{are} led from a later region of the layout than necessary");
    let advice = "wait a minute if a region has just returned; otherwise see whether its voters \
                  lag: coracle replica ls";
    findings
        .add(Draft::new(Problem::LeadersAway, CLUSTER, evidence).shards(&shards).advice(advice));
}
