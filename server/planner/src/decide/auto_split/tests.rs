//! Tests the choice of shards and split points for automatic splits.

use coracle_proto::shard_map::ShardMap;

use super::*;
use crate::decide::balancer::{balancer_status, schedule};
use crate::decide::operations::{self, OperationSpec};
use crate::decide::reshape_records::{SplitSpec, begin_split};
use crate::placement::model::Disk;
use crate::testing;

const SHARDS: u64 = 8;

/// Eight shards of equal arcs on three nodes; n1 leads the first three.
fn world() -> (RecordSet, ObservedState, Instant) {
    let part = 1_u64 << 61;
    let shard = |id: u64| v1::Shard {
        start: id.saturating_sub(1) * part,
        end: if id == 0 { 0 } else { id.wrapping_mul(part) },
        ..testing::shard(id)
    };
    let records = testing::records((0..=SHARDS).map(shard), 3);
    ShardMap::from_proto(&records.map).expect("a map");
    let start = Instant::now();
    let observed = ObservedState {
        bytes: (0..=SHARDS).map(|shard| (shard, 1 << 20)).collect(),
        leaders: (0..=SHARDS).map(|shard| (shard, 1 + shard.saturating_sub(1) / 3)).collect(),
        loads: (0..=SHARDS).map(|shard| ((shard, 1), 10)).collect(),
        reported_at: (1..=3).map(|node| (node, start)).collect(),
        nodes: Some((vec![1, 2, 3], start)),
        ..ObservedState::default()
    };
    (records, observed, start + Duration::from_secs(60))
}

/// Polls once a second for `seconds`. Returns the first choice and its second.
fn first_choice(
    splits: &mut AutoSplit,
    (records, observed): (&RecordSet, &ObservedState),
    from: Instant,
    seconds: u64,
) -> Option<(u64, (u64, SplitBy))> {
    (0..seconds).find_map(|second| {
        let next = splits.next(records, observed, from + Duration::from_secs(second));
        next.first().map(|(shard, by)| (second, (shard.id, *by)))
    })
}

#[test]
fn shards_are_split_for_nodes_unless_few_were_requested() {
    for (requested, is_split) in [(SHARDS, false), (16, true)] {
        let (mut records, mut observed, now) = world();
        records.map.nodes = testing::records(std::iter::empty(), 7).map.nodes;
        records.operations.shards_requested = requested;
        observed.reported_at.extend((4..=7).map(|node| (node, now)));
        let next = first_choice(&mut AutoSplit::default(), (&records, &observed), now, 100);
        let next = next.map(|(second, (_, by))| (second, by));
        assert_eq!(next, is_split.then_some((60, SplitBy::Unspecified)), "{requested} requested");
    }
}

#[test]
fn other_shards_split_for_new_nodes_in_place_of_blocked_ones() {
    let (mut records, mut observed, now) = world();
    records.map.nodes = testing::records(std::iter::empty(), 5).map.nodes;
    records.operations.has_default_shards = true;
    observed.reported_at.extend((4..=5).map(|node| (node, now)));
    observed.outgrown_at.insert(0, now);
    let later = now + shard_count::SPLIT_AFTER;
    let chosen = |observed: &ObservedState| -> Vec<u64> {
        assert!(balance_delay(&records, 0, observed, later).is_some());
        let next = AutoSplit::default().next(&records, observed, later);
        next.into_iter().map(|(shard, _)| shard.id).collect()
    };
    assert_eq!(chosen(&observed), [8, 7]);
    observed.damaged.extend([(82, now), (72, now)]);
    assert_eq!(chosen(&observed), [6, 5]);
}

#[test]
fn shard_hot_for_a_minute_is_split_by_load() {
    let (records, mut observed, now) = world();
    let mut splits = AutoSplit::default();
    assert_eq!(first_choice(&mut splits, (&records, &observed), now, 300), None);
    observed.loads.insert((2, 1), 5_000);
    let hot = now + Duration::from_secs(300);
    let next = first_choice(&mut splits, (&records, &observed), hot, 300);
    assert_eq!(next, Some((60, (2, SplitBy::Load))));
    // The load must be sustained.
    let again = hot + Duration::from_secs(100);
    assert_eq!(first_choice(&mut splits, (&records, &observed), again, 40), None);
    observed.loads.insert((2, 1), 10);
    assert_eq!(
        first_choice(&mut splits, (&records, &observed), again + Duration::from_secs(42), 10),
        None
    );
    observed.loads.insert((2, 1), 5_000);
    let once_more = again + Duration::from_secs(60);
    assert_eq!(first_choice(&mut splits, (&records, &observed), once_more, 59), None);
}

#[test]
fn no_split_if_load_is_low_or_even_or_balancing_is_off() {
    let choice = |change: &dyn Fn(&mut RecordSet, &mut ObservedState)| {
        let (mut records, mut observed, now) = world();
        observed.loads.insert((2, 1), 5_000);
        change(&mut records, &mut observed);
        first_choice(&mut AutoSplit::default(), (&records, &observed), now, 200)
            .map(|(_, what)| what)
    };
    assert_eq!(choice(&|_, _| ()), Some((2, SplitBy::Load)));
    assert_eq!(
        choice(&|_, observed| observed.loads.extend([((2, 1), 1_999)])),
        None,
        "load too low"
    );
    assert_eq!(
        choice(&|records, observed| {
            observed.loads.extend([((2, 1), 1_999)]);
            records.operations.split_load = 100;
        }),
        Some((2, SplitBy::Load)),
        "the threshold is configurable"
    );
    let same = |_: &mut RecordSet, observed: &mut ObservedState| {
        observed.loads.extend((1..=SHARDS).map(|shard| ((shard, 1), 5_000)));
    };
    assert_eq!(choice(&same), None, "all shards have equal load");
    assert_eq!(choice(&|records, _| records.operations.balancing_off = true), None);
    let one = |records: &mut RecordSet, _: &mut ObservedState| records.map.nodes.truncate(1);
    assert_eq!(choice(&one), None, "no other node could take load");
    let dead = |records: &mut RecordSet, observed: &mut ObservedState| {
        // All three nodes lead the same load.
        observed.loads.extend((1..=SHARDS).map(|shard| ((shard, 1), 500)));
        observed.loads.extend([((2, 1), 5_000), ((4, 1), 5_000), ((7, 1), 5_500)]);
        let lost = Instant::now() - Duration::from_secs(400);
        for id in 4..=6 {
            let state = v1::NodeState::Active.into();
            records.map.nodes.push(v1::Node { id, state, ..Default::default() });
            observed.unreachable.insert(id, lost);
        }
    };
    assert_eq!(choice(&dead), None, "dead nodes do not lower the mean");
    let busy = |records: &mut RecordSet, _: &mut ObservedState| {
        let spec = SplitSpec { shard: 1, at: 1, by: SplitBy::Load, ..SplitSpec::default() };
        begin_split(records, spec, 0).expect("no conflict");
    };
    assert_eq!(choice(&busy), None, "one split by load at a time");
    let large = |_: &mut RecordSet, observed: &mut ObservedState| {
        observed.loads.clear();
        observed.bytes.insert(5, 64 << 30);
    };
    assert_eq!(choice(&large), Some((5, SplitBy::Size)));
    let meta = |_: &mut RecordSet, observed: &mut ObservedState| {
        observed.loads = [((0, 1), 9_000)].into();
        observed.bytes.insert(0, 64 << 30);
    };
    assert_eq!(choice(&meta), None, "the meta group has no arc");
}

#[test]
fn one_of_three_default_shards_is_hot_with_half_of_the_load() {
    let choice = |has_default_shards, first_end: u64, loads: [u64; 3]| {
        let (mut records, mut observed, now) = world();
        records.operations.has_default_shards = has_default_shards;
        let shards = &mut records.map.shards;
        shards.truncate(4);
        (shards[1].end, shards[2].start) = (first_end, first_end);
        (shards[2].end, shards[3].start, shards[3].end) = (3 << 62, 3 << 62, 0);
        observed.leaders = (1..=3).map(|shard| (shard, shard)).collect();
        observed.loads = (1..).zip(loads).map(|(shard, load)| ((shard, shard), load)).collect();
        let next = first_choice(&mut AutoSplit::default(), (&records, &observed), now, 200);
        next.map(|(_, what)| what)
    };
    let third = u64::MAX / 3;
    assert_eq!(choice(true, third, [6_000, 2_000, 2_000]), Some((1, SplitBy::Load)));
    assert_eq!(choice(false, third, [6_000, 2_000, 2_000]), None, "the count was chosen");
    assert_eq!(choice(true, third, [4_400, 2_800, 2_800]), None, "a few popular keys");
    assert_eq!(choice(true, 1 << 63, [5_000, 2_500, 2_500]), None, "even load on unequal arcs");
}

/// Returns the first choice under even load, if n1 leads s2 and reports this.
fn choice_at_work(
    has_default_shards: bool,
    (cores, used_millicores, waiting_permille): (u32, u64, u64),
    applying: &[(u64, u64)],
) -> Option<(u64, (u64, SplitBy))> {
    let (mut records, mut observed, now) = world();
    records.operations.has_default_shards = has_default_shards;
    let busy =
        |&(shard, applying_permille): &(u64, u64)| peer::BusyReplica { shard, applying_permille };
    let replicas = applying.iter().map(busy).collect();
    let work = Some(peer::NodeWork { replicas, used_millicores, waiting_permille });
    observed.apply_report(1, &peer::NodeReport { cores, work, ..Default::default() }, now);
    observed.loads.extend((1..=SHARDS).map(|shard| ((shard, 1), 50_000)));
    first_choice(&mut AutoSplit::default(), (&records, &observed), now, 200)
}

#[test]
fn shard_that_limits_itself_is_split_under_even_load() {
    let split = Some((60, (2, SplitBy::Load)));
    assert_eq!(choice_at_work(true, (8, 4_000, 20), &[(2, 700), (4, 600), (7, 600)]), split);
    assert_eq!(choice_at_work(true, (4, 1_500, 20), &[(2, 500)]), split);
    assert_eq!(choice_at_work(false, (4, 1_500, 20), &[(2, 500)]), None, "the count was chosen");
}

#[test]
fn three_shards_on_large_nodes_split_only_once_apply_limits_them() {
    let choice = |used_millicores, applying_permille| {
        let (mut records, mut observed, now) = world();
        records.map.shards.truncate(4);
        for (shard, third) in records.map.shards[1..].iter_mut().zip(0..) {
            let width = u64::MAX / 3;
            (shard.start, shard.end) = (third * width, (third + 1) % 3 * width);
        }
        (records.operations.shards_requested, records.operations.has_default_shards) = (3, true);
        for node in 1..=3 {
            let busy = |shard| peer::BusyReplica { shard, applying_permille };
            let replicas = (1..=3).map(busy).collect();
            let work = Some(peer::NodeWork { replicas, used_millicores, waiting_permille: 0 });
            let report = peer::NodeReport { cores: 16, work, ..Default::default() };
            observed.apply_report(node, &report, now);
        }
        observed.leaders = (1..=3).map(|shard| (shard, shard)).collect();
        observed.loads = (1..=3).map(|shard| ((shard, shard), 30_000)).collect();
        let choice = first_choice(&mut AutoSplit::default(), (&records, &observed), now, 600);
        choice.map(|(second, (_, by))| (second, by))
    };
    let split = Some((60, SplitBy::Load));
    assert_eq!(choice(3_000, 300), None, "idle cores alone add no shards");
    assert_eq!(choice(5_000, 500), split);
    assert_eq!(choice(10_000, 1_000), split);
    assert_eq!(choice(2_000, 1_000), None, "apply mostly waits for reads from disk");
}

#[test]
fn no_split_where_it_would_only_make_entries_smaller() {
    let all = [(2, 900), (4, 900), (7, 900)];
    for (node, applying, why) in [
        ((2, 650, 0), &all[..1], "three nodes share two cores"),
        ((2, 1_400, 0), &all[..1], "less than a core is idle"),
        ((8, 7_000, 0), &all[..], "the cores are busy"),
        ((8, 4_500, 400), &all[..], "other processes use the cores"),
        ((8, 2_500, 0), &all[..], "the stores wait for a slow disk"),
        ((8, 2_500, 0), &[(2, 150)][..], "entries wait for a slow link or log"),
        ((8, 4_000, 0), &all[1..], "only followers are busy"),
    ] {
        assert_eq!(choice_at_work(true, node, applying), None, "{why}");
    }
}

/// Makes all shards large. The odd ones stay on n1 to n3, and the even ones move to n4 to n6.
fn two_groups_of_nodes() -> (RecordSet, ObservedState, Instant) {
    let (mut records, mut observed, now) = world();
    records.map.nodes = testing::records(std::iter::empty(), 6).map.nodes;
    let even = records.map.shards.iter_mut().filter(|shard| shard.id % 2 == 0);
    even.flat_map(|shard| &mut shard.replicas).for_each(|replica| replica.node += 3);
    observed.reported_at.extend((4..=6).map(|node| (node, now)));
    observed.bytes.extend((1..=SHARDS).map(|shard| (shard, (80 - shard) << 30)));
    (records, observed, now)
}

#[test]
fn large_shards_split_together_as_far_as_their_own_nodes_allow() {
    let chosen = |change: &dyn Fn(&mut RecordSet, &mut ObservedState)| -> Vec<u64> {
        let (mut records, mut observed, now) = two_groups_of_nodes();
        change(&mut records, &mut observed);
        let next = AutoSplit::default().next(&records, &observed, now);
        next.into_iter().map(|(shard, _)| shard.id).collect()
    };
    assert_eq!(chosen(&|_, _| ()), [1, 2]);
    assert_eq!(chosen(&|_, observed| _ = observed.unreachable.insert(2, Instant::now())), [2]);
    assert_eq!(chosen(&|_, observed| _ = observed.damaged.insert(12, Instant::now())), [2, 3]);
    let moves = |records: &mut RecordSet, _: &mut ObservedState| {
        let moves = vec![v1::PlannedMove { shard: 2, from_node: 4, to_node: 1, bytes: 0 }];
        operations::begin(records, OperationSpec { moves, ..Default::default() }, 0).unwrap();
    };
    assert_eq!(chosen(&moves), [1, 4]);
    let splits = |records: &mut RecordSet, _: &mut ObservedState| {
        begin_split(records, SplitSpec { shard: 1, at: 1, ..SplitSpec::default() }, 0).unwrap();
    };
    assert_eq!(chosen(&splits), [2]);
}

#[test]
fn a_split_waits_for_disk_space_and_says_so() {
    let (records, mut observed, now) = world();
    observed.bytes.insert(5, 64 << 30);
    observed.full.insert(2);
    assert!(AutoSplit::default().next(&records, &observed, now).is_empty());
    let status = balancer_status(&records, &observed, now);
    let at =
        status.reasons.iter().position(|it| it.contains("s5 waits to be split: the disk of n2"));
    assert_eq!(
        at.and_then(|at| status.causes().nth(at)),
        Some(StallCause::DiskSpace),
        "{status:?}"
    );
}

#[test]
fn balancing_does_not_wait_for_a_cleanup_on_a_tight_disk() {
    let waits = |free_mib: u64, reserve_mib: u64| {
        let (records, mut observed, now) = two_groups_of_nodes();
        observed.bytes.values_mut().for_each(|bytes| *bytes = 1 << 30);
        observed.split_at_ms.extend((1..=SHARDS).map(|shard| (shard, 0)));
        let (capacity, reserve) = (64 << 30, reserve_mib << 20);
        observed.disks.insert(2, Disk { capacity, used: capacity - (free_mib << 20), reserve });
        balance_delay(&records, 0, &observed, now).is_some()
    };
    assert!(waits(1_088, 1_024));
    assert!(!waits(1_087, 1_024), "the cleanup may not fit");
}

#[test]
fn refused_split_is_reported_and_backs_off() {
    let (records, mut observed, now) = world();
    observed.bytes.insert(5, 64 << 30);
    let mut splits = AutoSplit::default();
    assert_eq!(
        first_choice(&mut splits, (&records, &observed), now, 1),
        Some((0, (5, SplitBy::Size)))
    );
    splits.refused(5, Obstacle::other("one entity"), now);
    assert_eq!(splits.reasons(), [(5, Obstacle::other("one entity"))].into());
    assert_eq!(first_choice(&mut splits, (&records, &observed), now, 299), None);
    let later = now + Duration::from_secs(300);
    assert_eq!(
        first_choice(&mut splits, (&records, &observed), later, 9),
        Some((0, (5, SplitBy::Size)))
    );
    assert!(splits.reasons().is_empty());
    let later = later + Duration::from_secs(10);
    splits.not_sampled(5, "no leader", later);
    assert_eq!(
        first_choice(&mut splits, (&records, &observed), later, 20),
        Some((10, (5, SplitBy::Size)))
    );
}

fn buckets(loads: &[u64]) -> Vec<peer::LoadBucket> {
    let bucket = |(start, load): (u64, &u64)| peer::LoadBucket {
        start: 100 + start * 10,
        reads: load / 2,
        writes: load - load / 2,
    };
    (0..).zip(loads).map(bucket).collect()
}

#[test]
fn load_split_halves_the_load_and_skips_a_hot_entity() {
    let shard = v1::Shard { id: 4, start: 100, end: 140, ..Default::default() };
    let at = |loads: &[u64]| {
        let points = peer::SplitPoints { load: buckets(loads), ..Default::default() };
        split_point(&shard, &points, SplitBy::Load)
    };
    assert_eq!(at(&[10, 10, 10, 10]), Ok(120));
    assert_eq!(at(&[40, 5, 5, 10]), Ok(110));
    assert_eq!(at(&[5, 5, 10, 40]), Ok(130));
    assert!(at(&[0, 0, 0, 0]).is_err_and(|why| why.text.contains("no recent load")));
    let Obstacle { cause, text } = at(&[1, 97, 1, 1]).unwrap_err();
    assert!(text.contains("97 %") && text.contains("entity") && cause == StallCause::OneEntity);
    assert_eq!(at(&[20, 75, 3, 2]), Ok(110), "other keys are split from the hot spot");
    let by_size = |by_size| {
        let points = peer::SplitPoints { by_size, ..Default::default() };
        split_point(&shard, &points, SplitBy::Size)
    };
    assert_eq!(by_size(Some(117)), Ok(117));
    assert_eq!(by_size(None).unwrap_err().cause, StallCause::OneEntity);
    assert!(by_size(Some(100)).is_err() && by_size(Some(140)).is_err());
}

/// Builds a default ring on three nodes with two cores, whose arcs begin at these twelfths and are
/// led by these nodes. Gets fill the only async thread of n1.
fn spike(arcs: &[(u64, u64)]) -> (RecordSet, ObservedState, Instant) {
    let (mut records, mut observed, now) = world();
    (records.operations.shards_requested, records.operations.has_default_shards) = (1, true);
    records.map.shards.truncate(arcs.len() + 1);
    let start = |at: usize| arcs.get(at).map_or(0, |arc| arc.0 * (u64::MAX / 12));
    for (at, shard) in records.map.shards[1..].iter_mut().enumerate() {
        (shard.start, shard.end) = (start(at), start(at + 1));
    }
    observed.leaders = (1..).zip(arcs.iter().map(|arc| arc.1)).collect();
    for (node, busy_permille) in [(1, 980), (2, 20), (3, 20)] {
        let gets = |(shard, _): (&u64, &u64)| peer::ReplicaUsage {
            shard: *shard,
            reads: 80_000,
            ..Default::default()
        };
        let replicas = observed.leaders.iter().filter(|it| *it.1 == node).map(gets).collect();
        let (used_millicores, idle_millicores) = (busy_permille, 2_000 - busy_permille);
        let usage = Some(peer::ProcessorUsage {
            busy_permille,
            used_millicores,
            idle_millicores,
            replicas,
        });
        let report = peer::NodeReport { cores: 2, usage, ..Default::default() };
        observed.apply_report(node, &report, now);
    }
    (records, observed, now)
}

fn usage(observed: &mut ObservedState, node: u64) -> &mut peer::ProcessorUsage {
    observed.usage.get_mut(&node).expect("a report")
}

/// Returns the second of the first split of a lone shard under a changed spike, or else why there
/// is none.
fn lone_split(change: impl Fn(&mut RecordSet, &mut ObservedState)) -> Result<u64, String> {
    let ((mut records, mut observed, now), mut splits) = (spike(&[(0, 1)]), AutoSplit::default());
    change(&mut records, &mut observed);
    let choice = first_choice(&mut splits, (&records, &observed), now, 600);
    observed.split_refusals = splits.reasons();
    let status = balancer_status(&records, &observed, now);
    let why = status.causes().position(|cause| cause == StallCause::NoGain);
    let why = why.map(|at| status.reasons[at].clone());
    choice.map(|(second, _)| second).ok_or(why.unwrap_or_default())
}

#[test]
fn a_spike_cuts_off_fair_shares_until_the_leaders_are_even() {
    let cut = |arcs: &[(u64, u64)]| {
        let (records, observed, now) = spike(arcs);
        let choice = first_choice(&mut AutoSplit::default(), (&records, &observed), now, 600);
        let (second, (id, by)) = choice?;
        let shard = reshape::find(&records, id).expect("a shard");
        let step = shard_count::last_offset(shard) / 60;
        let bucket = |at| peer::LoadBucket { start: shard.start + at * step, reads: 9, writes: 0 };
        let load = (0..60_u64).map(bucket).collect();
        let points = peer::SplitPoints { load, ..Default::default() };
        let at = automatic_point(&records, &observed, (shard, &points), by).expect("a point");
        Some((second, id, (at - shard.start) / step))
    };
    assert_eq!(cut(&[(0, 1)]), Some((4, 1, 20)), "a third");
    assert_eq!(cut(&[(0, 2), (4, 1)]), Some((4, 2, 30)), "half of two thirds");
    assert_eq!(cut(&[(0, 1), (6, 2)]), Some((4, 1, 40)), "two thirds of a half");
    assert_eq!(cut(&[(0, 1), (4, 2)]), None, "n1 leads only its share");
    assert_eq!(cut(&[(0, 1), (4, 2), (8, 3)]), None);
    assert_eq!(cut(&[(0, 1), (4, 1)]), Some((60, 2, 30)), "a transfer has its turn first");
    assert_eq!(cut(&[(0, 1), (2, 1), (4, 1), (6, 1), (8, 1), (10, 1)]), None, "enough shards");
}

#[test]
fn a_burst_splits_nothing() {
    let ((records, busy, now), mut splits) = (spike(&[(0, 1)]), AutoSplit::default());
    let mut calm = busy.clone();
    usage(&mut calm, 1).busy_permille = 500;
    for second in (0..600).step_by(2) {
        let observed = if second % 6 == 4 { &calm } else { &busy };
        assert!(splits.next(&records, observed, now + Duration::from_secs(second)).is_empty());
    }
}

#[test]
fn a_split_that_would_not_raise_the_peak_is_withheld_and_explained() {
    let batched = |keys| {
        lone_split(|_, observed| {
            let own = &mut usage(observed, 1).replicas[0];
            (own.reads, own.writes, own.batched) = (8_000, 8_000, keys);
        })
    };
    assert_eq!(batched(500), Ok(4));
    assert!(batched(8_000).is_err_and(|why| why.contains("80 % of its work is in batches")));
    let followers = |change: fn(&mut peer::ProcessorUsage)| {
        let split = lone_split(|_, it| (2..=3).for_each(|node| change(usage(it, node))));
        split.is_err_and(|why| why.contains("no other voter"))
    };
    assert!(followers(|it| it.idle_millicores = 100), "they share the leader's cores");
    assert!(followers(|it| it.busy_permille = 900), "they work as hard, as for bulk puts");
    assert_eq!(lone_split(|_, observed| usage(observed, 2).busy_permille = 900), Ok(4));
}

#[test]
fn a_lone_shard_stays_unless_its_calls_could_go_elsewhere() {
    let stays = Err(String::new());
    assert_eq!(lone_split(|records, _| records.operations.has_default_shards = false), stays);
    assert_eq!(lone_split(|records, _| records.operations.balancing_off = true), stays);
    assert_eq!(lone_split(|_, observed| usage(observed, 1).replicas[0].reads = 400), stays);
    assert_eq!(lone_split(|_, observed| observed.usage.clear()), stays, "nor for its nodes");
    let three_regions = |records: &mut RecordSet, _: &mut ObservedState| {
        let (map, names) = (&mut records.map, ["a", "b", "c"]);
        map.nodes.iter_mut().zip(names).for_each(|(node, name)| node.region = name.to_owned());
        coracle_proto::layout::set(map, 0, names.map(|name| testing::share(name, 1)).to_vec());
    };
    assert_eq!(lone_split(three_regions), stays, "only the home leads");
}

#[test]
fn a_restore_splits_a_lone_shard_by_position_if_cores_are_idle() {
    let restore = |observed: &mut ObservedState, cores: u32, used_millicores: u64| {
        let own = peer::ReplicaUsage { shard: 1, applying_permille: 900, ..Default::default() };
        let idle_millicores = u64::from(cores) * 1_000 - used_millicores;
        let (busy_permille, replicas) = (used_millicores / u64::from(cores), vec![own]);
        *usage(observed, 1) =
            peer::ProcessorUsage { busy_permille, used_millicores, idle_millicores, replicas };
        observed.cores.insert(1, cores);
    };
    assert_eq!(lone_split(|_, observed| restore(observed, 8, 2_000)), Ok(4));
    assert!(lone_split(|_, observed| restore(observed, 2, 1_400)).is_err(), "no core is idle");
    assert!(lone_split(|_, observed| restore(observed, 8, 300)).is_err(), "it waits for a disk");
    let (records, mut observed, _) = spike(&[(0, 1)]);
    restore(&mut observed, 8, 2_000);
    let sample = (&records.map.shards[1], &peer::SplitPoints::default());
    let at = automatic_point(&records, &observed, sample, SplitBy::Load);
    assert_eq!(at, Ok(u64::MAX / 1_000 * 333));
}

#[test]
fn leaders_spread_at_once_after_a_split_for_load() {
    let (mut records, mut observed, now) = spike(&[(0, 2), (4, 1), (8, 1)]);
    observed.leaders.insert(0, 3);
    observed.loads = (1..=3).map(|shard| ((shard, 1), 20_000)).collect();
    let (state, now_ms) = (v1::OperationState::Done.into(), 1_000_000);
    let done = v1::ClusterOperation { state, ended_ms: now_ms - 8_000, ..Default::default() };
    let kind = v1::OperationKind::Balance.into();
    records.operations.list.push(v1::ClusterOperation { kind, ..done.clone() });
    assert!(!schedule(&mut records, &observed, now, now_ms), "leaders have just moved");
    let split = Some(v1::ShardSplit { shard: 2, by: SplitBy::Load.into(), ..Default::default() });
    let kind = v1::OperationKind::Split.into();
    records.operations.list.push(v1::ClusterOperation { kind, split, ..done });
    observed.bytes.extend((1..=3).map(|shard| (shard, 1 << 30)));
    observed.split_at_ms.extend([(2, now_ms), (3, now_ms)]);
    assert!(balance_delay(&records, 0, &observed, now).is_some(), "moves wait for the cleanup");
    assert!(schedule(&mut records, &observed, now, now_ms));
    let transfers = operations::due_transfers(&records);
    assert_eq!(transfers.iter().map(|it| (it.from_node, it.to_node)).collect::<Vec<_>>(), [(1, 3)]);
}
