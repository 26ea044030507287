//! Opens watches and produces their responses.
//!
//! 1. The `notifier` asks the leaders which keys have changed. Its progress on each arc is the
//!    *frontier*.
//! 2. The `registry` marks the watches of those keys as behind. All others are complete up to the
//!    frontier, at no cost.
//! 3. While its reader asks for a response, a watch that is behind gets the changes from `reads`,
//!    which fetches each page once for all watches that need it.
//!
//! A reader can also send a *check*: it asks for a response that proves how recent the watch is.
//!
//! A watch holds cursors and no changes. So a reader that stops costs no memory and no reads: the
//! change log keeps what it lacks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed::{check_watch, empty_range};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, KeyspaceId, RingId, SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::{entity, v1};
use coracle_storage_env::exec::Exec;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cursors::{ArcMap, Span};
use super::notifier::{self, WatchedRing};
use super::outlet::{Signal, lowest};
use super::peers::FeedPeers;
use super::reads::Reads;
use super::registry::{Registry, Selection, WatchId, check_count};
use super::snapshot::Snapshots;
use crate::call::context::{Origin, RequestContext};
use crate::route::keyspaces::open_keyspace;

/// The watches of a node.
pub struct Watches {
    peers: Arc<FeedPeers>,
    snapshots: Arc<Snapshots>,
    exec: Arc<dyn Exec>,
    /// The rings whose notifier runs. Lock it before a registry.
    rings: Mutex<BTreeMap<RingId, WatchedRing>>,
}

impl Watches {
    /// Creates it. A notifier runs on `exec` while its ring has watches. All tasks end with the
    /// router's shutdown signal.
    pub fn start(
        peers: Arc<FeedPeers>,
        snapshots: Arc<Snapshots>,
        exec: Arc<dyn Exec>,
    ) -> Arc<Watches> {
        Arc::new(Watches { peers, snapshots, exec, rings: Mutex::default() })
    }

    /// Validates and registers a watch. One from now on first fixes a version on the shards of its
    /// keys; one that resumes needs no quorum to open.
    pub fn open(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        ctx: RequestContext,
    ) -> BoxFuture<'_, Result<Watch, Fault>> {
        Box::pin(self.open_unboxed(request, ctx))
    }

    async fn open_unboxed(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        ctx: RequestContext,
    ) -> Result<Watch, Fault> {
        check_watch(&request)?;
        self.check_running()?;
        self.check_versions(&request)?;
        let keyspace = self.resolve(&request.keyspace, &ctx).await?;
        check_room(&self.rings.lock(), keyspace.ring)?;
        let selection = selection_of(&request, &*self.peers.router().current_map()?, &keyspace)?;
        let mut start = start_of(&request);
        if lowest(&start) == 0 {
            let fixed = self.fix(&request, &selection, &keyspace, ctx.deadline).await?;
            start.update(Span::RING, |_, version| {
                if *version == 0 {
                    *version = fixed;
                }
            });
        }
        if request.passes_loss {
            start.iter().try_for_each(|(_, version)| keyspace.check_cursor(*version))?;
        } else {
            keyspace.check_version(lowest(&start))?;
        }
        let (ring, (id, signal, first)) = {
            let mut rings = self.rings.lock();
            check_room(&rings, keyspace.ring)?;
            let ring = rings.entry(keyspace.ring).or_insert_with(|| self.follow(keyspace.ring));
            (ring.clone(), ring.registry.lock().add(selection, &start, Instant::now())?)
        };
        ring.wake.notify_one();
        let mut watch = Watch {
            watches: self.clone(),
            ring,
            id,
            signal,
            keyspace_name: request.keyspace,
            keyspace: keyspace.id,
            origin: ctx.origin,
            passed_loss: request.passes_loss.then_some(keyspace.lost_before),
            resolved: first.resolved_version,
            first: Some(first),
        };
        watch.check(request.check);
        Ok(watch)
    }

    /// Spawns a ring's notifier, which removes the ring from `rings` once it has no watch.
    fn follow(self: &Arc<Self>, id: RingId) -> WatchedRing {
        let registry = Arc::new(Mutex::new(Registry::default()));
        let reads = Reads::new(self.peers.clone(), id, registry.clone(), self.exec.clone());
        let ring = WatchedRing { id, registry, reads, wake: Arc::default() };
        self.exec.spawn("notifier", Box::pin(self.clone().notify(ring.clone())));
        ring
    }

    async fn notify(self: Arc<Self>, ring: WatchedRing) {
        let follow = async {
            while !self.remove_if_unwatched(&ring) {
                notifier::run(self.peers.clone(), ring.clone()).await;
            }
        };
        tokio::select! {
            biased;
            () = self.peers.router().admission().shutdown().cancelled() => {}
            () = follow => {}
        }
        ring.registry.lock().wake_all();
    }

    fn remove_if_unwatched(&self, ring: &WatchedRing) -> bool {
        let mut rings = self.rings.lock();
        ring.registry.lock().reset_if_empty() && rings.remove(&ring.id).is_some()
    }

    /// Returns the version at which a watch from now on starts.
    async fn fix(
        &self,
        request: &v1::WatchRequest,
        selection: &Selection,
        keyspace: &Keyspace,
        deadline: Instant,
    ) -> Result<u64, Fault> {
        if let Some(position) = selection.position.filter(|_| request.arcs.is_empty()) {
            let fixed = self.snapshots.fix_at(keyspace.ring, position, deadline).await?;
            // One shard's clock may not yet have reached the keyspace's creation or restore.
            if keyspace.check_version(fixed).is_ok() {
                return Ok(fixed);
            }
        }
        self.snapshots.fix_in(vec![keyspace.ring], deadline).await
    }

    /// Returns the number of open watches.
    pub fn count(&self) -> usize {
        count(&self.rings.lock())
    }

    /// Returns the age of the version up to which this node knows the changes of the slowest
    /// watched arc; zero without watches. Without changes it reaches ten seconds.
    pub fn lag(&self) -> Duration {
        let now_ms = self.peers.router().now_ms();
        let slowest = |ring: &WatchedRing| ring.registry.lock().slowest(now_ms, Instant::now());
        self.rings.lock().values().filter_map(slowest).map(|(_, lag)| lag).max().unwrap_or_default()
    }

    fn check_running(&self) -> Result<(), Fault> {
        if self.peers.router().admission().shutdown().is_cancelled() {
            let message = "this node is shutting down: resume the watch on another node";
            return Err(Fault::new(Reason::Draining, message));
        }
        Ok(())
    }

    /// Refuses a version that no shard can have assigned yet. A resolved version may be as far
    /// ahead of this node's clock as the version of a read.
    fn check_versions(&self, request: &v1::WatchRequest) -> Result<(), Fault> {
        let of_arcs = request.arcs.iter().map(|arc| arc.version).max().unwrap_or(0);
        for (field, at_version) in [("after_version", request.after_version), ("arcs", of_arcs)] {
            let read = v1::ReadOptions { at_version, ..Default::default() };
            self.peers.router().check_read_version(&read).map_err(|fault| {
                Fault::invalid(field, format!("{}: is it another cluster's?", fault.message))
            })?;
        }
        Ok(())
    }

    /// Looks up the keyspace to watch, in a refreshed map if the cached one refuses the watch.
    async fn resolve(&self, name: &str, ctx: &RequestContext) -> Result<Keyspace, Fault> {
        let router = self.peers.router();
        let look_up = || {
            self.peers.check_enabled()?;
            watched_keyspace(&*router.current_map()?, name, ctx)
        };
        if let Ok(keyspace) = look_up() {
            return Ok(keyspace);
        }
        router.refresh_before_refusal(name, ctx).await;
        look_up()
    }
}

/// An open watch. Dropping it closes it.
pub struct Watch {
    watches: Arc<Watches>,
    ring: WatchedRing,
    id: WatchId,
    signal: Arc<Signal>,
    /// As requested, so possibly with a fence.
    keyspace_name: String,
    keyspace: KeyspaceId,
    origin: Origin,
    /// With `passes_loss`: the `lost_before` against which its start was checked.
    passed_loss: Option<u64>,
    /// The resolved version of the last response.
    resolved: u64,
    /// The first response, until it is taken.
    first: Option<v1::WatchResponse>,
}

impl Watch {
    /// Waits for the next response. Cancelling the call loses nothing. Only an error ends a watch,
    /// and later calls repeat it.
    pub async fn next(&mut self) -> Result<v1::WatchResponse, Fault> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        loop {
            if let Some(fault) = self.signal.ended.get() {
                return Err(fault.clone());
            }
            match self.take() {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => self.signal.wake.notified().await,
                Err(fault) => self.ring.registry.lock().end(self.id, fault),
            }
        }
    }

    /// Takes a reader's check, which a later response answers with `number` in `checked`. Ignores
    /// 0, and a number that does not rise.
    pub fn check(&mut self, number: u64) {
        // The time to answer runs once the round and a read can have crossed the distance.
        let travel = self.watches.peers.router().timing().round_trip * 4;
        if self.ring.registry.lock().check(self.id, number, Instant::now() + travel) {
            self.ring.wake.notify_one();
        }
    }

    /// Takes a response if one is ready, and starts the reads for the next.
    fn take(&mut self) -> Result<Option<v1::WatchResponse>, Fault> {
        let watches = &self.watches;
        let router = watches.peers.router();
        watches.check_running()?;
        let map = router.current_map()?;
        let taken = self.ring.registry.lock().take(self.id, map.ring(self.ring.id), Instant::now());
        self.ring.reads.start(taken.reads);
        // After taking, so that no response resolves a version beyond a restore.
        self.check_keyspace(&*router.current_map()?)?;
        let Some((mut response, slices)) = taken.response else { return Ok(None) };
        response.changes = slices.into_changes();
        router.metrics().watch_changes.inc_by(response.changes.len() as u64);
        self.resolved = response.resolved_version;
        Ok(Some(response))
    }

    /// Fails if the keyspace was closed, deleted or restored, or its change log is off.
    fn check_keyspace(&self, map: &ShardMap) -> Result<(), Fault> {
        let keyspace = open_keyspace(map, &self.keyspace_name, self.origin)?;
        if keyspace.id != self.keyspace {
            let message = "the watched keyspace was deleted, and another one has its name: start \
                           again from a snapshot";
            let fault = Fault::new(Reason::UnknownKeyspace, message);
            return Err(fault.with(metadata::KEYSPACE, &keyspace.name));
        }
        keyspace.check_change_log()?;
        match self.passed_loss {
            None => keyspace.check_version(self.resolved),
            Some(passed) if passed == keyspace.lost_before => {
                keyspace.check_readable_from(self.resolved)
            }
            // Only the reader knows how far it has come on each arc.
            Some(_) => {
                Err(Fault::new(Reason::NoQuorum, "the cluster was recovered: resume the watch"))
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.ring.registry.lock().remove(self.id);
    }
}

fn count(rings: &BTreeMap<RingId, WatchedRing>) -> usize {
    rings.values().map(|ring| ring.registry.lock().count()).sum()
}

/// Fails if the node is cut off from a ring, or serves as many watches as it may.
fn check_room(rings: &BTreeMap<RingId, WatchedRing>, ring: RingId) -> Result<(), Fault> {
    rings.get(&ring).map_or(Ok(()), |ring| ring.registry.lock().check_room())?;
    check_count(count(rings))
}

fn watched_keyspace(map: &ShardMap, name: &str, ctx: &RequestContext) -> Result<Keyspace, Fault> {
    let keyspace = open_keyspace(map, name, ctx.origin)?;
    if keyspace.id == SYSTEM_KEYSPACE {
        return Err(Fault::new(Reason::NotAllowed, "the keyspace system has no change log"));
    }
    if ![0, keyspace.id.0].contains(&ctx.keyspace_id) {
        return Err(Fault::new(Reason::StaleRoute, "the keyspace was deleted and created again"));
    }
    keyspace.check_change_log()?;
    Ok(keyspace.clone())
}

/// Returns the version after which each watched arc starts; 0 for the present.
fn start_of(request: &v1::WatchRequest) -> ArcMap<u64> {
    let after = request.after_version;
    if request.arcs.is_empty() {
        return ArcMap::new(vec![(Span::RING, after)]);
    }
    let arcs = request.arcs.iter();
    let arcs = arcs.map(|arc| (Span::new(arc.start, arc.end), arc.version.max(after)));
    let mut start = ArcMap::new(arcs.collect());
    start.coalesce();
    start
}

fn selection_of(
    request: &v1::WatchRequest,
    map: &ShardMap,
    keyspace: &Keyspace,
) -> Result<Selection, Fault> {
    let bounds = entity::bounds(&request.start, &request.end, &request.prefix);
    let (start, end) = bounds.ok_or_else(empty_range)?;
    let end = end.unwrap_or_default();
    let is_of_entity = keyspace.rule.entity_of_range(&start, &end).is_some();
    Ok(Selection {
        keyspace: keyspace.id.0,
        position: is_of_entity.then(|| map.position_of(keyspace, &start).0),
        start: Bytes::from(start),
        end: Bytes::from(end),
        keys_only: request.keys_only,
        with_before: request.with_before,
        in_line: request.in_line,
    })
}
