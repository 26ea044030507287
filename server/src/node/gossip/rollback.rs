//! Decides from the peers' reports whether this data directory was rolled back or duplicated, and
//! acts on it.
//!
//! A duplicate of a running node exits and cannot restart. A rolled-back node quarantines its
//! replicas and continues. A copy waits until it is verified as complete. `identity` compares the
//! start histories.
//!
//! A start does not wait for those reports, because that would deadlock the restart of a whole
//! cluster. So one may arrive after the replicas have opened, and after their vote embargo.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_proto::peer::{KnownNode, Memory};
use coracle_proto::shard_map::{META_SHARD, Shard, ShardMap};
use coracle_raft::host::{Host, ReplicaCondition};
use coracle_raft::types::NodeId;
use coracle_server_base::identity::{Error, RolledBack, Start, StartHistory};
use coracle_server_base::shard_map::MapCache;
use coracle_storage::ReplicaId;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::node::data_dir::DataDir;
use crate::transport::PeerTransport;

/// How long a peer must report a connection to another start of this node to prove that it is
/// running. Connections to an exited process break immediately, those to a dead machine within
/// three seconds.
const DUPLICATE_AFTER: Duration = Duration::from_secs(5);
/// The same wait for the process with the lower start count. It is longer, so that the copy exits
/// first.
const EARLIER_START_WAIT: Duration = Duration::from_secs(15);
/// Maximum gap between such reports; a rejected node retries within half a second. A longer gap
/// restarts the wait: one side was paused and may not have noticed a dead connection yet.
const REPORT_GAP_MAX: Duration = Duration::from_millis(1_500);
/// Wait for a first-hand report about another start that is known only from gossip.
const GOSSIP_GRACE: Duration = Duration::from_secs(20);
/// Minimum time that a copy waits for peers that have not reported.
const CONFIRM_WAIT: Duration = Duration::from_secs(15);
/// Interval for polling the received reports.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between cleanups of lost replicas.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);

/// Why a lost replica does not run.
pub(crate) const LOST_REASON: &str =
    "the data directory was rolled back: entries that this replica acknowledged may be missing";

/// Detector of a rolled-back or duplicated data directory.
pub(crate) struct RollbackDetector {
    data_dir: Arc<DataDir>,
    exec: Arc<dyn Exec>,
    map: Arc<MapCache>,
    host: OnceCell<Arc<Host>>,
    transport: OnceCell<PeerTransport>,
    /// Each peer's start count as recorded in this directory at startup.
    initial_starts: BTreeMap<NodeId, u64>,
    on_fatal: Arc<dyn Fn(String) + Send + Sync>,
    reports: Mutex<PeerReports>,
    /// Set while a rollback or exit is being handled, so that only one runs.
    is_handling: AtomicBool,
    /// Set while waiting for confirmation of a gossiped start.
    in_grace: AtomicBool,
}

/// A peer's report about this node, from a handshake.
#[derive(Clone, Default)]
struct PeerReport {
    /// Start count of another process with this identity that the peer is connected to.
    duplicate_start: Option<u64>,
    /// Set if the peer knows of no other process with this identity.
    witness: Option<Witness>,
    /// Set if the peer has recorded state that is missing here.
    rollback: Option<RolledBack>,
}

/// Reliability of a peer's report that nothing is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Witness {
    /// The peer has run since before the copy was made, so its record is complete.
    Complete,
    /// The peer has restarted since. If it was killed, it lost the last seconds of its record.
    Restarted,
    /// The peer is a copy too, as when a whole cluster was copied. It may also have to discard its
    /// replicas.
    Copy,
}

/// Report of a peer that knows of no duplicate process.
#[derive(Clone)]
struct Confirmation {
    witness: Witness,
    rollback: Option<RolledBack>,
}

/// Peer reports received since startup.
#[derive(Default)]
struct PeerReports {
    /// Per peer, the first and last time of an unbroken series of reports of a duplicate process.
    duplicate: BTreeMap<NodeId, [Instant; 2]>,
    /// Peers that know of no duplicate process.
    confirmations: BTreeMap<NodeId, Confirmation>,
}

/// Conclusion drawn from a handshake.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    Nothing,
    Duplicate,
    RolledBack(RolledBack),
}

impl PeerReports {
    fn record(
        &mut self,
        peer: NodeId,
        start_count: u64,
        report: PeerReport,
        now: Instant,
    ) -> Finding {
        if let Some(other) = report.duplicate_start {
            self.confirmations.remove(&peer);
            let before =
                self.duplicate.get(&peer).filter(|[_, last]| now - *last <= REPORT_GAP_MAX);
            let since = before.map_or(now, |[since, _]| *since);
            self.duplicate.insert(peer, [since, now]);
            let wait = if start_count < other { EARLIER_START_WAIT } else { DUPLICATE_AFTER };
            return if now - since >= wait { Finding::Duplicate } else { Finding::Nothing };
        }
        self.duplicate.remove(&peer);
        match report.witness {
            Some(witness) => {
                let rollback = report.rollback.clone();
                self.confirmations.insert(peer, Confirmation { witness, rollback })
            }
            None => self.confirmations.remove(&peer),
        };
        report.rollback.map_or(Finding::Nothing, Finding::RolledBack)
    }
}

/// Decides whether a copy is complete; returns `None` while that is unknown.
///
/// Accepting a copy needs reports from all peers, because an unreachable one may hold the only
/// evidence, and all nodes may be copies from the same moment. If state is reported missing, a
/// majority suffices to reject it. The copy is also rejected if each of its `groups` has a majority
/// without it to rebuild from, and either a peer stays silent (a dead node can remain in the map
/// forever) or a peer may have lost its record.
fn verify_copy(
    others: &BTreeSet<NodeId>,
    groups: &[BTreeSet<NodeId>],
    confirmations: &BTreeMap<NodeId, Confirmation>,
    waited: Duration,
) -> Option<Result<(), RolledBack>> {
    let reported = others.iter().filter(|it| confirmations.contains_key(it)).count();
    let has_data =
        |it: &&NodeId| confirmations.get(it).is_some_and(|it| it.witness != Witness::Copy);
    let can_rebuild =
        groups.iter().all(|group| 2 * group.iter().filter(has_data).count() > group.len());
    let timed_out = can_rebuild && waited >= CONFIRM_WAIT;
    let rollback = confirmations.values().filter_map(|it| it.rollback.as_ref());
    if let Some(rollback) = rollback.max_by_key(|rollback| rollback.highest_start) {
        let is_majority = 2 * reported > others.len() + 1;
        return (reported == others.len() || is_majority || timed_out)
            .then(|| Err(rollback.clone()));
    }
    let reject = |why: String| Some(Err(RolledBack { why, highest_start: 0 }));
    if reported < others.len() {
        let why = || "not all nodes have confirmed that it is complete".to_owned();
        return timed_out.then(why).and_then(reject);
    }
    let restarted = confirmations.iter().find(|(_, it)| it.witness == Witness::Restarted);
    match restarted.filter(|_| can_rebuild) {
        Some((node, _)) => reject(format!(
            "n{node} has restarted since the copy was made and cannot confirm that it is complete"
        )),
        None => Some(Ok(())),
    }
}

impl RollbackDetector {
    pub(super) fn new(
        data_dir: Arc<DataDir>,
        exec: Arc<dyn Exec>,
        map: Arc<MapCache>,
        on_fatal: Arc<dyn Fn(String) + Send + Sync>,
    ) -> Arc<Self> {
        let initial_starts =
            data_dir.known_peers().iter().map(|it| (NodeId(it.node), it.start_count)).collect();
        Arc::new(Self {
            data_dir,
            initial_starts,
            transport: OnceCell::new(),
            exec,
            map,
            host: OnceCell::new(),
            on_fatal,
            reports: Mutex::default(),
            is_handling: AtomicBool::new(false),
            in_grace: AtomicBool::new(false),
        })
    }

    /// Registers the host that stops lost replicas. Must be called before the host opens any.
    pub(crate) fn set_host(&self, host: Arc<Host>) {
        // Once per node; a second call would be the same host.
        let _ = self.host.set(host);
    }

    /// Registers the transport, which knows the peers' start counts. Until then no report can
    /// verify a copy.
    pub(crate) fn set_transport(&self, transport: PeerTransport) {
        // Once per node; a second call would be the same transport.
        let _ = self.transport.set(transport);
    }

    fn witness(&self, peer: NodeId) -> Option<Witness> {
        let transport = self.transport.get()?;
        if transport.was_copy(peer) {
            return Some(Witness::Copy);
        }
        let current = transport.peers().into_iter().find(|it| it.node == peer.0)?.start_count;
        Some(match self.initial_starts.get(&peer) {
            Some(initial) if current <= *initial => Witness::Complete,
            _ => Witness::Restarted,
        })
    }

    /// Handles a peer's record of this node's starts.
    pub(super) fn on_report(self: &Arc<Self>, peer: NodeId, history: &Memory) {
        let starts = self.data_dir.starts();
        let current = starts.current;
        if current.start_count == 0 {
            // The node has just joined and has not recorded a start yet.
            return;
        }
        let peer_record = history.starts.iter().map(|start| Start {
            start_count: start.start_count,
            incarnation: start.incarnation,
            log_end: start.log_end,
        });
        let peer_record: Vec<Start> = peer_record.collect();
        let latest = peer_record.iter().max_by_key(|start| start.start_count);
        let other =
            latest.filter(|latest| history.connected && latest.incarnation != current.incarnation);
        let report = PeerReport {
            duplicate_start: other.map(|other| other.start_count),
            witness: history.gone.then(|| self.witness(peer)).flatten(),
            rollback: starts.detect_rollback(&peer_record),
        };
        let finding = self.reports.lock().record(peer, current.start_count, report, Instant::now());
        // A copy waits for reports from a majority; see `wait_until_resolved`.
        let deferred = starts.is_unverified && matches!(finding, Finding::RolledBack(_));
        if finding == Finding::Nothing || deferred || self.is_handling.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let detector = self.clone();
        match finding {
            Finding::RolledBack(rollback) => {
                self.exec.spawn(
                    "quarantine",
                    Box::pin(async move { detector.quarantine(rollback).await }),
                );
            }
            _ => self.exec.blocking(Box::new(move || detector.exit_as_duplicate(peer))),
        }
    }

    /// Handles gossip about a later or concurrent start of this node. Waits before exiting, because
    /// a handshake may reveal a rollback instead, which raises the start count past it.
    pub(super) fn on_superseded(self: &Arc<Self>, other: &KnownNode) {
        let is_outdated =
            || self.data_dir.is_unverified() || other.start_count < self.start_count();
        if is_outdated() || self.in_grace.swap(true, Ordering::AcqRel) {
            return;
        }
        let (detector, other) = (self.clone(), other.clone());
        let wait = async move {
            tokio::time::sleep(GOSSIP_GRACE).await;
            detector.in_grace.store(false, Ordering::Release);
            if other.start_count >= detector.start_count() {
                (detector.on_fatal)(format!(
                    "another process runs as n{} (start {}, at {}): this data directory is a copy, or was copied",
                    other.node, other.start_count, other.peer_address
                ));
            }
        };
        self.exec.spawn("superseded", Box::pin(wait));
    }

    fn start_count(&self) -> u64 {
        self.data_dir.node_identity().map_or(0, |local| local.start_count)
    }

    fn exit_as_duplicate(&self, peer: NodeId) {
        let node = self.data_dir.node_identity().map_or(0, |local| local.node.0);
        let why = format!(
            "another process runs as n{node}, and n{peer} is connected to it: this data \
             directory is a copy, or was copied"
        );
        if let Err(error) = self.data_dir.mark_duplicate(&why) {
            tracing::error!(%error, "failed to mark the directory as a duplicate; the next start detects it again");
        }
        (self.on_fatal)(why);
    }

    async fn quarantine(self: Arc<Self>, rollback: RolledBack) {
        let mut lost: BTreeSet<ReplicaId> = self.data_dir.initial_replicas().into_iter().collect();
        lost.extend(self.host.get().iter().flat_map(|host| host.groups()).map(|it| it.replica()));
        // Stop the replicas before any disk I/O: they must not vote again.
        self.stop_replicas(&lost).await;
        // Include children that a split was creating: they may have existed before the rollback and
        // acknowledged more.
        if let Some(host) = self.host.get() {
            lost.extend(host.stores().await);
            self.stop_replicas(&lost).await;
        }
        self.record_rollback(rollback, lost.into_iter().collect()).await;
        self.is_handling.store(false, Ordering::Release);
    }

    async fn stop_replicas(&self, lost: &BTreeSet<ReplicaId>) {
        let lost: Vec<ReplicaId> = lost.iter().copied().collect();
        // Mark them first, so that a host registered concurrently sees them before it opens any.
        self.data_dir.mark_lost(&lost);
        if let Some(host) = self.host.get() {
            host.quarantine(&lost, LOST_REASON).await;
        }
    }

    async fn record_rollback(&self, rollback: RolledBack, lost: Vec<ReplicaId>) {
        let why = format!("this node's data directory was rolled back: {}", rollback.why);
        tracing::error!(why, "its replicas are lost and will be rebuilt from other nodes");
        let data_dir = self.data_dir.clone();
        if let Err(error) =
            self.run_blocking(move || data_dir.record_rollback(rollback.highest_start, &lost)).await
        {
            (self.on_fatal)(format!("{why}; recording the rollback failed: {error}"));
        }
    }

    async fn run_blocking(
        &self,
        job: impl FnOnce() -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let (sender, done) = oneshot::channel();
        self.exec.blocking(Box::new(move || drop(sender.send(job()))));
        // The sender is dropped only during shutdown.
        done.await.unwrap_or(Ok(()))
    }

    /// Waits until a copy is verified or its replicas are marked lost. Returns immediately for any
    /// other directory.
    pub(crate) async fn wait_until_resolved(&self) {
        let (others, groups, since) =
            (self.data_dir.other_members(), self.voter_sets(), Instant::now());
        while self.data_dir.is_unverified() {
            let verdict =
                verify_copy(&others, &groups, &self.reports.lock().confirmations, since.elapsed());
            match verdict {
                None => tokio::time::sleep(POLL_INTERVAL).await,
                Some(Err(rollback)) => {
                    self.record_rollback(rollback, self.data_dir.initial_replicas()).await
                }
                Some(Ok(())) => {
                    let data_dir = self.data_dir.clone();
                    if let Err(error) = self.run_blocking(move || data_dir.mark_verified()).await {
                        (self.on_fatal)(error.to_string());
                        return;
                    }
                }
            }
        }
    }

    /// Returns the voters of each shard with a local voter. Without a shard map, returns one empty
    /// group, which never has a majority.
    fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let local = self.data_dir.node_identity().map(|local| local.node);
        let Some(map) = self.map.current() else { return vec![BTreeSet::new()] };
        let voters = |shard: &Shard| shard.voters().map(|voter| voter.node).collect();
        let groups = map.all_shards().map(voters);
        groups
            .filter(|group: &BTreeSet<NodeId>| local.is_some_and(|local| group.contains(&local)))
            .collect()
    }

    /// Describes why this node is waiting, if it is an unverified copy.
    pub(crate) fn wait_reason(&self) -> Option<String> {
        if !self.data_dir.is_unverified() {
            return None;
        }
        let (others, reports) = (self.data_dir.other_members(), self.reports.lock());
        let reported =
            others.iter().filter(|node| reports.confirmations.contains_key(node)).count();
        let rollback = reports.confirmations.values().find_map(|it| it.rollback.as_ref());
        let rollback = rollback.map_or_else(String::new, |rollback| format!("; {}", rollback.why));
        Some(format!(
            "this data directory is a copy that was made while its node ran, or after it was \
             killed: its replicas wait until all other nodes have reported whether it is \
             complete ({reported} of {} have{rollback})",
            others.len()
        ))
    }

    /// Removes lost replicas that are no longer in the shard map; the controller would never
    /// request that.
    pub(crate) async fn remove_lost(self: Arc<Self>, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(CLEANUP_INTERVAL) => {}
            }
            let StartHistory { lost_replicas: lost, lost_epoch, .. } = self.data_dir.starts();
            let (Some(host), Some(map)) = (self.host.get(), self.map.current()) else { continue };
            for replica in lost {
                if is_dropped(&map, lost_epoch, replica)
                    && host.condition(replica) == ReplicaCondition::Damaged
                    && let Err(error) = host.destroy(META_SHARD, replica).await
                {
                    tracing::warn!(replica = replica.0, %error, "failed to remove a lost replica");
                }
            }
        }
    }
}

/// Returns whether the cluster has dropped a lost replica. Only a map newer than `lost_epoch`
/// counts: the map on disk may predate the replica, which may be the last copy of its data.
fn is_dropped(map: &ShardMap, lost_epoch: u64, replica: ReplicaId) -> bool {
    let mut listed = map.all_shards().flat_map(|shard| &shard.replicas);
    map.epoch().0 > lost_epoch && !listed.any(|listed| listed.id.0 == replica.0)
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);

    fn after(began: Instant, ms: u64) -> Instant {
        began + Duration::from_millis(ms)
    }

    #[test]
    fn only_sustained_reports_of_a_duplicate_stop_the_node() {
        let (mut reports, began) = (PeerReports::default(), Instant::now());
        let duplicate =
            |other| PeerReport { duplicate_start: Some(other), ..PeerReport::default() };
        let mut record = |peer, report, ms| reports.record(peer, 6, report, after(began, ms));
        let mut time_to_detect = |peer, other, begins: u64| {
            let times = (begins..).step_by(500);
            let report =
                { times }.find(|ms| record(peer, duplicate(other), *ms) == Finding::Duplicate);
            report.expect("eventually detected") - begins
        };
        assert_eq!(time_to_detect(N1, 5, 0), 5_000);
        // The later start must exit first.
        assert_eq!(time_to_detect(N2, 7, 0), 15_000);
        let (mut reports, began) = (PeerReports::default(), Instant::now());
        let mut record = |peer, report, ms| reports.record(peer, 6, report, after(began, ms));
        for ms in (0..5_000).step_by(500) {
            assert_eq!(record(N1, duplicate(5), ms), Finding::Nothing, "at {ms} ms");
        }
        assert_eq!(record(N1, PeerReport::default(), 4_600), Finding::Nothing);
        assert_eq!(record(N2, duplicate(5), 5_000), Finding::Nothing);
        assert_eq!(record(N1, duplicate(5), 5_000), Finding::Nothing);
        // One side was paused, so the connection may be long dead.
        assert_eq!(record(N2, duplicate(5), 10_000), Finding::Nothing);
    }

    #[test]
    fn copy_is_verified_by_all_peers_and_discarded_only_if_rebuildable() {
        let nodes = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
        let (now, long) = (Duration::ZERO, CONFIRM_WAIT);
        let rollback = || RolledBack { why: "it lacks something".to_owned(), highest_start: 7 };
        // The copy is n3. Its shard's other voters are n1 and n5, or n1 and n2 in a three-node
        // cluster.
        type Case = (&'static [u64], &'static [u64], bool, Duration, Option<Result<(), u64>>);
        let cases: [Case; 16] = [
            (&[1, 2], &[1, 2], false, now, Some(Ok(()))),
            // The silent node may hold the only evidence.
            (&[1, 2], &[2], false, long, None),
            (&[1, 2], &[2, 9], false, long, None),
            (&[1, 2, 4, 5], &[1, 2], false, long, None),
            (&[1, 2, 4, 5], &[1, 2, 5], false, now, None),
            (&[1, 2, 4, 5], &[1, 2, 5], false, long, Some(Err(0))),
            // Without the copy the shard would have no majority.
            (&[1, 2, 4, 5], &[1, 2, 4], false, long, None),
            // The fourth node is long dead but was never declared gone.
            (&[1, 2, 5], &[1, 5], false, now, None),
            (&[1, 2, 5], &[1, 5], false, long, Some(Err(0))),
            (&[1, 2, 5], &[1, 5], true, now, None),
            (&[1, 2, 5], &[1, 5], true, long, Some(Err(7))),
            (&[], &[], false, now, Some(Ok(()))),
            (&[1, 2], &[1, 2], true, now, Some(Err(7))),
            (&[1, 2], &[1], true, long, None),
            (&[1, 2, 4, 5], &[1, 2], true, long, None),
            (&[1, 2, 4, 5], &[1, 2, 4], true, now, Some(Err(7))),
        ];
        for (others, reported, is_missing, waited, expected) in cases {
            let groups = [nodes(if others.len() > 2 { &[1, 3, 5] } else { &[1, 2, 3] })];
            let confirm = |node| {
                (
                    node,
                    Confirmation {
                        witness: Witness::Complete,
                        rollback: is_missing.then(rollback),
                    },
                )
            };
            let confirm = nodes(reported).into_iter().map(confirm);
            let report = verify_copy(&nodes(others), &groups, &confirm.collect(), waited);
            let report = report.map(|report| report.map_err(|rollback| rollback.highest_start));
            assert_eq!(report, expected, "{reported:?} of {others:?} after {waited:?}");
        }
    }

    #[test]
    fn copy_is_discarded_if_a_peer_has_restarted() {
        use Witness::{Complete, Copy, Restarted};
        let others = BTreeSet::from([N1, N2]);
        let groups = [BTreeSet::from([N1, N2, NodeId(3)])];
        for (witnesses, is_complete) in [
            ([Complete, Complete], true),
            ([Restarted, Complete], false),
            ([Restarted, Restarted], false),
            // No majority of other nodes is certain to keep its data.
            ([Restarted, Copy], true),
            ([Copy, Copy], true),
        ] {
            let confirm = |witness| Confirmation { witness, rollback: None };
            let confirm = [N1, N2].into_iter().zip(witnesses.map(confirm)).collect();
            let report = verify_copy(&others, &groups, &confirm, Duration::ZERO);
            assert_eq!(report.expect("all have reported").is_ok(), is_complete, "{witnesses:?}");
        }
    }

    #[test]
    fn lost_replica_is_removed_once_a_later_map_omits_it() {
        let shard = |id| {
            let replica = v1::Replica { id: 3 + id, node: 1, role: 1, ..Default::default() };
            v1::Shard { id, epoch: 1, replicas: vec![replica], ..Default::default() }
        };
        let shards = vec![shard(0), shard(1)];
        let map = v1::ShardMap { cluster_id: "c".into(), epoch: 7, shards, ..Default::default() };
        let map = ShardMap::from_proto(&map).expect("a valid map");
        for (lost_epoch, replica, dropped) in [(7, 5, false), (6, 5, true), (6, 4, false)] {
            assert_eq!(is_dropped(&map, lost_epoch, ReplicaId(replica)), dropped, "{lost_epoch}");
        }
    }
}
