//! Tests the requested shard count and the limit on shards.

use coracle_server_planner::decide::reshape_records::set_automatic;

use super::*;

fn undo(world: &mut World, id: u64) -> u64 {
    let request = v1::ControlOperationRequest { id, control: OperationControl::Undo.into() };
    crate::api::admin::control(&mut world.records, &request, world.now_ms).expect("allowed")
}

#[test]
fn only_operator_reshapes_change_the_requested_count() {
    let requested = |world: &World| world.records.operations.shards_requested;
    let mut world = world();
    world.records.operations.shards_requested = 2;
    let id = world.split();
    assert_eq!(requested(&world), 2, "not before it is done");
    world.run(id);
    assert_eq!(requested(&world), 3);
    let undo_id = undo(&mut world, id);
    world.run(undo_id);
    assert_eq!(requested(&world), 2);

    let spec = SplitSpec { shard: L, at: HALF / 2, automatic: true, ..SplitSpec::default() };
    let id = begin_split(&mut world.records, spec, world.now_ms).expect("no conflict");
    world.run(id);
    assert_eq!(requested(&world), 2, "an automatic split does not count");
    let undo_id = undo(&mut world, id);
    world.run(undo_id);
    assert_eq!(requested(&world), 2, "nor does undoing it");

    let merge = begin_merge(&mut world.records, (L, R), 0, world.now_ms);
    let merge = merge.expect("no conflict");
    set_automatic(&mut world.records, merge, true);
    world.run(merge);
    assert_eq!(requested(&world), 2, "an automatic merge does not count");
    world.records.operations.shards_requested = 0;
    let id = world.split();
    world.run(id);
    assert_eq!(requested(&world), 0, "the count stays unknown");
}

#[test]
fn an_operator_merge_lowers_the_count_only_to_the_shards_that_remain() {
    let mut world = world();
    let id = world.split();
    world.run(id);
    world.records.operations.shards_requested = 2;
    let undo_id = undo(&mut world, id);
    world.run(undo_id);
    assert_eq!(world.records.operations.shards_requested, 2);
    let merge = begin_merge(&mut world.records, (L, R), 0, world.now_ms).expect("no conflict");
    world.run(merge);
    assert_eq!(world.records.operations.shards_requested, 1);
}

#[test]
fn active_splits_count_against_the_shard_limit() {
    let mut world = world();
    let shards = &mut world.records.map.shards;
    let others = 100..100 + (coracle_proto::limits::SHARDS_MAX - shards.len()) as u64;
    shards.extend(others.map(|id| v1::Shard { id, ..Default::default() }));
    world.split();
    let spec = SplitSpec { shard: R, at: HALF + 1, ..SplitSpec::default() };
    let second = begin_split(&mut world.records, spec, world.now_ms);
    assert!(second.is_err_and(|why| why.contains("at most 4096 shards")));
}
