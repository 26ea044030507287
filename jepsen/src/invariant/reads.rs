//! Reads from the replicas directly, so that the observer can check each read against what it knows
//! of all nodes. Clients ask too seldom at the moments that matter, and often cannot reach the node.
//!
//! A leader is asked whenever the observer finds that it must not answer, at each transfer and
//! election, and now and then otherwise. A read that fails proves nothing, and is ignored.
//!
//! The index at which a leader would read under its lease is checked in every round, because asking
//! for it has no effect on the node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::clock::HybridTime;
use coracle_raft::group::Group;
use coracle_raft::raft_status::{GroupStatus, RaftRole};
use coracle_server_base::clock::Clock;
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::cluster::SimCluster;
use crate::observer::{Observer, StepKind};

/// Time between rounds: a third of the part of the shortest lease that reads must not use.
const INTERVAL: Duration = Duration::from_millis(40);
/// Timeout of a read. A replica gets no other one meanwhile, except at a step.
const TIMEOUT: Duration = Duration::from_millis(300);
/// One in this many rounds asks a replica without a reason.
const ASKED_ONE_IN: u64 = 16;
/// How far ahead a version is fixed. With a clock's offset, it stays within the clock bound.
const AHEAD_MS_MAX: u64 = 250;

/// The reads besides those on leaders. They change the timing of other requests.
#[derive(Clone, Copy, Default)]
pub struct Extent {
    /// Reads on followers, whose commit notices then do not wait.
    pub followers: bool,
    /// Fixed versions, which later writes must exceed.
    pub versions: bool,
}

/// Reads until it is dropped.
pub async fn probe(cluster: &SimCluster, extent: Extent, mut rng: SeededRng) {
    let observer = &cluster.observer;
    let Some(mut steps) = observer.steps() else { return std::future::pending().await };
    let (mut reads, mut busy, mut next) =
        (FuturesUnordered::new(), BTreeSet::new(), Instant::now());
    loop {
        let only = tokio::select! {
            biased;
            Some(replica) = reads.next() => {
                busy.remove(&replica);
                continue;
            }
            Ok(step) = steps.recv() => match step.kind {
                StepKind::Transfer | StepKind::Election => Some(step.shard),
                _ => continue,
            },
            () = sleep_until(next) => {
                next = Instant::now() + INTERVAL;
                None
            }
        };
        for at in 0..cluster.len() {
            let host = cluster.node(at).and_then(|node| node.host());
            for group in host.iter().flat_map(|host| host.groups()) {
                let (shard, replica, leads) = (group.shard().0, group.replica().0, group.leads());
                if let Some((index, start)) =
                    group.index_under_lease().zip(observer.begin_read(shard))
                {
                    observer.check_read_index(start, replica, index);
                }
                let is_free = only.map_or(!busy.contains(&replica), |only| only == shard);
                let may_ask = is_free && (leads || extent.followers);
                if !may_ask {
                    continue;
                }
                if extent.versions && leads && shard != 0 && rng.one_in(ASKED_ONE_IN) {
                    let clock = cluster.clock(at);
                    let now_ms = clock.now_ms().saturating_add_signed(-clock.error_ms());
                    let ahead = HybridTime::at_ms(now_ms + rng.below(AHEAD_MS_MAX)).0;
                    let fixed = fix(observer, group.clone(), rng.one_in(2).then_some(ahead));
                    // No replica has the id 0.
                    reads.push(fixed.map(|_| 0).boxed_local());
                }
                let must_refuse = || {
                    let start = observer.begin_read(shard);
                    start.is_some_and(|start| !observer.may_serve(start, replica, &group.status()))
                };
                if only.is_some() || rng.one_in(ASKED_ONE_IN) || leads && must_refuse() {
                    busy.insert(replica);
                    let as_scan = extent.versions && leads && shard != 0 && rng.one_in(3);
                    let scanned = as_scan.then(|| highest_clock(cluster, &group));
                    reads.push(read(observer, group, scanned).map(move |_| replica).boxed_local());
                }
            }
        }
    }
}

/// Returns the highest version that any running replica of a group has applied.
fn highest_clock(cluster: &SimCluster, group: &Group) -> u64 {
    let hosts = (0..cluster.len()).filter_map(|at| cluster.node(at)?.host());
    let replicas = hosts.flat_map(|host| host.groups()).filter(|it| it.shard() == group.shard());
    replicas.map(|it| it.clock()).max().unwrap_or(0)
}

/// Reads like a get, or has the leader choose a version as for a scan, which must reach `scanned`.
/// The other rules are the same.
async fn read(observer: &Observer, group: Arc<Group>, scanned: Option<u64>) -> Option<()> {
    let (replica, before) = (group.replica().0, group.status());
    let start = observer.begin_read(group.shard().0)?;
    let deadline = Instant::now() + TIMEOUT;
    let index = match scanned {
        Some(applied) => {
            let chosen = timeout_at(deadline, group.fix_version_from(group.clock()));
            let fixed = chosen.await.ok()?.ok()?;
            observer.check_scan(applied, fixed.version);
            fixed.index
        }
        None => group.read_cached_first(deadline, |view| view.position.index).await.ok()?,
    };
    observer.check_read_index(start, replica, index);
    // After any change, it may have served the read as a follower, or with other voters.
    let office = |status: &GroupStatus| {
        let roles: Vec<_> = status.members.iter().map(|(id, member)| (*id, member.role)).collect();
        (status.state, status.term, status.joint, roles)
    };
    if before.state == RaftRole::Leader && office(&before) == office(&group.status()) {
        observer.check_lease(start, replica, &before);
    }
    Some(())
}

async fn fix(observer: &Observer, group: Arc<Group>, version: Option<u64>) -> Option<()> {
    let deadline = Instant::now() + TIMEOUT;
    let fixed = timeout_at(deadline, group.fix_version(version)).await.ok()?.ok()?;
    let read = group.read_local(fixed.index, deadline, |view| view.descriptor.clone());
    observer.fixed(&timeout_at(deadline, read).await.ok()?.ok()??, fixed.version);
    Some(())
}
