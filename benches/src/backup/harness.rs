//! Starts a cluster that may write to a folder bucket, and runs commands against it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_client::admin::Job;
use coracle_client::{Client, Keyspace};
use tempfile::TempDir;

use super::status;
use super::usage::Usage;
use crate::cluster::{Cluster, ClusterOptions, connect_as, program};
use crate::failure::Failure;
use crate::process::Process;

/// The keyspace that holds all data.
pub(super) const KEYSPACE: &str = "default";

/// The nodes count as idle once they write fewer bytes than this in that time.
/// An idle node still syncs a few entries a second, and the kernel may count 64 KiB for each.
const IDLE_BYTES_MAX: u64 = 8 << 20;
const IDLE_TIME: Duration = Duration::from_millis(1_500);

/// Longest wait for idle nodes. Then the run goes on with a warning.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(600);

/// What the clusters of a run share.
#[derive(Clone)]
pub(super) struct Site {
    /// The server binary; `None` for the one next to this binary.
    pub(super) program: Option<PathBuf>,
    pub(super) dir: PathBuf,
    /// The nodes' `backup.rate`.
    pub(super) rate: u64,
}

impl Site {
    /// Describes a cluster that may write to `bucket`.
    pub(super) fn cluster_options(
        &self,
        nodes: usize,
        shards: u32,
        bucket: &Bucket,
    ) -> Result<ClusterOptions, Failure> {
        Ok(ClusterOptions {
            program: program(self.program.clone())?,
            nodes,
            shards,
            dir: self.dir.clone(),
            settings: vec![
                format!("backup.allow={}", bucket.path.display()),
                format!("backup.rate={}MiB", self.rate >> 20),
            ],
            credentials: None,
        })
    }
}

/// A temporary folder for backups, which outlives a cluster.
pub(super) struct Bucket {
    path: PathBuf,
    _dir: TempDir,
}

impl Bucket {
    pub(super) fn create(parent: &Path) -> Result<Bucket, Failure> {
        let failed = || Failure::of(format!("create a bucket in {}", parent.display()));
        let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(parent);
        let dir = dir.map_err(failed())?;
        // A bucket's URL has no relative parts.
        Ok(Bucket { path: fs::canonicalize(dir.path()).map_err(failed())?, _dir: dir })
    }

    /// Returns the folder of a backup.
    pub(super) fn folder(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

/// A running cluster with a client.
pub(super) struct Harness<'a> {
    pub(super) client: Client,
    pub(super) cluster: Cluster,
    pub(super) bucket: &'a Bucket,
    pub(super) progress: &'a dyn Fn(&str),
    program: PathBuf,
}

impl<'a> Harness<'a> {
    /// Starts an empty cluster. With 0 `shards`, it has the default number.
    pub(super) async fn start(
        site: &Site,
        nodes: usize,
        shards: u32,
        bucket: &'a Bucket,
        progress: &'a dyn Fn(&str),
    ) -> Result<Harness<'a>, Failure> {
        let options = site.cluster_options(nodes, shards, bucket)?;
        let cluster = Cluster::start(&options).await?;
        Harness::of(cluster, options.program, bucket, progress)
    }

    /// Adopts nodes that run `program`.
    pub(super) fn of(
        cluster: Cluster,
        program: PathBuf,
        bucket: &'a Bucket,
        progress: &'a dyn Fn(&str),
    ) -> Result<Harness<'a>, Failure> {
        let client = connect_as(&cluster.addresses(), None)?;
        Ok(Harness { client, cluster, bucket, progress, program })
    }

    pub(super) fn keyspace(&self) -> Keyspace {
        self.client.keyspace(KEYSPACE)
    }

    /// Runs `coracle backup create` with further `flags`.
    pub(super) async fn back_up(&self, name: &str, flags: &[&str]) -> Result<Usage, Failure> {
        let to = format!("--to={}", self.bucket.path.display());
        self.run(&[&["backup", "create", name, to.as_str()], flags].concat()).await
    }

    /// Runs a `coracle` command against the cluster, and fails if it does.
    pub(super) async fn run(&self, args: &[&str]) -> Result<Usage, Failure> {
        let mut all: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        all.push(format!("--endpoints={}", self.cluster.addresses().join(",")));
        let process = Process::start(&self.program, &all, self.bucket.path.join("command.log"))?;
        let status = async || match self.newest_job().await {
            Ok(job) => format!("{}: {:.0} MiB", job.kind, status::mib(job.bytes_done)),
            Err(failure) => failure.to_string(),
        };
        let usage = Usage::measure(process, &self.cluster, &self.bucket.path);
        let usage = status::during(usage, status, self.progress).await;
        usage.map_err(Failure::of(format!("coracle {}", args.join(" "))))
    }

    /// Returns the latest base or restore.
    pub(super) async fn newest_job(&self) -> Result<Job, Failure> {
        let listed = self.client.admin().operations_and_jobs().await;
        let (_, jobs) = listed.map_err(Failure::of("list the jobs"))?;
        jobs.into_iter().next().ok_or_else(|| Failure::new("the cluster lists no job"))
    }

    /// Waits until the nodes stop writing, so that earlier work does not count for the next phase.
    pub(super) async fn settle(&self) {
        let work = async {
            let began = Instant::now();
            while began.elapsed() < IDLE_WAIT_MAX {
                let before = self.cluster.written_bytes();
                tokio::time::sleep(IDLE_TIME).await;
                if self.cluster.written_bytes().saturating_sub(before) < IDLE_BYTES_MAX {
                    return;
                }
            }
            (self.progress)("warning: the nodes keep writing, which distorts the figures");
        };
        status::during(work, async || "still compacting".to_owned(), self.progress).await;
    }

    /// Stops the nodes and deletes their data.
    pub(super) async fn wipe(self) {
        self.client.close().await;
        self.cluster.stop().await;
    }
}
