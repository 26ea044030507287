//! Puts load on a preloaded cluster, backs it up continuously, and lets a standby import that.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_client::Client;
use tokio::time::sleep;

use crate::answer_check::AnswerChecker;
use crate::backup::harness::{Bucket, Harness, KEYSPACE, Site};
use crate::binding::System;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::load::{self, LoadOptions, NOT_STARTED};
use crate::rounds::KEYS;
use crate::testbed::SHARDS;
use crate::workload::Workload;

/// Nodes of each cluster.
const NODES: usize = 3;

/// Name of the backup.
const NAME: &str = "main";

/// Enough callers to saturate the nodes.
const CALLERS: usize = 512;

/// Time after a load in which the last delta is written, which belongs to the load's cost.
const LAST_DELTA: Duration = Duration::from_millis(2_500);

/// Interval between samples of memory, and between looks for a delta.
const POLL: Duration = Duration::from_millis(100);

/// Longest time in which a standby may import nothing; a busy primary writes a delta every 2 s.
const STANDSTILL_MAX: Duration = Duration::from_secs(120);

/// A preloaded cluster and its callers.
pub(super) struct Primary<'a> {
    harness: Harness<'a>,
    system: System,
    workload: &'a Workload,
}

/// What the nodes did and used in a turn.
pub(super) struct Turn {
    /// Successful operations.
    pub(super) done: u64,
    pub(super) cpu: Duration,
    /// Peak of resident memory without file mappings.
    pub(super) memory_bytes: u64,
}

impl<'a> Primary<'a> {
    pub(super) async fn start(
        site: &Site,
        bucket: &'a Bucket,
        workload: &'a Workload,
        progress: &'a dyn Fn(&str),
    ) -> Result<Primary<'a>, Failure> {
        progress("starting and loading three nodes");
        let harness = Harness::start(site, NODES, SHARDS, bucket, progress).await?;
        let (clients, checker) = ([harness.client.clone()], Arc::new(AnswerChecker::new(KEYS)));
        let system = System::from_clients(&clients, KEYSPACE, checker);
        load::fill(&system, workload).await?;
        Ok(Primary { harness, system, workload })
    }

    /// Starts the continuous backup, and waits for its first base.
    pub(super) async fn back_up(&self) -> Result<(), Failure> {
        self.harness.back_up(NAME, &["--continuous"]).await?;
        self.harness.settle().await;
        Ok(())
    }

    /// Puts a file in place of the backup's folder, because a node would create a missing one.
    pub(super) fn take_folder_away(&self) -> Result<(), Failure> {
        let folder = self.harness.bucket.folder(NAME);
        let moved = fs::rename(&folder, folder.with_extension("aside"));
        let replaced = moved.and_then(|()| fs::write(&folder, ""));
        replaced.map_err(Failure::of(format!("replace {} by a file", folder.display())))
    }

    /// Runs `rate` operations per second, or as many as possible if that is 0.
    pub(super) async fn turn(&self, rate: u64, window: Duration) -> Result<Turn, Failure> {
        let cluster = &self.harness.cluster;
        let (before, mut memory_bytes) = (cluster.cpu_time(), 0);
        let mut load = std::pin::pin!(self.load(rate, window));
        let done = loop {
            tokio::select! {
                done = &mut load => break done?,
                () = sleep(POLL) => memory_bytes = cluster.memory_bytes().max(memory_bytes),
            }
        };
        sleep(LAST_DELTA).await;
        let cpu = cluster.cpu_time().saturating_sub(before);
        (self.harness.progress)(&format!("{done} operations in {window:?}, {cpu:.1?} of CPU"));
        Ok(Turn { done, cpu, memory_bytes })
    }

    /// Returns the operations per second, and a version above all their writes.
    pub(super) async fn write_at_peak(&self, window: Duration) -> Result<(u64, u64), Failure> {
        let done = self.load(0, window).await?;
        Ok((done / window.as_secs(), self.mark().await?))
    }

    /// Returns the number of successful operations. Fails if one has failed.
    async fn load(&self, rate: u64, window: Duration) -> Result<u64, Failure> {
        let opts = LoadOptions { callers: CALLERS, rate, warmup: Duration::ZERO, window, batch: 1 };
        let all = load::run(&self.system, self.workload, opts).await?.all();
        match all.errors.keys().all(|label| label == NOT_STARTED) {
            true => Ok(all.ok),
            false => Err(Failure::new(format!("operations have failed: {:?}", all.errors))),
        }
    }

    /// Writes a key and returns its version, which the next delta then reaches.
    pub(super) async fn mark(&self) -> Result<u64, Failure> {
        let written = self.harness.keyspace().put("mark", "").await;
        Ok(written.map_err(Failure::of("write a mark"))?.version.0)
    }

    /// Starts a standby with as many nodes and shards, and no follower.
    pub(super) async fn start_standby(&self, site: &Site) -> Result<Harness<'a>, Failure> {
        let (bucket, progress) = (self.harness.bucket, self.harness.progress);
        let options = site.cluster_options(NODES, SHARDS, bucket)?;
        let cluster = Cluster::start_empty(&options).await?;
        let standby = Harness::of(cluster, options.program, bucket, progress)?;
        let (nodes, shards) = (format!("--nodes={NODES}"), format!("--shards={SHARDS}"));
        standby.run(&["init", &nodes, &shards, "--standby-of", &self.url()]).await?;
        Ok(standby)
    }

    /// Runs followers until the standby has all changes up to `version`. Returns the time, which
    /// includes any wait for the primary's deltas.
    pub(super) async fn catch_up(
        &self,
        standby: &Harness<'_>,
        version: u64,
    ) -> Result<Duration, Failure> {
        let builder = Client::builder().seeds(standby.cluster.addresses()).any_role();
        let client = builder.connect_lazy().map_err(Failure::of("make a client"))?;
        let (began, url) = (Instant::now(), self.url());
        let (mut applied, mut advanced) = (0, began);
        while applied < version {
            if advanced.elapsed() > STANDSTILL_MAX {
                return Err(Failure::new(format!("the standby stays at {applied} of {version}")));
            }
            sleep(POLL).await;
            let usage = standby.run(&["standby", "follow", &url, "--once"]).await?;
            let state = client.admin().standby().await.map_err(Failure::of("ask the standby"))?;
            let reached = state.record.map_or(0, |record| record.applied);
            if reached > applied {
                (self.harness.progress)(&format!("imported in {usage}"));
                (applied, advanced) = (reached, Instant::now());
            }
        }
        let took = began.elapsed();
        client.close().await;
        Ok(took)
    }

    fn url(&self) -> String {
        self.harness.bucket.folder(NAME).display().to_string()
    }

    /// Stops the nodes and deletes their data.
    pub(super) async fn wipe(self) {
        self.harness.wipe().await;
    }
}
