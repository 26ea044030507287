//! Finds shards that would lose their quorum with one zone, now or after a decommission.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::layout::Zone;
use coracle_proto::survival::Survival;
use coracle_proto::v1::{self, NodeState, Severity};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::ring_view::RingView;
use super::snapshot::Snapshot;
use super::text::shards_with_verb;
use super::view::{ShardView, View};

/// Zones, and voters, that a shard needs to outlast the loss of any one.
const SPREAD_MIN: usize = 3;

/// Adds `zone_tolerance_lost`, once the placement has settled. Until then, moves may restore the
/// tolerance, or a node that is down has its own finding.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    for ring in view.rings.values() {
        find_in_ring(view, ring, findings);
    }
}

fn find_in_ring(view: &View<'_>, ring: &RingView<'_>, findings: &mut Findings) {
    let is_settled = view.snapshot.balancing.is_some()
        && !view.has_operation(ring)
        && ring.nodes.iter().all(|it| view.shards_on(*it).is_empty() || !view.is_down(*it));
    // The zone of a decommissioned node counts, so that losing a zone that way is reported.
    let nodes =
        view.all_nodes().filter(|it| it.state() != NodeState::Gone && ring.nodes.contains(&it.id));
    let zones: BTreeSet<&Zone<'_>> = nodes.filter_map(|node| view.zones.get(&node.id)).collect();
    if !is_settled || zones.len() < 2 {
        return;
    }
    let exposed = view.shards_of(ring).filter_map(|it| Some((it.id, vital_zone(view, it)?)));
    let (shards, vital): (Vec<u64>, BTreeSet<Zone<'_>>) = exposed.unzip();
    if shards.is_empty() {
        return;
    }
    let needs = shards_with_verb(&shards, "needs", "need");
    let vital = vital.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ");
    let evidence = ring.label(format!("{needs} zone {vital} for a quorum"));
    let advice = match can_spread(view, ring, None) {
        true => "spread the voters over the zones: see coracle rebalance plan",
        false => {
            "start a node in another zone with --join; to accept the risk, see coracle doctor \
             --explain zone_tolerance_lost"
        }
    };
    let draft =
        Draft::new(Problem::ZoneToleranceLost, CLUSTER, evidence).shards(&shards).advice(advice);
    // A cluster that was given only two zones has lost nothing.
    findings.add(if zones.len() < SPREAD_MIN { draft.severity(Severity::Info) } else { draft });
}

/// Returns a warning if the cluster can lose any zone, but no longer could without `node`.
pub fn zone_warning(map: v1::ShardMap, node: u64) -> Option<String> {
    let snapshot = Snapshot { map: Some(map), ..Snapshot::default() };
    let view = View::new(&snapshot);
    let zone = view.zones.get(&node).filter(|_| view.members.contains_key(&node))?;
    let is_needed = view.rings.values().any(|ring| {
        ring.voters_max >= SPREAD_MIN
            && can_spread(&view, ring, None)
            && !can_spread(&view, ring, Some(node))
    });
    is_needed.then(|| {
        format!(
            "without n{node}, the loss of one zone makes keys unavailable; to prevent that, start \
             another node in zone {zone} first"
        )
    })
}

/// Returns a zone without which the shard has no majority of its voters.
fn vital_zone<'a>(view: &View<'a>, shard: &ShardView<'_>) -> Option<Zone<'a>> {
    if shard.is_forming || shard.voters.len() < SPREAD_MIN {
        return None;
    }
    // A voter on a node that has left has its own finding.
    let is_placed = shard.voters.iter().all(|node| view.members.contains_key(node));
    if !is_placed || Survival::of(&shard.voters, &view.zones, |_| true, |_, _| true).zone {
        return None;
    }
    let counts = count_by_zone(view, shard.voters.iter().copied());
    counts.into_iter().rev().max_by_key(|(_, voters)| *voters).map(|(zone, _)| zone)
}

/// Returns whether the nodes that stay can hold a shard with only a minority in each zone.
fn can_spread(view: &View<'_>, ring: &RingView<'_>, without: Option<u64>) -> bool {
    let staying = view.members.values().filter(|node| node.state() != NodeState::Decommissioning);
    let staying = staying.filter(|node| ring.nodes.contains(&node.id));
    let voters = ring.voters_configured;
    let counts = count_by_zone(view, staying.map(|it| it.id).filter(|it| Some(*it) != without));
    counts.into_values().map(|nodes| nodes.min((voters - 1) / 2)).sum::<usize>() >= voters
}

fn count_by_zone<'a>(
    view: &View<'a>,
    nodes: impl Iterator<Item = u64>,
) -> BTreeMap<Zone<'a>, usize> {
    let mut counts = BTreeMap::new();
    for zone in nodes.filter_map(|node| view.zones.get(&node)) {
        *counts.entry(*zone).or_default() += 1;
    }
    counts
}
