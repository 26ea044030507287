//! Runs the tour, a scripted demo that narrates its steps and ends with pass or fail. `verdict`
//! evaluates the measurements.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, NodeId};

use crate::args::{RecordFormat, Table};
use crate::failure::{Exit, Failure};
use crate::import::{ImportOptions, OnBad, import_all};
use crate::output::{Output, count, count_of, duration};

use super::cluster::LocalCluster;
use super::dataset::{Comparison, Dataset, RECORDS_MAX};
use super::ledger::{Failover, Ledger, ShardWrites};
use super::load::{Load, verify};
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

/// Timeout for all shards of the killed node to accept a write again.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for the restarted node to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for the load to reach its target.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum wait for a write to be in flight on the busiest leader.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Polling interval.
const POLL: Duration = Duration::from_millis(5);

/// Interval between statistics lines.
const STATS_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the tour on a bootstrapped cluster. `rate` is in operations per second.
pub async fn run(
    cluster: &mut LocalCluster,
    screen: &Screen<'_>,
    output: &Output,
    rate: u32,
) -> Result<(), Failure> {
    let dataset = Dataset::find(cluster.dir()).await?;
    let mut results = TourResults {
        imported: import(cluster, screen, output, &dataset).await?,
        ..TourResults::default()
    };

    screen.caption("Load: writers record every acknowledgement and read their own keys back");
    let ledger = Arc::new(Ledger::new(format!("{:08x}", rand::random::<u32>())));
    let keyspace = cluster.client().keyspace("default");
    let load = Load::start(vec![keyspace; WRITERS], ledger.clone(), rate);
    let mut monitor = LoadMonitor::new(&load, screen);
    let acknowledged = monitor.until(BEFORE_KILL, |_| false).await;
    screen.event(&format!("{} writes acknowledged", count(acknowledged)));

    screen.caption("kill -9 the node that leads the busiest shard, with writes in flight");
    let (victim, in_flight) = kill(cluster, &ledger, screen).await?;
    results.in_flight_at_kill = in_flight;
    let failover = watch_failover(&mut monitor, &ledger, screen).await;
    results.shards_led = failover.led.len();
    results.failover_first = failover.first_writes.values().min().copied();
    let all_recovered = failover.first_writes.len() == failover.led.len();
    results.failover_last = failover.first_writes.values().max().copied().filter(|_| all_recovered);

    screen.caption("Restart the node and wait until it has caught up");
    let restarted = Instant::now();
    cluster.restart(&[victim]).await?;
    cluster.wait_caught_up(victim, restarted + CATCH_UP_TIMEOUT).await?;
    results.caught_up = restarted.elapsed();
    let name = cluster.nodes()[victim].name();
    screen.event(&format!("{name} is back, caught up after {}", duration(results.caught_up)));

    monitor.until(LOAD_TIMEOUT, |ledger| ledger.acknowledgements() >= WRITES_TARGET).await;
    results.lost_under_load = monitor.lost;
    load.finish().await;

    screen.caption("Read every acknowledged write back, linearizably, and compare with the ledger");
    let reader = client(cluster, victim)?;
    results.verified = verify(&reader, "default", &ledger).await?;
    results.imported_after = dataset.compare(&reader.keyspace(KEYSPACE)).await?;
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

/// Imports the data through one node, and reads it back through another.
async fn import(
    cluster: &LocalCluster,
    screen: &Screen<'_>,
    output: &Output,
    dataset: &Dataset,
) -> Result<Comparison, Failure> {
    screen.caption("Import a real data set, one record per package");
    let writer = client(cluster, 0)?;
    let created = writer.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await;
    created.map_err(|error| Failure::call("create the keyspace", &error))?;
    let options = ImportOptions {
        file: dataset.file.clone(),
        format: Some(RecordFormat::Packages),
        table: Table::default(),
        resume: None,
        origin: String::new(),
        on_bad: OnBad::Skip,
        limit: Some(RECORDS_MAX as u64),
        concurrency: 256,
    };
    let started = Instant::now();
    let imported = import_all(&options, &writer.keyspace(KEYSPACE), output).await?;
    screen.event(&format!(
        "{} from {} imported through {} in {}",
        count_of(imported.records, "record"),
        dataset.origin,
        cluster.nodes()[0].name(),
        duration(started.elapsed())
    ));
    let other = cluster.nodes().len() - 1;
    let started = Instant::now();
    let comparison = dataset.compare(&client(cluster, other)?.keyspace(KEYSPACE)).await?;
    screen.event(&format!(
        "{} read back through {} in {}, all identical byte for byte: {}",
        count(comparison.equal),
        cluster.nodes()[other].name(),
        duration(started.elapsed()),
        if comparison.mismatch_count == 0 { "yes" } else { "NO" }
    ));
    Ok(comparison)
}

/// Creates a client seeded with a single node.
fn client(cluster: &LocalCluster, at: usize) -> Result<Client, Failure> {
    let node = &cluster.nodes()[at];
    let builder = Client::builder().seeds([node.address()]).name("coracle-tour");
    builder
        .operation_timeout(crate::context::TIMEOUT_DEFAULT)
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
    let deadline = Instant::now() + KILL_TIMEOUT;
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
                    "killed n{node}: it led {} shards, {in_flight} writes to them were in flight",
                    led.len()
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
    monitor.until(FAILOVER_TIMEOUT, done).await;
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

    fn show(&mut self) {
        self.shown_at = Instant::now();
        let stats = self.load.take_stats();
        self.lost += stats.lost;
        self.screen.line(&stats_line(&stats));
    }
}
