//! Runs a seed of `sim --rings`: a cluster that serves in `fra` gets a layout, the ring `shared` on
//! the same nodes, and the ring `us` in `iad`. The link between the two regions is then cut, and
//! every other seed destroys one of them.
//!
//! `user` has the clients of a ring, and `abroad` the calls that leave it. `outage` and `disaster`
//! have the faults. The rules, besides the usual invariants and checkers, are:
//!
//! - A ring's keys and values reach no node, disk or bucket outside its regions (`marks`).
//! - A store holds only keyspaces of its ring.
//! - No local call fails or waits, and all nodes stay ready, while only the link is cut.
//! - A batch over two rings fails with `CROSS_RING`, and leaves nothing.
//! - The loss of a region costs the other rings nothing, and a restore brings back its own.

mod world;
mod marks;
mod user;
mod abroad;
mod outage;
mod disaster;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::{BackupSettings, BalancingChange, Init, Layout, Survive};
use coracle_jepsen_check::ledger::contents::{self, Source};
use coracle_jepsen_check::{ring, rng};
use coracle_proto::shard_map::ShardMap;
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::final_checks::with_locks;
use super::state::{OPERATION_TIMEOUT, Run};
use crate::cluster::operator::Operator;
use crate::disaster::{epilogue, eventually, text};
use crate::invariant::{arcs_tile, replicas_agree, stores_keep_to_their_ring};
use user::{Log, Users};
use world::{FOUNDERS, Region, Ring, World};
pub(super) use world::{LOAD, settings, side_workload};

/// The counts that any eight consecutive seeds reach.
pub(crate) const RING_EVENTS: [&str; 6] = [
    "link cut",
    "fra restarts in a cut",
    "iad restarts in a cut",
    "batch over two rings",
    "fra destroyed",
    "iad destroyed",
];

/// The further counts that a large sweep must reach.
pub(crate) const RARE_RING_EVENTS: [&str; 7] = [
    "cut during a base",
    "cut during a local split",
    "cut during a distant split",
    "node killed in each region",
    "read replica abroad",
    "restore in place",
    "replacing restore",
];

/// Interval between samples: a quarter of the lease.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a silent node counts as down: half of the default length of a cut.
const DOWN_AFTER: Duration = Duration::from_secs(10);
/// Time for the replicas to agree, and for the side workload's final read.
const END_TIMEOUT: Duration = Duration::from_secs(60);
/// More than a version can be ahead of another shard's clock.
const CLOCK_LEAD: Duration = Duration::from_secs(1);

/// The state of a run.
struct Story<'a> {
    run: &'a Run,
    world: World,
    operator: Operator<'a>,
    /// A client in `fra`, which reads and writes no keys.
    admin: Client,
    rng: RefCell<SeededRng>,
    /// What the users of each ring have done, in the order of [`Ring::ALL`].
    logs: [Arc<Log>; 3],
    /// The last number that a client or a key has got.
    numbered: Cell<u32>,
    is_cut: Cell<bool>,
    counts: RefCell<BTreeMap<String, u64>>,
}

/// Runs the seed, and adds its violation and counts to the run.
pub(super) async fn execute(run: &mut Run) {
    let world = World::draw(run.seed);
    run.trace.event(format_args!("{world:?}"));
    world.lay_out(&run.cluster);
    let mut result = Box::pin(tell(run, world)).await;
    if let (Ok(()), Some(lost)) = (&result, world.lost) {
        let (cluster, seed, trace) = (&mut run.cluster, run.seed, &run.trace);
        let ended = epilogue::run_beside(cluster, seed, trace, Some(2 * FOUNDERS), lost.bucket());
        let recovered = if lost == Region::Fra { Ring::Default } else { Ring::Us };
        result = ring::scope(recovered.name(), Box::pin(ended)).await;
    }
    run.violations.extend(result.err());
    // Also after a failure, which a key abroad may explain.
    run.violations.extend(marks::search(&run.cluster, world).err());
}

async fn tell(run: &mut Run, world: World) -> Result<(), String> {
    run.cluster.net.place("admin", Region::Fra as usize);
    let admin = run.cluster.client("admin").region(Region::Fra.name());
    let story = Story {
        run,
        world,
        operator: Operator::new(&run.cluster, run.seed, &run.trace),
        admin: admin.connect_lazy().map_err(text)?,
        rng: RefCell::new(rng::of(run.seed, "story")),
        logs: Default::default(),
        numbered: Cell::new(0),
        is_cut: Cell::new(false),
        counts: RefCell::default(),
    };
    let result = tokio::select! {
        biased;
        violation = story.sample() => Err(violation),
        result = Box::pin(story.take_steps()) => result,
    };
    let counts = story.counts.take();
    drop(story);
    run.faults = counts;
    result
}

impl Story<'_> {
    async fn take_steps(&self) -> Result<(), String> {
        let mut users = Users::new();
        Box::pin(self.set_up(&mut users)).await?;
        self.call_abroad().await?;
        if self.below(3) == 0 {
            self.kill_nodes().await?;
        }
        Box::pin(self.cut_link()).await?;
        self.call_abroad().await?;
        for ring in Ring::ALL {
            self.log(ring).check_nearness(ring)?;
        }
        self.step("the users stop");
        users.stop(self).await?;
        for side in &self.run.sides {
            side.read_final(&self.run.cluster, END_TIMEOUT).await?;
        }
        self.check_end(&Ring::ALL).await?;
        let cluster = &self.run.cluster;
        replicas_agree::check(cluster, END_TIMEOUT).await.into_iter().next().map_or(Ok(()), Err)?;
        let versions = self.await_backups().await?;
        marks::check_search(cluster, self.world)?;
        match self.world.lost {
            Some(region) => Box::pin(self.destroy(region, versions)).await,
            None => Ok(()),
        }
    }

    /// Samples the nodes until they break a rule that always holds.
    async fn sample(&self) -> String {
        let cluster = &self.run.cluster;
        let smuggled = marks::watch_link(cluster, self.world);
        loop {
            // A recovery breaks the invariants of Raft.
            if cluster.observer.is_on() {
                self.run.monitor.borrow_mut().sample(cluster);
            }
            if let Some(why) = smuggled.lock().take() {
                return why;
            }
            for at in self.running() {
                if let Some(why) = cluster.stop_reason(at) {
                    return format!("no node stops by itself: {}: {why}", cluster.name(at));
                }
            }
            if let Ok(Err(why)) = self.map().map(|map| self.world.check_regions(cluster, &map)) {
                return format!("a ring has replicas only in its regions: {why}");
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Forms a cluster without a layout, and gives it its rings while its users work.
    async fn set_up(&self, users: &mut Users) -> Result<(), String> {
        let (cluster, admin) = (&self.run.cluster, self.admin.admin());
        self.boot(Region::Fra.founders()).await?;
        let init = Init { shards: 1, replicas: 3, nodes: FOUNDERS as u32 };
        admin.init(init).await.map_err(|error| format!("bootstrap failed: {error}"))?;
        eventually("balancing can be set", async || {
            let change = BalancingChange { down_after: Some(DOWN_AFTER), ..Default::default() };
            admin.set_balancing(change).await.map(drop).map_err(text)
        })
        .await?;
        self.open(Ring::Default, users).await?;
        self.await_users(&[Ring::Default]).await?;

        self.step("the cluster gets its rings");
        let began = Instant::now();
        let layout = |ring: Ring| Layout::new([ring.home().name()]).survive(Survive::Zone);
        let set = async || admin.set_ring("default", &layout(Ring::Default), false).await;
        eventually("a layout can be set", async || set().await.map_err(text)).await?;
        self.boot(Region::Iad.founders()).await?;
        self.await_joins().await?;
        for (ring, shards) in [(Ring::Us, 2), (Ring::Shared, 1)] {
            let mut layout = layout(ring);
            if self.world.is_mirrored(ring) {
                layout = layout.read_replicas(Region::Iad.name(), 1);
                self.count("read replica abroad");
            }
            let create = async || admin.create_ring(ring.name(), &layout, shards, false).await;
            eventually("a ring can be created", async || create().await.map_err(text)).await?;
        }
        for ring in [Ring::Us, Ring::Shared] {
            self.open(ring, users).await?;
        }
        for side in &self.run.sides {
            let local = self.client(world::side_ring(self.run.seed))?;
            let set_up = async || side.set_up(&local).await.map_err(text);
            eventually("the side workload can be set up", set_up).await?;
            local.close().await;
            for name in side.clients.iter().chain([&side.final_reader()]) {
                cluster.net.place(name, world::side_ring(self.run.seed).home() as usize);
            }
            let Users { stopped, tasks, .. } = users;
            side.start(cluster, self.run.seed, OPERATION_TIMEOUT, stopped, tasks)?;
        }
        self.settle().await?;
        self.log(Ring::Default).check_calm(Ring::Default, began, "while the cluster gets rings")
    }

    /// Gives a ring its keyspaces, its users and its backup.
    async fn open(&self, ring: Ring, users: &mut Users) -> Result<(), String> {
        let rule = format!("the ring {ring} can be set up");
        eventually(&rule, async || user::set_up(&self.admin, ring).await.map_err(text)).await?;
        users.start(self, ring, true).await?;
        self.create_backup(ring).await
    }

    async fn create_backup(&self, ring: Ring) -> Result<(), String> {
        let mut settings = BackupSettings::new(ring.name(), ring.home().backups());
        (settings.continuous, settings.ring) = (true, ring.name().to_owned());
        let (backups, rule) = (self.admin.admin().backups(), format!("{ring} gets a backup"));
        eventually(&rule, async || backups.create(&settings).await.map(drop).map_err(text)).await
    }

    /// Writes to each ring, and waits until its backup has that write. Returns their versions.
    async fn await_backups(&self) -> Result<Vec<u64>, String> {
        sleep(CLOCK_LEAD).await;
        let of_ring = async |ring: Ring| {
            let version = self.put_anew(ring).await?;
            eventually(&format!("the backup of {ring} catches up"), async || {
                let all = self.admin.admin().backups().list().await.map_err(text)?;
                let own = all.iter().find(|backup| backup.settings.name == ring.name());
                let complete = own.filter(|backup| backup.complete.is_some());
                match complete.and_then(|backup| backup.deltas.as_ref()?.cursor) {
                    Some(cursor) if cursor >= version => Ok(version),
                    _ => Err(format!("it lacks {version}: {own:?}")),
                }
            })
            .await
        };
        try_join_all(Ring::ALL.map(of_ring)).await
    }

    /// Writes to a ring with a new local client, and returns the version.
    async fn put_anew(&self, ring: Ring) -> Result<u64, String> {
        let client = self.client(ring)?;
        let notes = client.keyspace(ring.notes());
        let put = async || notes.put(format!("{}last", ring.mark()), ring.mark()).await;
        let rule = format!("a new client can write to {ring}");
        let written = eventually(&rule, async || put().await.map_err(text)).await?;
        client.close().await;
        Ok(written.version.0)
    }

    /// Checks an idle cluster, in which these rings must have every acknowledged write.
    async fn check_end(&self, whole: &[Ring]) -> Result<(), String> {
        let cluster = &self.run.cluster;
        let is_unlocked = async || with_locks(cluster).pop().map_or(Ok(()), Err);
        eventually("all locks and transaction records end", is_unlocked).await?;
        for ring in Ring::ALL {
            let (client, rule) = (self.client(ring)?, format!("{ring} can be read"));
            let scan = async || contents::scan(&client, &ring.users()).await;
            let found = eventually(&rule, scan).await?;
            let record = self.log(ring).ledger.record().clone();
            let differences = contents::differences(&record, u64::MAX, Source::Backup, &found);
            if let Some(why) = differences.first().filter(|_| whole.contains(&ring)) {
                return Err(format!("a ring has just its acknowledged writes: in {ring}, {why}"));
            }
            // Doctor would report the gap that a restore leaves in a subscription.
            let remove = async || user::unsubscribe(&client, ring).await.map_err(text);
            eventually("subscriptions can be removed", remove).await?;
            client.close().await;
        }
        eventually("at the end", async || arcs_tile::check(cluster).map_or(Ok(()), Err)).await?;
        stores_keep_to_their_ring::check(cluster, &*self.map()?).await
    }

    /// Waits until the cluster is whole, and the users of all rings are served.
    async fn settle(&self) -> Result<(), String> {
        self.await_layout().await?;
        self.await_users(&Ring::ALL).await
    }

    async fn await_layout(&self) -> Result<(), String> {
        let has_layout = async || self.world.check_layout(&*self.map()?);
        eventually("every ring reaches its layout", has_layout).await?;
        self.await_operations().await?;
        eventually("every node is ready", async || self.probe(&self.running()).await).await
    }

    async fn await_operations(&self) -> Result<(), String> {
        eventually("every operation ends", async || {
            let operations = self.admin.admin().operations().await.map_err(text)?.operations;
            let active = operations.iter().find(|operation| !operation.has_ended());
            active.map_or(Ok(()), |operation| Err(format!("{operation:?}")))
        })
        .await
    }

    /// Waits until the map has every node that runs.
    async fn await_joins(&self) -> Result<(), String> {
        eventually("new nodes join", async || {
            let (cluster, map) = (&self.run.cluster, self.map()?);
            let is_listed = |at| map.nodes().any(|it| it.address == cluster.client_address(at));
            let missing = self.running().into_iter().find(|at| !is_listed(*at));
            missing.map_or(Ok(()), |at| Err(format!("the map lacks {}", cluster.name(at))))
        })
        .await
    }

    /// Waits until the user of each ring has had a whole round of calls without an error.
    async fn await_users(&self, rings: &[Ring]) -> Result<(), String> {
        let now = Instant::now();
        for ring in rings {
            let rule = format!("the ring {ring} serves every kind of call");
            eventually(&rule, async || self.log(*ring).check_round_since(now)).await?;
        }
        Ok(())
    }

    /// Fails unless both probes pass on these machines.
    async fn probe(&self, machines: &[usize]) -> Result<(), String> {
        let cluster = &self.run.cluster;
        let paths = ["/readyz", "/readyz?strict"];
        let probes = machines.iter().flat_map(|at| paths.map(|path| cluster.http_get(*at, path)));
        try_join_all(probes).await.map(drop)
    }

    async fn boot(&self, machines: impl IntoIterator<Item = usize>) -> Result<(), String> {
        for at in machines {
            self.run.cluster.boot(at).await?;
        }
        Ok(())
    }

    /// Returns a new client in a ring's home, which begins with the nodes there.
    fn client(&self, ring: Ring) -> Result<Client, String> {
        let (cluster, home) = (&self.run.cluster, ring.home());
        let name = format!("{ring}-{}", self.number());
        cluster.net.place(&name, home as usize);
        if self.is_cut.get() {
            cluster.net.cut_off(Region::Iad as usize);
        }
        let seeds = self.running_in(home).into_iter().map(|at| cluster.client_address(at));
        cluster.client_of(&name, seeds.collect()).region(home.name()).connect_lazy().map_err(text)
    }

    fn running(&self) -> Vec<usize> {
        let cluster = &self.run.cluster;
        (0..cluster.len()).filter(|at| cluster.node(*at).is_some()).collect()
    }

    fn running_in(&self, region: Region) -> Vec<usize> {
        self.running().into_iter().filter(|at| self.world.region_of(*at) == region).collect()
    }

    /// Returns the addresses of the running nodes, as `--endpoints` takes them.
    fn endpoints(&self) -> String {
        let addresses = self.running().into_iter().map(|at| self.run.cluster.client_address(at));
        addresses.collect::<Vec<_>>().join(",")
    }

    /// Returns the newest shard map.
    fn map(&self) -> Result<Arc<ShardMap>, String> {
        let maps = self.running().into_iter().filter_map(|at| self.run.cluster.node(at)?.map());
        maps.max_by_key(|map| map.epoch()).ok_or_else(|| "no node has a map".to_owned())
    }

    fn log(&self, ring: Ring) -> &Arc<Log> {
        &self.logs[ring as usize]
    }

    /// Returns a number that is unique within the run.
    fn number(&self) -> u32 {
        self.numbered.set(self.numbered.get() + 1);
        self.numbered.get()
    }

    fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    fn step(&self, what: &str) {
        self.run.trace.event(format_args!("step: {what}"));
    }

    fn count(&self, what: &str) {
        self.step(what);
        *self.counts.borrow_mut().entry(what.to_owned()).or_default() += 1;
    }
}
