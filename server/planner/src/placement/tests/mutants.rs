//! Tests that the checker rejects mutated plans.

use std::collections::BTreeMap;

use coracle_proto::shard_map::ReplicaId;
use coracle_storage_env::fs::faulty::SeededRng;

use super::super::check::PlanError;
use super::super::model::{Goal, Move, PlacementPlan, PlanStep, Stall, Transfer, Voter};
use super::worlds::{seeds, world};
use super::*;

/// Corrupts a plan; returns false if not applicable. If its name starts with `step: `, the checker
/// must report an invalid step.
type Mutation = fn(&ClusterView, &mut PlacementPlan, &mut SeededRng) -> bool;

const MUTATIONS: [(&str, Mutation); 19] = [
    ("epoch", |_, plan, _| {
        plan.epoch.0 += 1;
        true
    }),
    ("bytes", |_, plan, _| {
        plan.bytes += 1;
        true
    }),
    ("bytes of a move", |_, plan, rng| {
        mutate_move(plan, rng, |change| change.to.is_some(), |change| change.bytes += 1)
    }),
    ("estimate", |_, plan, _| {
        plan.estimate = plan.estimate * 17 + std::time::Duration::from_secs(1);
        true
    }),
    ("spread", |_, plan, _| {
        plan.after.replicas += 1;
        true
    }),
    ("lower bound", |_, plan, _| {
        plan.lower_bound = plan.copies() + 1;
        true
    }),
    ("step left out", |_, plan, rng| {
        let has_steps = !plan.steps.is_empty();
        has_steps.then(|| plan.steps.remove(rng.below(plan.steps.len() as u64) as usize)).is_some()
    }),
    ("step twice", |_, plan, rng| {
        let has_steps = !plan.steps.is_empty();
        let at = rng.below(plan.steps.len().max(1) as u64) as usize;
        has_steps.then(|| plan.steps.insert(at, plan.steps[at].clone())).is_some()
    }),
    ("move to a current voter", |view, plan, rng| {
        let wanted = view.shards.clone();
        mutate_move(
            plan,
            rng,
            |change| change.to.is_some(),
            |change| {
                let shard = wanted.iter().find(|shard| shard.id == change.shard).unwrap();
                change.to = shard.voters.last().map(|voter| voter.node);
            },
        )
    }),
    ("step: move to an unknown node", |_, plan, rng| {
        mutate_move(plan, rng, |change| change.to.is_some(), |change| change.to = Some(NodeId(77)))
    }),
    ("step: move from another replica", |_, plan, rng| {
        mutate_move(
            plan,
            rng,
            |change| change.from.is_some(),
            |change| {
                change.from = change.from.map(|voter| Voter { replica: ReplicaId(9), ..voter });
            },
        )
    }),
    ("step: removal before addition", |view, plan, rng| {
        let full = |change: &Move| {
            let shard = view.shards.iter().find(|shard| shard.id == change.shard).unwrap();
            let pair = change.from.is_some() && change.to.is_some() && change.successor.is_none();
            pair && shard.voters.len() <= plan.placement[&change.shard].voters.len()
        };
        let candidates = plan.steps.iter().enumerate().filter_map(|(at, step)| match step {
            PlanStep::Move(change) if full(change) => Some((at, change.clone())),
            _ => None,
        });
        let candidates: Vec<(usize, Move)> = candidates.collect();
        if candidates.is_empty() {
            return false;
        }
        let (at, change) = candidates[rng.below(candidates.len() as u64) as usize].clone();
        plan.steps[at] = PlanStep::Move(Move { to: None, bytes: 0, ..change.clone() });
        plan.steps.insert(at + 1, PlanStep::Move(Move { from: None, ..change }));
        true
    }),
    ("step: transfer to an ineligible node", |view, plan, _| {
        let serves =
            |node: NodeId| view.node(node).is_some_and(|node| node.role == NodeRole::Serving);
        for step in &mut plan.steps {
            let PlanStep::Transfer(transfer) = step else { continue };
            let mut voters = plan.placement[&transfer.shard].voters.iter().copied();
            if let Some(to) = voters.find(|to| !serves(*to) && *to != transfer.from) {
                transfer.to = to;
                plan.placement.get_mut(&transfer.shard).unwrap().leader = Some(to);
                return true;
            }
        }
        false
    }),
    ("step: leader without successor", |_, plan, rng| {
        mutate_move(
            plan,
            rng,
            |change| change.successor.is_some(),
            |change| change.successor = None,
        )
    }),
    ("step: successor for a follower", |_, plan, rng| {
        let follower = |change: &Move| change.from.is_some() && change.successor.is_none();
        mutate_move(plan, rng, follower, |change| {
            change.successor = change.from.map(|voter| voter.node)
        })
    }),
    ("step: transfer to an unknown node", |_, plan, rng| {
        let at = rng.below(plan.steps.len().max(1) as u64) as usize;
        match plan.steps.get_mut(at) {
            Some(PlanStep::Transfer(transfer)) => transfer.to = NodeId(77),
            _ => return false,
        }
        true
    }),
    ("transfer and back", |_, plan, _| {
        let Some(PlanStep::Transfer(last)) = plan.steps.last().cloned() else { return false };
        plan.steps.push(PlanStep::Transfer(Transfer { from: last.to, to: last.from, ..last }));
        true
    }),
    ("wanted", |_, plan, _| {
        plan.placement.values_mut().next().is_some_and(|placed| placed.voters.pop().is_some())
    }),
    ("spurious stall", |_, plan, _| {
        plan.stalls.push(Stall::QuorumLost { shard: ShardId(77) });
        true
    }),
];

/// Mutates a random matching move.
fn mutate_move(
    plan: &mut PlacementPlan,
    rng: &mut SeededRng,
    filter: impl Fn(&Move) -> bool,
    mutate: impl Fn(&mut Move),
) -> bool {
    let moves = plan.steps.iter_mut().filter_map(|step| match step {
        PlanStep::Move(change) if filter(change) => Some(change),
        _ => None,
    });
    let mut moves: Vec<&mut Move> = moves.collect();
    if moves.is_empty() {
        return false;
    }
    let at = rng.below(moves.len() as u64) as usize;
    mutate(moves[at]);
    true
}

#[test]
fn every_mutation_of_every_plan_is_rejected() {
    let mut mutated: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in seeds(1_000) {
        let (view, settings) = world(seed);
        let planned = plan(&view, &settings);
        for (name, mutation) in MUTATIONS {
            let mut mutant = planned.clone();
            if mutation(&view, &mut mutant, &mut SeededRng::new(seed)) && mutant != planned {
                let checked = check(&view, &settings, &mutant);
                assert!(checked.is_err(), "seed {seed}: {name} is accepted");
                let step = matches!(checked, Err(PlanError::Step { .. }));
                assert!(step || !name.starts_with("step: "), "seed {seed}: {name}: {checked:?}");
                *mutated.entry(name).or_default() += 1;
            }
        }
    }
    for (name, _) in MUTATIONS {
        assert!(
            mutated.get(name).is_some_and(|count| *count > 20),
            "{name} was hardly tried: {mutated:?}"
        );
    }
}

/// Valid but suboptimal plans are rejected too.
#[test]
fn plans_that_could_be_better_are_rejected() {
    let mut rejected = BTreeMap::new();
    for seed in seeds(2_000) {
        let (mut view, settings) = world(seed);
        view.nodes.iter_mut().for_each(|node| node.disk = None);
        let settings = PlanSettings { goal: Goal::Balance, ..settings };
        let best = plan(&view, &settings);
        let mut rng = SeededRng::new(seed);
        // Move one more replica, then make the summary figures consistent.
        let mut wanted = best.placement.clone();
        let at = rng.below(wanted.len() as u64) as usize;
        let Some(placed) = wanted.values_mut().nth(at) else { continue };
        let serves = |node: &&NodeView| node.role == NodeRole::Serving;
        let serving: Vec<NodeId> = view.nodes.iter().filter(serves).map(|node| node.id).collect();
        let free: Vec<NodeId> =
            serving.iter().copied().filter(|node| !placed.voters.contains(node)).collect();
        let Some(from) = placed.voters.iter().position(|node| serving.contains(node)) else {
            continue;
        };
        if free.is_empty() {
            continue;
        }
        placed.voters[from] = free[rng.below(free.len() as u64) as usize];
        placed.voters.sort_unstable();
        let mut worse = plan_towards(&view, &wanted, &settings);
        worse.lower_bound = worse.lower_bound.min(best.lower_bound);
        worse.extra_copies = best.extra_copies.min(worse.copies() - worse.lower_bound);
        worse.stalls = best.stalls.clone();
        // The checker cannot judge copies made only for bytes or load.
        let parts = if worse.extra_copies > 0 { 4 } else { 5 };
        let after = |plan: &PlacementPlan| {
            super::exhaustive::score(&view, &settings, plan).map(|score| score[..parts].to_vec())
        };
        match check(&view, &settings, &worse) {
            Ok(()) => assert_eq!(after(&worse), after(&best), "seed {seed}: worse plan"),
            Err(PlanError::NotOptimal { .. }) => *rejected.entry("better").or_insert(0) += 1,
            Err(_) => *rejected.entry("otherwise").or_insert(0) += 1,
        }
    }
    assert!(rejected["better"] > 300, "{rejected:?}");
}
