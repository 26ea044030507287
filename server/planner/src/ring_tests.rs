//! Tests that each ring is planned, repaired and reshaped on its own.

mod random;
mod requests;

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::rings::DEFAULT;
use coracle_proto::{layout, peer, rings, v1};
use tokio::time::Instant;
use v1::{NodeState, OperationKind, OperationState};

use crate::decide::auto_merge::AutoMerge;
use crate::decide::auto_split::AutoSplit;
use crate::decide::balancer::{balancer_status, schedule};
use crate::decide::operations::{self, OperationSpec};
use crate::decide::planning::{make_plan, moves_of, plan_rebalance};
use crate::decide::replica_records::{Constraints, apply_plan};
use crate::decide::reshape::{Precondition, ReshapeChange};
use crate::decide::reshape_records::{self, SplitSpec};
use crate::decide::scale::{self, Inputs};
use crate::observed::ObservedState;
use crate::placement::model::{Disk, Goal};
use crate::record_set::RecordSet;
use crate::testing::{self, share};

const NOW_MS: u64 = 1_000_000;
const US: u64 = 3;
const MINUTE: Duration = Duration::from_secs(60);

/// Returns [`testing::two_rings`] a minute after all nodes have reported.
fn world() -> (RecordSet, ObservedState, Instant) {
    let ((records, us), start) = (testing::two_rings(), Instant::now());
    assert_eq!(us, US);
    let observed = ObservedState {
        bytes: (0..5).map(|shard| (shard, 1 << 20)).collect(),
        leaders: records.map.shards.iter().map(|it| (it.id, it.replicas[0].node)).collect(),
        reported_at: (1..=8).map(|node| (node, start)).collect(),
        nodes: Some(((1..=8).collect(), start)),
        ..ObservedState::default()
    };
    (records, observed, start + MINUTE)
}

/// Returns the targets of the moves of all active operations.
fn targets(records: &RecordSet) -> BTreeSet<u64> {
    records.operations.active().flat_map(|it| &it.moves).map(|step| step.to_node).collect()
}

fn begin_move(
    records: &mut RecordSet,
    shard: u64,
    from_node: u64,
    to_node: u64,
) -> Result<u64, String> {
    let moves = vec![v1::PlannedMove { shard, from_node, to_node, bytes: 0 }];
    let spec = OperationSpec { kind: OperationKind::Rebalance, moves, ..Default::default() };
    operations::begin(records, spec, NOW_MS)
}

#[test]
fn each_ring_is_balanced_in_its_regions_by_an_operation_of_its_own() {
    let (mut records, observed, now) = world();
    let plan = plan_rebalance(&records, &observed, &v1::PlanRebalanceRequest::default(), now);
    let planned: BTreeSet<_> = plan.moves.iter().map(|it| (it.shard >= US, it.to_node)).collect();
    assert_eq!(planned, [(false, 4), (true, 8)].into());
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(records.operations.active().map(|it| it.ring).collect::<Vec<_>>(), [DEFAULT, US]);
    assert_eq!(targets(&records), [4, 8].into());
}

#[test]
fn a_ring_that_is_cut_off_holds_up_no_other() {
    let (mut records, mut observed, now) = world();
    begin_move(&mut records, US, 5, 8).unwrap();
    observed.unreachable.extend((5..=8).map(|node| (node, now)));
    observed.damaged.insert(35, now);
    observed.bytes.remove(&US);
    assert!(begin_move(&mut records, US + 1, 5, 8).unwrap_err().contains("in progress"));
    assert!(observed.is_stable(&records, DEFAULT, now) && !observed.is_stable(&records, US, now));
    let mut repaired = records.clone();
    assert!(schedule(&mut records, &observed, now, NOW_MS));
    assert_eq!(records.active_in(DEFAULT)[0].kind(), OperationKind::Balance);

    observed.unreachable.insert(3, now);
    assert!(schedule(&mut repaired, &observed, now + 10 * MINUTE, NOW_MS));
    let [repair] = repaired.active_in(DEFAULT)[..] else { panic!("expected one repair") };
    assert_eq!((repair.kind(), repair.node, repair.moves.len()), (OperationKind::Repair, 3, 3));
    assert_eq!(repaired.active_in(US).len(), 1, "nothing repairs a ring without a majority");
}

#[test]
fn a_failed_balancing_delays_only_its_ring() {
    let (mut records, observed, now) = world();
    schedule(&mut records, &observed, now, NOW_MS);
    for operation in &mut records.operations.list {
        let state =
            if operation.ring == US { OperationState::Failed } else { OperationState::Done };
        (operation.state, operation.ended_ms) = (state.into(), NOW_MS);
    }
    schedule(&mut records, &observed, now, NOW_MS + 1);
    assert_eq!(targets(&records), [4].into());
}

#[test]
fn the_wait_for_a_lost_node_starts_anew_when_its_ring_regains_a_majority() {
    let (records, mut observed, cut) = world();
    let is_lost = |observed: &ObservedState, node: usize, now| {
        observed.is_node_lost(&records.map.nodes[node - 1], &records.operations, now)
    };
    observed.unreachable.extend([3, 5, 6, 7].map(|node| (node, cut)));
    observed.note_dropped(&records.map);
    observed.note_majorities(&records.map, cut);
    assert!(!is_lost(&observed, 7, cut), "the layout of default does not judge it");
    let back = cut + 60 * MINUTE;
    observed.unreachable.retain(|node, _| [3, 7].contains(node));
    observed.note_majorities(&records.map, back);
    assert!(is_lost(&observed, 3, back) && !is_lost(&observed, 7, back + 4 * MINUTE));
    observed.note_majorities(&records.map, back + 4 * MINUTE);
    assert!(is_lost(&observed, 7, back + 5 * MINUTE));
}

#[test]
fn a_node_is_dropped_only_if_all_its_rings_have_dropped_its_region() {
    let (mut records, mut observed, now) = world();
    observed.unreachable.extend([5, 6].map(|node| (node, now)));
    layout::set(&mut records.map, DEFAULT, vec![share("fra", 2), share("iad", 1)]);
    layout::set(&mut records.map, US, vec![share("fra", 3)]);
    records.map.shards[1].replicas[2].node = 5;
    observed.note_dropped(&records.map);
    assert_eq!(observed.dropped, [6].into());
}

#[test]
fn a_node_that_is_far_from_its_region_gets_no_replicas() {
    let (records, mut observed, now) = world();
    let copies =
        |observed: &ObservedState| make_plan(&records, US, observed, Goal::Balance, now).copies();
    let far = peer::NodeReport { far_from_region: true, ..Default::default() };
    observed.apply_report(8, &far, now);
    assert_eq!(copies(&observed), 0);
    let reasons = balancer_status(&records, &observed, now).reasons;
    assert!(reasons.iter().any(|it| it.starts_with("ring us: n8 takes no")), "{reasons:?}");
    let mut alone = records.map.clone();
    alone.rings.truncate(1);
    assert!(observed.mislabelled(&alone).is_empty());
    observed.apply_report(7, &far, now);
    assert!(copies(&observed) > 0, "the region is merely wide");
    observed.reported_at.remove(&8);
    assert_eq!(copies(&observed), 0, "nothing is known of a new node");
}

#[test]
fn no_move_leads_outside_the_regions_of_its_ring() {
    let (mut records, _, _) = world();
    assert_eq!(operations::check_move(&records.map, US, 5, 8), Ok(()));
    assert!(
        operations::check_move(&records.map, US, 5, 4).unwrap_err().contains("outside ring us")
    );
    layout::set(&mut records.map, US, vec![share("fra", 3)]);
    assert_eq!(operations::check_move(&records.map, US, 5, 4), Ok(()));
    assert!(operations::check_move(&records.map, US, 5, 8).is_err(), "the region is dropped");
}

#[test]
fn a_recovered_meta_group_returns_to_the_regions_of_default_while_that_is_down() {
    let (mut records, mut observed, now) = world();
    records.operations.balancing_off = true;
    records.map.shards[0].replicas = vec![testing::voter(900, 5)];
    observed.leaders.insert(0, 5);
    for node in &mut records.map.nodes[..4] {
        node.state = NodeState::Gone.into();
        observed.unreachable.insert(node.id, now);
    }
    assert!(!schedule(&mut records, &observed, now, NOW_MS), "it has nowhere to go");
    for id in 9..=11 {
        let (zone, state) = (format!("z{id}"), NodeState::Active.into());
        records.map.nodes.push(v1::Node { id, zone, state, ..records.map.nodes[0].clone() });
        observed.reported_at.insert(id, now);
    }
    // A move and the operation end at once.
    while schedule(&mut records, &observed, now, NOW_MS) {
        for step in records.operations.list.drain(..).flat_map(|it| it.moves) {
            assert_eq!(step.shard, 0);
            let voters = &mut records.map.shards[0].replicas;
            voters.retain(|voter| voter.node != step.from_node);
            voters.extend(
                (step.to_node != 0).then(|| testing::voter(900 + step.to_node, step.to_node)),
            );
        }
        observed.leaders.insert(0, records.map.shards[0].replicas[0].node);
        assert!(records.operations.last_id < 5, "the moves never end");
    }
    let hosts: BTreeSet<u64> = records.map.shards[0].replicas.iter().map(|it| it.node).collect();
    assert_eq!(hosts, [9, 10, 11].into());
}

#[test]
fn read_replicas_follow_the_layout_of_their_ring() {
    let (mut records, _, now) = world();
    let readers = v1::RegionReplicas { read_replicas: 1, ..share("fra", 0) };
    layout::set(&mut records.map, US, vec![share("iad", 3), readers]);
    let unreachable = (5..=8).map(|node| (node, now)).collect();
    assert!(!apply_plan(&mut records, &Constraints { unreachable, ..Default::default() }));
    assert!(apply_plan(&mut records, &Constraints::default()));
    for shard in &records.map.shards {
        let added: Vec<u64> = shard.replicas[3..].iter().map(|it| it.node).collect();
        assert_eq!(added.len(), usize::from(shard.ring == US), "s{}", shard.id);
        assert!(added.iter().all(|node| *node <= 4));
    }
}

#[test]
fn a_split_stays_in_its_ring_and_two_rings_never_merge() {
    let (mut records, _, _) = world();
    let refused = reshape_records::begin_merge(&mut records, (1, US + 1), 0, NOW_MS).unwrap_err();
    assert!(refused.contains("only shards of one ring merge"), "the arcs touch: {refused}");
    records.operations.ask_shards(peer::RingShards { ring: US, requested: 2, is_default: false });
    let spec = SplitSpec { shard: US, at: 1 << 60, ..Default::default() };
    let id = reshape_records::begin_split(&mut records, spec, NOW_MS).unwrap();
    let planned = ReshapeChange::PlanSplit { left_behind: BTreeSet::new() };
    for change in [planned, ReshapeChange::Split { epoch: 2, child_epoch: 2, leader: None }] {
        let expected = Precondition::of(records.operations.find(id).unwrap());
        assert!(reshape_records::apply_change(&mut records, id, (expected, &change), NOW_MS));
    }
    records.begin_epoch().unwrap();
    assert_eq!(rings::shards(&records.map, US).map(|it| it.id).collect::<Vec<_>>(), [3, 5, 4]);
    let asked = [DEFAULT, US].map(|ring| records.operations.shards_asked(ring).requested);
    assert_eq!(asked, [0, 3]);
}

#[test]
fn only_a_ring_beside_the_meta_group_merges_by_itself() {
    let (mut records, observed, now) = world();
    records.operations.ask_shards(peer::RingShards { ring: US, requested: 1, is_default: false });
    let choice = |records: &RecordSet| {
        let mut merges = AutoMerge::default();
        [now, now + 61 * MINUTE].map(|at| merges.next(records, &observed, (at, NOW_MS)))[1]
    };
    assert_eq!(choice(&records), None);
    records.map.nodes.iter_mut().for_each(|node| node.region = "fra".to_owned());
    layout::set(&mut records.map, US, vec![share("fra", 3)]);
    assert_eq!(choice(&records), Some((US, US + 1)));
}

#[test]
fn a_ring_splits_for_its_own_nodes_and_is_hot_by_its_own_load() {
    let (mut records, mut observed, now) = world();
    let due = |records: &RecordSet, observed: &ObservedState| {
        let mut splits = AutoSplit::default();
        splits.next(records, observed, now + 5 * MINUTE);
        let due = splits.next(records, observed, now + 7 * MINUTE);
        due.into_iter().map(|(shard, _)| shard.id).collect::<BTreeSet<u64>>()
    };
    assert!(due(&records, &observed).is_empty(), "the fourth node may be a replacement");
    observed.outgrown_at.insert(US, now);
    assert_eq!(due(&records, &observed), [US, US + 1].into(), "four nodes need eight shards");
    records.operations.ask_shards(peer::RingShards { ring: US, requested: 2, is_default: false });
    observed.loads.extend([((US, 5), 50_000), ((US + 1, 5), 50_000)]);
    assert!(due(&records, &observed).is_empty(), "an idle ring makes no other look hot");
}

#[test]
fn a_region_shrinks_only_if_its_rings_fit_together() {
    let (mut records, mut observed, now) = world();
    // Both rings have one shard of 100 GiB on n2 to n4, and n1 must take what n4 holds.
    records.map.shards.retain(|shard| [0, 1, US].contains(&shard.id));
    for replica in records.map.shards[1..].iter_mut().flat_map(|shard| &mut shard.replicas) {
        replica.node = (replica.node - 1) % 4 + 2;
    }
    records.map.nodes.truncate(4);
    records.map.nodes[3].zone = "z1".to_owned();
    layout::set(&mut records.map, US, vec![share("fra", 3)]);
    observed.bytes.extend([(1, 100 << 30), (US, 100 << 30)]);
    observed.leaders.extend([(1, 2), (US, 2)]);
    observed.scale.slots = (1..=4).map(|node| (node, node as u32 - 1)).collect();
    let mut shrink = |capacity: u64| {
        observed.disks.insert(1, Disk { capacity: capacity << 30, used: 0, reserve: 0 });
        let request = v1::SetScaleRequest { min: 3, max: 3, ..Default::default() };
        let inputs = Inputs { observed: &observed, has_job: false, now, now_ms: NOW_MS };
        scale::set_size(&mut records.clone(), &request, inputs).map(|it| it.leaving)
    };
    assert_eq!(shrink(300), Ok(vec![4]));
    assert!(shrink(150).unwrap_err().1.contains("ring us"));
}
