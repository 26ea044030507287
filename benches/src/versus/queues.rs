//! Runs the loads of a queue and of a subscription, and the command that drains a large backlog.

mod postgres_queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use coracle_client::subscription::{Message, NewSubscription};
use coracle_client::{Client, Error, Operation, Queue, Task};
use futures_util::future::{FutureExt, try_join_all};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::callers::{self, label};
use super::variant::{CLIENTS, Link, NOT_ON_ETCD};
use crate::cluster::{Cluster, ClusterOptions, connect};
use crate::failure::Failure;
use crate::page;
use crate::report;
use crate::results::Results;
use crate::rounds::{KEYSPACE, RoundsOptions, SHARDS, announced};
use crate::tally::Tally;
use crate::workload::key;

/// Producers or workers of a queue, by default.
pub(super) const WORKERS: usize = 32;
/// The backlog of a turn of workers.
pub(super) const TASKS: u64 = 20_000;
/// The backlog of a turn of a subscription.
pub(super) const CHANGES: u64 = 100_000;

/// The name of the queue and of the subscription.
const NAME: &str = "bench";
/// The body of every task, and the value of every change.
const BODY: &[u8] = &[b'x'; 100];
/// Pushes in one batch of a backlog, and the batches in flight.
const FILL_BATCH: u64 = 500;
const FILLERS: usize = 8;
/// Puts in flight for the backlog of a subscription.
const PUTTERS: usize = 512;
/// Wait for a task or a change that must come. The load fails after it.
const PATIENCE: Duration = Duration::from_secs(20);
/// Parts of a backlog that get their own figures.
const PARTS: u64 = 10;
/// The rows of a backlog's table, each with its part. Part 0 is the pushing.
const SHOWN_PARTS: [(&str, u64); 4] =
    [("push", 0), ("first tenth", 1), ("fifth tenth", 5), ("last tenth", PARTS)];
/// The figures of a part.
const FIGURES: [&str; 3] = ["tasks per s", "servers' µs", "servers' MiB"];
/// Rounds of `backlog`, without `--quick`.
const ROUNDS: usize = 3;

/// Options of `backlog`.
#[derive(Debug, Args)]
pub struct BacklogOptions {
    /// Tasks to push before the workers start
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    #[arg(value_parser = value_parser!(u64).range(PARTS..))]
    tasks: u64,
    /// Number of workers
    #[arg(long, default_value_t = WORKERS as u16, value_name = "N")]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    workers: u16,
    /// The most tasks of one take
    #[arg(long, default_value_t = 1, value_name = "N")]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    take: u64,
    /// Extra server setting, as key=value
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    #[command(flatten)]
    run: RoundsOptions,
}

/// Workers that take tasks and finish them at once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Workers {
    pub(super) count: usize,
    /// The most tasks of one take.
    pub(super) take_max: u64,
}

impl BacklogOptions {
    /// Runs the command. Each round has a new cluster of three nodes.
    pub async fn run(self, progress: &dyn Fn(&str)) -> Result<(), Failure> {
        let nodes = ClusterOptions { settings: self.set.clone(), ..self.run.cluster(3, SHARDS)? };
        let mut results = Results::default();
        for _ in announced(self.run.rounds(1, ROUNDS), progress) {
            self.round(&nodes, &mut results, progress).await?;
        }
        let rows = SHOWN_PARTS.map(|(label, part)| {
            let figures = FIGURES.map(|name| results.shown(&format!("{part}/{name}")));
            [label.to_owned()].into_iter().chain(figures).collect::<Vec<_>>()
        });
        let heading: Vec<&str> = ["part"].into_iter().chain(FIGURES).collect();
        self.run.page.publish("backlog", &page::table(&heading, 1, &rows))
    }

    /// Pushes and drains one backlog, and records the figures of each part.
    async fn round(
        &self,
        nodes: &ClusterOptions,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let mut cluster = Cluster::start(nodes).await?;
        let clients = connect(&cluster.addresses(), CLIENTS)?;
        let links: Vec<Link> = clients.into_iter().map(Link::Coracle).collect();
        let workers = Workers { count: self.workers.into(), take_max: self.take };
        for part in 0..=PARTS {
            let (began, before) = (Instant::now(), cluster.cpu_time());
            let (name, tasks) = if part == 0 {
                fill(&links[0], self.tasks).await?;
                ("push".to_owned(), self.tasks)
            } else {
                let tasks = self.tasks * part / PARTS - self.tasks * (part - 1) / PARTS;
                workers.drain(&links, tasks, &mut Tally::default()).await?;
                (format!("tenth {part}"), tasks)
            };
            let rate = tasks as f64 / began.elapsed().as_secs_f64();
            let cpu_us = (cluster.cpu_time().saturating_sub(before)).as_secs_f64() * 1e6;
            let figures = [rate, cpu_us / tasks as f64, (cluster.memory_bytes() >> 20) as f64];
            for (name, figure) in FIGURES.into_iter().zip(figures) {
                results.record_figure(&format!("{part}/{name}"), figure);
            }
            let [rate, cpu_us, mib] = figures.map(report::rate);
            progress(&format!("{name}: {rate}/s, {cpu_us} µs, {mib} MiB"));
        }
        check_empty(&links[0]).await?;
        cluster.check_running()?;
        cluster.stop().await;
        Ok(())
    }
}

impl Workers {
    /// Finishes exactly `tasks` tasks. The latency of each lasts from its take to its end.
    pub(super) async fn drain(
        self,
        links: &[Link],
        tasks: u64,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        let (claimed, mut workers) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
        for link in links.iter().cycle().take(self.count) {
            let (link, claimed) = (link.clone(), claimed.clone());
            workers.spawn(async move {
                let (mut tally, mut share) = (Tally::default(), 0);
                loop {
                    if share == 0 {
                        let earlier = claimed.fetch_add(self.take_max, Relaxed);
                        share = tasks.saturating_sub(earlier).min(self.take_max);
                    }
                    if share == 0 {
                        return Ok::<Tally, Failure>(tally);
                    }
                    let began = Instant::now();
                    let count = work(&link, share).await?;
                    if count == 0 {
                        return Err(Failure::new("a worker gets no task from a backlog"));
                    }
                    tally.record_many(began.elapsed(), count, None);
                    share -= count;
                }
            });
        }
        while let Some(ended) = workers.join_next().await {
            tally.add(&ended.map_err(Failure::of("a worker"))??);
        }
        Ok(())
    }
}

/// Creates the queue, and pushes a backlog in batches.
pub(super) async fn fill(link: &Link, tasks: u64) -> Result<(), Failure> {
    let client = match link {
        Link::Coracle(client) => client,
        Link::Etcd(_) => return Err(Failure::new(NOT_ON_ETCD)),
        Link::Postgres(connection) => return postgres_queue::fill(connection, tasks).await,
    };
    client.queue(NAME).create().await.map_err(Failure::of("create the queue"))?;
    let batches = (0..tasks).step_by(FILL_BATCH as usize).map(|first| {
        let pushes = (first..tasks.min(first + FILL_BATCH)).map(|_| Operation::push(NAME, BODY));
        client.batch(pushes).timeout(PATIENCE).into_future()
    });
    let pushed = stream::iter(batches).buffer_unordered(FILLERS).map_ok(drop);
    pushed.try_collect().await.map_err(Failure::of("push the backlog"))
}

/// Pushes single tasks in a closed loop. Returns how many succeeded within the window.
pub(super) async fn push(
    links: &[Link],
    producers: usize,
    window: Duration,
    tally: &mut Tally,
) -> Result<u64, Failure> {
    async fn once(link: Link) -> Result<(), String> {
        match link {
            Link::Coracle(client) => client.queue(NAME).push(BODY).await.map(drop).map_err(label),
            Link::Etcd(_) => Err(NOT_ON_ETCD.to_owned()),
            Link::Postgres(connection) => postgres_queue::push(&connection).await,
        }
    }
    let links = links.iter().cycle().take(producers).cloned();
    let each = links.map(|link| move || once(link.clone()).boxed());
    callers::run(each.collect(), window, tally).await
}

/// Starts workers that wait for tasks, and notify `finished` of each. They end only if they fail.
pub(super) fn wait_idle(
    clients: &[Client],
    workers: usize,
    finished: &Arc<Notify>,
) -> JoinSet<Result<(), Failure>> {
    let work = |queue: Queue| {
        let finished = finished.clone();
        async move {
            loop {
                finish(queue.take().await.map_err(Failure::of("take a task"))?).await?;
                finished.notify_one();
            }
        }
    };
    queues(clients, workers).map(work).collect()
}

/// Pushes one task after the other, each once `finished` has reported the one before.
pub(super) async fn hand_over(
    client: &Client,
    finished: &Arc<Notify>,
    window: Duration,
    tally: &mut Tally,
) -> Result<u64, Failure> {
    let (queue, finished) = (client.queue(NAME), finished.clone());
    let once = move || {
        let (queue, finished) = (queue.clone(), finished.clone());
        async move {
            queue.push(BODY).await.map_err(label)?;
            timeout(PATIENCE, finished.notified()).await.map_err(|_| "wrong: no worker".to_owned())
        }
        .boxed()
    };
    callers::run(vec![once], window, tally).await
}

/// Fails if the workers have left a task.
pub(super) async fn check_empty(link: &Link) -> Result<(), Failure> {
    let left = match link {
        Link::Coracle(client) => {
            let info = client.queue(NAME).info().await.map_err(Failure::of("count the tasks"))?;
            info.due + info.later + info.dead
        }
        Link::Etcd(_) => return Err(Failure::new(NOT_ON_ETCD)),
        Link::Postgres(connection) => postgres_queue::left(connection).await?,
    };
    match left {
        0 => Ok(()),
        _ => Err(Failure::new(format!("all tasks were finished, but {left} are left"))),
    }
}

/// Creates the subscription, and puts a backlog of distinct keys.
pub(super) async fn subscribe(client: &Client, changes: u64) -> Result<(), Error> {
    client.subscribe(NAME).create(NewSubscription::new(KEYSPACE)).await?;
    let puts = (0..changes).map(|number| client.put(key(number), BODY).into_future());
    stream::iter(puts).buffer_unordered(PUTTERS).map_ok(drop).try_collect().await
}

/// Lets one member acknowledge that backlog. Returns the time from its first change to its last.
pub(super) async fn acknowledge(client: &Client, changes: u64) -> Result<Duration, Failure> {
    let (mut member, mut began) = (client.subscribe(NAME).stream(), None);
    for _ in 0..changes {
        match timeout(PATIENCE, member.try_next()).await {
            Ok(Ok(Some(Message::Change(delivery)))) if delivery.attempt() == 1 => delivery.ack(),
            other => return Err(Failure::new(format!("a member gets no new change: {other:?}"))),
        }
        began.get_or_insert_with(Instant::now);
    }
    let took = began.map_or(Duration::ZERO, |began| began.elapsed());
    member.leave().await.map(|()| took).map_err(Failure::of("leave the subscription"))
}

/// Returns `count` handles to the queue, spread over the clients.
fn queues(clients: &[Client], count: usize) -> impl Iterator<Item = Queue> {
    clients.iter().cycle().take(count).map(|client| client.queue(NAME))
}

/// Takes up to `count` tasks, finishes them, and returns their number.
async fn work(link: &Link, count: u64) -> Result<u64, Failure> {
    match link {
        Link::Coracle(client) => {
            let taken = client.queue(NAME).take_within(count as usize, PATIENCE).await;
            let taken = taken.map_err(Failure::of("take tasks"))?;
            Ok(try_join_all(taken.into_iter().map(finish)).await?.len() as u64)
        }
        Link::Etcd(_) => Err(Failure::new(NOT_ON_ETCD)),
        Link::Postgres(connection) => postgres_queue::work(connection, count).await,
    }
}

/// Finishes a task. Fails if it has come before, or its lease is lost.
async fn finish(task: Task) -> Result<(), Failure> {
    let (id, attempt) = (task.id(), task.attempt());
    match task.done().await.map_err(Failure::of("finish a task"))? && attempt == 1 {
        true => Ok(()),
        false => Err(Failure::new(format!("task {id} was handed out twice"))),
    }
}
