//! Tests that a size keeps its nodes while their regions are named and renamed.

use coracle_storage_env::fs::faulty::SeededRng;

use super::*;

impl World {
    /// Returns a world with six nodes in `a` and five in `b`, which has the nodes from 7 on.
    fn with_two_regions() -> World {
        let mut world = World::new(6);
        (1..=6).for_each(|node| world.name(node, "a"));
        (0..5).for_each(|slot| _ = world.join("b", slot).unwrap());
        world
    }

    fn resize(&mut self, region: &str, size: u32) -> Result<(), String> {
        let (region, before) = (region.to_owned(), self.records.clone());
        let request = v1::SetScaleRequest { region, min: size, max: size, validate_only: false };
        let set = self.with(|records, inputs| set_size(records, &request, inputs));
        set.map(drop).map_err(|(_, why)| why).inspect_err(|_| self.records = before)
    }

    fn decide(&mut self) {
        self.observed.scale.watches = self.with(decide).1;
    }

    fn names(&self) -> Vec<&str> {
        self.records.operations.scales.iter().map(|it| it.region.as_str()).collect()
    }
}

#[test]
fn a_size_follows_its_nodes_through_a_rollout() {
    let mut world = World::new(6);
    world.set(3, 3).unwrap();
    for (old, new) in [("", "fra"), ("fra", "ams"), ("ams", "fra")] {
        for node in (1..=6).rev() {
            assert_eq!(world.names(), [old]);
            world.name(node, new);
            assert_eq!(world.after(1), (3, 6));
            assert_eq!([1, 6].map(|node| world.signal(node, 0)), [Ok(6), Ok(6)]);
            assert!(check_join(&world.records, new, Some(3)).is_err());
        }
    }
    (4..=6).for_each(|node| world.empty(node));
    assert_eq!(world.after(1), (3, 3));
    // The removed nodes keep the old name.
    (1..=3).for_each(|node| world.name(node, "lon"));
    assert_eq!((world.after(HOUR), world.names()), ((3, 3), vec!["lon"]));
    assert!(check_return(&world.records, 4).is_err());
    world.set(6, 6).unwrap();
    assert_eq!((world.after(1), world.state(6)), ((6, 6), Active));
}

#[test]
fn a_first_size_waits_for_the_end_of_a_rollout() {
    let mut world = World::new(6);
    world.name(6, "fra");
    for region in ["", "fra"] {
        assert!(world.resize(region, 6).unwrap_err().contains("one region"), "{region}");
    }
}

#[test]
fn a_new_node_with_a_new_name_holds_the_size_until_it_counts() {
    let mut world = World::new(6);
    world.set(7, 7).unwrap();
    assert!(world.join("fra", 7).unwrap_err().contains("in a slot below 7"));
    let new = world.join("fra", 6).unwrap();
    assert!(world.set(6, 6).is_err() && world.signal(new, 3).is_err());
    assert_eq!(world.signal(1, 0), Ok(7));
    world.observed.scale.slots.insert(new, 7);
    assert!(world.signal(1, 0).unwrap_err().contains("in slot 7"));
    world.observed.scale.slots.insert(new, 6);
    world.name(6, "fra");
    world.decide();
    assert_eq!([1, new].map(|node| world.signal(node, 0)), [Ok(7), Ok(7)]);
    assert_eq!(world.set(6, 6).unwrap().leaving, [new]);
}

#[test]
fn a_region_without_a_size_holds_back_no_other() {
    let mut world = World::with_two_regions();
    world.resize("a", 7).unwrap();
    let new = world.join("a", 6).unwrap();
    assert_eq!([new, 7].map(|node| world.signal(node, 3)), [Ok(7), Ok(5)]);
    let share = |it: &str| v1::RegionReplicas { region: it.into(), voters: 1, read_replicas: 0 };
    coracle_proto::layout::set(&mut world.records.map, 0, vec![share("a"), share("b")]);
    world.records.map.nodes[6].state = Decommissioning.into();
    world.observed.unreachable.extend((7..=11).map(|node| (node, world.start)));
    (7..=11).for_each(|node| _ = world.observed.scale.slots.remove(&node));
    assert_eq!(world.signal(1, 0), Ok(7), "b is down");
    coracle_proto::layout::set(&mut world.records.map, 0, vec![share("a"), share("c")]);
    world.resize("a", 9).unwrap();
    assert_eq!(world.signal(1, 0), Ok(9), "b is replaced");
}

#[test]
fn a_node_counts_once_it_fills_a_wanted_slot_and_delays_no_growth_before() {
    let mut world = World::with_two_regions();
    world.resize("a", 7).unwrap();
    let new = world.join("b", 6).unwrap();
    world.name(new, "a");
    world.observed.scale.slots.remove(&new);
    world.resize("a", 8).unwrap();
    assert_eq!(world.signal(1, 0), Ok(8));
    assert!(world.resize("a", 7).unwrap_err().contains("node.slot"));
    world.observed.scale.slots.insert(new, 6);
    world.decide();
    assert_eq!(world.signal(new, 0), Ok(8));
    world.resize("a", 7).unwrap();
}

#[test]
fn two_sizes_swap_their_names() {
    let mut world = World::with_two_regions();
    world.resize("a", 6).unwrap();
    world.resize("b", 5).unwrap();
    for node in 1..=11 {
        assert_eq!(world.names(), ["a", "b"]);
        world.name(node, if node <= 6 { "b" } else { "a" });
        world.decide();
        assert_eq!([1, 11].map(|node| world.signal(node, 0)), [Ok(6), Ok(5)]);
    }
    assert_eq!(world.names(), ["b", "a"]);
}

/// Two autoscalers' nodes take any names, even each other's. Only a new node avoids those of the
/// others, until it counts. A node may hold replicas until it is decommissioned.
#[test]
fn no_answer_excludes_a_node_of_the_same_autoscaler() {
    let (mut answers, mut falls, mut joins) = (0, 0, 0);
    for seed in 0..120 {
        let (mut world, mut rng) = (World::with_two_regions(), SeededRng::new(seed));
        let mut groups: [Vec<u64>; 2] = [(1..=6).collect(), (7..=11).collect()];
        for (region, size) in [("a", 6), ("b", 5)].into_iter().take(seed as usize % 3) {
            world.resize(region, size).unwrap();
        }
        for _ in 0..40 {
            let own = rng.below(2) as usize;
            let node = groups[own][rng.below(groups[own].len() as u64) as usize];
            let region = world.records.map.nodes[node as usize - 1].region.clone();
            let size = membership::size_of(&world.records, node).map(|it| it.region.clone());
            let private = ["c", "d"][own];
            match (rng.below(8), size) {
                (0, size) if size.is_some() || node <= 11 => {
                    world.name(node, ["a", "b"][rng.below(2) as usize]);
                }
                (1, _) => world.name(node, private),
                (2, _) => groups[own].iter().for_each(|node| world.name(*node, private)),
                (3 | 4, Some(size)) => _ = world.resize(&size, 3 + rng.below(6) as u32),
                (5, _) => {
                    let name = if region == private { private } else { ["e", "f"][own] };
                    let new = world.join(name, groups[own].len() as u32);
                    joins += u32::from(new.is_ok());
                    groups[own].extend(new);
                }
                _ => groups[own].iter().for_each(|node| world.empty(*node)),
            }
            if rng.below(4) > 0 {
                world.decide();
            }
            for (group, asking) in groups.iter().flat_map(|it| it.iter().map(move |id| (it, id))) {
                let Ok(wanted) = world.signal(*asking, 3) else { continue };
                for node in group.iter().skip(wanted as usize) {
                    let state = world.state(*node as usize);
                    assert_eq!(state, Decommissioned, "seed {seed}: n{asking} excludes n{node}");
                }
                answers += 1;
                falls += u32::from((wanted as usize) < group.len());
            }
            world.seconds += 5 * MINUTE;
        }
    }
    assert!(answers > 10_000 && falls > 100 && joins > 100, "{answers}, {falls} and {joins}");
}
