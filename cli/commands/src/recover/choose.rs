//! Makes a recovery's plan: finds the groups without a majority, and chooses a survivor for each.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::v1;
use coracle_server_diagnosis::shards_with_verb;

use super::names;
use super::survey::Survey;
use crate::failure::{Exit, Failure};

/// Returns the unfinished plan of any node, or else a new one with this `id`. The plan has no
/// survivors if every group keeps its majority.
pub(super) fn choose(
    survey: &Survey,
    lost: &BTreeSet<u64>,
    id: u64,
) -> Result<v1::RecoveryPlan, Failure> {
    let reports = || survey.nodes.values().map(|node| &node.report);
    if let Some(plan) = reports().find_map(|report| report.unfinished.as_ref()) {
        return check_unfinished(survey, lost, plan).map(|()| plan.clone());
    }
    check_lost(survey, lost)?;
    let policies = reports().filter_map(|report| report.policy.as_ref());
    let survivors = survivors(survey)?;
    // Its recorded position would still claim the lost imports, and a promotion would trust that.
    if !survivors.is_empty() && survey.map.role() == v1::ClusterRole::Standby {
        return Err(refusal("this cluster is a standby, which could lack keys unnoticed").next(
            "wipe it and set it up again: see docs/standby.md; if the primary is lost too, restore \
             the backup into a new cluster: see docs/disaster.md",
        ));
    }
    let clock_of = |survivor: &v1::Survivor| {
        let mut replicas = reports().flat_map(|report| &report.replicas);
        let found =
            replicas.find(|it| (it.shard, it.replica) == (survivor.shard, survivor.replica));
        found.map_or(0, |replica| replica.clock)
    };
    let kept_upto = survivors.iter().filter(|it| it.shard != 0).map(clock_of).min().unwrap_or(0);
    Ok(v1::RecoveryPlan {
        id,
        lost: lost.iter().copied().collect(),
        map: Some(survey.map.clone()),
        policy: policies.max_by_key(|policy| policy.revision).cloned(),
        time_ms: reports().map(|report| report.time_ms).max().unwrap_or(0),
        survivors,
        kept_upto,
    })
}

/// Returns whether two plans rebuild the same groups.
pub(super) fn is_same_loss(left: &v1::RecoveryPlan, right: &v1::RecoveryPlan) -> bool {
    left.survivors.iter().map(|it| it.shard).eq(right.survivors.iter().map(|it| it.shard))
}

/// Returns the nodes that were lost after the plan was stored.
pub(super) fn lost_since(plan: &v1::RecoveryPlan, lost: &BTreeSet<u64>) -> BTreeSet<u64> {
    lost.iter().copied().filter(|node| !plan.lost.contains(node)).collect()
}

/// Fails unless a stored plan can be finished. It can do without further nodes that are silent and
/// hold no survivor.
fn check_unfinished(
    survey: &Survey,
    lost: &BTreeSet<u64>,
    plan: &v1::RecoveryPlan,
) -> Result<(), Failure> {
    let named = names(&plan.lost);
    let unfinished = format!("the recovery from the loss of {named} is unfinished");
    if plan.lost.iter().any(|node| !lost.contains(node)) {
        let next = format!("finish it first: coracle recover --lost {named}");
        return Err(refusal(&unfinished).next(next));
    }
    let further = lost_since(plan, lost);
    let mut survivors = plan.survivors.iter();
    if let Some(v1::Survivor { shard, node, .. }) = survivors.find(|it| further.contains(&it.node))
    {
        let why = format!("{unfinished}, and n{node} holds the survivor of shard {shard}");
        return Err(refusal(&why).next(format!(
            "bring n{node} back, and run coracle recover --lost {named}; otherwise restore a \
             backup into a new cluster: see docs/disaster.md"
        )));
    }
    check_silent(survey, &further)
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
/// still counts as a voter.
fn check_lost(survey: &Survey, lost: &BTreeSet<u64>) -> Result<(), Failure> {
    check_silent(survey, lost)?;
    let replicas = survey.map.shards.iter().flat_map(|shard| &shard.replicas);
    let voters = replicas.filter(|it| it.role() == v1::ReplicaRole::Voter).map(|it| it.node);
    let unnamed: BTreeSet<u64> =
        voters.filter(|node| !lost.contains(node) && !survey.nodes.contains_key(node)).collect();
    match unnamed.first() {
        None => Ok(()),
        Some(node) => Err(refusal(&format!("n{node} is gone, but still has voters"))
            .next(format!("pass --lost {}", names(lost.union(&unnamed))))),
    }
}

/// Takes each group's newest replica, whether it votes or not. Among equals it avoids one that
/// differs, and then takes the node with the fewest survivors so far, because a survivor leads its
/// group and sends all its new copies.
fn survivors(survey: &Survey) -> Result<Vec<v1::Survivor>, Failure> {
    let mut groups: BTreeMap<u64, Vec<(u64, &v1::SurveyedReplica)>> = BTreeMap::new();
    for (id, node) in &survey.nodes {
        for replica in &node.report.replicas {
            groups.entry(replica.shard).or_default().push((*id, replica));
        }
    }
    let (mut survivors, mut without) = (Vec::new(), Vec::new());
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for shard in survey.map.shards.iter().map(|shard| shard.id) {
        // A replica that is joining has no log yet, and so neither keys nor members.
        let replicas = groups.get(&shard).into_iter().flatten();
        let newest = replicas.filter(|it| !it.1.voter_nodes.is_empty()).max_by_key(|(node, it)| {
            let agrees = !survey.differing.contains(&it.replica);
            (it.last_term, it.last_index, agrees, Reverse((counts.get(node).copied(), *node)))
        });
        match newest {
            None => without.push(shard),
            Some((_, replica)) if replica.keeps_majority => {}
            Some((node, replica)) => {
                *counts.entry(*node).or_default() += 1;
                survivors.push(v1::Survivor { shard, node: *node, replica: replica.replica });
            }
        }
    }
    if without.is_empty() {
        return Ok(survivors);
    }
    let ids: Vec<String> = without.iter().map(u64::to_string).collect();
    let (have, ids) = (shards_with_verb(&without, "has", "have").to_lowercase(), ids.join(", "));
    Err(refusal(&format!("{have} no intact replica on the remaining nodes ({ids})")).next(
        "if a node is starting, repeat the command; otherwise bring a lost node back, or restore \
         a backup into a new cluster: see docs/disaster.md",
    ))
}

fn refusal(why: &str) -> Failure {
    Failure::new(Exit::Precondition, format!("nothing was done: {why}"))
}
