//! Makes a recovery's plan: finds the groups without a majority, and chooses a survivor for each.
//!
//! Arcs of different rings overlap, so a shard is compared only with the replicas of its ring.
//!
//! A surviving replica is always preferred to a backup, even if the backup is newer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_cli_base::failure::{Exit, Failure};
use coracle_proto::{layout, rings, v1};
use coracle_server_diagnosis::shards_with_verb;
use coracle_storage_env::Mutant;

use super::survey::Survey;
use super::{names, ring_flag};

/// A replica, and its node.
type Candidate<'a> = (u64, &'a v1::SurveyedReplica);

/// Returns the id of the ring that `--ring` names. Only a cluster with one ring needs no name.
pub(super) fn choose_ring(map: &v1::ShardMap, name: Option<&str>) -> Result<u64, Failure> {
    if name.is_none() && rings::has_several(map) {
        let all: Vec<&str> = rings::ids(map).map(|ring| rings::name(map, ring)).collect();
        let what = format!("the cluster has the rings {}: name the one to recover", all.join(", "));
        return Err(Failure::usage(what).next("add --ring NAME: see docs/disaster.md"));
    }
    rings::find(map, name.unwrap_or_default()).map_err(Failure::usage)
}

/// Returns the newest unfinished plan of any node, unless a further node is lost or the plan is
/// [outdated](is_outdated). Otherwise it makes one with this `id`, which has no survivors if the
/// meta group and every shard of `ring` keep their majority.
pub(super) fn choose(
    survey: &Survey,
    ring: u64,
    lost: &BTreeSet<u64>,
    id: u64,
) -> Result<v1::RecoveryPlan, Failure> {
    let reports = || survey.nodes.values().map(|node| &node.report);
    let unfinished = reports().filter_map(|report| report.unfinished.as_ref());
    let unfinished = unfinished.max_by_key(|plan| plan.generation);
    // The controller drops the lost nodes from a recorded map.
    let is_listed = |node: &u64| survey.map.nodes.iter().any(|it| it.id == *node);
    let listed: Vec<u64> = lost.iter().copied().filter(is_listed).collect();
    if let Some(plan) = unfinished {
        if plan.ring != ring || plan.lost.iter().any(|node| !lost.contains(node)) {
            let (named, flag) = (names(&plan.lost), ring_flag(&survey.map, plan.ring));
            let why = format!("the recovery from the loss of {named} is unfinished");
            return Err(refusal(&why)
                .next(format!("finish it first: coracle recover{flag} --lost {named}")));
        }
        if listed.iter().all(|node| plan.lost.contains(node)) && !is_outdated(survey, plan) {
            return Ok(plan.clone());
        }
    }
    check_lost(survey, ring, lost)?;
    let policies = reports().filter_map(|report| report.policy.as_ref());
    let survivors = survivors(survey, ring, unfinished)?;
    // Its recorded position would still claim the lost imports, and a promotion would trust that.
    if !survivors.is_empty() && survey.map.role() == v1::ClusterRole::Standby {
        return Err(refusal("this cluster is a standby, which could lack keys unnoticed").next(
            "wipe it and set it up again: see docs/standby.md; if the primary is lost too, restore \
             the backup into a new cluster: see docs/disaster.md",
        ));
    }
    let clock_of = |survivor: &v1::Survivor| {
        let mut replicas = reports().flat_map(|report| &report.replicas);
        replicas.find(|it| it.replica == survivor.replica).map_or(0, |replica| replica.clock)
    };
    // The clock of a group that the unfinished plan has formed lies above the lost writes.
    let earlier = unfinished.filter(|plan| plan.survivors.iter().any(|it| it.shard != 0));
    let clocks = survivors.iter().filter(|it| it.shard != 0).map(clock_of);
    let kept_upto = clocks.chain(earlier.map(|plan| plan.kept_upto)).min().unwrap_or(0);
    Ok(v1::RecoveryPlan {
        id,
        lost: listed,
        map: Some(survey.map.clone()),
        policy: policies.max_by_key(|policy| policy.revision).cloned(),
        time_ms: reports().map(|report| report.time_ms).max().unwrap_or(0),
        survivors,
        kept_upto,
        generation: unfinished.map_or(0, |plan| plan.generation + 1),
        ring,
    })
}

/// Fails if the plan lets a group begin empty. The meta group may, if all its nodes are lost and
/// the plan is not for `default`: `--empty` would also consent to empty shards.
pub(super) fn check_none_empty(plan: &v1::RecoveryPlan) -> Result<(), Failure> {
    let meta = plan.map.iter().flat_map(|map| &map.shards).filter(|it| it.id == 0);
    let is_meta_gone = plan.ring != rings::DEFAULT
        && meta.flat_map(|it| &it.replicas).all(|it| plan.lost.contains(&it.node));
    let empty =
        plan.survivors.iter().filter(|it| it.replica == 0 && !(it.shard == 0 && is_meta_gone));
    let mut without: Vec<u64> = empty.map(|it| it.shard).collect();
    without.dedup();
    if without.is_empty() {
        return Ok(());
    }
    let ids: Vec<String> = without.iter().map(u64::to_string).collect();
    let (have, ids) = (shards_with_verb(&without, "has", "have").to_lowercase(), ids.join(", "));
    Err(refusal(&format!("{have} no intact replica on the remaining nodes ({ids})")).next(
        "if a node is starting, repeat the command; otherwise bring a lost node back, or pass \
         --empty to go on without their keys, which a backup can bring back: see docs/disaster.md",
    ))
}

/// Returns whether two plans rebuild the same groups.
pub(super) fn is_same_loss(left: &v1::RecoveryPlan, right: &v1::RecoveryPlan) -> bool {
    let loss = |it: &v1::Survivor| (it.shard, it.start, it.replica == 0);
    left.survivors.iter().map(loss).eq(right.survivors.iter().map(loss))
}

/// Fails if a remaining node still gets messages from a node that is named as lost.
fn check_silent(survey: &Survey, lost: &BTreeSet<u64>) -> Result<(), Failure> {
    for (id, node) in &survey.nodes {
        if let Some(heard) = node.report.hears.iter().find(|heard| lost.contains(*heard)) {
            return Err(refusal(&format!("n{id} still hears n{heard}")).next(format!(
                "if n{heard} has just stopped, repeat the command in a few seconds; if it runs, \
                 leave it out of --lost"
            )));
        }
    }
    Ok(())
}

/// Fails if a node that is named as lost still sends messages, or if the list lacks a gone node that
/// still counts as a voter of `ring` or of the meta group.
fn check_lost(survey: &Survey, ring: u64, lost: &BTreeSet<u64>) -> Result<(), Failure> {
    check_silent(survey, lost)?;
    let shards = survey.map.shards.iter().filter(|it| it.id == 0 || it.ring == ring);
    let replicas = shards.flat_map(|shard| &shard.replicas);
    let voters = replicas.filter(|it| it.role() == v1::ReplicaRole::Voter).map(|it| it.node);
    let unnamed: BTreeSet<u64> =
        voters.filter(|node| !lost.contains(node) && !survey.nodes.contains_key(node)).collect();
    match unnamed.first() {
        None => Ok(()),
        Some(node) => Err(refusal(&format!("n{node} is gone, but still has voters"))
            .next(format!("pass --lost {}", names(lost.union(&unnamed))))),
    }
}

/// Takes the newest replica for each part of each shard without a majority, whether it votes or
/// not. Among equals it avoids one that differs, and then takes the layout's first region and the
/// node with the fewest survivors so far, because a survivor leads its group and sends all copies.
fn survivors(
    survey: &Survey,
    ring: u64,
    unfinished: Option<&v1::RecoveryPlan>,
) -> Result<Vec<v1::Survivor>, Failure> {
    let (map, all) = (&survey.map, candidates(survey));
    let unsettled: Vec<&v1::SurveyedReplica> =
        all.iter().map(|it| it.1).filter(|it| it.ring != ring && is_unsettled(map, it)).collect();
    let (mut survivors, mut counts) = (Vec::new(), BTreeMap::<u64, usize>::new());
    for shard in &map.shards {
        // A rebuilt meta group does not know a split or merge, and would never end it.
        let is_meta_lost = survivors.iter().any(|it: &v1::Survivor| it.shard == 0);
        let is_included = shard.id == 0
            || shard.ring == ring
            // That plan has stopped the old replicas, and this one would remove them.
            || unfinished.is_some_and(|plan| rebuilds_part_of(plan, shard))
            || (is_meta_lost && unsettled.iter().any(|it| overlaps(shard, it)));
        if !is_included {
            continue;
        }
        let newest = newest_of(shard, &all);
        // The meta group keeps its id, also if an unfinished plan has formed and not recorded it.
        let is_unrecorded = |it: &v1::SurveyedReplica| {
            let is_listed = shard.replicas.iter().any(|listed| listed.id == it.replica);
            unfinished.is_some() && it.voter_nodes.len() == 1 && !is_listed
        };
        let is_orphaned = |it| is_meta_lost && is_reshaping(shard, it);
        if newest.is_some_and(|it| it.keeps_majority && !is_unrecorded(it) && !is_orphaned(it)) {
            continue;
        }
        for (start, end) in parts(shard, &all) {
            let load = |node: u64| {
                // Without a node in its own regions, the meta group goes to the recovered ring's.
                let ranks = [shard.ring, ring].map(|ring| region_rank(map, ring, node));
                Reverse((ranks, counts.get(&node).copied(), node))
            };
            let best = holders(shard, (start, end), &all).into_iter().max_by_key(|(node, it)| {
                (it.last_term, it.last_index, !survey.differing.contains(&it.replica), load(*node))
            });
            let idlest = || {
                let allowed = survey.nodes.keys().filter(|node| may_begin_on(map, shard, **node));
                allowed.copied().max_by_key(|node| load(*node))
            };
            let node = best.map(|it| it.0).or_else(idlest);
            let node = node.ok_or_else(|| no_node(survey, shard.ring, is_meta_lost))?;
            let replica = best.map_or(0, |it| it.1.replica);
            *counts.entry(node).or_default() += 1;
            survivors.push(v1::Survivor { shard: shard.id, node, replica, start, end });
        }
    }
    Ok(survivors)
}

/// Names the other rings than `ring` in which a shard has no majority.
pub(super) fn rings_without_majority(survey: &Survey, ring: u64) -> Vec<String> {
    let (map, all) = (&survey.map, candidates(survey));
    let is_down = |shard| !newest_of(shard, &all).is_some_and(|it| it.keeps_majority);
    let down = rings::ids(map).filter(|it| *it != ring && rings::shards(map, *it).any(is_down));
    down.map(|it| rings::name(map, it).to_owned()).collect()
}

/// Lists the replicas that can survive. A leftover on a node outside its ring cannot.
fn candidates(survey: &Survey) -> Vec<Candidate<'_>> {
    let map = &survey.map;
    let inside: BTreeMap<u64, _> = rings::ids(map).map(|it| (it, rings::nodes(map, it))).collect();
    let mut all = Vec::new();
    for (id, node) in &survey.nodes {
        // A replica that is joining has no log yet, and so neither keys nor members.
        let replicas = node.report.replicas.iter().filter(|it| {
            !it.voter_nodes.is_empty()
                && (it.shard == 0 || inside.get(&it.ring).is_some_and(|nodes| nodes.contains(id)))
        });
        all.extend(replicas.map(|replica| (*id, replica)));
    }
    all
}

fn newest_of<'a>(shard: &v1::Shard, all: &[Candidate<'a>]) -> Option<&'a v1::SurveyedReplica> {
    let own = all.iter().map(|it| it.1).filter(|it| it.shard == shard.id);
    own.max_by_key(|it| (it.last_term, it.last_index))
}

fn region_of(map: &v1::ShardMap, node: u64) -> Option<&String> {
    map.nodes.iter().find(|it| it.id == node).map(|it| &it.region)
}

/// Returns the place of a node's region among those with voters of a ring. Other regions come last.
fn region_rank(map: &v1::ShardMap, ring: u64, node: u64) -> usize {
    let region = region_of(map, node);
    let regions = layout::of(map, ring).iter().filter(|it| it.voters > 0);
    regions.take_while(|it| Some(&it.region) != region).count()
}

/// Returns whether a group may begin empty on a node. The meta group holds no keys of any ring.
fn may_begin_on(map: &v1::ShardMap, shard: &v1::Shard, node: u64) -> bool {
    let region = region_of(map, node);
    shard.id == 0
        || !rings::has_several(map)
        || layout::of(map, shard.ring).iter().any(|it| Some(&it.region) == region)
}

/// Explains that no node can take a ring's empty shards.
fn no_node(survey: &Survey, ring: u64, is_meta_lost: bool) -> Failure {
    let map = &survey.map;
    let regions: Vec<&str> = layout::of(map, ring).iter().map(|it| it.region.as_str()).collect();
    let (name, regions) = (rings::name(map, ring), regions.join(", "));
    let has_node = |other: &u64| {
        let mut shards = rings::shards(map, *other);
        shards.any(|shard| survey.nodes.keys().any(|node| may_begin_on(map, shard, *node)))
    };
    let join = format!("start new nodes in {regions} with --join, and repeat the command");
    refusal(&format!("no remaining node is in a region of ring {name} ({regions})")).next(
        match rings::ids(map).find(has_node).filter(|_| is_meta_lost) {
            None => join,
            Some(other) => format!(
                "nodes cannot join without the meta group, so first run this command with{}; then \
                 {join}",
                ring_flag(map, other)
            ),
        },
    )
}

/// Returns whether a replica of a data shard is in a split or merge that the map does not record.
fn is_unsettled(map: &v1::ShardMap, replica: &v1::SurveyedReplica) -> bool {
    match map.shards.iter().find(|it| it.id == replica.shard) {
        Some(shard) => shard.id != 0 && is_reshaping(shard, replica),
        None => replica.shard >= map.new_shards_from,
    }
}

fn overlaps(shard: &v1::Shard, replica: &v1::SurveyedReplica) -> bool {
    replica.ring == shard.ring
        && replica.start <= shard.end.wrapping_sub(1)
        && shard.start <= replica.end.wrapping_sub(1)
}

/// Returns whether a plan rebuilds some of a shard's positions. The shard may be one of its results.
fn rebuilds_part_of(plan: &v1::RecoveryPlan, shard: &v1::Shard) -> bool {
    let Some(map) = &plan.map else { return false };
    plan.survivors.iter().any(|it| {
        it.shard != 0
            && it.start <= shard.end.wrapping_sub(1)
            && shard.start <= it.end.wrapping_sub(1)
            && rings::of_shard(map, it.shard) == shard.ring
    })
}

fn is_reshaping(shard: &v1::Shard, replica: &v1::SurveyedReplica) -> bool {
    replica.reshaping || (replica.epoch > shard.epoch && replica.end != shard.end)
}

/// Returns whether a data shard can commit without one of its remaining voters. Any of them may then
/// miss acknowledged writes, until all are stopped.
fn has_spare_voter(survey: &Survey, replica: &v1::SurveyedReplica) -> bool {
    let remaining = replica.voter_nodes.iter().filter(|node| survey.nodes.contains_key(*node));
    replica.shard != 0 && remaining.count() > replica.voter_nodes.len() / 2 + 1
}

/// Lists the nodes of the groups with a spare voter that a plan rebuilds. They must be shut out one
/// after the other.
///
/// A node describes its replicas just before it stops them, and may take writes in between. But a
/// write needs two voters, and the one that stops later has it by the time of its description.
pub(super) fn stopped_in_turn(survey: &Survey, plan: &v1::RecoveryPlan) -> BTreeSet<u64> {
    let shards = || plan.map.iter().flat_map(|map| &map.shards);
    let is_rebuilt = |replica: &v1::SurveyedReplica| {
        shards().any(|it| it.id != 0 && overlaps(it, replica) && rebuilds_part_of(plan, it))
    };
    let mut all = candidates(survey);
    all.retain(|(_, it)| has_spare_voter(survey, it) && is_rebuilt(it));
    all.into_iter().map(|(node, _)| node).collect()
}

/// Returns whether a plan has stopped a group with a spare voter, and another replica than its
/// survivor has turned out to be the newest. Stopped replicas do not change, so a plan that passes
/// once all are stopped passes for good.
fn is_outdated(survey: &Survey, plan: &v1::RecoveryPlan) -> bool {
    let mut stopped = candidates(survey);
    stopped.retain(|(_, it)| !it.keeps_majority);
    let is_behind = |survivor: &v1::Survivor| {
        let shard = plan.map.as_ref()?.shards.iter().find(|it| it.id == survivor.shard)?;
        let (_, own) = stopped.iter().find(|(_, it)| it.replica == survivor.replica)?;
        let is_newer = |(_, it): &Candidate| {
            it.shard != own.shard || (it.last_term, it.last_index) > (own.last_term, own.last_index)
        };
        let holders = holders(shard, (survivor.start, survivor.end), &stopped);
        Some(has_spare_voter(survey, own) && holders.iter().any(is_newer))
    };
    plan.survivors.iter().any(|survivor| is_behind(survivor) == Some(true))
}

/// Cuts a shard's arc wherever a replica's arc ends, or would after a split in its log. A cut that
/// was not needed only leaves two shards to merge.
fn parts(shard: &v1::Shard, all: &[Candidate]) -> Vec<(u64, u64)> {
    let mut starts = BTreeSet::from([shard.start]);
    for (_, replica) in all.iter().filter(|it| shard.id != 0 && it.1.ring == shard.ring) {
        let cuts = [replica.start, replica.end].into_iter().chain(replica.splits_at.clone());
        starts.extend(cuts.filter(|at| (shard.start..=shard.end.wrapping_sub(1)).contains(at)));
    }
    let ends = starts.iter().copied().skip(1).chain([shard.end]);
    starts.iter().copied().zip(ends).collect()
}

/// Returns the replicas of the newest shard that holds a part. The logs of two shards cannot be
/// compared, but a split, a merge and a recovery each raise the epoch.
fn holders<'a>(shard: &v1::Shard, part: (u64, u64), all: &[Candidate<'a>]) -> Vec<Candidate<'a>> {
    let mut holders = all.to_vec();
    holders.retain(|(node, it)| {
        // In a group that still serves, only a voter is sure to get the next writes.
        (!it.keeps_majority || it.voter_nodes.contains(node))
            && (it.shard == 0) == (shard.id == 0)
            && (it.ring == shard.ring || Mutant::RecoversAcrossRings.enabled())
            && it.start <= part.0
            && part.1.wrapping_sub(1) <= it.end.wrapping_sub(1)
    });
    let newest = holders.iter().map(|(_, it)| (it.epoch, it.shard)).max();
    holders.retain(|(_, it)| newest.is_some_and(|(_, shard)| shard == it.shard));
    holders
}

fn refusal(why: &str) -> Failure {
    Failure::new(Exit::Precondition, format!("nothing was done: {why}"))
}
