//! Tests the requested shard count and the limit on shards.

use super::*;

fn undo(world: &mut World, id: u64) -> u64 {
    let request = v1::ControlOperationRequest { id, control: OperationControl::Undo.into() };
    crate::cluster::elastic::control(&mut world.snapshot, &request, world.now_ms).expect("allowed")
}

#[test]
fn what_operators_split_and_merge_is_asked_for_and_what_happens_by_itself_is_not() {
    let asked = |world: &World| world.snapshot.operations.shards_asked;
    let mut world = world();
    world.snapshot.operations.shards_asked = 2;
    let id = world.split();
    assert_eq!(asked(&world), 2, "not before it is done");
    world.run(id);
    assert_eq!(asked(&world), 3);
    let back = undo(&mut world, id);
    world.run(back);
    assert_eq!(asked(&world), 2);

    let work = SplitWork { shard: L, at: HALF / 2, automatic: true, ..SplitWork::default() };
    let id = begin_split(&mut world.snapshot, work, world.now_ms).expect("no conflict");
    world.run(id);
    assert_eq!(asked(&world), 2, "an automatic split does not count");
    let back = undo(&mut world, id);
    world.run(back);
    assert_eq!(asked(&world), 2, "nor does undoing it");

    let merge = begin_merge(&mut world.snapshot, (L, R), 0, world.now_ms);
    let merge = merge.expect("no conflict");
    by_itself(&mut world.snapshot, merge, true);
    world.run(merge);
    assert_eq!(asked(&world), 2, "an automatic merge does not count");
    world.snapshot.operations.shards_asked = 0;
    let id = world.split();
    world.run(id);
    assert_eq!(asked(&world), 0, "the count stays unknown");
}

#[test]
fn splits_that_are_under_way_count_as_shards_of_a_map_that_takes_no_more() {
    let mut world = world();
    let shards = &mut world.snapshot.map.shards;
    let others = 100..100 + (coracle_proto::limits::SHARDS_MAX - shards.len()) as u64;
    shards.extend(others.map(|id| v1::Shard { id, ..Default::default() }));
    world.split();
    let work = SplitWork { shard: R, at: HALF + 1, ..SplitWork::default() };
    let second = begin_split(&mut world.snapshot, work, world.now_ms);
    assert!(second.is_err_and(|why| why.contains("at most 4096 shards")));
}
