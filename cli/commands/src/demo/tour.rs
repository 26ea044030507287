//! Runs the tour, a scripted demo that narrates its steps and ends with pass or fail. `verdict`
//! evaluates the measurements.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_cli_base::args::RecordFormat;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, count, count_of, duration};
use coracle_cli_data::import::{ImportOptions, OnBad, import_all};
use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, NodeId};

use super::LOAD_DEFAULT;
use super::cluster::{LocalCluster, Node};
use super::dataset::{Comparison, Dataset, RECORDS_MAX, RECORDS_MIN};
use super::ledger::{Failover, Ledger, ShardWrites};
use super::load::{Load, verify};
use super::patience::{PATIENCE, patiently};
use super::screen::{Screen, stats_line};
use super::verdict::{TourResults, WRITES_MIN};

/// Keyspace for the imported records, separate from the load's keys.
const KEYSPACE: &str = "packages";

/// Number of writers. Enough to keep writes in flight on every shard.
const WRITERS: usize = 64;

/// Duration of the load before the kill. Long enough to find the busiest shard and its leader.
const BEFORE_KILL: Duration = Duration::from_secs(4);

/// Target number of acknowledged writes: 20% above the required minimum.
const WRITES_TARGET: u64 = WRITES_MIN + WRITES_MIN / 5;

/// Records of the import's first part, whose duration shows how fast the machine is.
const RECORDS_FIRST: usize = 2 * RECORDS_MIN;

/// Time for which the import's second part is sized. A slow machine imports fewer records.
const IMPORT_TIME: Duration = Duration::from_secs(5);

/// Imported records per second for each operation per second of the load. Single calls cost about
/// three times as much as imported records, so the load is a third of what the machine can serve.
const IMPORTS_PER_OPERATION: f64 = 10.0;

/// Fewest operations per second, which end the tour within about a minute.
const RATE_MIN: u32 = 50;

/// Most kills. Another one follows only if every write in flight was answered just before the kill.
const KILLS_MAX: usize = 5;

/// Timeout of a call. The tour checks results, so it waits longer than an application would.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Time after which a request is repeated, and a connection given up. On a busy machine, earlier
/// retries only add to the load. A killed node is noticed by its broken connection.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest wait for the nodes' diagnosis, without which the tour goes on.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(10);

/// Polling interval.
const POLL: Duration = Duration::from_millis(5);

/// Interval between statistics lines.
const STATS_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the tour on a bootstrapped cluster. `rate` is in operations per second, and by default
/// follows the speed of the machine.
pub async fn run(
    cluster: &mut LocalCluster,
    screen: &Screen<'_>,
    output: &Output,
    rate: Option<u32>,
) -> Result<(), Failure> {
    let (dataset, imported, import_rate) = import(cluster, screen, output).await?;
    let rate = rate.filter(|rate| *rate > 0).unwrap_or(load_rate(import_rate)).max(RATE_MIN);
    let mut results = TourResults { imported, ..TourResults::default() };

    screen.caption("Load: writers record every acknowledgement and read their own keys back");
    let ledger = Arc::new(Ledger::new(format!("{:08x}", rand::random::<u32>())));
    let keyspace = client(cluster.nodes())?.keyspace("default");
    let load = Load::start(vec![keyspace; WRITERS], ledger.clone(), rate);
    let mut monitor = LoadMonitor::new(&load, screen);
    let acknowledged = monitor.until(BEFORE_KILL, |_| false).await;
    screen.event(&format!("{} writes acknowledged", count(acknowledged)));

    let mut victim = kill_and_restart(cluster, &mut monitor, &mut results).await?;
    for _ in 1..KILLS_MAX {
        if results.in_flight_at_kill > 0 || results.failover_last.is_none() {
            break;
        }
        monitor.until(BEFORE_KILL, |_| false).await;
        victim = kill_and_restart(cluster, &mut monitor, &mut results).await?;
    }

    monitor.until_acknowledged(WRITES_TARGET).await;
    mention_starvation(cluster, screen).await;
    results.lost_under_load = monitor.lost;
    load.finish().await;

    screen.caption("Read every acknowledged write back, linearizably, and compare with the ledger");
    let reader = client(&cluster.nodes()[victim..=victim])?;
    results.verified = verify(&reader, "default", &ledger).await?;
    results.imported_after = compare(&dataset, &reader).await?;
    screen.event(&format!(
        "{} acknowledged writes and {} read",
        count(results.verified.acknowledged),
        count_of(results.imported_after.equal, "record")
    ));

    screen.caption("Verdict");
    screen.line(results.report().trim_end());
    match results.failures().is_empty() {
        true => Ok(()),
        false => Err(Failure::new(Exit::Unhealthy, "the tour failed")),
    }
}

/// Kills a leader, awaits the failover and restarts the node. Returns the node's index.
async fn kill_and_restart(
    cluster: &mut LocalCluster,
    monitor: &mut LoadMonitor<'_>,
    results: &mut TourResults,
) -> Result<usize, Failure> {
    let (ledger, screen) = (monitor.load.ledger(), monitor.screen);
    screen.caption("kill -9 the node that leads the busiest shard, with writes in flight");
    let (victim, in_flight) = kill(cluster, ledger, screen).await?;
    results.in_flight_at_kill = in_flight;
    let failover = watch_failover(monitor, ledger, screen).await;
    results.shards_led = failover.led.len();
    results.failover_first = failover.first_writes.values().min().copied();
    let all_recovered = failover.first_writes.len() == failover.led.len();
    results.failover_last = failover.first_writes.values().max().copied().filter(|_| all_recovered);

    screen.caption("Restart the node and wait until it has caught up");
    let restarted = Instant::now();
    cluster.restart(&[victim]).await?;
    cluster.wait_caught_up(victim, Instant::now() + PATIENCE).await?;
    results.caught_up = restarted.elapsed();
    let name = cluster.nodes()[victim].name();
    screen.event(&format!("{name} is back, caught up after {}", duration(results.caught_up)));
    Ok(victim)
}

/// Imports the data through one node, and reads it back through another. Returns the part that was
/// imported, its comparison, and the records per second.
async fn import(
    cluster: &LocalCluster,
    screen: &Screen<'_>,
    output: &Output,
) -> Result<(Dataset, Comparison, f64), Failure> {
    let dataset = Dataset::find(cluster.dir()).await?;
    screen.caption("Import a real data set, one record per package");
    let writer = client(&cluster.nodes()[..1])?;
    patiently(async || create_keyspace(&writer).await).await?;
    let scratch = tempfile::tempdir_in(cluster.dir());
    let scratch = scratch.map_err(|error| Failure::io("write in", cluster.dir(), &error))?;
    let options = |limit: usize| ImportOptions {
        format: Some(RecordFormat::Packages),
        // Several sources may list a package, and an earlier tour may have imported it.
        replace: true,
        resume: Some(scratch.path().join("import.state")),
        on_bad: OnBad::Skip,
        limit: Some(limit as u64),
        concurrency: 256,
        patience: PATIENCE,
        ..ImportOptions::of(&dataset.file)
    };
    let (keyspace, started) = (writer.keyspace(KEYSPACE), Instant::now());
    import_all(&options(RECORDS_FIRST), &keyspace, output).await?;
    let records = records_in_all(started.elapsed());
    let imported = import_all(&options(records), &keyspace, output).await?;
    let rate = imported.records as f64 / started.elapsed().as_secs_f64();
    screen.event(&format!(
        "{} from {} imported through {} in {}",
        count_of(imported.records, "record"),
        dataset.origin,
        cluster.nodes()[0].name(),
        duration(started.elapsed())
    ));
    mention_starvation(cluster, screen).await;
    let dataset = dataset.first(records)?;
    let other = cluster.nodes().len() - 1;
    let started = Instant::now();
    let comparison = compare(&dataset, &client(&cluster.nodes()[other..])?).await?;
    screen.event(&format!(
        "{} read back through {} in {}, all identical byte for byte: {}",
        count(comparison.equal),
        cluster.nodes()[other].name(),
        duration(started.elapsed()),
        if comparison.mismatch_count == 0 { "yes" } else { "NO" }
    ));
    Ok((dataset, comparison, rate))
}

/// Returns a load that leaves most of the machine idle, so that latencies are not those of a queue.
fn load_rate(import_rate: f64) -> u32 {
    ((import_rate / IMPORTS_PER_OPERATION) as u32).min(LOAD_DEFAULT)
}

/// Returns how many records to import in all, if the first part took this long.
fn records_in_all(first_part: Duration) -> usize {
    let parts = 1.0 + IMPORT_TIME.div_duration_f64(first_part);
    ((RECORDS_FIRST as f64 * parts) as usize).min(RECORDS_MAX)
}

async fn create_keyspace(client: &Client) -> Result<(), Failure> {
    let created = client.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await;
    created.map(drop).map_err(|error| Failure::call("create the keyspace", &error))
}

/// Compares the records in the cluster with the data set.
async fn compare(dataset: &Dataset, client: &Client) -> Result<Comparison, Failure> {
    let keyspace = client.keyspace(KEYSPACE);
    patiently(async || dataset.compare(&keyspace).await).await
}

/// Tells the user if the nodes lack processor time, which explains the tour's times.
async fn mention_starvation(cluster: &LocalCluster, screen: &Screen<'_>) {
    let Some(node) = cluster.nodes().iter().find(|node| node.is_started()) else { return };
    let (admin, address) = (cluster.client().admin().diagnosis(), node.address());
    let asked = tokio::time::timeout(DIAGNOSIS_TIMEOUT, admin.diagnose(&address)).await;
    let Ok(Ok(diagnosis)) = asked else { return };
    let causes = diagnosis.findings.iter();
    let mut findings = causes.flat_map(|cause| std::iter::once(cause).chain(&cause.consequences));
    if findings.any(|finding| finding.problem == "cpu_starved") {
        screen.event("coracle doctor finds cpu_starved: this machine is busy, so the tour is slow");
    }
}

/// Creates a client with these nodes as seeds.
fn client(seeds: &[Node]) -> Result<Client, Failure> {
    let builder = Client::builder().seeds(seeds.iter().map(Node::address)).name("coracle-tour");
    builder
        .operation_timeout(CALL_TIMEOUT)
        .attempt_timeout(ATTEMPT_TIMEOUT)
        .connect_timeout(ATTEMPT_TIMEOUT)
        .connect_lazy()
        .map_err(|error| Failure::call("create a client", &error))
}

/// Returns the leader of the shard with the most writes, and all shards that it leads.
pub fn busiest(ledger: &Ledger) -> Option<(NodeId, BTreeSet<coracle_client::ShardId>)> {
    let shards = ledger.shards();
    let node = shards.values().max_by_key(|stats: &&ShardWrites| stats.writes)?.node;
    let led = shards.iter().filter(|(_, stats)| stats.node == node).map(|(shard, _)| *shard);
    Some((node, led.collect()))
}

/// Kills the leader of the busiest shard while writes to it are in flight. Returns the node's index
/// and the number of writes that were in flight both before and after the signal.
async fn kill(
    cluster: &mut LocalCluster,
    ledger: &Ledger,
    screen: &Screen<'_>,
) -> Result<(usize, usize), Failure> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some((node, led)) = busiest(ledger) {
            let at = cluster.find(node)?;
            let before = ledger.in_flight_on(&led);
            // A kill without a write in flight proves nothing. At the deadline kill anyway, and let
            // the verdict report it.
            if !before.is_empty() || Instant::now() >= deadline {
                let killed = cluster.kill(at);
                let after = ledger.in_flight_on(&led);
                let in_flight = before.intersection(&after).count();
                ledger.watch_failover(node, led.clone(), killed);
                cluster.reap(at).await;
                let text = format!(
                    "killed n{node}, the leader of {}, with {} in flight",
                    count_of(led.len() as u64, "shard"),
                    count_of(in_flight as u64, "write")
                );
                screen.event(&text);
                return Ok((at, in_flight));
            }
        } else if Instant::now() >= deadline {
            return Err(Failure::new(Exit::Unhealthy, "no write was acknowledged at all"));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until every shard that the killed node led accepts a write again.
async fn watch_failover(
    monitor: &mut LoadMonitor<'_>,
    ledger: &Ledger,
    screen: &Screen<'_>,
) -> Failover {
    let done = |ledger: &Ledger| {
        ledger.failover().is_some_and(|failover| failover.first_writes.len() == failover.led.len())
    };
    monitor.until(PATIENCE, done).await;
    let failover = ledger.failover().expect("the kill started failover tracking");
    let (first, last) =
        (failover.first_writes.values().min(), failover.first_writes.values().max());
    if let (Some(first), Some(last)) = (first, last) {
        screen.event(&format!(
            "first write after {:.2} s; {} of {} shards recovered, the slowest after {:.2} s",
            first.as_secs_f64(),
            failover.first_writes.len(),
            failover.led.len(),
            last.as_secs_f64()
        ));
    }
    failover
}

/// Printer of load statistics while the tour waits.
struct LoadMonitor<'a> {
    load: &'a Load,
    screen: &'a Screen<'a>,
    shown_at: Instant,
    /// Reads that found an acknowledged write missing, so far.
    lost: u64,
}

impl<'a> LoadMonitor<'a> {
    fn new(load: &'a Load, screen: &'a Screen<'a>) -> LoadMonitor<'a> {
        LoadMonitor { load, screen, shown_at: Instant::now(), lost: 0 }
    }

    /// Waits until `done` or for at most `limit`. Returns the number of acknowledged writes.
    async fn until(&mut self, limit: Duration, done: impl Fn(&Ledger) -> bool) -> u64 {
        let deadline = Instant::now() + limit;
        let ledger = self.load.ledger();
        while Instant::now() < deadline && !done(ledger) {
            if self.shown_at.elapsed() >= STATS_INTERVAL {
                self.show();
            }
            tokio::time::sleep(POLL).await;
        }
        self.show();
        ledger.acknowledgements()
    }

    /// Waits for `target` acknowledged writes, for as long as their number rises.
    async fn until_acknowledged(&mut self, target: u64) {
        let mut before = self.load.ledger().acknowledgements();
        loop {
            let now = self.until(PATIENCE, |ledger| ledger.acknowledgements() >= target).await;
            if now >= target || now == before {
                return;
            }
            before = now;
        }
    }

    fn show(&mut self) {
        self.shown_at = Instant::now();
        let stats = self.load.take_stats();
        self.lost += stats.lost;
        self.screen.line(&stats_line(&stats));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_machine_imports_fewer_records_but_enough() {
        let records = [0, 500, 2_500, 10_000].map(|ms| records_in_all(Duration::from_millis(ms)));
        assert_eq!(records, [RECORDS_MAX, RECORDS_MAX, 6_000, 3_000]);
    }

    #[test]
    fn a_slow_machine_gets_less_load() {
        assert_eq!([1_000.0, 2_500.0, 20_000.0].map(load_rate), [100, 250, LOAD_DEFAULT]);
    }
}
