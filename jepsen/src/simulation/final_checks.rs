//! Runs the final checks after all faults have ended: within bounded time the cluster serves, has
//! every acknowledged write, and its replicas agree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_client::admin::{BalancingChange, ClusterOperation, Control, OperationState};
use coracle_client::topology::NodeState;
use coracle_client::{Client, Error};
use coracle_jepsen_check::history::{Action, EventKind, History, Response};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::Workload;
use coracle_jepsen_check::workload::index::Indexes;
use coracle_jepsen_check::workload::register::Worker;
use coracle_raft::raft_status::{Member, RaftRole};
use coracle_raft::types::Role;
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::Instant;

use super::state::{Run, SAMPLE_INTERVAL};
use super::{leaks, write_delays};
use crate::cluster::SimCluster;
use crate::cluster::net::Down;
use crate::invariant::{arcs_tile, indexes_are_filled, replicas_agree};

/// Timeout for replicas to match the last setting: a few sequential snapshots, plus undoing late
/// commands.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for electing leaders: the vote embargo plus a few failed elections.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for calls after the elections; one may still hit a leader change.
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for lagging followers to catch up, by snapshot if necessary.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for locks to end: twelve of the longest leases. A clock that was ahead may have set a
/// deadline later still.
const LOCKS_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for all shards to serve while one node stays broken.
const DEGRADED_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of keys tried to find one in every shard; a split may leave a very small arc.
const PROBES_MAX: u64 = 100_000;

/// Voters per group, given enough nodes.
const VOTERS: usize = 3;

/// The id of the register workload's keyspace.
const DEFAULT_KEYSPACE: u32 = 1;

/// Checks a cluster whose faults have ended, and adds the violations to the run.
pub(super) async fn check(run: &mut Run) {
    // Settle first: replicas about to be removed need not know their leader.
    settle_replicas(run).await;
    if !wait_until(LEADERS_TIMEOUT, || without_leader(&run.cluster).is_empty()).await {
        let problems = without_leader(&run.cluster).join("; ");
        run.violations.push(format!("every group has one leader again: {problems}"));
        return;
    }
    run.monitor.borrow_mut().sample(&run.cluster);
    run.trace.event(format_args!("every group has a leader"));
    // Lost replicas are rebuilt one at a time.
    if !wait_until(REPLICAS_TIMEOUT, || without_voters(&run.cluster).is_empty()).await {
        let problems = without_voters(&run.cluster).join("; ");
        run.violations.push(format!("every group has all its voters again: {problems}"));
        return;
    }
    if !wait_until(LOCKS_TIMEOUT, || with_locks(&run.cluster).is_empty()).await {
        let problems = with_locks(&run.cluster).join("; ");
        run.violations.push(format!("all locks and transaction records end: {problems}"));
    }
    check_degraded(run).await;
    check_serving(run, RESPONSES_TIMEOUT, "when all faults have ended").await;
    let revision = u64::from(run.retention_ms.is_some());
    if !wait_until(AGREEMENT_TIMEOUT, || without_settings(&run.cluster, revision).is_empty()).await
    {
        let problems = without_settings(&run.cluster, revision).join("; ");
        run.violations.push(format!("every replica has its keyspaces' settings: {problems}"));
    }
    if run.options.params.has_indexes() {
        run.violations.extend(indexes_are_filled::check(&run.cluster, Indexes::NAME).await.err());
    }
    for side in &run.sides {
        let final_read = side.read_final(&run.cluster, RESPONSES_TIMEOUT).await;
        run.violations.extend(final_read.err());
    }
    run.violations.extend(replicas_agree::check(&run.cluster, AGREEMENT_TIMEOUT).await);
    run.violations.extend(leaks::check(&run.cluster).await);
    if run.options.params.transactions.is_none() {
        let delays = write_delays::check(run).await;
        run.violations.extend(delays);
    }
    for at in 0..run.cluster.len() {
        if let Some(why) = run.cluster.stop_reason(at) {
            run.violations.push(format!("n{} stopped after all faults ended: {why}", at + 1));
        }
    }
    // Replicas lost to a disk rollback are removed some seconds after the start.
    if !wait_until(AGREEMENT_TIMEOUT, || damaged(&run.cluster).is_empty()).await {
        run.violations.extend(damaged(&run.cluster));
    }
    // Leaderships are being rebalanced, so a group may briefly have no leader.
    if !wait_until(LEADERS_TIMEOUT, || arcs_tile::check(&run.cluster).is_none()).await {
        run.violations.extend(arcs_tile::check(&run.cluster));
    }
    let history = run.recorder.history();
    run.violations.extend(lost_writes(&history));
}

/// Returns the damage that nodes report.
fn damaged(cluster: &SimCluster) -> Vec<String> {
    let mut damaged = Vec::new();
    for at in 0..cluster.len() {
        let status = cluster.node(at).map(|node| node.status());
        for why in status.into_iter().flat_map(|status| status.recovering) {
            damaged.push(format!("n{} wrongly reports damage: {why}", at + 1));
        }
    }
    damaged
}

/// Turns off balancing, undrains nodes and resumes paused operations. Returns the unfinished
/// operations.
async fn settle_operations(client: &Client) -> String {
    let settle = async {
        let admin = client.admin();
        let balancing_off = BalancingChange { automatic: Some(false), ..Default::default() };
        admin.set_balancing(balancing_off).await?;
        for node in admin.map().await?.nodes {
            if node.state != NodeState::Active {
                admin.undrain(node.id).await?;
            }
        }
        let operations = admin.operations().await?.operations;
        for operation in operations.iter().filter(|operation| !operation.has_ended()) {
            if operation.state == OperationState::Paused {
                admin.control(Some(operation.id), Control::Resume).await?;
            }
        }
        let active = |operation: &&ClusterOperation| !operation.has_ended();
        Ok(operations.iter().filter(active).map(|active| format!("{active:?}")).collect())
    };
    let active: Result<Vec<String>, Error> = settle.await;
    active.map_or_else(|error| format!("status unknown: {error}"), |active| active.join("; "))
}

/// Waits until exactly the replicas in the map exist and none is joining.
async fn settle_replicas(run: &mut Run) {
    let client = match run.cluster.client("replicas").connect_lazy() {
        Ok(client) => client,
        Err(error) => return run.violations.push(format!("a client: {error}")),
    };
    let deadline = Instant::now() + REPLICAS_TIMEOUT;
    loop {
        let active = settle_operations(&client).await;
        if active.is_empty() {
            break;
        }
        if Instant::now() >= deadline {
            run.violations.push(format!("every operation ends: {active}"));
            return client.close().await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mismatch = loop {
        let mismatch = match client.admin().replicas().await {
            Ok(replicas) => misplaced(&run.cluster, &replicas),
            Err(error) => format!("status unknown: {error}"),
        };
        if mismatch.is_empty() || Instant::now() >= deadline {
            break mismatch;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    if !mismatch.is_empty() {
        run.violations.push(format!("replicas match the shard map: {mismatch}"));
    }
    client.close().await;
}

fn misplaced(cluster: &SimCluster, replicas: &coracle_client::admin::Replicas) -> String {
    let expected: BTreeSet<(u64, u64, u64)> = replicas
        .places
        .iter()
        .map(|placed| (placed.shard.0, placed.replica.0, placed.node.0))
        .collect();
    let mut actual = BTreeSet::new();
    for at in 0..cluster.len() {
        let node = cluster.node(at);
        let id = node.as_ref().and_then(|node| node.status().node).map_or(0, |node| node.id);
        for group in node.and_then(|node| node.host()).iter().flat_map(|host| host.groups()) {
            actual.insert((group.shard().0, group.replica().0, id));
        }
    }
    let joining = replicas.places.iter().filter(|placed| placed.joining).count();
    let (missing, surplus): (Vec<_>, Vec<_>) =
        (expected.difference(&actual).collect(), actual.difference(&expected).collect());
    match (missing.is_empty(), surplus.is_empty(), joining) {
        (true, true, 0) => String::new(),
        _ => format!("missing {missing:?}, left over {surplus:?}, {joining} joining"),
    }
}

/// Returns the groups whose replicas do not agree on one leader.
fn without_leader(cluster: &SimCluster) -> Vec<String> {
    let mut leaders: BTreeMap<u64, BTreeSet<Option<u64>>> = BTreeMap::new();
    let mut leading: BTreeMap<u64, u64> = BTreeMap::new();
    let mut problems = Vec::new();
    for at in 0..cluster.len() {
        let Some(host) = cluster.node(at).and_then(|node| node.host()) else {
            problems.push(format!("n{} is not running", at + 1));
            continue;
        };
        for group in host.groups() {
            let (shard, status) = (group.shard().0, group.status());
            if let Some(why) = &status.failed {
                problems.push(format!("shard {shard} on n{} has failed: {why}", at + 1));
            }
            leaders.entry(shard).or_default().insert(status.leader.map(|node| node.0));
            *leading.entry(shard).or_default() += u64::from(status.state == RaftRole::Leader);
        }
    }
    for (shard, reported) in leaders {
        if leading[&shard] != 1 || reported.len() != 1 || reported.contains(&None) {
            let leading = leading[&shard];
            problems.push(format!("shard {shard}: {leading} lead, known leaders are {reported:?}"));
        }
    }
    problems
}

/// Returns the groups that could not lose a node: those with too few voters, a joint configuration
/// or a lagging voter.
fn without_voters(cluster: &SimCluster) -> Vec<String> {
    let mut problems = Vec::new();
    for at in 0..cluster.len() {
        let host = cluster.node(at).and_then(|node| node.host());
        for group in host.iter().flat_map(|host| host.groups()) {
            let (shard, status) = (group.shard().0, group.status());
            if status.state != RaftRole::Leader {
                continue;
            }
            let voters = status.members.iter().filter(|(_, member)| member.role == Role::Voter);
            let others = voters.filter(|(replica, _)| **replica != group.replica().0);
            let matched = |member: &Member| member.matched.map(|at| at.index);
            let caught_up =
                others.filter(|(_, member)| matched(member) >= status.last_index).count();
            if caught_up + 1 < cluster.len().min(VOTERS) || status.joint {
                let joint = status.joint;
                problems.push(format!(
                    "shard {shard}: {} voters are caught up, joint {joint}",
                    caught_up + 1
                ));
            }
        }
    }
    problems
}

/// Returns the replicas that hold locks or transaction records.
pub(super) fn with_locks(cluster: &SimCluster) -> Vec<String> {
    let mut problems = Vec::new();
    for at in 0..cluster.len() {
        let host = cluster.node(at).and_then(|node| node.host());
        for group in host.iter().flat_map(|host| host.groups()) {
            let (shard, locks) = (group.shard().0, group.locks());
            let (held, records) = (locks.len(), locks.records().count());
            if held + records > 0 {
                problems.push(format!("shard {shard} on n{} has {held} and {records}", at + 1));
            }
        }
    }
    problems
}

/// Returns the replicas that lack this revision of the keyspace's settings.
fn without_settings(cluster: &SimCluster, revision: u64) -> Vec<String> {
    let mut problems = Vec::new();
    for at in 0..cluster.len() {
        let host = cluster.node(at).and_then(|node| node.host());
        for group in host.iter().flat_map(|host| host.groups()) {
            let (shard, actual) = (group.shard().0, group.settings_revision(DEFAULT_KEYSPACE));
            if shard != 0 && actual != revision {
                problems.push(format!("shard {shard} on n{} has revision {actual}", at + 1));
            }
        }
    }
    problems
}

/// Breaks one node in one of four ways, checks that the others serve, then repairs it.
async fn check_degraded(run: &mut Run) {
    let mut rng = rng::of(run.seed, "broken node");
    let at = rng.below(run.cluster.len() as u64) as usize;
    let name = run.cluster.name(at);
    let others: Vec<String> = (0..run.cluster.len()).map(|at| run.cluster.name(at)).collect();
    let how = rng.below(4);
    match how {
        0 => run.cluster.crash(at, Down::Power, Loss::Nothing),
        1 => run.cluster.disk(at).stall(true),
        _ => others.iter().filter(|other| **other != name).for_each(|other| {
            run.cluster.net.block(other, &name);
            if how == 2 {
                run.cluster.net.block(&name, other);
            }
        }),
    }
    let broken = [
        "has no power",
        "has a stalled disk",
        "is cut off from its peers",
        "can send but not receive",
    ][how as usize];
    run.trace.event(format_args!("{name} {broken}"));
    let when = format!("while {name} {broken}");
    check_serving(run, DEGRADED_TIMEOUT, &when).await;
    run.cluster.disk(at).stall(false);
    run.cluster.net.heal();
    if run.cluster.node(at).is_none()
        && let Err(why) = run.cluster.boot(at).await
    {
        run.violations.push(format!("a node restarts: {why}"));
    }
    if !wait_until(LEADERS_TIMEOUT, || without_leader(&run.cluster).is_empty()).await {
        let problems = without_leader(&run.cluster).join("; ");
        run.violations.push(format!("every group has one leader once {name} is back: {problems}"));
    }
}

/// Reads every key and writes to every shard with a new client.
async fn check_serving(run: &mut Run, timeout: Duration, when: &str) {
    run.extra_clients += 1;
    let mut worker = match run.worker(run.clients + run.extra_clients) {
        Ok(worker) => worker,
        Err(why) => return run.violations.push(why),
    };
    let served = tokio::time::timeout(timeout, async {
        while !worker.read_all().await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        write_to_all(run, &mut worker, run.extra_clients).await
    });
    match served.await {
        Ok(missing) if missing.is_empty() => {}
        Ok(missing) => run
            .violations
            .push(format!("every shard takes writes {when}: no key is in {missing:?}")),
        Err(_) => {
            let served = "every key can be read, and every shard written to,";
            run.violations.push(format!("{served} within {timeout:?} {when}"));
        }
    }
    let closed = worker.client().clone().close();
    if tokio::time::timeout(RESPONSES_TIMEOUT, closed).await.is_err() {
        run.violations.push("closing a client completes".to_owned());
    }
}

/// Writes until every shard has accepted a write; returns the shards that no probe key falls into.
/// No two calls in a run may have the same `number`.
pub(super) async fn write_to_all(run: &Run, worker: &mut Worker, number: u32) -> BTreeSet<u64> {
    let (mut written, mut probe) = (BTreeSet::new(), 0);
    for attempt in 0.. {
        // Reload each time: a node that has just started may not know the last split or merge.
        let maps = (0..run.cluster.len()).filter_map(|at| run.cluster.node(at)?.map());
        let Some(map) = maps.max_by_key(|map| map.epoch()) else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let shards = map.default_ring().shards().iter().map(|shard| shard.id.0);
        let missing: BTreeSet<u64> = shards.filter(|shard| !written.contains(shard)).collect();
        let keyspace = map.keyspace("default").expect("bootstrap creates the default keyspace");
        let key = |probe: u64| format!("probe-{probe}");
        let is_wanted =
            |probe: &u64| missing.contains(&map.locate_key(keyspace, key(*probe).as_bytes()).id.0);
        let wanted = (probe..PROBES_MAX).find(is_wanted);
        let Some(wanted) = wanted.filter(|_| !missing.is_empty()) else { return missing };
        probe = wanted;
        // Values must be unique, also among the probing clients.
        let value = format!("{}-{number}-{attempt}", key(probe));
        match worker.perform(&key(probe), Action::Put { value }).await {
            Some(Response::Written { at, .. }) => {
                written.insert(at.shard);
            }
            // An election may be in progress. The caller's timeout bounds the retries.
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    unreachable!("the attempts are unbounded")
}

/// Returns the key and version of each acknowledged write.
pub(super) fn acknowledged(history: &History) -> impl Iterator<Item = (&str, u64)> {
    history.events.iter().filter_map(|event| match (&event.kind, &event.answer) {
        (EventKind::Ok, Some(Response::Written { version, .. })) => {
            Some((event.key.as_str(), *version))
        }
        _ => None,
    })
}

/// Reports keys whose last read is older than an acknowledged write. The checkers find these too;
/// this states the violated guarantee directly.
fn lost_writes(history: &History) -> Vec<String> {
    let mut newest: BTreeMap<&str, u64> = BTreeMap::new();
    for (key, version) in acknowledged(history) {
        let newest = newest.entry(key).or_default();
        *newest = version.max(*newest);
    }
    let mut read: BTreeMap<&str, Option<u64>> = BTreeMap::new();
    for event in &history.events {
        let is_historical = matches!(event.action, Action::GetAt { .. });
        if let (EventKind::Ok, Some(Response::Read { seen, .. }), false) =
            (event.kind, &event.answer, is_historical)
        {
            read.insert(&event.key, seen.as_ref().map(|seen| seen.version));
        }
    }
    let mut lost = Vec::new();
    for (key, newest) in newest {
        if let Some(Some(version)) = read.get(key).filter(|version| **version < Some(newest)) {
            lost.push(format!(
                "an acknowledged write is kept: {key} was acknowledged at {newest}, and is read at \
                 {version}"
            ));
        }
    }
    lost
}

/// Polls the condition; returns false on timeout.
async fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
    true
}
