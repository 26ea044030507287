//! Destroys the majority of a group under load, and recovers as `coracle recover` does. Every write
//! in a survivor's log must remain, all shards must take writes, and the arcs must tile the ring.
//!
//! The logs are read directly, so the check relies on nothing that the recovery reports.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::Admin;
use coracle_jepsen_check::ledger::Request;
use coracle_jepsen_check::ledger::contents::{self, Owed};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::trace::Trace;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1::{self, RecoveryPhase};
use coracle_storage_env::fs::faulty::{Loss, SeededRng};
use tokio::time::{Instant, sleep};

use super::load::{self, Finished, KEYSPACE, Load, Shape};
use super::{eventually, faults, text};
use crate::cluster::SimCluster;
use crate::cluster::net::Down;
use crate::invariant::arcs_tile;

const PHASES: [RecoveryPhase; 5] = [
    RecoveryPhase::Check,
    RecoveryPhase::ShutOut,
    RecoveryPhase::Form,
    RecoveryPhase::Record,
    RecoveryPhase::Finish,
];

/// Dense enough that the loss leaves uncommitted entries in the survivors' logs.
const LOAD: Shape = Shape { clients: 6, pause_ms_max: 40, keys: None };

/// Age from which an acknowledged write has reached every replica of a cluster without faults.
const REPLICATED_AFTER: Duration = Duration::from_secs(3);

/// Time for which the clients begin further writes after the loss.
const WRITES_AFTER_LOSS: Duration = Duration::from_millis(300);

/// Longest time of faults before the loss, in which a survivor may fall behind.
const FAULTS_BEFORE_MS_MAX: u64 = 4_000;

/// The machine of each node, by its id.
type Machines = BTreeMap<u64, usize>;

/// Runs the disaster in a cluster whose faults have ended. With `in_faults`, new ones last from
/// before the loss to the end of the recovery. Returns the first violation.
pub(crate) async fn destroy_and_recover(
    cluster: &SimCluster,
    seed: u64,
    trace: &Trace,
    in_faults: bool,
) -> Result<(), String> {
    let mut rng = rng::of(seed, "majority");
    let operator = cluster.client("recovery").connect_lazy().map_err(text)?;
    let admin = operator.admin();
    load::set_up(&operator).await?;
    let mut machines = Machines::new();
    for at in 0..cluster.len() {
        let address = cluster.client_address(at);
        let survey = async || admin.survey_node(&address, &[]).await.map_err(text);
        machines.insert(eventually("every node can be surveyed", survey).await?.node, at);
    }
    let writers = Load::start(cluster, seed, LOAD)?;
    sleep(REPLICATED_AFTER + Duration::from_millis(500 + rng.below(1_000))).await;
    let map = cluster.node(0).and_then(|node| node.map()).ok_or("n1 has no map")?;
    let (lost, calm_until) = (draw_lost(&map, &mut rng)?, Instant::now());
    let victims: Vec<usize> = lost.iter().filter_map(|node| machines.remove(node)).collect();
    let remaining: Vec<usize> = machines.values().copied().collect();
    let is_over = Cell::new(!in_faults);
    let disaster = async {
        if in_faults {
            sleep(Duration::from_millis(rng.below(FAULTS_BEFORE_MS_MAX))).await;
        }
        victims.iter().for_each(|at| cluster.crash(*at, Down::Power, Loss::All));
        sleep(WRITES_AFTER_LOSS).await;
        let writes = writers.finish().await;
        let recovered = recover(cluster, &admin, &machines, &lost, trace).await;
        is_over.set(true);
        (writes, recovered)
    };
    let injecting = faults::inject(cluster, &remaining, seed, trace, &is_over);
    let (injected, (writes, recovered)) = tokio::join!(biased; injecting, disaster);
    let (rebuilt, logged) = injected.and(recovered)?;
    operator.close().await;

    let keyspace = map.keyspace(KEYSPACE).ok_or("the map lacks the ledger's keyspace")?;
    let owed = |key: &str, write: &Request| {
        let is_rebuilt = rebuilt.contains(&map.locate_key(keyspace, key.as_bytes()).id.0);
        let is_safe = !is_rebuilt || write.ended + REPLICATED_AFTER <= calm_until;
        let remains = (write.ack().is_some() && is_safe) || is_in(&logged, key);
        if write.is_refused() || !remains {
            return Owed::Nothing;
        }
        // A deposed leader may hold an earlier attempt, whose version was never acknowledged.
        if is_safe || !in_faults { Owed::Version } else { Owed::Effect }
    };
    // Each key has one write.
    let mut kept: BTreeMap<&str, Owed> =
        writes.record.iter().map(|(key, own)| (key.as_str(), owed(key, &own[0]))).collect();
    kept.retain(|_, owed| *owed != Owed::Nothing);
    check(cluster, &kept, &writes).await?;
    trace.event(format_args!("the recovery has kept {} of {} writes", kept.len(), writes.count()));
    Ok(())
}

/// Plans and runs the recovery. Returns the rebuilt shards, and what their survivors had logged.
async fn recover(
    cluster: &SimCluster,
    admin: &Admin,
    machines: &Machines,
    lost: &[u64],
    trace: &Trace,
) -> Result<(BTreeSet<u64>, Vec<Bytes>), String> {
    let survey = async || -> Result<_, String> {
        let plan = plan(cluster, admin, machines, lost).await?;
        Ok((logged_payloads(cluster, machines, &plan)?, plan))
    };
    let (logged, plan) = eventually("a recovery can be planned", survey).await?;
    let rebuilt: BTreeSet<u64> = plan.survivors.iter().map(|it| it.shard).collect();
    trace.event(format_args!("nodes {lost:?} are lost, and shards {rebuilt:?} are recovered"));
    for phase in PHASES {
        let request = v1::AdvanceRecoveryRequest { plan: Some(plan.clone()), phase: phase.into() };
        let round = async || advance(cluster, admin, machines, &request).await;
        eventually(&format!("a recovery completes its phase {phase:?}"), round).await?;
    }
    Ok((rebuilt, logged))
}

/// Draws two of the three voters of a group, in half of the seeds those of the meta group.
fn draw_lost(map: &ShardMap, rng: &mut SeededRng) -> Result<Vec<u64>, String> {
    let shard =
        &map.default_ring().shards()[rng.below(map.default_ring().shards().len() as u64) as usize];
    let group = if rng.one_in(2) { map.meta() } else { shard };
    let mut nodes: Vec<u64> = group.voters().map(|voter| voter.node.0).collect();
    if nodes.len() < 3 {
        return Err(format!("a majority can be destroyed: a group has only the voters {nodes:?}"));
    }
    // A move may have added a fourth. Losing two of those ends the majority too.
    while nodes.len() > 2 {
        nodes.remove(rng.below(nodes.len() as u64) as usize);
    }
    Ok(nodes)
}

/// Surveys the remaining nodes, and chooses the newest replica of each group without a majority.
async fn plan(
    cluster: &SimCluster,
    admin: &Admin,
    machines: &Machines,
    lost: &[u64],
) -> Result<v1::RecoveryPlan, String> {
    let mut surveys = Vec::new();
    for at in machines.values() {
        let survey = admin.survey_node(&cluster.client_address(*at), lost).await.map_err(text)?;
        if survey.hears.iter().any(|node| lost.contains(node)) {
            return Err(format!("node {} hears {:?}", survey.node, survey.hears));
        }
        surveys.push(survey);
    }
    let mut replicas: Vec<(u64, &v1::SurveyedReplica)> = Vec::new();
    for survey in &surveys {
        replicas.extend(survey.replicas.iter().map(|replica| (survey.node, replica)));
    }
    replicas.sort_by_key(|(_, replica)| (replica.last_term, replica.last_index));
    let newest: BTreeMap<u64, _> = replicas.into_iter().map(|it| (it.1.shard, it)).collect();
    let survivors = newest.into_values().filter(|(_, replica)| !replica.keeps_majority);
    let survivors: Vec<_> = survivors.collect();
    let clocks = survivors.iter().filter(|(_, it)| it.shard != 0).map(|(_, it)| it.clock);
    let kept_upto = clocks.min().unwrap_or(0);
    let survivors = survivors.into_iter().map(|(node, it)| v1::Survivor {
        shard: it.shard,
        node,
        replica: it.replica,
        ..Default::default()
    });
    Ok(v1::RecoveryPlan {
        id: 1,
        lost: lost.to_vec(),
        map: surveys.iter().filter_map(|it| it.map.clone()).max_by_key(|map| map.epoch),
        policy: surveys.iter().filter_map(|it| it.policy.clone()).max_by_key(|it| it.revision),
        time_ms: surveys.iter().map(|it| it.time_ms).max().unwrap_or(0),
        survivors: survivors.collect(),
        kept_upto,
        generation: 0,
        ring: 0,
    })
}

/// Calls every remaining node once, since one may wait for another. Fails unless all are done.
async fn advance(
    cluster: &SimCluster,
    admin: &Admin,
    machines: &Machines,
    request: &v1::AdvanceRecoveryRequest,
) -> Result<(), String> {
    let mut waits = Vec::new();
    for (node, at) in machines {
        match admin.advance_recovery(&cluster.client_address(*at), request).await {
            Ok(answer) if answer.done => {}
            Ok(answer) => waits.push(format!("node {node} waits for {}", answer.waits_for)),
            Err(error) => waits.push(format!("node {node} answers {error}")),
        }
    }
    if waits.is_empty() { Ok(()) } else { Err(waits.join("; ")) }
}

/// Returns the payloads of all entries in the survivors' logs, committed or not.
fn logged_payloads(
    cluster: &SimCluster,
    machines: &Machines,
    plan: &v1::RecoveryPlan,
) -> Result<Vec<Bytes>, String> {
    let mut payloads = Vec::new();
    for survivor in &plan.survivors {
        let node = machines.get(&survivor.node).and_then(|at| cluster.node(*at));
        let host = node.and_then(|node| node.host()).ok_or("a survivor's node has stopped")?;
        let (log, replica) = (host.log(), coracle_storage::ReplicaId(survivor.replica));
        let state = log.state(replica).map_err(text)?;
        let mut next = state.purged.map_or(0, |(index, _)| index + 1);
        let end = state.last.map_or(0, |(index, _)| index + 1);
        while next < end {
            let entries = log.read(replica, next..end, 1 << 20).map_err(text)?;
            next = entries.last().ok_or("a survivor's log has a hole")?.index + 1;
            payloads.extend(entries.into_iter().map(|entry| entry.payload));
        }
    }
    // Searching the large values of other workloads for every write would take long.
    payloads.retain(|payload| contains(payload, b"<ledger "));
    Ok(payloads)
}

fn is_in(payloads: &[Bytes], key: &str) -> bool {
    let value = load::value(key);
    payloads.iter().any(|it| contains(it, value.as_bytes()))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Checks the recovered cluster. Of all `writes`, it must have those that are `kept`.
async fn check(
    cluster: &SimCluster,
    kept: &BTreeMap<&str, Owed>,
    writes: &Finished,
) -> Result<(), String> {
    let client = cluster.client("after the recovery").connect_lazy().map_err(text)?;
    let keyspace = client.keyspace(KEYSPACE);
    let scan = async || contents::scan(&client, KEYSPACE).await;
    let found = eventually("all shards can be read again", scan).await?;
    let owed = |key: &str, _: &Request| kept.get(key).copied().unwrap_or(Owed::Nothing);
    if let Some(why) = contents::losses(&writes.record, owed, &found).first() {
        let rule = "a refused write stays away, and every write in a survivor's log remains";
        return Err(format!("{rule}: {why}"));
    }
    // Lost writes too may have given their versions to a client, for example as fencing tokens.
    for (key, earlier) in writes.acknowledged.iter().rev().take(32) {
        let put = async || keyspace.put(key.clone(), "again").await.map_err(text);
        let version = eventually("all shards take writes again", put).await?.version.0;
        if version <= *earlier {
            return Err(format!("versions rise: {version} follows {earlier}"));
        }
    }
    client.close().await;
    eventually("after a recovery", async || arcs_tile::check(cluster).map_or(Ok(()), Err)).await?;
    match (0..cluster.len()).find_map(|at| cluster.stop_reason(at)) {
        Some(why) => Err(format!("no node stops in a recovery: {why}")),
        None => Ok(()),
    }
}
