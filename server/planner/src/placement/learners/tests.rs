//! Tests read replica plans against invariants and exhaustive search.

use coracle_storage_env::fs::faulty::SeededRng;

use super::*;

fn nodes_in(zones: &[&str]) -> Vec<LearnerNode> {
    let host = |(n, zone): (usize, &&str)| LearnerNode {
        node: NodeId(n as u64 + 1),
        zone: (*zone).to_owned(),
        accepts: true,
    };
    zones.iter().enumerate().map(host).collect()
}

fn learner_shard(shard: u64, voters: &[u64], learners: &[(u64, u64)]) -> LearnerShard {
    LearnerShard {
        shard: ShardId(shard),
        voters: voters.iter().copied().map(NodeId).collect(),
        learners: learners.iter().map(|(id, node)| (ReplicaId(*id), NodeId(*node))).collect(),
        avoided: Vec::new(),
        departing: Vec::new(),
    }
}

fn rule(zone: &str, learners: u32) -> ReadReplicas {
    ReadReplicas { zone: zone.to_owned(), learners }
}

#[test]
fn learner_is_placed_on_a_free_node_of_its_zone() {
    let nodes = nodes_in(&["a", "b", "c", "a", "b"]);
    let shards = [learner_shard(1, &[1, 2, 3], &[]), learner_shard(2, &[4, 5, 3], &[])];
    let plan = plan(&nodes, &shards, &[rule("a", 1)]);
    assert_eq!(plan.add, [(ShardId(1), NodeId(4)), (ShardId(2), NodeId(1))]);
    assert_eq!((plan.remove.len(), plan.shortfalls.len()), (0, 0));
}

#[test]
fn avoided_node_keeps_learners_but_gets_none() {
    let nodes = nodes_in(&["a", "b", "c", "d", "d"]);
    let avoided = |learners: &[(u64, u64)]| LearnerShard {
        avoided: vec![NodeId(4)],
        ..learner_shard(1, &[1, 2, 3], learners)
    };
    let shards = [avoided(&[]), learner_shard(2, &[1, 2, 3], &[(9, 5)])];
    assert_eq!(plan(&nodes, &shards, &[rule("d", 1)]).add, [(ShardId(1), NodeId(5))]);
    assert_eq!(plan(&nodes, &shards, &[rule("d", 2)]).shortfalls[0].shards, 1);
    assert_eq!(plan(&nodes, &[avoided(&[(9, 4)])], &[rule("d", 1)]), LearnerPlan::default());
}

#[test]
fn departing_learner_stays_until_replaced() {
    let mut nodes = nodes_in(&["a", "b", "c", "d", "d"]);
    nodes[3].accepts = false;
    let departing = |learners: &[(u64, u64)]| LearnerShard {
        departing: vec![ReplicaId(8)],
        ..learner_shard(1, &[1, 2, 3], learners)
    };
    let rules = [rule("d", 1)];
    let started = plan(&nodes, &[departing(&[(8, 4)])], &rules);
    assert_eq!((started.add, started.remove), (vec![(ShardId(1), NodeId(5))], vec![]));
    let ended = plan(&nodes, &[departing(&[(8, 4), (9, 5)])], &rules);
    assert_eq!((ended.add, ended.remove), (vec![], vec![(ShardId(1), ReplicaId(8), NodeId(4))]));
    // One of two departing learners has a replacement, which must be kept.
    let both = LearnerShard {
        departing: vec![ReplicaId(7), ReplicaId(8)],
        ..learner_shard(1, &[1, 2], &[(7, 3), (8, 4), (9, 5)])
    };
    assert_eq!(plan(&nodes, &[both], &[rule("", 2)]).remove, []);
    // With no other node in the zone, the departing learner still satisfies the setting.
    nodes.pop();
    assert_eq!(plan(&nodes, &[departing(&[(8, 4)])], &rules), LearnerPlan::default());
}

#[test]
fn only_unneeded_learners_are_removed() {
    let nodes = nodes_in(&["a", "b", "c", "a", "b"]);
    let shards = [learner_shard(1, &[1, 2, 3], &[(8, 4), (9, 5)])];
    let kept = plan(&nodes, &shards, &[rule("a", 1), rule("b", 1)]);
    assert_eq!(kept, LearnerPlan::default());
    let fewer = plan(&nodes, &shards, &[rule("b", 1)]);
    assert_eq!(fewer.remove, [(ShardId(1), ReplicaId(8), NodeId(4))]);
    let none = plan(&nodes, &shards, &[rule("b", 0)]);
    assert_eq!(none.remove.len(), 2);
    // Both satisfy an any-zone setting without moving.
    assert_eq!(plan(&nodes, &shards, &[rule("", 2)]), LearnerPlan::default());
}

#[test]
fn too_few_nodes_are_reported() {
    let nodes = nodes_in(&["a", "b", "c"]);
    let shards = [learner_shard(1, &[1, 2, 3], &[]), learner_shard(2, &[1, 2, 3], &[])];
    let plan = plan(&nodes, &shards, &[rule("c", 1), rule("x", 2)]);
    assert!(plan.add.is_empty());
    let messages: Vec<String> = plan.shortfalls.iter().map(ToString::to_string).collect();
    assert_eq!(
        messages,
        [
            "zone c: 2 shards get fewer read replicas than the 1 requested: the nodes there hold the shard already, or do not answer. Add nodes",
            "zone x: 2 shards get fewer read replicas than the 2 requested: no node is there",
        ]
    );
}

#[test]
fn closed_node_keeps_its_learners() {
    let mut nodes = nodes_in(&["a", "a", "a", "a"]);
    nodes[3].accepts = false;
    let shards = [learner_shard(1, &[1, 2], &[(9, 4)]), learner_shard(2, &[1, 2, 3], &[])];
    let plan = plan(&nodes, &shards, &[rule("a", 1)]);
    assert_eq!((plan.add, plan.remove), (vec![], vec![]));
    assert_eq!(plan.shortfalls[0].shards, 1);
}

struct World {
    nodes: Vec<LearnerNode>,
    shards: Vec<LearnerShard>,
    rules: Vec<ReadReplicas>,
}

fn world(rng: &mut SeededRng, nodes_max: u64, shards_max: u64) -> World {
    let zones = ["a", "b", "c"];
    let count = 1 + rng.below(nodes_max);
    let nodes = (1..=count).map(|node| LearnerNode {
        node: NodeId(node),
        zone: zones[rng.below(3) as usize].to_owned(),
        accepts: !rng.one_in(5),
    });
    let nodes: Vec<LearnerNode> = nodes.collect();
    let mut next = 100;
    let shards = (1..=1 + rng.below(shards_max)).map(|shard| {
        let mut free: Vec<u64> = (1..=count).collect();
        let mut draw = |rng: &mut SeededRng, most: u64| -> Vec<u64> {
            let take = rng.below(most + 1).min(free.len() as u64);
            (0..take).map(|_| free.remove(rng.below(free.len() as u64) as usize)).collect()
        };
        let (voters, on) = (draw(rng, 3), draw(rng, 2));
        let learners: Vec<(u64, u64)> = on
            .into_iter()
            .map(|node| {
                next += 1;
                (next, node)
            })
            .collect();
        learner_shard(shard, &voters, &learners)
    });
    let shards = shards.collect();
    let mut rules = vec![rule("a", rng.below(3) as u32), rule("c", rng.below(2) as u32)];
    rules.push(rule("", rng.below(2) as u32));
    World { nodes, shards, rules }
}

/// Returns the shards after a plan is executed.
fn executed(world: &World, plan: &LearnerPlan) -> Vec<LearnerShard> {
    let mut shards = world.shards.clone();
    for (at, shard) in shards.iter_mut().enumerate() {
        shard
            .learners
            .retain(|(replica, node)| !plan.remove.contains(&(shard.shard, *replica, *node)));
        let add = plan.add.iter().filter(|(id, _)| *id == shard.shard).zip(1..);
        let add = add.map(|((_, node), n)| (ReplicaId(10_000 + 10 * at as u64 + n), *node));
        shard.learners.extend(add.collect::<Vec<_>>());
    }
    shards
}

fn loads(world: &World, shards: &[LearnerShard]) -> Vec<u64> {
    let on = |node: NodeId| {
        shards.iter().flat_map(|shard| &shard.learners).filter(|(_, on)| *on == node).count()
    };
    world.nodes.iter().map(|host| on(host.node) as u64).collect()
}

#[test]
fn plans_are_valid_and_idempotent() {
    for seed in 0..10_000 {
        let world = world(&mut SeededRng::new(seed), 9, 12);
        let planned = plan(&world.nodes, &world.shards, &world.rules);
        let after = executed(&world, &planned);
        let zone =
            |node: NodeId| world.nodes.iter().find(|host| host.node == node).map(|host| &host.zone);
        for shard in &after {
            let nodes = shard.voters.iter().chain(shard.learners.iter().map(|(_, node)| node));
            let nodes: Vec<NodeId> = nodes.copied().collect();
            let distinct: BTreeSet<NodeId> = nodes.iter().copied().collect();
            assert_eq!(nodes.len(), distinct.len(), "seed {seed}: two replicas on a node");
            let mut surplus = 0;
            for rule in world.rules.iter().filter(|rule| !rule.zone.is_empty()) {
                let in_zone = shard.learners.iter().filter(|(_, on)| zone(*on) == Some(&rule.zone));
                let in_zone = in_zone.count() as u32;
                let short = planned.shortfalls.iter().any(|short| short.rule == *rule);
                assert!(in_zone >= rule.learners || short, "seed {seed}: {rule:?}, {shard:?}");
                surplus += in_zone.saturating_sub(rule.learners);
            }
            let any = world.rules.iter().find(|rule| rule.zone.is_empty()).expect("any-zone rule");
            let elsewhere = shard
                .learners
                .iter()
                .filter(|(_, on)| !world.rules.iter().any(|rule| zone(*on) == Some(&rule.zone)));
            surplus += elsewhere.count() as u32;
            assert!(
                surplus <= any.learners,
                "seed {seed}: more learners than requested: {shard:?}"
            );
        }
        for (shard, node) in &planned.add {
            let host = world.nodes.iter().find(|host| host.node == *node);
            assert!(host.is_some_and(|host| host.accepts), "seed {seed}: {shard} on {node}");
        }
        let again = plan(&world.nodes, &after, &world.rules);
        assert_eq!((again.add, again.remove), (vec![], vec![]), "seed {seed}");
    }
}

/// Returns the minimum sum of squared loads over all placements of the new learners.
fn min_cost(world: &World, planned: &LearnerPlan, at: usize, shards: &mut [LearnerShard]) -> u64 {
    let Some((id, _)) = planned.add.get(at) else {
        return loads(world, shards).iter().map(|load| load * load).sum();
    };
    let index = shards.iter().position(|shard| shard.shard == *id).expect("shard exists");
    let mut best = u64::MAX;
    for host in world.nodes.iter().filter(|host| host.accepts && host.zone == "a") {
        let shard = &shards[index];
        let occupied = shard.voters.contains(&host.node)
            || shard.learners.iter().any(|(_, on)| *on == host.node);
        if !occupied {
            shards[index].learners.push((ReplicaId(9_999), host.node));
            best = best.min(min_cost(world, planned, at + 1, shards));
            shards[index].learners.pop();
        }
    }
    best
}

#[test]
fn new_learners_are_as_even_as_exhaustive_search_makes_them() {
    for seed in 0..2_000 {
        let mut world = world(&mut SeededRng::new(seed), 5, 5);
        world.rules = vec![rule("a", 1)];
        let planned = plan(&world.nodes, &world.shards, &world.rules);
        let after = executed(&world, &planned);
        let even: u64 = loads(&world, &after).iter().map(|load| load * load).sum();
        let nothing_new = LearnerPlan { add: Vec::new(), ..planned.clone() };
        let mut kept = executed(&world, &nothing_new);
        assert_eq!(
            even,
            min_cost(&world, &planned, 0, &mut kept),
            "seed {seed}: {:?}",
            planned.add
        );
    }
}
