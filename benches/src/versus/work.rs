//! Defines the loads of a comparison, and runs them on a variant's servers.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_jepsen_cluster::quota::Quota;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::chat::Chat;
use super::messages::{self, Act};
use super::queues::{self, CHANGES, TASKS, Workers};
use super::transfers;
use super::variant::{Running, Servers, Variant};
use super::votes::Votes;
use crate::answer_check::AnswerChecker;
use crate::backup::commands::{Site, rate_setting};
use crate::backup::data::DataSet;
use crate::backup::growth;
use crate::backup::usage::Usage;
use crate::binding::{Binding, System};
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::metrics::cpu_time;
use crate::rounds::{CALLERS, CONNECTIONS, KEYS, KEYSPACE};
use crate::tally::Tally;
use crate::workload::{Distribution, Mix, OpKind, Workload, key};

/// Keys in a batch of a bulk load, which is the most that etcd takes.
pub(super) const BATCH: usize = 128;

/// Callers of short scans. etcd's are slow, so those of more callers could outlast the measurement.
pub(super) const CALLERS_SCANNING: usize = 8;

/// Accounts of the transfers without contention.
pub(super) const ACCOUNTS: usize = 100_000;

/// Records of an import or a restore, by default.
pub(super) const RECORDS: u64 = 1_000_000;
/// Size of such a record's value.
const RECORD_BYTES: usize = 100;
/// The file to import, in the site's bucket.
const RECORDS_FILE: &str = "records.tsv";
/// The `backup.rate` of a base that is only made to be restored.
const UNPACED_RATE: u64 = 1 << 30;

/// Values above this size have fewer keys, so that all data still fit in memory.
const SMALL_BYTES_MAX: u64 = 4 << 10;

/// A load.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    /// Calls to preloaded keys.
    Calls(Calls),
    /// One caller's scans of all keys that such calls would find. Each key counts as an operation.
    Scans(Calls),
    /// Transactions that read two accounts and write both.
    Transfers { accounts: usize, callers: usize },
    /// Votes of the example application, in polls of Zipfian popularity. A `rate` of 0 is a closed
    /// loop.
    Votes { polls: u64, callers: usize, rate: u64 },
    /// Posts, reactions or pages of a team chat.
    Messages { act: Act, callers: usize },
    /// Calls of a chat, some of which use an index.
    Chat(Chat),
    /// Pushes of single tasks to one queue, by so many callers.
    Pushes(usize),
    /// Workers that finish a backlog of tasks, however long it takes.
    Tasks(Workers),
    /// One task at a time, from its push to its end, while so many workers wait.
    Handovers(usize),
    /// A member that acknowledges a subscription's backlog, however long it takes.
    Changes,
    /// One `coracle import` of so many records, however long it takes.
    Import(u64),
    /// One `coracle restore` of so many records, however long it takes.
    Restore(u64),
}

/// The calls of a [`Work::Calls`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Calls {
    pub(super) mix: Mix,
    pub(super) distribution: Distribution,
    pub(super) callers: usize,
    /// Total operations per second; 0 for a closed loop.
    pub(super) rate: u64,
    /// Whether half of the first variant's peak replaces `rate`.
    pub(super) is_half_peak: bool,
    /// Whether Coracle gets plain unary calls instead of pipelines.
    pub(super) is_unary: bool,
    /// Whether Coracle's callers use all clients of the variant, instead of one.
    pub(super) is_separate: bool,
    /// Whether as many operations are in flight, but in batches. Coracle's puts are pipelined
    /// instead, because their batch would be a transaction.
    pub(super) is_bulk: bool,
    /// Whether Coracle's keys are overwritten once, because keys written in order are unusually
    /// cheap to read. The load then waits for the compactions.
    pub(super) is_aged: bool,
    pub(super) keys: u64,
    pub(super) value_bytes: usize,
}

/// A variant's servers, ready for a load.
pub(super) struct Target {
    // Declared first, because only a cgroup without processes can be removed.
    quotas: Vec<Quota>,
    pub(super) running: Running,
    pub(super) work: Work,
    /// The callers of [`Work::Calls`].
    system: System,
    /// The state of [`Work::Votes`].
    votes: Option<Arc<Votes>>,
    /// The workers of [`Work::Handovers`], and their signal of a finished task.
    idle: JoinSet<Result<(), Failure>>,
    finished: Arc<Notify>,
}

/// What a load did in one or more turns, and what that cost.
#[derive(Debug, Default)]
pub(super) struct Done {
    /// All operations that the CPU times cover. A command's records have no latencies.
    pub(super) all: Tally,
    pub(super) puts: Tally,
    /// Operations that succeeded within `took`.
    pub(super) answered: u64,
    pub(super) took: Duration,
    /// CPU time of all servers.
    pub(super) servers: Duration,
    /// CPU time of the load generator with its clients, or of the command.
    pub(super) client: Duration,
}

impl Calls {
    /// Returns a closed loop of `percent` percent gets; the rest are puts.
    pub(super) fn reads(percent: u32) -> Calls {
        Calls {
            mix: Mix::reads(percent),
            distribution: Distribution::Uniform,
            callers: CALLERS,
            rate: 0,
            is_half_peak: false,
            is_unary: false,
            is_separate: false,
            is_bulk: false,
            is_aged: false,
            keys: KEYS,
            value_bytes: 256,
        }
    }

    fn workload(self) -> Result<Workload, Failure> {
        let keys = self.keys * SMALL_BYTES_MAX / SMALL_BYTES_MAX.max(self.value_bytes as u64);
        Workload::new(self.mix, self.distribution, keys, self.value_bytes, 1)
    }

    fn bind(self, servers: &Servers, checker: Arc<AnswerChecker>) -> System {
        match servers {
            Servers::Coracle(_, clients) => {
                let used = if self.is_separate { &clients[..] } else { &clients[..1] };
                System::from_clients(used, KEYSPACE, checker)
            }
            Servers::Etcd(_, all) => {
                System::new("etcd", all.iter().cloned().map(Binding::Etcd).collect(), checker)
            }
            Servers::Postgres(_, all) => {
                let bindings = all.iter().cloned().map(Binding::Postgres).collect();
                System::new("PostgreSQL", bindings, checker)
            }
            Servers::Valkey(valkey) => {
                System::new("Valkey", vec![Binding::Redis(valkey.connection())], checker)
            }
        }
    }

    fn options(self, system: &System, window: Duration) -> LoadOptions {
        let takes_batches = self.mix == Mix::reads(100) || system.bindings[0].needs_batches();
        let batch = if self.is_bulk && takes_batches { BATCH } else { 1 };
        let (callers, rate, warmup) = (self.callers / batch, self.rate, Duration::ZERO);
        LoadOptions { callers, rate, warmup, window, batch }
    }
}

impl Work {
    pub(super) fn runs_on_etcd(self) -> bool {
        matches!(self, Work::Calls(_) | Work::Transfers { .. })
    }

    /// Returns whether the load has a fixed size. Then it needs a new cluster, and has no warm-up.
    pub(super) fn runs_once(self) -> bool {
        matches!(self, Work::Tasks(_) | Work::Changes | Work::Import(_) | Work::Restore(_))
    }

    /// Makes the file or the base that every variant's command reads.
    pub(super) async fn make_input(self, site: &Site<'_>, first: &Variant) -> Result<(), Failure> {
        match self {
            Work::Import(records) => write_records(&site.path(RECORDS_FILE), records)
                .map_err(Failure::of("write the records to import")),
            Work::Restore(records) => {
                let nodes = first.nodes.with_setting(rate_setting(UNPACED_RATE));
                growth::store(site, &nodes, data_set(records), false).await.map(drop)
            }
            _ => Ok(()),
        }
    }
}

impl Target {
    /// Starts a variant, and writes what the load expects to find.
    pub(super) async fn start(
        site: &Site<'_>,
        variant: &Variant,
        work: Work,
    ) -> Result<Target, Failure> {
        let running = variant.start(site).await?;
        let calls = match work {
            Work::Calls(calls) | Work::Scans(calls) => calls,
            _ => Calls::reads(100),
        };
        let workload = calls.workload()?;
        let checker = Arc::new(AnswerChecker::new(workload.keys));
        let mut system = calls.bind(&running.servers, checker);
        let links = running.links();
        let (mut votes, mut idle, finished) = (None, JoinSet::new(), Arc::default());
        match work {
            Work::Calls(_) | Work::Scans(_) => {
                load::fill(&system, &workload).await?;
                if calls.is_aged
                    && let Servers::Coracle(cluster, _) = &running.servers
                {
                    load::overwrite(&system, &workload).await?;
                    site.settle(cluster).await;
                }
                // Larger values would not fit its batches, so only the warm-up reads them.
                if calls.value_bytes as u64 <= SMALL_BYTES_MAX && variant.read_delay.is_none() {
                    load::read_all(&system, &workload).await?;
                }
            }
            Work::Transfers { accounts, .. } => transfers::open(&links[0], accounts).await?,
            Work::Votes { polls, .. } => votes = Some(Votes::open(&links[0], polls).await?),
            Work::Messages { .. } => messages::open(&links).await?,
            Work::Chat(chat) => {
                let cluster = running.cluster()?;
                chat.open(cluster.client()).await.map_err(Failure::of("write the documents"))?;
                site.settle(cluster).await;
            }
            Work::Pushes(_) => queues::fill(&links[0], 0).await?,
            Work::Tasks(_) => queues::fill(&links[0], TASKS).await?,
            Work::Handovers(workers) => {
                queues::fill(&links[0], 0).await?;
                idle = queues::wait_idle(running.clients(), workers, &finished);
            }
            Work::Changes => {
                let subscribed = queues::subscribe(running.cluster()?.client(), CHANGES).await;
                subscribed.map_err(Failure::of("write the changes"))?;
            }
            Work::Import(_) | Work::Restore(_) => {
                // The scan ends after the elections.
                expect_keys(running.cluster()?, 0).await?;
            }
        }
        if calls.is_unary
            && let Servers::Coracle(cluster, _) = &running.servers
        {
            system = System::from_unary(&cluster.addresses(), CONNECTIONS, system.checker.clone())?;
        }
        running.end_preload(variant.read_delay).await?;
        let quotas = if variant.has_quota { running.limit()? } else { Vec::new() };
        Ok(Target { quotas, running, work, system, votes, idle, finished })
    }

    /// Runs the load for `window`, and adds its operations and costs to `done`. Fails if no
    /// operation succeeds.
    pub(super) async fn run(
        &self,
        site: &Site<'_>,
        window: Duration,
        done: &mut Done,
    ) -> Result<(), Failure> {
        let (servers, client) = (self.running.cpu_time(), cpu_time(None));
        let (began, mut all) = (Instant::now(), Tally::default());
        let (clients, links) = (self.running.clients(), &self.running.links());
        let (answered, took) = match self.work {
            Work::Calls(calls) => {
                let opts = calls.options(&self.system, window);
                // Preparing a skewed distribution takes time.
                let (workload, began) = (calls.workload()?, Instant::now());
                let tallies = load::run(&self.system, &workload, opts).await?;
                done.puts.add(&tallies.of(OpKind::Put));
                all.add(&tallies.all());
                (all.ok, began.elapsed())
            }
            Work::Scans(Calls { keys, .. }) => {
                while began.elapsed() < window {
                    let took = expect_keys(self.running.cluster()?, keys).await?;
                    all.record_many(took, keys, None);
                }
                (all.ok, began.elapsed())
            }
            Work::Transfers { accounts, callers } => {
                (transfers::run(links, accounts, callers, window, &mut all).await?, window)
            }
            Work::Votes { callers, rate, .. } => {
                let votes = self.votes.as_ref().expect("`start` has opened the polls");
                (votes.run(links, callers, rate, window, &mut all).await?, window)
            }
            Work::Messages { act, callers } => {
                (act.run(links, callers, window, &mut all).await?, window)
            }
            Work::Chat(chat) => (chat.run(clients, window, &mut all).await?, window),
            Work::Pushes(count) => (queues::push(links, count, window, &mut all).await?, window),
            Work::Tasks(workers) => {
                workers.drain(links, TASKS, &mut all).await?;
                (TASKS, began.elapsed())
            }
            Work::Handovers(_) => {
                (queues::hand_over(&clients[0], &self.finished, window, &mut all).await?, window)
            }
            Work::Changes => {
                all.ok = CHANGES;
                (CHANGES, queues::acknowledge(&clients[0], CHANGES).await?)
            }
            Work::Import(records) => {
                let cluster = self.running.cluster()?;
                let usage = site.run(cluster, &["import", &site.path(RECORDS_FILE)]).await?;
                done.add_command(records, usage);
                return expect_keys(cluster, records).await.map(drop);
            }
            Work::Restore(records) => {
                let cluster = self.running.cluster()?;
                done.add_command(
                    records,
                    growth::restore(site, cluster, data_set(records), &[]).await?,
                );
                return Ok(());
            }
        };
        done.servers += self.running.cpu_time().saturating_sub(servers);
        done.client += cpu_time(None).saturating_sub(client);
        done.add(&all, answered, took)
    }

    /// Checks what the load has left, and stops the servers.
    pub(super) async fn stop(mut self) -> Result<(), Failure> {
        self.quotas.clear();
        let links = self.running.links();
        if let Work::Transfers { .. } = self.work {
            transfers::check_sum(&links[0]).await?;
        }
        if let Some(votes) = &self.votes {
            votes.check_sums(&links[0]).await?;
        }
        if let Some(ended) = self.idle.try_join_next() {
            ended.map_err(Failure::of("a worker"))??;
        }
        self.idle.shutdown().await;
        if let Work::Tasks(_) | Work::Handovers(_) = self.work {
            queues::check_empty(&links[0]).await?;
        }
        self.running.stop().await
    }
}

impl Done {
    /// Adds the operations of a turn. Fails if none has succeeded.
    fn add(&mut self, all: &Tally, answered: u64, took: Duration) -> Result<(), Failure> {
        self.all.add(all);
        self.answered += answered;
        self.took += took;
        match all.ok {
            0 => Err(Failure::new(format!("no operation succeeded: {:?}", all.errors))),
            _ => Ok(()),
        }
    }

    fn add_command(&mut self, records: u64, usage: Usage) {
        self.all.ok += records;
        self.answered += records;
        self.took += Duration::from_secs_f64(usage.seconds);
        self.servers += Duration::from_secs_f64(usage.servers.cpu_seconds);
        self.client += Duration::from_secs_f64(usage.command.cpu_seconds);
    }
}

/// Scans all keys, and returns the time. Fails unless there are `expected` keys.
async fn expect_keys(cluster: &Cluster, expected: u64) -> Result<Duration, Failure> {
    let began = Instant::now();
    match load::scan(cluster.client()).await? {
        (keys, _) if keys == expected => Ok(began.elapsed()),
        (keys, _) => Err(Failure::new(format!("a scan found {keys} of {expected} keys"))),
    }
}

fn data_set(records: u64) -> DataSet {
    DataSet { keys: records, value_bytes: RECORD_BYTES }
}

fn write_records(path: &str, records: u64) -> std::io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for number in 0..records {
        file.write_all(&key(number))?;
        writeln!(file, "\t{number:x>RECORD_BYTES$}")?;
    }
    file.flush()?;
    // Otherwise the first program's syncs would wait for this file.
    file.get_ref().sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterOptions;

    #[test]
    fn only_large_values_have_fewer_keys() {
        let keys = |value_bytes| {
            Calls { keys: 1 << 20, value_bytes, ..Calls::reads(0) }.workload().unwrap().keys
        };
        assert_eq!([256, 4 << 10, 64 << 10].map(keys), [1 << 20, 1 << 20, 1 << 16]);
    }

    #[tokio::test]
    async fn postgres_runs_every_load_and_the_checks_notice_damage() {
        let (dir, window) = (std::env::temp_dir(), Duration::from_millis(200));
        let site = Site::create(&dir, &|_| {}).unwrap();
        let nodes = ClusterOptions { dir, ..ClusterOptions::default() };
        let variant = Variant { clients: 4, ..Variant::postgres(&nodes) };
        let calls = Calls { keys: 1_000, callers: 4, ..Calls::reads(0) };
        let mut target = Target::start(&site, &variant, Work::Calls(calls)).await.unwrap();
        let (links, mut done) = (target.running.links(), Done::default());
        let link = &links[0];
        transfers::open(link, 10).await.unwrap();
        let votes = target.votes.insert(Votes::open(link, 2).await.unwrap()).clone();
        messages::open(&links).await.unwrap();
        queues::fill(link, 50).await.unwrap();
        assert!(queues::check_empty(link).await.is_err());
        Workers { count: 4, take_max: 2 }.drain(&links, 50, &mut done.all).await.unwrap();
        queues::check_empty(link).await.unwrap();
        for work in [
            Work::Calls(Calls { mix: Mix([40, 30, 0, 0, 0, 30]), ..calls }),
            Work::Calls(Calls { mix: Mix::reads(50), is_bulk: true, callers: 2 * BATCH, ..calls }),
            Work::Votes { polls: 2, callers: 4, rate: 0 },
            Work::Votes { polls: 2, callers: 4, rate: 100 },
            Work::Messages { act: Act::Page, callers: 4 },
            Work::Messages { act: Act::Post, callers: 4 },
            Work::Messages { act: Act::React, callers: 4 },
            Work::Pushes(4),
            Work::Transfers { accounts: 10, callers: 4 },
        ] {
            target.work = work;
            target.run(&site, window, &mut done).await.unwrap();
        }
        assert!(done.all.errors.is_empty() && !done.servers.is_zero(), "{:?}", done.all.errors);
        transfers::check_sum(link).await.unwrap();
        votes.check_sums(link).await.unwrap();

        let Servers::Postgres(postgres, _) = &target.running.servers else { unreachable!() };
        postgres.check_running().await.unwrap();
        postgres.execute("UPDATE accounts SET balance = 1; DELETE FROM receipts").await.unwrap();
        assert!(transfers::check_sum(link).await.is_err() && votes.check_sums(link).await.is_err());
    }
}
