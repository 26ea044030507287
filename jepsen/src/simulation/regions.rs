//! Runs a seed of `sim --regions`: a cluster in three regions goes through one [`Episode`], while
//! clients with default timeouts keep working in the regions that stay.
//!
//! The run checks the guarantees of `docs/regions.md`, and all invariants. It has no other faults,
//! because the guarantees about time hold only without them. With `--transactions`, clients in all
//! three regions run that workload too.

mod world;
mod view;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::admin::{BalancingChange, ForRestore, Init, Layout, SplitAt, Survive};
use coracle_client::{Builder, Client};
use coracle_jepsen_check::rng;
use coracle_proto::shard_map::NodeId;
use coracle_storage_env::fs::faulty::{Loss, SeededRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::final_checks::with_locks;
use super::state::{Run, client_name};
use crate::cluster::net::Down;
use crate::disaster::{eventually, text};
use crate::invariant::{arcs_tile, replicas_agree};
use crate::progress::{self, Patient};
use view::View;
pub use world::EPISODES;
use world::{Episode, NAMES, UNNAMED};
pub(super) use world::{LOAD, World};

/// The name under which reports count the losses of a region.
pub const REGION_LOST: &str = "region lost";
/// The name of the losses that leave a shard without a leader. The others would flatter the share
/// of late failovers.
pub const FAILOVER: &str = "failover";
/// The name of the failovers that take too long.
pub const LATE_FAILOVER: &str = "failover beyond five leases";
/// The names of the work that begins just before a loss.
pub const INTERRUPTED_WORK: [&str; 3] =
    ["loss after a split", "loss after a merge", "loss after a new layout"];

/// Interval between samples: a fraction of the shortest lease.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(150);
/// Time for the clients to stop, and for the replicas to agree.
const END_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a silent node is replaced in [`Episode::NodeLost`].
const DOWN_AFTER: Duration = Duration::from_secs(10);
/// Time for which a home with a long lease stays cut off: beyond that lease.
const LONG_LEASE_CUT: Duration = Duration::from_secs(6);
/// Elections for moving a leader within the home: abroad, to the nearer region, home, and a spare.
const MOVE_ELECTIONS_MAX: u64 = 4;

/// Leases in the operation timeout of a transaction's client: too few for some failovers, so that
/// outcomes stay unknown.
const TRANSACTION_LEASES: u32 = 3;
/// Leases in which all locks end, once the clients have stopped: the longest span, and a recovery.
const LOCK_LEASES: u32 = 24;

/// The numbers of the clients. None of the first two may see an error.
const SURVIVING: [u32; 2] = [1, 2];
const IN_VICTIM: u32 = 3;
const FINAL_READER: u32 = 4;

/// The first order of the regions.
const FIRST_ORDER: [usize; 3] = [0, 1, 2];

/// The state of an episode.
struct Story<'a> {
    run: &'a Run,
    world: World,
    operator: Client,
    rng: RefCell<SeededRng>,
    /// The regions of the layout, the home first.
    order: Cell<[usize; 3]>,
    counts: RefCell<BTreeMap<String, u64>>,
}

/// Runs the episode, and adds its violations and counts to the run.
pub(super) async fn execute(run: &mut Run, world: World) {
    run.trace.event(format_args!("{world:?}"));
    world.lay_out(&run.cluster, run.seed);
    let operator = match builder(run, "operator", world.survivors()[0]).connect_lazy() {
        Ok(operator) => operator,
        Err(why) => return run.violations.push(text(why)),
    };
    let rng = RefCell::new(rng::of(run.seed, "episode"));
    let (order, counts) = (Cell::new(FIRST_ORDER), RefCell::default());
    let story = Story { run, world, operator, rng, order, counts };
    let result = tokio::select! {
        biased;
        result = story.tell() => result,
        violation = story.sample() => Err(violation),
        () = story.run.probe_reads() => unreachable!("the reads never end"),
    };
    let counts = story.counts.take();
    drop(story);
    run.faults = counts;
    run.violations.extend(result.err());
    // The home's long lease may delay its own followers' votes, so that run is only about safety.
    if world.episode != Episode::LongLease {
        let failed = progress::check(&run.recorder.history(), SURVIVING[1]);
        let rule = "a default client outside a lost region sees no error";
        run.violations.extend(failed.iter().map(|it| it.replace(progress::RULE, rule)));
    }
}

/// Returns the builder of a client with default timeouts in a region.
fn builder(run: &Run, name: &str, region: usize) -> Builder {
    run.cluster.net.place(name, region);
    run.cluster.client(name).region(NAMES[region])
}

/// Connects such a client. Its timeouts follow the distance only once it has the shard map.
async fn connect(run: &Run, number: u32, region: usize) -> Result<Client, String> {
    let connected = builder(run, &client_name(number), region).connect().await;
    connected.map_err(|error| format!("a default client connects: {error}"))
}

/// Polls until `holds` succeeds. After `limit`, returns `rule` with its last error.
async fn within(
    limit: Duration,
    rule: &str,
    holds: impl Fn() -> Result<(), String>,
) -> Result<(), String> {
    let deadline = Instant::now() + limit;
    loop {
        match holds() {
            Ok(()) => return Ok(()),
            Err(why) if Instant::now() >= deadline => return Err(format!("{rule}: {why}")),
            Err(_) => sleep(SAMPLE_INTERVAL).await,
        }
    }
}

impl Story<'_> {
    async fn tell(&self) -> Result<(), String> {
        self.set_up().await?;
        let (stop, stopped) = watch::channel(false);
        let mut workers = self.start_workers(&stopped).await?;
        sleep(self.world.lease()).await;
        self.count(EPISODES[self.world.episode as usize]);
        match self.world.episode {
            Episode::Calm => self.stay_calm().await?,
            Episode::CutOff => self.cut_off().await?,
            Episode::Destroyed => self.destroy().await?,
            Episode::NodeLost => self.lose_node().await?,
            Episode::LongLease => {
                self.run.cluster.net.cut_off(self.world.victim);
                sleep(LONG_LEASE_CUT).await;
                self.run.cluster.net.heal();
            }
        }
        stop.send_replace(true);
        let finished = async { while workers.join_next().await.is_some() {} };
        timeout(END_TIMEOUT, finished).await.map_err(|_| "every call ends: clients hang")?;
        self.check_transactions().await?;
        self.check_end().await
    }

    /// Samples the nodes until one has data in a region that the layout does not name.
    async fn sample(&self) -> String {
        loop {
            self.run.monitor.borrow_mut().sample(&self.run.cluster);
            if !self.order.get().contains(&UNNAMED)
                && let Some(shard) = self.view().shard_in(UNNAMED)
            {
                return format!("data stays in the layout's regions: shard {shard} has left them");
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Forms the cluster with its layout. Only then does the node outside the layout join.
    async fn set_up(&self) -> Result<(), String> {
        let (cluster, founders) = (&self.run.cluster, self.world.founders);
        for at in 0..founders {
            cluster.boot(at).await?;
        }
        let init = Init { shards: 2, replicas: self.world.voters, nodes: founders as u32 };
        let (admin, layout) = (self.operator.admin(), self.layout());
        let made = admin.init_with_layout(init, ForRestore::default(), &layout).await;
        made.map_err(|error| format!("bootstrap failed: {error}"))?;
        self.set_balancing(false, None).await?;
        self.settle().await?;
        for at in founders..cluster.len() {
            cluster.boot(at).await?;
            eventually("a node joins from another region", async || {
                let nodes = self.view().map()?.nodes().count();
                if nodes > at { Ok(()) } else { Err(format!("the map has {nodes} nodes")) }
            })
            .await?;
        }
        for side in &self.run.sides {
            let made = side.set_up(&self.operator).await;
            made.map_err(|error| format!("keyspace setup failed: {error}"))?;
        }
        Ok(())
    }

    async fn start_workers(&self, stopped: &watch::Receiver<bool>) -> Result<JoinSet<()>, String> {
        let (run, mut workers) = (self.run, JoinSet::new());
        for (number, region) in SURVIVING.into_iter().zip(self.world.survivors()) {
            let client = Patient(connect(run, number, region).await?);
            workers.spawn(run.worker_with(number, client).run(stopped.clone()));
        }
        let client = connect(run, IN_VICTIM, self.world.victim).await?;
        let worker = run.worker_with(IN_VICTIM, client);
        match self.world.episode {
            Episode::LongLease => workers.spawn(worker.run_read_only(stopped.clone())),
            _ => workers.spawn(worker.run(stopped.clone())),
        };
        for side in &run.sides {
            for (at, name) in side.clients.iter().enumerate() {
                run.cluster.net.place(name, at % 3);
            }
            let limit = TRANSACTION_LEASES * self.world.lease();
            side.start(&run.cluster, run.seed, limit, stopped, &mut workers)?;
        }
        Ok(workers)
    }

    /// Splits, moves, merges and moves the home. A timeout is a constant that ignores the distance.
    async fn stay_calm(&self) -> Result<(), String> {
        let before = self.view().timeouts();
        eventually("a split begins", async || self.split().await).await?;
        self.settle_with(3).await?;
        if self.world.voters == 3 {
            self.move_within_home().await?;
        }
        eventually("a merge begins", async || self.merge().await).await?;
        self.settle_with(2).await?;
        let moving = async {
            self.set_layout(self.other_order()).await?;
            self.settle().await
        };
        tokio::select! {
            biased;
            moved = moving => moved?,
            violation = self.long_pause() => return Err(violation),
        }
        match self.view().timeouts() - before {
            0 => Ok(()),
            count => Err(format!("without faults no request between nodes times out: {count} did")),
        }
    }

    /// Moves the leader of the second shard to the home's other node, so that a merge has to move
    /// a replica too. The leader must go abroad meanwhile, and may not be sent back too early.
    async fn move_within_home(&self) -> Result<(), String> {
        let id = |at: usize| {
            let status = self.run.cluster.node(at).and_then(|node| node.status().node);
            status.map(|node| NodeId(node.id)).ok_or("a founder has no id")
        };
        let (one, other, map) = (id(0)?, id(3)?, self.view().map()?);
        let shard = &map.default_ring().shards()[1];
        let is_on_one = shard.voters().any(|voter| voter.node == one);
        let (from, to) = if is_on_one { (one, other) } else { (other, one) };
        let before = self.view().term(shard.id.0);
        eventually("a move begins", async || {
            self.operator.admin().move_replica(shard.id, from, to).await.map(drop).map_err(text)
        })
        .await?;
        self.settle().await?;
        match self.view().term(shard.id.0) - before {
            0..=MOVE_ELECTIONS_MAX => Ok(()),
            count => Err(format!("a move within the home takes few elections: it took {count}")),
        }
    }

    /// Returns when a shard has had no working leader for a lease.
    async fn long_pause(&self) -> String {
        let mut since: BTreeMap<u64, Instant> = BTreeMap::new();
        loop {
            for (shard, leader) in self.view().leaders() {
                if leader.is_some() {
                    since.remove(&shard);
                } else if since.entry(shard).or_insert_with(Instant::now).elapsed()
                    >= self.world.lease()
                {
                    return format!("a new layout pauses a shard for less than a lease: {shard}");
                }
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn cut_off(&self) -> Result<(), String> {
        self.begin_work().await?;
        self.run.trace.event(format_args!("{} is cut off", NAMES[self.world.victim]));
        self.run.cluster.net.cut_off(self.world.victim);
        self.check_failover().await?;
        self.run.cluster.net.heal();
        self.run.trace.event(format_args!("the region is back"));
        // Leaders return only after 30 s, which most seeds do not pay for.
        if self.below(4) == 0 { self.settle().await } else { Ok(()) }
    }

    async fn destroy(&self) -> Result<(), String> {
        self.begin_work().await?;
        let (cluster, victim) = (&self.run.cluster, self.world.victim);
        for at in (0..cluster.len()).filter(|at| self.world.region_of(*at) == victim) {
            cluster.crash(at, Down::Power, Loss::All);
        }
        self.check_failover().await?;
        let [home, second] = self.world.survivors();
        self.set_layout([home, second, UNNAMED]).await?;
        let order = self.order.get();
        eventually("a lost region is replaced", async || self.view().has_layout(order)).await
    }

    /// Destroys one of the home's two nodes. The emptiest node is in the wrong region.
    async fn lose_node(&self) -> Result<(), String> {
        self.set_balancing(true, Some(DOWN_AFTER)).await?;
        let (cluster, at) = (&self.run.cluster, [0, 3][self.below(2) as usize]);
        let status = cluster.node(at).and_then(|node| node.status().node);
        let lost = status.ok_or("a founder has no id")?.id;
        cluster.crash(at, Down::Power, Loss::All);
        eventually("a lost node is replaced within its region", async || {
            let map = self.view().map()?;
            let mut replicas = map.all_shards().flat_map(|shard| &shard.replicas);
            match replicas.any(|replica| replica.node.0 == lost) {
                true => Err(format!("node {lost} still has replicas")),
                false => self.view().has_layout(FIRST_ORDER),
            }
        })
        .await
    }

    /// Begins a split, a merge or a change of the layout, and lets it run for a while.
    async fn begin_work(&self) -> Result<(), String> {
        let work = self.below(3) as usize;
        self.count(INTERRUPTED_WORK[work]);
        match work {
            0 => eventually("a split begins", async || self.split().await).await?,
            1 => eventually("a merge begins", async || self.merge().await).await?,
            _ => self.set_layout(self.other_order()).await?,
        }
        sleep(Duration::from_millis(self.below(500 + 12 * self.world.round_trip_ms))).await;
        Ok(())
    }

    /// Checks that the other regions take over, and that the first of them then leads.
    async fn check_failover(&self) -> Result<(), String> {
        let (lease, victim, began) = (self.world.lease(), self.world.victim, Instant::now());
        let rest = View { without: Some(victim), ..self.view() };
        self.count(REGION_LOST);
        if rest.is_led(None).is_err() {
            self.count(FAILOVER);
        }
        within(10 * lease, "writes resume after the loss of a region", || rest.is_led(None))
            .await?;
        self.run.trace.event(format_args!("all shards are led after {:?}", began.elapsed()));
        if began.elapsed() > 5 * lease {
            self.count(LATE_FAILOVER);
        }
        let home = self.order.get().into_iter().find(|region| *region != victim);
        let rule = "leaders reach the first healthy region within ten leases";
        within(10 * lease, rule, || rest.is_led(home)).await?;
        // Long enough for the clients to write without that region.
        sleep(2 * lease).await;
        Ok(())
    }

    /// Waits for the end of all locks, and reads what the transactions have left.
    async fn check_transactions(&self) -> Result<(), String> {
        let (cluster, limit) = (&self.run.cluster, LOCK_LEASES * self.world.lease());
        let is_unlocked = || with_locks(cluster).pop().map_or(Ok(()), Err);
        within(limit, "all locks and transaction records end", is_unlocked).await?;
        for side in &self.run.sides {
            side.read_final(cluster, END_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Reads every key, so that the checkers see a lost write, and compares the replicas.
    async fn check_end(&self) -> Result<(), String> {
        let (run, region) = (self.run, self.world.survivors()[1]);
        let client = connect(run, FINAL_READER, region).await?;
        let mut reader = run.worker_with(FINAL_READER, client);
        eventually("every key can be read", async || {
            if reader.read_all().await { Ok(()) } else { Err("a read has failed".to_owned()) }
        })
        .await?;
        self.set_balancing(false, None).await?;
        eventually("every operation ends", async || self.is_idle().await).await?;
        let tiles = async || arcs_tile::check(&run.cluster).map_or(Ok(()), Err);
        eventually("at the end", tiles).await?;
        if let Some(why) = (0..run.cluster.len()).find_map(|at| run.cluster.stop_reason(at)) {
            return Err(format!("no node stops by itself: {why}"));
        }
        if (0..run.cluster.len()).any(|at| run.cluster.node(at).is_none()) {
            return Ok(());
        }
        replicas_agree::check(&run.cluster, END_TIMEOUT)
            .await
            .into_iter()
            .next()
            .map_or(Ok(()), Err)
    }

    async fn set_balancing(
        &self,
        automatic: bool,
        down_after: Option<Duration>,
    ) -> Result<(), String> {
        eventually("balancing can be set", async || {
            let change =
                BalancingChange { automatic: Some(automatic), down_after, ..Default::default() };
            self.operator.admin().set_balancing(change).await.map(drop).map_err(text)
        })
        .await
    }

    fn layout(&self) -> Layout {
        let names = self.order.get().map(|region| NAMES[region]);
        Layout::new(names).survive(Survive::Region).voters(self.world.voters)
    }

    async fn set_layout(&self, order: [usize; 3]) -> Result<(), String> {
        self.order.set(order);
        self.run.trace.event(format_args!("the regions become {order:?}"));
        let layout = self.layout();
        eventually("a layout can be set", async || {
            self.operator.admin().set_ring("default", &layout, false).await.map(drop).map_err(text)
        })
        .await
    }

    /// Draws an order with another home. With five voters, most of them move a voter too.
    fn other_order(&self) -> [usize; 3] {
        [[1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]][self.below(4) as usize]
    }

    async fn split(&self) -> Result<(), String> {
        let shard = self.view().map()?.default_ring().shards()[0].id;
        // The middle of the first of two shards.
        let at = SplitAt::Position(1 << 62);
        self.operator.admin().split_shard(shard, at, false).await.map(drop).map_err(text)
    }

    async fn merge(&self) -> Result<(), String> {
        let map = self.view().map()?;
        let [left, right, ..] = map.default_ring().shards() else { return Ok(()) };
        self.operator.admin().merge_shards(left.id, right.id, false).await.map(drop).map_err(text)
    }

    async fn is_idle(&self) -> Result<(), String> {
        let operations = self.operator.admin().operations().await.map_err(text)?.operations;
        let active = operations.iter().find(|operation| !operation.has_ended());
        active.map_or(Ok(()), |operation| Err(format!("{operation:?}")))
    }

    /// Waits until the cluster has its layout, its leaders are at home, and no operation runs.
    async fn settle(&self) -> Result<(), String> {
        let order = self.order.get();
        eventually("the cluster reaches its layout", async || {
            self.view().has_layout(order)?;
            self.view().is_led(Some(order[0]))?;
            self.is_idle().await
        })
        .await
    }

    async fn settle_with(&self, shards: usize) -> Result<(), String> {
        eventually("splits and merges end", async || {
            match self.view().map()?.default_ring().shards().len() {
                found if found == shards => Ok(()),
                found => Err(format!("{found} shards instead of {shards}")),
            }
        })
        .await?;
        self.settle().await
    }

    fn view(&self) -> View<'_> {
        View { cluster: &self.run.cluster, world: self.world, without: None }
    }

    fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    fn count(&self, what: &str) {
        *self.counts.borrow_mut().entry(what.to_owned()).or_default() += 1;
    }
}
