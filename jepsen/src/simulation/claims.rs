//! Runs a seed of `sim --claims`: at random moments it takes away what the cluster says that it can
//! lose, and every shard must then take a write.
//!
//! A round begins with a [`Mishap`], such as a broken link. It then starts a change of the layout or
//! size, waits for a random time, and asks for one claim, as `sources` describes. At its end
//! everything is mended, and the cluster must claim again that it can lose a node.

mod world;
mod sources;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::{BalancingChange, ForRestore, Init, SplitAt};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::register::Load;
use coracle_proto::shard_map::ShardMap;
use coracle_storage_env::fs::faulty::{Loss, SeededRng};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::final_checks::write_to_all;
use super::state::Run;
use crate::cluster::net::Down;
use crate::cluster::operator::Operator;
use crate::disaster::{eventually, text};
use crate::invariant::arcs_tile;
pub use sources::CLAIMS;
use sources::{Claim, Source};
pub(super) use world::settings;
use world::{MACHINES, World};

/// Few calls, because a run lasts minutes.
pub(super) const LOAD: Load = Load { keys: 4, value_bytes: 0, pause_ms_max: 1_000, open_max: 1 };

/// The names under which reports count the claims that were tested in these circumstances.
pub const CIRCUMSTANCES: [&str; 3] =
    ["claim with a broken link", "claim with a node down", "claim during a change"];

const ROUNDS: u32 = 6;
const SHARDS: u32 = 2;
/// Interval between samples of the invariants.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Time in which the nodes notice a broken link: the manual's 5 s, and a round of gossip.
const NOTICE_TIME: Duration = Duration::from_millis(6_500);
/// Time after which a silent node is replaced, and for which the wanted number does not rise.
const DOWN_AFTER: Duration = Duration::from_secs(20);
/// Time for all shards to take a write. A shard without a majority never does.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for a request that starts a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// What is wrong when a claim is made.
#[derive(Clone, Copy, Debug)]
enum Mishap {
    None,
    /// Two machines cannot reach each other.
    LinkCut(usize, usize),
    /// Nothing arrives from the first machine at the second.
    OneWay(usize, usize),
    /// The zones or regions of two machines cannot reach each other.
    DomainsCut(usize, usize),
    NodeDown(usize),
    /// A node has just come back.
    Restart(usize),
}

/// The state of a run.
struct Story<'a> {
    run: &'a Run,
    world: World,
    operator: Operator<'a>,
    client: Client,
    rng: RefCell<SeededRng>,
    /// The number of machines, from the first on, whose nodes should run.
    pods: Cell<usize>,
    /// The machines at the ends of the broken links.
    cut: RefCell<BTreeSet<usize>>,
    counts: RefCell<BTreeMap<String, u64>>,
}

/// Runs the rounds, and adds their violations and counts to the run.
pub(super) async fn execute(run: &mut Run) {
    let client = match run.cluster.client("admin").connect_lazy() {
        Ok(client) => client,
        Err(why) => return run.violations.push(text(why)),
    };
    let world = World::draw(run.seed);
    let story = Story {
        run,
        world,
        operator: Operator::new(&run.cluster, run.seed, &run.trace),
        client,
        rng: RefCell::new(rng::of(run.seed, "claims")),
        pods: Cell::new(MACHINES),
        cut: RefCell::default(),
        counts: RefCell::default(),
    };
    let sample = async {
        loop {
            story.run.monitor.borrow_mut().sample(&story.run.cluster);
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        biased;
        result = Box::pin(story.tell()) => result,
        () = sample => unreachable!("the sampling loop never ends"),
    };
    let counts = story.counts.take();
    drop(story);
    run.faults = counts;
    run.violations.extend(result.err());
}

impl Story<'_> {
    async fn tell(&self) -> Result<(), String> {
        self.set_up().await?;
        let (stop, stopped) = watch::channel(false);
        let worker = tokio::spawn(self.run.worker(1)?.run(stopped));
        for round in 0..ROUNDS {
            self.test_claim(round).await?;
            self.mend().await?;
        }
        stop.send_replace(true);
        worker.await.map_err(text)?;
        // The checkers then see a lost write.
        let mut reader = self.run.worker(2)?;
        eventually("every key can be read", async || {
            if reader.read_all().await { Ok(()) } else { Err("a read has failed".to_owned()) }
        })
        .await?;
        let tiles = async || arcs_tile::check(&self.run.cluster).map_or(Ok(()), Err);
        eventually("at the end", tiles).await
    }

    async fn set_up(&self) -> Result<(), String> {
        let (cluster, admin) = (&self.run.cluster, self.client.admin());
        self.world.name_machines(cluster);
        for at in 0..MACHINES {
            cluster.boot(at).await?;
        }
        let voters = self.draw_voters();
        let init = Init { shards: SHARDS, replicas: voters, nodes: MACHINES as u32 };
        let made = match self.world {
            World::Zones => admin.init(init).await.map(drop),
            World::Regions => {
                let layout = world::draw_layout(&mut self.rng.borrow_mut(), voters);
                admin.init_with_layout(init, ForRestore::default(), &layout).await.map(drop)
            }
        };
        made.map_err(|error| format!("bootstrap failed: {error}"))?;
        eventually("balancing can be set", async || self.write_records().await).await?;
        self.mend().await
    }

    /// Tests one claim, unless the cluster makes none.
    async fn test_claim(&self, round: u32) -> Result<(), String> {
        let source = Source::draw(self.world, &mut self.rng.borrow_mut());
        let mishap = self.draw_mishap();
        self.cause(mishap).await?;
        // A refusal, or a change that the mishap holds up, is as good as any other.
        let _ = timeout(CHANGE_TIMEOUT, self.begin_change(source)).await;
        let Some(Claim { name, machines }) = self.wait_for_claim(source).await? else {
            self.count("no claim");
            return Ok(());
        };
        self.count(name);
        self.count_circumstances(mishap);
        let names: Vec<String> = machines.iter().map(|at| self.run.cluster.name(*at)).collect();
        let loss = format!("{name} ({}) after {mishap:?}", names.join(", "));
        self.run.trace.event(format_args!("the harness tests {loss}"));
        self.take_away(source, &machines).await;
        // The first two clients are the load and the final reader.
        let number = 3 + round;
        let mut worker = self.run.worker(number)?;
        let writes = async {
            write_to_all(self.run, &mut worker, number).await;
            while !matches!(timeout(CHANGE_TIMEOUT, self.write_records()).await, Ok(Ok(()))) {
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        let written = timeout(WRITE_TIMEOUT, writes).await;
        worker.client().clone().close().await;
        written.map_err(|_| {
            format!("every shard takes a write after a loss that it claims to survive: {loss}")
        })
    }

    fn draw_mishap(&self) -> Mishap {
        // A mishap of a node without voters would test little.
        let mut voting: Vec<usize> = self.voting_machines().into_iter().collect();
        let mut draw = || voting.swap_remove(self.below(voting.len() as u64) as usize);
        let (one, other) = (draw(), draw());
        match self.below(10) {
            0..2 => Mishap::None,
            2..5 => Mishap::LinkCut(one, other),
            5 => Mishap::OneWay(one, other),
            6..8 => Mishap::DomainsCut(one, other),
            8 => Mishap::NodeDown(one),
            _ => Mishap::Restart(one),
        }
    }

    /// Causes a mishap, and waits until the cluster can know of it.
    async fn cause(&self, mishap: Mishap) -> Result<(), String> {
        let cluster = &self.run.cluster;
        self.run.trace.event(format_args!("the mishap is {mishap:?}"));
        let block = |from: usize, to: usize| {
            cluster.net.block(&cluster.name(from), &cluster.name(to));
            self.cut.borrow_mut().extend([from, to]);
        };
        let cut = |ones: &[usize], others: &[usize]| {
            for (one, other) in ones.iter().flat_map(|one| others.iter().map(move |it| (one, it))) {
                block(*one, *other);
                block(*other, *one);
            }
        };
        match mishap {
            Mishap::None => {}
            Mishap::OneWay(from, to) => block(from, to),
            Mishap::DomainsCut(one, other) if !self.world.domain(one).contains(&other) => {
                cut(&self.world.domain(one), &self.world.domain(other));
            }
            Mishap::LinkCut(one, other) | Mishap::DomainsCut(one, other) => cut(&[one], &[other]),
            Mishap::NodeDown(at) => self.crash(at),
            Mishap::Restart(at) => {
                self.crash(at);
                sleep(Duration::from_millis(self.below(4_000))).await;
                cluster.boot(at).await?;
            }
        }
        if !self.cut.borrow().is_empty() {
            sleep(NOTICE_TIME).await;
        }
        Ok(())
    }

    /// Asks for another layout, size or number of voters, or for a split or a merge.
    async fn begin_change(&self, source: Source) -> Result<(), String> {
        let (admin, voters) = (self.client.admin(), self.draw_voters());
        let map = self.map().ok_or("no node has a map")?;
        let kind = if source == Source::Scale { 0 } else { self.below(6) };
        let (what, begun) = match (kind, self.world, map.default_ring().shards()) {
            (0..2, World::Zones, _) => {
                let sizes = if source == Source::Scale { self.pods.get() } else { MACHINES + 1 };
                let size = 3 + self.below((sizes as u64 - 3).max(1)) as u32;
                (format!("{size} nodes"), admin.set_scale("", size, size, false).await.map(drop))
            }
            (2..4, World::Zones, _) => {
                (format!("{voters} voters"), admin.set_voters(voters, false).await.map(drop))
            }
            (0..4, World::Regions, _) => {
                let layout = world::draw_layout(&mut self.rng.borrow_mut(), voters);
                (format!("{layout:?}"), admin.set_ring("default", &layout, false).await.map(drop))
            }
            (4, _, [left, right, ..]) => {
                ("a merge".to_owned(), admin.merge_shards(left.id, right.id, false).await.map(drop))
            }
            (4, _, [whole]) => {
                let at = SplitAt::Position(1 << 63);
                ("a split".to_owned(), admin.split_shard(whole.id, at, false).await.map(drop))
            }
            _ => return Ok(()),
        };
        let begun = begun.map_err(text);
        self.run.trace.event(format_args!("the cluster is asked for {what}: {begun:?}"));
        begun
    }

    fn count_circumstances(&self, mishap: Mishap) {
        let is_changing = self.map().is_some_and(|map| {
            map.all_shards()
                .any(|shard| shard.learners().count() > 0 || shard.voters().count() == 4)
        });
        let holds =
            [!self.cut.borrow().is_empty(), matches!(mishap, Mishap::NodeDown(_)), is_changing];
        CIRCUMSTANCES.into_iter().zip(holds).filter(|it| it.1).for_each(|it| self.count(it.0));
    }

    /// Ends nodes at one instant, or gracefully as Kubernetes does.
    async fn take_away(&self, source: Source, machines: &[usize]) {
        if source == Source::Scale {
            self.pods.set(machines[0]);
        }
        if source != Source::Status && self.below(2) == 0 {
            let stops =
                machines.iter().map(|at| self.run.cluster.stop(*at, Duration::from_secs(1)));
            futures_util::future::join_all(stops).await;
        } else {
            machines.iter().for_each(|at| self.crash(*at));
        }
    }

    /// Heals the links and starts the wanted nodes. A cluster that claims nothing would pass every
    /// round, so it must then make its claims again.
    async fn mend(&self) -> Result<(), String> {
        let cluster = &self.run.cluster;
        cluster.net.heal();
        self.cut.borrow_mut().clear();
        eventually("a mended cluster says that it can lose a node", async || {
            if let Some(why) = (0..MACHINES).find_map(|at| cluster.stop_reason(at)) {
                return Err(format!("a node has stopped by itself: {why}"));
            }
            sleep(Duration::from_secs(1)).await;
            if let Some(wanted) = self.wanted().await {
                self.pods.set(self.pods.get().max(wanted));
            }
            for at in (0..self.pods.get()).filter(|at| cluster.node(*at).is_none()) {
                cluster.boot(at).await?;
            }
            self.all_probes_pass().await?;
            let status = self.status().await?;
            if status.nodes_to_lose > 0 { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await
    }

    /// Writes to the meta group.
    async fn write_records(&self) -> Result<(), String> {
        // A write that changes nothing could be skipped.
        let down_after = Some(DOWN_AFTER + Duration::from_millis(self.below(1_000)));
        let change = BalancingChange { down_after, ..Default::default() };
        self.client.admin().set_balancing(change).await.map(drop).map_err(text)
    }

    fn crash(&self, at: usize) {
        let how = if self.below(2) == 0 { Down::Power } else { Down::Process };
        self.run.cluster.crash(at, how, Loss::All);
    }

    /// Returns the newest shard map.
    fn map(&self) -> Option<Arc<ShardMap>> {
        let maps = (0..MACHINES).filter_map(|at| self.run.cluster.node(at)?.map());
        maps.max_by_key(|map| map.epoch())
    }

    /// Returns by shard the machines of its voters in the newest map.
    fn voters(&self) -> BTreeMap<u64, BTreeSet<usize>> {
        let (cluster, Some(map)) = (&self.run.cluster, self.map()) else { return BTreeMap::new() };
        let machine =
            |address: &str| (0..MACHINES).find(|at| cluster.client_address(*at) == address);
        let shards = map.all_shards().map(|shard| {
            let nodes = shard.voters().filter_map(|voter| map.node(voter.node));
            (shard.id.0, nodes.filter_map(|node| machine(&node.address)).collect())
        });
        shards.collect()
    }

    fn voting_machines(&self) -> BTreeSet<usize> {
        self.voters().into_values().flatten().collect()
    }

    fn draw_voters(&self) -> u32 {
        [3, 5][self.below(2) as usize]
    }

    fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    fn count(&self, what: &str) {
        *self.counts.borrow_mut().entry(what.to_owned()).or_default() += 1;
    }
}
