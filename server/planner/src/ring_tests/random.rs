//! Checks every move of the plans for random rings, which share nodes and change their layouts.

use coracle_storage_env::fs::faulty::SeededRng;

use super::*;
use crate::decide::planning::{settings, view};
use crate::decide::ring::create;
use crate::placement::check::check;

const REGIONS: [&str; 4] = ["fra", "iad", "sfo", "syd"];

fn random_options(rng: &mut SeededRng) -> v1::LayoutOptions {
    let (first, count) = (rng.below(4) as usize, if rng.one_in(2) { 1 } else { 3 });
    let regions = REGIONS.iter().cycle().skip(first).take(count).map(ToString::to_string).collect();
    let voters = if count == 3 && rng.one_in(2) { 5 } else { 3 };
    v1::LayoutOptions { regions, voters, ..Default::default() }
}

#[test]
fn every_move_of_a_random_ring_stays_within_its_layout() {
    let mut moves = 0;
    for seed in 0..100 {
        let (mut rng, (mut records, _, now)) = (SeededRng::new(seed), world());
        let mut observed = ObservedState::default();
        for id in 9..=16 {
            let (region, zone) = (REGIONS[(id as usize - 1) / 4].to_owned(), format!("z{id}"));
            records.map.nodes.push(v1::Node { id, region, zone, ..records.map.nodes[0].clone() });
        }
        for name in 0..1 + rng.below(3) {
            let (layout, shards) = (Some(random_options(&mut rng)), rng.below(6) as u32);
            let request = v1::SetRingRequest {
                ring: format!("r{name}"),
                layout,
                shards,
                ..Default::default()
            };
            create(&mut records, &observed, &request).unwrap();
        }
        records.begin_epoch().unwrap();
        assert!(
            records.map.shards.iter().all(|it| layout::is_met(&records.map, it)),
            "seed {seed}"
        );
        records.map.shards.iter_mut().for_each(|shard| shard.forming = false);
        observed.leaders =
            records.map.shards.iter().map(|it| (it.id, it.replicas[0].node)).collect();
        records.map.nodes[rng.below(16) as usize].state = NodeState::Gone.into();
        for ring in Vec::from_iter(rings::ids(&records.map)) {
            if rng.one_in(3) {
                layout::set(
                    &mut records.map,
                    ring,
                    layout::resolve(&[], &random_options(&mut rng)).unwrap(),
                );
            }
            let goal = if rng.one_in(2) { Goal::Repair } else { Goal::Balance };
            let (plan, map) = (make_plan(&records, ring, &observed, goal, now), &records.map);
            let view = view(&records, ring, &observed, now, false);
            let checked = check(&view, &settings(&records, ring, &observed, goal), &plan);
            assert_eq!(checked, Ok(()), "seed {seed}, ring {ring}");
            for step in moves_of(&plan) {
                let region = layout::region_of(map, step.to_node);
                let is_inside = layout::of(map, ring).iter().any(|it| it.region == region);
                assert!(step.to_node == 0 || is_inside, "seed {seed}: {step:?}");
                assert_eq!(rings::of_shard(map, step.shard), ring, "seed {seed}");
                moves += 1;
            }
        }
    }
    assert!(moves > 500, "only {moves} moves were checked");
}
