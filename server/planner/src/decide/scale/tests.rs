//! Tests the decisions about the size, in examples and in random histories.

use coracle_proto::peer::ScaleQuery;
use coracle_proto::reason::Reason;
use v1::NodeState::{self, Active, Decommissioned, Decommissioning};

use super::*;
use crate::decide::operations::hosts_replicas;
use crate::placement::model::Disk;
use crate::testing;

mod regions;

const MINUTE: u64 = 60;
const HOUR: u64 = 3_600;

/// Nodes in three zones and in the slots from 0 on. Each has a voter of one of three shards.
struct World {
    records: RecordSet,
    observed: ObservedState,
    has_job: bool,
    start: Instant,
    seconds: u64,
}

impl World {
    fn new(nodes: u64) -> World {
        let mut records = testing::records((0..3).map(testing::shard), nodes);
        for (shard, first) in records.map.shards.iter_mut().zip([0, 3, 6]) {
            shard.replicas.iter_mut().for_each(|it| it.node += first % nodes);
        }
        records.map.nodes.iter_mut().for_each(|node| node.zone = format!("z{}", node.id % 3));
        let (start, mut observed) = (Instant::now(), ObservedState::default());
        observed.bytes = (0..3).map(|shard| (shard, 200 << 30)).collect();
        observed.nodes = Some((Vec::new(), start));
        for node in 1..=nodes {
            observed.reported_at.insert(node, start);
            observed.scale.slots.insert(node, node as u32 - 1);
        }
        let mut world = World { records, observed, has_job: false, start, seconds: HOUR };
        world.set_load(100, 100);
        world
    }

    /// Sets every node's use of processors and disk, in thousandths.
    fn set_load(&mut self, cpu: u32, disk: u64) {
        for node in &self.records.map.nodes {
            self.observed.scale.cpu.insert(node.id, cpu);
            let disk = Disk { capacity: 1_000 << 30, used: disk << 30, reserve: 0 };
            self.observed.disks.insert(node.id, disk);
        }
    }

    fn with<T>(&mut self, act: impl FnOnce(&mut RecordSet, Inputs<'_>) -> T) -> T {
        let (now, now_ms) = (self.start + Duration::from_secs(self.seconds), self.seconds * 1_000);
        let inputs = Inputs { observed: &self.observed, has_job: self.has_job, now, now_ms };
        act(&mut self.records, inputs)
    }

    fn set(&mut self, min: u32, max: u32) -> Result<v1::SetScaleResponse, (Reason, String)> {
        let (request, before) =
            (v1::SetScaleRequest { min, max, ..Default::default() }, self.records.clone());
        let set = self.with(|records, inputs| set_size(records, &request, inputs));
        set.inspect_err(|_| self.records = before)
    }

    /// Decides now and after `seconds`. Returns the target and the wanted size.
    fn after(&mut self, seconds: u64) -> (u32, u32) {
        for pause in [0, seconds] {
            self.seconds += pause;
            self.observed.scale.watches = self.with(decide).1;
        }
        (self.status().target, self.status().wanted)
    }

    /// Returns the wanted number that a node passes on.
    fn signal(&mut self, node: u64, default_nodes: u32) -> Result<u32, String> {
        let query = ScaleQuery { node, default_nodes };
        self.with(|records, inputs| signal(records, query, inputs)).map(|it| it.wanted)
    }

    fn name(&mut self, node: u64, region: &str) {
        self.records.map.nodes[node as usize - 1].region = region.to_owned();
    }

    /// Starts a new node, and returns its id if it is admitted.
    fn join(&mut self, region: &str, slot: u32) -> Result<u64, String> {
        check_join(&self.records, region, Some(slot))?;
        let id = self.records.map.nodes.len() as u64 + 1;
        let (region, zone) = (region.to_owned(), format!("z{}", (slot + 1) % 3));
        let state = Active.into();
        self.records.map.nodes.push(v1::Node { id, region, zone, state, ..Default::default() });
        note_join(&mut self.records, id, Some(slot));
        self.observed.reported_at.insert(id, self.start);
        self.observed.scale.slots.insert(id, slot);
        Ok(id)
    }

    /// Loses a node, whose replicas the others take.
    fn lose(&mut self, node: u64) {
        self.observed.unreachable.insert(node, self.start);
        let replicas = self.records.map.shards.iter_mut().flat_map(|it| &mut it.replicas);
        replicas.filter(|it| it.node == node).for_each(|it| it.node = (node + 2) % 6 + 1);
    }

    fn status(&self) -> &v1::Scale {
        &self.observed.scale.watches.values().next().expect("a region").status
    }

    fn state(&self, node: usize) -> NodeState {
        self.records.map.nodes[node - 1].state()
    }

    /// Ends a node's decommission, if it has one.
    fn empty(&mut self, node: u64) {
        if self.state(node as usize) == Decommissioning {
            let replicas = self.records.map.shards.iter_mut().flat_map(|it| &mut it.replicas);
            replicas.filter(|it| it.node == node).for_each(|it| it.node = (node - 1) % 3 + 1);
            self.records.map.nodes[node as usize - 1].state = Decommissioned.into();
        }
    }
}

#[test]
fn load_without_one_node_decides_the_size() {
    for (cpu, disk, seconds, target) in [
        (660, 100, HOUR, 6),
        (680, 100, 4 * MINUTE, 6),
        (680, 100, 5 * MINUTE, 9),
        (100, 580, HOUR, 6),
        (100, 590, 5 * MINUTE, 9),
        (190, 100, 5 * HOUR, 6),
        (190, 100, 6 * HOUR, 3),
        (210, 100, 6 * HOUR, 6),
        (100, 310, 6 * HOUR, 6),
    ] {
        let mut world = World::new(6);
        world.set(3, 12).unwrap();
        world.set_load(cpu, disk);
        assert_eq!(world.after(seconds).0, target, "{cpu} and {disk} for {seconds} s");
    }
}

#[test]
fn automatic_shrinking_waits_for_other_work_and_a_new_controller() {
    let obstacles: [fn(&mut World); 5] = [
        |world| world.observed.scale.problem = Some("replicas_differ"),
        |world| world.has_job = true,
        |world| world.records.map.nodes[0].version = "9.0.0".to_owned(),
        |world| _ = world.observed.damaged.insert(11, world.start),
        |world| world.observed.scale.watches.clear(),
    ];
    for (at, obstacle) in obstacles.into_iter().enumerate() {
        let mut world = World::new(6);
        world.set(3, 12).unwrap();
        world.after(5 * HOUR);
        obstacle(&mut world);
        assert_eq!(world.after(HOUR), (6, 6), "obstacle {at}");
        assert!(!world.status().limit.is_empty() && !world.status().stalled);
    }
}

#[test]
fn calm_at_a_fixed_size_does_not_count_for_a_smaller_one() {
    let mut world = World::new(6);
    world.set(6, 6).unwrap();
    world.after(7 * HOUR);
    world.set(3, 12).unwrap();
    assert_eq!(world.after(5 * HOUR), (6, 6));
    assert_eq!(world.after(HOUR), (3, 6));
}

#[test]
fn nodes_are_emptied_first_and_return_after_a_pause() {
    let mut world = World::new(6);
    assert_eq!(world.set(3, 3).unwrap().leaving, [4, 5, 6]);
    (4..=5).for_each(|node| world.empty(node));
    assert_eq!(world.after(HOUR), (3, 6));
    world.empty(6);
    assert_eq!(world.after(1), (3, 3));
    world.set(6, 6).unwrap();
    assert_eq!((world.after(4 * MINUTE), world.state(4)), ((6, 3), Decommissioned));
    assert!(check_join(&world.records, "", Some(3)).is_err());
    assert!(check_return(&world.records, 4).is_err());
    world.observed.unreachable.insert(6, world.start);
    assert_eq!(world.after(MINUTE), (6, 6));
    assert_eq!([4, 5, 6].map(|node| world.state(node)), [Active, Active, Decommissioned]);
    assert_eq!(check_join(&world.records, "", Some(5)), Ok(()));
    world.after(10 * MINUTE);
    assert!(world.status().stalled && world.status().limit.starts_with("slot 5"));
}

#[test]
fn load_a_lost_node_or_an_operator_cancels_a_shrink() {
    let causes: [fn(&mut World); 3] = [
        |world| world.set_load(400, 100),
        |world| _ = world.observed.unreachable.insert(1, world.start),
        |world| world.records.map.nodes[4].state = Active.into(),
    ];
    for (at, cause) in causes.into_iter().enumerate() {
        let mut world = World::new(6);
        world.set(3, 12).unwrap();
        assert_eq!(world.after(6 * HOUR), (3, 6));
        cause(&mut world);
        assert_eq!((world.after(5 * MINUTE), world.state(6)), ((6, 6), Active), "cause {at}");
    }
}

#[test]
fn a_busy_cluster_at_its_maximum_is_stalled() {
    let mut world = World::new(6);
    world.set(3, 6).unwrap();
    world.set_load(900, 100);
    world.after(5 * MINUTE);
    assert_eq!(world.after(10 * MINUTE), (6, 6));
    assert!(world.status().stalled && world.status().limit.contains("--max"));
}

#[test]
fn the_nodes_that_serve_decide_on_growth_while_one_is_down() {
    let outages: [fn(&mut World); 3] = [
        |world| world.lose(6),
        |world| _ = world.observed.unreachable.insert(2, world.start),
        |world| {
            world.lose(1);
            world.records.map.nodes[0].state = NodeState::Gone.into();
        },
    ];
    for (at, outage) in outages.into_iter().enumerate() {
        let mut world = World::new(6);
        world.set(3, 12).unwrap();
        outage(&mut world);
        assert_eq!(world.after(7 * HOUR), (6, 6), "outage {at}");
        assert_eq!(world.status().limit.contains("empty data directory"), at == 2);
        // Six such nodes would not be busy.
        world.set_load(660, 100);
        assert_eq!(world.after(5 * MINUTE), (9, 9), "outage {at}");
        world.set_load(2_000, 100);
        for slot in 6..9 {
            assert_eq!(world.after(HOUR), (9, 9), "slot {slot} has not come");
            world.join("", slot).unwrap();
            world.set_load(2_000, 100);
        }
        assert_eq!(world.after(5 * MINUTE), (12, 12), "outage {at}");
    }
}

#[test]
fn a_gone_node_does_not_fill_its_slot_when_that_is_wanted_again() {
    let mut world = World::new(6);
    world.set(3, 3).unwrap();
    (4..=6).for_each(|node| world.empty(node));
    assert_eq!(world.after(1), (3, 3));
    for node in &mut world.records.map.nodes[3..] {
        node.set_state(NodeState::Gone);
    }
    world.set(3, 12).unwrap();
    world.set_load(2_000, 100);
    assert_eq!(world.after(HOUR), (6, 6));
    assert_eq!(world.after(HOUR), (6, 6), "no new node has come");
}

#[test]
fn a_new_controller_continues_the_five_busy_minutes() {
    let mut world = World::new(6);
    world.set(3, 12).unwrap();
    world.set_load(900, 100);
    world.after(4 * MINUTE);
    world.observed.scale.watches.clear();
    world.observed.scale.cpu.clear();
    assert_eq!(world.after(MINUTE), (6, 6), "no node has reported");
    world.set_load(900, 100);
    assert_eq!(world.after(0), (9, 9));
}

#[test]
fn without_a_size_only_a_default_gets_an_answer() {
    let mut world = World::new(6);
    assert!(world.signal(1, 0).unwrap_err().starts_with("no size is set"));
    assert_eq!([3, 9].map(|default| world.signal(1, default)), [Ok(6), Ok(9)]);
    world.name(6, "fra");
    assert!(world.signal(1, 3).unwrap_err().contains("5 slots may exclude n6"));
    assert_eq!(world.signal(6, 3), Ok(6));
    world.observed.scale.slots.remove(&2);
    assert!(world.signal(6, 3).unwrap_err().contains("may exclude n2"));
}

#[test]
fn unsafe_sizes_are_refused() {
    let refusal = |size: u32, change: fn(&mut World)| {
        let mut world = World::new(6);
        change(&mut world);
        world.set(size, size).unwrap_err().1
    };
    assert!(refusal(2, |_| ()).contains("zone z0"));
    let one_zone =
        |world: &mut World| world.records.map.nodes.iter_mut().for_each(|it| it.zone.clear());
    assert!(refusal(2, one_zone).contains("cannot take"));
    assert!(refusal(3, |world| world.set_load(100, 840)).contains("cannot take"));
    let with_readers = |world: &mut World| {
        let share = v1::RegionReplicas { region: String::new(), voters: 3, read_replicas: 1 };
        coracle_proto::layout::set(&mut world.records.map, 0, vec![share]);
    };
    assert!(refusal(3, with_readers).contains("needs 4 nodes"));
    assert!(refusal(9, |world| world.observed.scale.slots.clear()).contains("node.slot"));
    assert!(refusal(9, |world| _ = world.observed.scale.slots.insert(6, 0)).contains("shares"));
}

#[test]
fn each_region_has_its_own_slots() {
    let mut world = World::new(6);
    for node in &mut world.records.map.nodes {
        node.region = if node.id <= 3 { "a" } else { "b" }.to_owned();
        world.observed.scale.slots.insert(node.id, (node.id as u32 - 1) % 3);
    }
    assert_eq!(world.set(6, 6).unwrap_err().0, Reason::InvalidArgument);
    let request = v1::SetScaleRequest { region: "b".into(), min: 6, max: 6, validate_only: false };
    world.with(|records, inputs| set_size(records, &request, inputs)).unwrap();
    assert_eq!((world.after(1), world.status().serving), ((6, 6), 3));
    assert!(check_join(&world.records, "b", Some(6)).is_err());
    assert_eq!(check_join(&world.records, "a", Some(6)), Ok(()));
}

#[test]
fn wanted_never_excludes_a_replica_or_rises_early() {
    let mut falls = 0;
    for seed in 0..40_u64 {
        let (mut world, mut state, mut last) = (World::new(9), seed, (9, 0));
        let mut draw = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % below
        };
        world.set(3, 9).unwrap();
        for _ in 0..60 {
            let (node, size) = (1 + draw(9), 3 + draw(7) as u32);
            match draw(8) {
                0 => drop(world.set(size, size)),
                1 => drop(world.set(3, size)),
                2 => world.set_load(draw(900) as u32, 100),
                3 => world.observed.scale.watches.clear(),
                4 => world.observed.unreachable = [(node, world.start)].into(),
                5 => world.observed.unreachable.clear(),
                _ => (node..=9).for_each(|node| world.empty(node)),
            }
            let (_, wanted) = world.after(0);
            for node in u64::from(wanted) + 1..=9 {
                assert!(!hosts_replicas(&world.records.map, node), "seed {seed}: n{node}");
            }
            let is_early = wanted > last.0 && world.seconds < last.1 + 5 * MINUTE;
            assert!(!is_early, "seed {seed}: {wanted} after {last:?}");
            falls += u32::from(wanted < last.0);
            last = (wanted, if wanted < last.0 { world.seconds } else { last.1 });
            world.seconds += [1, MINUTE, 7 * HOUR][draw(3) as usize];
        }
    }
    assert!(falls >= 10, "only {falls} histories shrank");
}
