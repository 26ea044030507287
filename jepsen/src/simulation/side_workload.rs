//! Picks and runs a seed's side workloads, concurrently with the registers. A quarter of the seeds
//! use the change feed. The others check every operation against a model, and a third of them add
//! counters, atomic batches, lists, sets, delete-ranges or expiring keys. Each has a keyspace.

use std::time::Duration;

use coracle_client::{Builder, Client, Error};
use coracle_jepsen_check::history::calls::{CallEnd, Calls};
use coracle_jepsen_check::situation::Situation;
use coracle_jepsen_check::workload::{
    Actor, Workload, append, bank, busy, cached, counter, expiry, feed, index, list, model, queue,
    range, set, snapshot, subscription, ticket, transfer,
};
use coracle_jepsen_check::{ring, rng};
use coracle_proto::layout::DEFAULT_RING;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::params::{FeedWorkload, TransactionWorkload};
use crate::cluster::SimCluster;

/// Number of clients; fewer than with real processes, to bound the cost of a run.
const CLIENTS: u32 = 2;
/// Number of clients with transactions, which must contend and go on while one waits for a lock.
const TRANSACTION_CLIENTS: u32 = 4;
/// Mean pause between a client's operations.
const PAUSE: Duration = Duration::from_millis(60);
/// The same for the model, whose scans of several pages cost more.
const MODEL_PAUSE: Duration = Duration::from_millis(100);

/// The same in a run with rings, which lasts long.
const RING_PAUSE: Duration = Duration::from_millis(400);

/// A type-erased workload.
pub(super) struct SideWorkload {
    /// The name of the workload and its keyspace.
    pub(super) name: &'static str,
    /// The host names of its clients.
    pub(super) clients: Vec<String>,
    /// The ring of its keyspaces.
    ring: &'static str,
    pause: Duration,
    set_up: fn(Client) -> BoxFuture<'static, Result<(), Error>>,
    configure: fn(Builder) -> Builder,
    work: Box<dyn Fn(Actor, Builder) -> BoxFuture<'static, ()>>,
    read_final: Box<dyn Fn(Client) -> BoxFuture<'static, Result<(), String>>>,
    check: Box<dyn Fn() -> Vec<String>>,
    /// Returns the outcome and duration of each call so far.
    pub(super) ends: Box<dyn Fn() -> Vec<(CallEnd, Duration)>>,
    /// Returns the situations that its history shows.
    pub(super) situations: Box<dyn Fn() -> Vec<Situation>>,
}

/// Draws a seed's workloads, unless one is `named`.
pub(super) fn draw(seed: u64, named: Option<FeedWorkload>) -> Vec<SideWorkload> {
    // The feed's workloads cost the most, so they are rare. They take turns, so that any 32
    // consecutive seeds run each. Watches have the most defects to find.
    let drawn = match seed % 32 {
        2 | 10 | 18 | 26 => Some(FeedWorkload::Feed),
        6 => Some(FeedWorkload::Snapshot),
        14 => Some(FeedWorkload::Cached),
        22 => Some(FeedWorkload::Queue),
        30 => Some(FeedWorkload::Subscription),
        _ => None,
    };
    let of_feed = named.or(drawn).map(|workload| match workload {
        FeedWorkload::Feed => of::<feed::Feed<true>>(),
        FeedWorkload::Snapshot => of::<snapshot::Snapshots>(),
        FeedWorkload::Cached => of::<cached::Cached>(),
        FeedWorkload::Queue => {
            // Several workers wait for the same tasks.
            let clients = client_names(queue::Queues::NAME, queue::Queues::CLIENTS);
            SideWorkload { clients, ..of::<queue::Queues>() }
        }
        FeedWorkload::Subscription => of::<subscription::Subscriptions>(),
    });
    if let Some(side) = of_feed {
        return vec![side];
    }
    let mut sides = vec![SideWorkload { pause: MODEL_PAUSE, ..of::<model::Model>() }];
    // The model covers most of what these check, except after unknown outcomes.
    sides.extend(seed.is_multiple_of(4).then(|| draw_basic(seed)));
    sides
}

/// Returns a workload of transactions. Unless one is `named`, they take turns.
pub(super) fn of_transactions(seed: u64, named: Option<TransactionWorkload>) -> SideWorkload {
    use TransactionWorkload::{Append, Busy, Index, Ticket, Transfer};
    let drawn = [Append, Transfer, Busy, Append, Transfer, Busy, Ticket][(seed % 7) as usize];
    let mut side = match named.unwrap_or(drawn) {
        Append => of::<append::Append>(),
        Transfer => of::<transfer::Transfers>(),
        Ticket => of::<ticket::Tickets>(),
        Busy => SideWorkload { pause: busy::Busy::PAUSE, ..of::<busy::Busy>() },
        Index => SideWorkload { pause: index::Indexes::PAUSE, ..of::<index::Indexes>() },
    };
    side.clients = client_names(side.name, TRANSACTION_CLIENTS);
    side
}

/// Returns a workload for another ring than `default`. They take turns.
pub(super) fn in_ring(seed: u64, ring: &'static str) -> SideWorkload {
    let all = [
        of::<transfer::Transfers>,
        of::<queue::Queues>,
        of::<subscription::Subscriptions>,
        of::<feed::Feed>,
        of::<append::Append>,
    ];
    SideWorkload { ring, pause: RING_PAUSE, ..all[seed as usize % all.len()]() }
}

fn client_names(workload: &str, count: u32) -> Vec<String> {
    (1..=count).map(|number| format!("{workload}-{number}")).collect()
}

/// Draws a workload that needs no feed. Counters have double weight, because they best expose
/// writes applied twice.
fn draw_basic(seed: u64) -> SideWorkload {
    let all = [
        of::<counter::Counter>,
        of::<counter::Counter>,
        of::<bank::Bank>,
        of::<list::List>,
        of::<set::Set>,
        of::<expiry::Expiry>,
        of::<range::Range>,
    ];
    all[rng::of(seed, "beside").below(all.len() as u64) as usize]()
}

fn of<W: Workload>() -> SideWorkload {
    let calls = Calls::since(Instant::now());
    let [for_work, for_read, for_check, for_situations] = [(); 4].map(|()| calls.clone());
    SideWorkload {
        name: W::NAME,
        clients: client_names(W::NAME, CLIENTS),
        ring: DEFAULT_RING,
        pause: PAUSE,
        set_up: |client| Box::pin(W::set_up(client)),
        configure: W::configure,
        work: Box::new(move |actor, builder| {
            Box::pin(W::work_with(actor, builder, for_work.clone()))
        }),
        read_final: Box::new(move |client| Box::pin(W::read_final(client, for_read.clone()))),
        check: Box::new(move || {
            let violations = W::check(&for_check.all());
            violations.iter().map(|violation| format!("{}: {violation}", W::NAME)).collect()
        }),
        situations: Box::new(move || W::situations(&for_situations.all())),
        ends: Box::new(move || {
            let all = calls.all().into_iter();
            all.map(|it| (it.end, Duration::from_micros(it.ended_us - it.began_us))).collect()
        }),
    }
}

impl SideWorkload {
    /// Creates what the workload needs in the cluster.
    pub(super) async fn set_up(&self, client: &Client) -> Result<(), Error> {
        ring::scope(self.ring, (self.set_up)(client.clone())).await
    }

    /// Starts the workload's clients.
    pub(super) fn start(
        &self,
        cluster: &SimCluster,
        seed: u64,
        operation_timeout: Duration,
        stop: &watch::Receiver<bool>,
        workers: &mut JoinSet<()>,
    ) -> Result<(), String> {
        for (number, name) in (1..).zip(&self.clients) {
            workers.spawn(self.actor(cluster, seed, (number, name), operation_timeout, stop)?);
        }
        Ok(())
    }

    /// Returns the work of one client. Its name decides its request ids, so a run uses it once.
    pub(super) fn actor(
        &self,
        cluster: &SimCluster,
        seed: u64,
        (number, name): (u32, &str),
        operation_timeout: Duration,
        stop: &watch::Receiver<bool>,
    ) -> Result<BoxFuture<'static, ()>, String> {
        let builder = (self.configure)(cluster.client(name).operation_timeout(operation_timeout));
        let client = builder.clone().connect_lazy().map_err(|error| format!("{name}: {error}"))?;
        let rng = rng::of(seed, name);
        let actor = Actor { number, client, rng, stop: stop.clone(), pause: self.pause };
        Ok(Box::pin(ring::scope(self.ring, (self.work)(actor, builder))))
    }

    /// Returns the host name of the client that reads the final state.
    pub(super) fn final_reader(&self) -> String {
        format!("{} in the end", self.name)
    }

    /// Reads the final state, retrying until the timeout.
    pub(super) async fn read_final(
        &self,
        cluster: &SimCluster,
        timeout: Duration,
    ) -> Result<(), String> {
        let client = cluster.client(&self.final_reader());
        let client = client.connect_lazy().map_err(|error| format!("a client: {error}"))?;
        let deadline = Instant::now() + timeout;
        loop {
            match ring::scope(self.ring, (self.read_final)(client.clone())).await {
                Ok(()) => break,
                Err(why) if Instant::now() >= deadline => {
                    return Err(format!("the keys of {} can be read: {why}", self.name));
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        client.close().await;
        Ok(())
    }

    /// Returns the violations in the workload's history.
    pub(super) fn check(&self) -> Vec<String> {
        (self.check)()
    }
}
