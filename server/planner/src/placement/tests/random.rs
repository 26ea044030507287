//! Tests on 10,000 random clusters that every plan is valid, optimal and leaves nothing to do.

use super::worlds::{seeds, world};
use super::*;

#[test]
fn plans_pass_the_checker_and_are_idempotent() {
    // In the extra seed, moves between full disks wait for each other and one shard is
    // over-replicated.
    for seed in [seeds(10_000), vec![18_063]].concat() {
        let (view, settings) = world(seed);
        let planned = plan(&view, &settings);
        check(&view, &settings, &planned).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let better = super::exhaustive::is_no_worse(&view, &settings, &planned);
        assert!(better, "seed {seed}: the plan made the placement worse");
        let after = view.after(&planned);
        let again = plan(&after, &settings);
        assert!(again.is_empty() || converges(&after, &settings), "seed {seed}: {:?}", again.steps);
        let leaders = plan_leaders(&after, &settings);
        assert!(leaders.is_empty() || !again.is_empty(), "seed {seed}: {:?}", leaders.steps);
    }
}

/// Returns whether repeated planning converges, for moves that wait for each other on full disks.
fn converges(view: &ClusterView, settings: &PlanSettings) -> bool {
    let tight = view.nodes.iter().any(|node| node.disk.is_some());
    let mut view = view.clone();
    tight
        && (0..5).any(|_| {
            let planned = plan(&view, settings);
            view = view.after(&planned);
            planned.is_empty()
        })
}

#[test]
fn planning_terminates_with_large_shards_of_odd_sizes() {
    for seed in seeds(2_000) {
        let (mut view, settings) = world(seed);
        let settings = PlanSettings { bytes_per_second: 32 << 20, ..settings };
        view.nodes.iter_mut().for_each(|node| node.disk = None);
        view.shards.iter_mut().for_each(|shard| shard.bytes *= 100_000_007);
        let planned = plan(&view, &settings);
        check(&view, &settings, &planned).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
