//! Runs a seed of `sim --scaling`: the number of nodes or of voters changes under load, while nodes
//! crash one at a time, the controller most often. Their region may be named or renamed meanwhile.
//!
//! No request may fail, no shard may lose tolerance, and all invariants must hold.

mod autoscaler;
mod rollout;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::{BalancingChange, Init};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::register::Load;
use coracle_proto::shard_map::ShardMap;
use coracle_raft::raft_status::RaftRole;
use coracle_storage_env::fs::faulty::{FaultyFs, Loss, SeededRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::params::Scaling;
use super::state::Run;
use crate::cluster::net::Down;
use crate::cluster::{DEFAULT_RAFT_MS, Settings};
use crate::disaster::{eventually, text};
use crate::invariant::{arcs_tile, replicas_agree};
use crate::progress::{self, PATIENCE};
use autoscaler::Autoscaler;
use rollout::Rollout;

/// Few calls, because a run lasts minutes.
pub(super) const LOAD: Load = Load { keys: 8, value_bytes: 0, pause_ms_max: 1_500, open_max: 2 };

/// The number of zones, and of nodes and voters at first.
const FEW: usize = 3;
/// The number of nodes of the grown cluster.
const MANY: usize = 6;
/// Enough for each node of the grown cluster to get replicas.
const SHARDS: u32 = 4;
const CLIENTS: u32 = 2;

/// The time for which the wanted number does not rise after it fell, as the manual states it.
const PAUSE: Duration = Duration::from_secs(300);
/// The pause of most seeds, which `down_after` shortens. It outlasts every crash.
const SHORT_PAUSE: Duration = Duration::from_secs(20);
/// One in this many seeds pays for the whole [`PAUSE`].
const WHOLE_PAUSE_ONE_IN: u64 = 8;

/// Interval between samples, and between the autoscaler's polls: less than emptying a node takes.
const INTERVAL: Duration = Duration::from_millis(250);
/// Time for one change, beyond the pause.
const STEP_TIMEOUT: Duration = Duration::from_secs(240);
const CRASHES_PER_STEP: usize = 2;
/// Time for a node to restart and catch up, before another one goes down.
const RECOVERY: Duration = Duration::from_secs(2);

/// The state of a run.
struct Story<'a> {
    run: &'a Run,
    operator: Client,
    rng: RefCell<SeededRng>,
    pause: Duration,
    /// The number of machines, from the first on, whose nodes should run.
    pods: Cell<usize>,
    /// The machine that has crashed, and must not restart yet.
    crashed: Cell<Option<usize>>,
    /// The number of voters that every data shard must keep, in as many zones as there are.
    voters_min: Cell<usize>,
    /// The region with which a node starts.
    region: Cell<&'static str>,
    /// Whether the voters must always be in different zones. While a region has two names, the
    /// cluster takes each of its zones for two, and it corrects the placement only afterwards.
    keeps_zones: Cell<bool>,
    counts: RefCell<BTreeMap<String, u64>>,
}

/// Returns `drawn` with the machines of a run.
pub(super) fn settings(kind: Scaling, drawn: Settings) -> Settings {
    let nodes = if kind == Scaling::Nodes { MANY } else { 5 };
    // The controllers measure the pause on their wall clocks.
    let clock_offset_ms_max = drawn.clock_offset_ms_max.min(20);
    let drawn = Settings { clock_drift_ppm_max: drawn.clock_drift_ppm_max.min(500), ..drawn };
    Settings { nodes, shards: SHARDS, raft_ms: DEFAULT_RAFT_MS, clock_offset_ms_max, ..drawn }
}

/// Runs the changes, and adds their violations and counts to the run.
pub(super) async fn execute(run: &mut Run, kind: Scaling) {
    let operator = match run.cluster.client("operator").connect_lazy() {
        Ok(operator) => operator,
        Err(why) => return run.violations.push(text(why)),
    };
    let pause = if run.seed.is_multiple_of(WHOLE_PAUSE_ONE_IN) { PAUSE } else { SHORT_PAUSE };
    let pods = if kind == Scaling::Nodes { FEW } else { run.cluster.len() };
    let story = Story {
        run,
        operator,
        rng: RefCell::new(rng::of(run.seed, "scaling")),
        pause,
        pods: Cell::new(pods),
        crashed: Cell::new(None),
        voters_min: Cell::new(FEW),
        region: Cell::new(""),
        keeps_zones: Cell::new(true),
        counts: RefCell::default(),
    };
    let result = Box::pin(story.tell(kind)).await;
    let counts = story.counts.take();
    drop(story);
    run.faults = counts;
    run.violations.extend(result.err());
    let failed = progress::check(&run.recorder.history(), CLIENTS);
    let rule = "scaling fails no request";
    run.violations.extend(failed.iter().map(|it| it.replace(progress::RULE, rule)));
}

impl Story<'_> {
    async fn tell(&self, kind: Scaling) -> Result<(), String> {
        self.set_up().await?;
        let (stop, stopped) = watch::channel(false);
        let mut workers = JoinSet::new();
        for number in 1..=CLIENTS {
            workers.spawn(self.run.patient_worker(number)?.run(stopped.clone()));
        }
        let changes = async {
            match kind {
                Scaling::Nodes => self.change_nodes().await,
                Scaling::Voters => self.change_voters().await,
            }
        };
        tokio::select! {
            biased;
            changed = changes => changed?,
            violation = self.sample() => return Err(violation),
            violation = self.keep_pods() => return Err(violation),
        }
        stop.send_replace(true);
        let finished = async { while workers.join_next().await.is_some() {} };
        timeout(2 * PATIENCE, finished).await.map_err(|_| "every call ends: clients hang")?;
        self.check_end().await
    }

    async fn set_up(&self) -> Result<(), String> {
        let cluster = &self.run.cluster;
        let join: Vec<String> = (0..self.pods.get()).map(|at| cluster.peer_address(at)).collect();
        for at in 0..cluster.len() {
            cluster.set(at, "cluster.join", join.join(","));
            cluster.set(at, "node.slot", at.to_string());
        }
        for at in 0..self.pods.get() {
            cluster.boot(at).await?;
        }
        let init = Init { shards: SHARDS, replicas: FEW as u32, nodes: self.pods.get() as u32 };
        let admin = self.operator.admin();
        admin.init(init).await.map_err(|error| format!("bootstrap failed: {error}"))?;
        eventually("balancing can be set", async || {
            let change = BalancingChange { down_after: Some(self.pause), ..Default::default() };
            admin.set_balancing(change).await.map(drop).map_err(text)
        })
        .await
    }

    /// Grows, shrinks, and grows again before the autoscaler has had to remove the empty nodes.
    async fn change_nodes(&self) -> Result<(), String> {
        let autoscaler = Autoscaler::new(self);
        let steps = async {
            for size in [MANY, FEW, MANY] {
                let rollout = self.begin_rollout().await;
                self.step(&format!("{size} nodes"), rollout, async || {
                    // Repeated, because a crash may cancel a shrink.
                    let (admin, count) = (self.operator.admin(), size as u32);
                    let scales = admin.scales().await.map_err(text)?;
                    let region = scales.first().map_or(self.region.get(), |it| it.region.as_str());
                    admin.set_scale(region, count, count, false).await.map_err(text)?;
                    autoscaler.has_seen(size)?;
                    if size == FEW { Ok(()) } else { self.is_grown(&autoscaler) }
                })
                .await?;
            }
            Ok::<(), String>(())
        };
        tokio::select! {
            biased;
            result = steps => result,
            violation = autoscaler.poll() => Err(violation),
            violation = autoscaler.obey() => Err(violation),
        }
    }

    fn is_grown(&self, autoscaler: &Autoscaler<'_>) -> Result<(), String> {
        let holders = self.holders();
        match autoscaler.has_obeyed() && holders.len() == MANY {
            true => Ok(()),
            false => Err(format!("of {} pods, {holders:?} have replicas", self.pods.get())),
        }
    }

    async fn change_voters(&self) -> Result<(), String> {
        for voters in [5, 1, FEW] {
            self.voters_min.set(self.voters_min.get().min(voters));
            self.step(&format!("{voters} voters"), Rollout::default(), async || {
                self.operator.admin().set_voters(voters as u32, false).await.map_err(text)?;
                let map = self.map().ok_or("no node has a map")?;
                let mut shards = map.default_ring().shards().iter();
                match shards.find(|it| it.voters().count() != voters || it.learners().count() > 0) {
                    Some(shard) => Err(format!("shard {} has {:?}", shard.id, shard.replicas)),
                    None => Ok(()),
                }
            })
            .await?;
            self.voters_min.set(voters);
        }
        Ok(())
    }

    /// Repeats `attempt` until it succeeds, among crashes and the rest of a rollout.
    async fn step(
        &self,
        goal: &str,
        rollout: Rollout,
        attempt: impl AsyncFn() -> Result<(), String>,
    ) -> Result<(), String> {
        self.run.trace.event(format_args!("the cluster is asked for {goal}"));
        let deadline = Instant::now() + self.pause + STEP_TIMEOUT;
        let is_reached = Cell::new(false);
        let reach = async {
            while let Err(why) = attempt().await {
                if Instant::now() >= deadline {
                    return Err(format!("a change of size ends: not {goal}: {why}"));
                }
                sleep(Duration::from_secs(2)).await;
            }
            is_reached.set(true);
            Ok(())
        };
        let disturb = async {
            self.crash_until(&is_reached).await;
            self.finish_rollout(rollout).await;
        };
        futures_util::future::join(reach, disturb).await.0
    }

    /// Crashes a few nodes, each after the one before is back.
    async fn crash_until(&self, is_reached: &Cell<bool>) {
        let cluster = &self.run.cluster;
        for _ in 0..CRASHES_PER_STEP {
            sleep(Duration::from_millis(self.below(4_000))).await;
            if is_reached.get() {
                return;
            }
            let controller = self.controller().filter(|_| self.below(3) > 0);
            let at = controller.unwrap_or_else(|| self.below(self.pods.get() as u64) as usize);
            if cluster.node(at).is_none() {
                continue;
            }
            self.count(if controller.is_some() { "controller crash" } else { "node crash" });
            self.crashed.set(Some(at));
            let how = if self.below(2) == 0 { Down::Power } else { Down::Process };
            cluster.crash(at, how, Loss::All);
            sleep(Duration::from_millis(self.below(3_000))).await;
            self.crashed.set(None);
            sleep(RECOVERY).await;
        }
    }

    /// Starts and stops nodes as kubelets would, until one fails. Some volumes go with their pod.
    async fn keep_pods(&self) -> String {
        let cluster = &self.run.cluster;
        loop {
            for at in 0..cluster.len() {
                if let Some(why) = cluster.stop_reason(at) {
                    return format!("no node stops by itself: {why}");
                }
                let is_running = cluster.node(at).is_some();
                if is_running && at >= self.pods.get() {
                    cluster.stop(at, Duration::from_secs(1)).await;
                    if self.below(3) == 0 {
                        self.count("volume deleted");
                        cluster.replace_files(at, FaultyFs::new(self.below(u64::MAX)));
                    }
                } else if !is_running
                    && at < self.pods.get()
                    && self.crashed.get() != Some(at)
                    && let Err(why) = cluster.boot(at).await
                {
                    return why;
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Samples the nodes until a shard has too few voters or zones.
    async fn sample(&self) -> String {
        loop {
            self.run.monitor.borrow_mut().sample(&self.run.cluster);
            if let Some(why) = self.lost_tolerance(self.keeps_zones.get()) {
                return format!("scaling lowers neither node nor zone tolerance: {why}");
            }
            sleep(INTERVAL).await;
        }
    }

    fn lost_tolerance(&self, of_zones: bool) -> Option<String> {
        let (map, least) = (self.map()?, self.voters_min.get());
        let weak = map.default_ring().shards().iter().find(|shard| {
            let nodes = shard.voters().filter_map(|voter| map.node(voter.node));
            let zones: BTreeSet<&str> = nodes.map(|node| node.zone.as_str()).collect();
            shard.voters().count() < least || (of_zones && zones.len() < least.min(FEW))
        })?;
        Some(format!("shard {} has {:?}", weak.id, weak.replicas))
    }

    /// Reads every key, so that the checkers see a lost write, and compares the replicas.
    async fn check_end(&self) -> Result<(), String> {
        let (cluster, mut reader) = (&self.run.cluster, self.run.worker(CLIENTS + 1)?);
        eventually("every key can be read", async || {
            if reader.read_all().await { Ok(()) } else { Err("a read has failed".to_owned()) }
        })
        .await?;
        let has_zones = async || self.lost_tolerance(true).map_or(Ok(()), Err);
        eventually("the voters are in different zones", has_zones).await?;
        eventually("at the end", async || arcs_tile::check(cluster).map_or(Ok(()), Err)).await?;
        replicas_agree::check(cluster, PATIENCE).await.into_iter().next().map_or(Ok(()), Err)
    }

    /// Writes one key of every data shard.
    async fn write_to_all_shards(&self) -> Result<(), String> {
        let map = self.map().ok_or("no node has a map")?;
        let keyspace = map.keyspace("default").ok_or("there is no default keyspace")?;
        for shard in map.default_ring().shards() {
            let mut keys = (0_u64..).map(|number| format!("after-removal/{number}"));
            let key = keys.find(|key| map.locate_key(keyspace, key.as_bytes()).id == shard.id);
            let put = async || {
                let key = key.clone().unwrap_or_default();
                self.operator.put(key, "v").await.map(drop).map_err(text)
            };
            eventually(&format!("shard {} takes a write after a removal", shard.id), put).await?;
        }
        Ok(())
    }

    /// Returns the newest shard map.
    fn map(&self) -> Option<Arc<ShardMap>> {
        let cluster = &self.run.cluster;
        (0..cluster.len()).filter_map(|at| cluster.node(at)?.map()).max_by_key(|map| map.epoch())
    }

    /// Returns the machines to which the newest map gives a replica.
    fn holders(&self) -> BTreeSet<usize> {
        let (cluster, Some(map)) = (&self.run.cluster, self.map()) else { return BTreeSet::new() };
        let replicas = map.all_shards().flat_map(|shard| &shard.replicas);
        let nodes = replicas.filter_map(|replica| map.node(replica.node));
        let addresses: BTreeSet<String> = nodes.map(|node| node.address.clone()).collect();
        (0..cluster.len()).filter(|at| addresses.contains(&cluster.client_address(*at))).collect()
    }

    /// Returns a machine that leads the meta group.
    fn controller(&self) -> Option<usize> {
        (0..self.run.cluster.len()).find(|at| {
            let host = self.run.cluster.node(*at).and_then(|node| node.host());
            let groups = host.map(|host| host.groups()).unwrap_or_default();
            groups.iter().any(|it| it.shard().0 == 0 && it.status().state == RaftRole::Leader)
        })
    }

    fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    fn count(&self, what: &str) {
        *self.counts.borrow_mut().entry(what.to_owned()).or_default() += 1;
    }
}
