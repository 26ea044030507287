//! Runs a scenario that needs only a plain cluster, and provides the options, loads and waits that
//! such scenarios share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use coracle_client::request::Put;
use coracle_client::{Client, ClusterMap, ShardId};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout};

use super::checked_load::{CheckedLoad, LoadReport, LoadShape};
use super::load::WriteLoad;
use super::moves::{self, MapWatch};
use super::noise::noise;
use super::{LINES_MAX, Testbed, in_directory, until};
use crate::cluster::process::Setup;

/// Settings that keep the log short, so that a new or returning replica soon needs a snapshot.
pub(crate) const SHORT_LOG: [&str; 2] =
    ["storage.log_segment_bytes=1MiB", "storage.log_bytes_target=4MiB"];

/// Requests of a checked load that must succeed, because a failed one has no answer to check.
const ANSWERED_MIN: usize = 100;

/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(15);
/// Concurrency and timeout of [`put_all`].
const IN_FLIGHT: usize = 128;
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Puts in a round of pushing old entries out of the log, and the pause between rounds.
const FILLERS: u64 = 64;
const FILLER_PAUSE: Duration = Duration::from_millis(200);
/// Deadline for that.
const PURGE_TIMEOUT: Duration = Duration::from_secs(120);
/// Deadline for removing orphaned replicas.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The options that choose the servers of a scenario.
#[derive(Clone, Debug, clap::Args)]
pub struct Servers {
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Extra server setting, as `key=value`; repeatable. `test.mutant=NAME` enables a defect
    #[arg(long, value_name = "SETTING")]
    pub set: Vec<String>,
}

impl Servers {
    /// Runs `steps` on a new cluster, prints the verdict, and returns it.
    pub fn run(
        &self,
        name: &str,
        mut setup: Setup,
        steps: impl AsyncFnOnce(&mut Testbed) -> Result<(), String>,
    ) -> Result<bool, String> {
        setup.settings.extend(self.set.iter().cloned());
        in_directory(name, self.program.clone(), None, async move |operator| {
            let mut testbed = Testbed::start(operator, setup, ()).await?;
            let done = steps(&mut testbed).await;
            Ok(testbed.finish(done).await)
        })
    }
}

/// Awaits `work`, and prints `line` at intervals meanwhile.
pub(crate) async fn with_progress<T>(
    work: impl Future<Output = T>,
    line: impl Fn() -> String,
) -> T {
    let mut work = pin!(work);
    loop {
        match timeout(PROGRESS, &mut work).await {
            Ok(result) => return result,
            Err(_) => println!("          {}", line()),
        }
    }
}

/// Sends many puts, in any order. All must succeed.
pub(crate) async fn put_all(puts: impl Iterator<Item = Put>) -> Result<(), String> {
    let puts = puts.map(|put| async move { put.timeout(WRITE_TIMEOUT).await.map(drop) });
    let done = stream::iter(puts).buffer_unordered(IN_FLIGHT).try_collect::<()>().await;
    done.map_err(|error| format!("a put: {error}"))
}

/// Converts bytes to MiB.
pub(crate) fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

impl Testbed {
    /// Returns the current shard map.
    pub(crate) async fn shard_map(&self) -> Result<ClusterMap, String> {
        self.cluster.client().admin().map().await.map_err(|error| format!("the map: {error}"))
    }

    /// Runs `steps` beside a checked load, and prints its phases. Their error, wrong answers and
    /// lost writes become violations. Whether some requests may fail is for the caller to judge.
    pub(crate) async fn beside_checked_load(
        &mut self,
        client: Client,
        shape: LoadShape,
        steps: impl AsyncFnOnce(&mut Testbed, &CheckedLoad) -> Result<(), String>,
    ) -> Result<LoadReport, String> {
        let load = CheckedLoad::start(&client, shape).await?;
        if let Err(why) = steps(self, &load).await {
            self.violation(why);
        }
        let report = load.stop().await?;
        report.print_phases(3);
        let wrong: Vec<String> = report.phases.iter().flat_map(|it| it.wrong.clone()).collect();
        self.check("every answer is right", &wrong);
        self.check("no acknowledged write is lost", &report.lost);
        let answered = report.requests() - report.failed();
        let claim = format!("{answered} checked requests succeed, at least {ANSWERED_MIN}");
        self.require(&claim, answered >= ANSWERED_MIN);
        Ok(report)
    }

    /// Stops writers, whose writes may fail. A lost write becomes a violation.
    pub(crate) async fn stop_write_load(&mut self, load: WriteLoad) -> Result<(), String> {
        let ledger = load.stop().await;
        let failed = ledger.failed();
        self.say(&format!("{} writes of the writers failed", failed.len()));
        failed.iter().take(LINES_MAX).for_each(|line| println!("  {line}"));
        let lost = ledger.lost(self.cluster.client()).await?;
        self.check("the last write of each writer is kept", &lost);
        Ok(())
    }

    /// Stops a watch of the shard maps. Invalid maps and orphaned replicas become violations.
    pub(crate) async fn stop_map_watch(&mut self, watch: MapWatch) -> Result<(), String> {
        let (maps, invalid) = watch.stop().await?;
        self.check(&format!("all {maps} maps are valid"), &Vec::from_iter(invalid));
        let left = moves::wait_no_orphans(&self.cluster, CLEANUP_TIMEOUT).await?;
        self.check("nothing is left over on any node", &left);
        Ok(())
    }

    /// Waits until a node's replicas have applied all that any replica has applied by now.
    pub(crate) async fn wait_applied(&self, at: usize, limit: Duration) -> Result<(), String> {
        let mut wanted: BTreeMap<ShardId, u64> = BTreeMap::new();
        for other in self.others(at) {
            let status = async || self.cluster.status(other).await;
            for group in until("the other nodes answer", limit, status).await?.groups {
                let index = wanted.entry(group.shard).or_default();
                *index = group.applied_index.max(*index);
            }
        }
        until(&format!("n{} has caught up", at + 1), limit, async || {
            let status = self.cluster.status(at).await?;
            let (node, mut groups) = (status.node.id, status.groups);
            for (shard, voters) in moves::placement(&self.shard_map().await?) {
                if voters.contains(&node) && !groups.iter().any(|it| it.shard == shard) {
                    return Err(format!("its replica of shard {shard} is not open"));
                }
            }
            groups.retain(|it| wanted.get(&it.shard).is_some_and(|to| it.applied_index < *to));
            if groups.is_empty() { Ok(()) } else { Err(format!("{groups:?}")) }
        })
        .await
    }

    /// Overwrites `keys` keys until no running node's log of a shard holds the entry
    /// `needed(shard)`. A replica that lacks that entry then needs a snapshot. A shard without
    /// any of these keys gets no new entry.
    pub(crate) async fn outgrow_logs(
        &self,
        keys: u64,
        filler_bytes: usize,
        needed: impl Fn(ShardId) -> u64,
    ) -> Result<(), String> {
        let (began, client, mut round) = (Instant::now(), self.cluster.client(), 0_u64);
        loop {
            let mut holders = 0;
            for at in (0..self.cluster.len()).filter(|at| self.cluster.is_running(*at)) {
                let groups = self.cluster.status(at).await?.groups;
                let of_data = groups.iter().filter(|group| group.shard.0 != 0);
                holders += of_data.filter(|group| group.first_index <= needed(group.shard)).count();
            }
            if holders == 0 {
                return Ok(());
            }
            if began.elapsed() >= PURGE_TIMEOUT {
                return Err(format!("the logs of {holders} replicas were not purged"));
            }
            let value = |number: u64| noise(u64::MAX - round * FILLERS - number, filler_bytes);
            let key = |number: u64| format!("filler-{}", (round * FILLERS + number) % keys);
            put_all((0..FILLERS).map(|it| client.put(key(it), value(it)))).await?;
            round += 1;
            sleep(FILLER_PAUSE).await;
        }
    }
}
