//! Provides a folder as a bucket, and runs `coracle` commands against a cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_client::admin::Job;
use tempfile::TempDir;

use super::status;
use super::usage::Usage;
use crate::cluster::{Cluster, ClusterOptions, temporary_dir};
use crate::failure::Failure;
use crate::metrics::written_bytes;
use crate::process::Process;

/// The nodes count as idle once they write fewer bytes than this in that time.
/// An idle node still syncs a few entries a second, and the kernel may count 64 KiB for each.
const IDLE_BYTES_MAX: u64 = 8 << 20;
const IDLE_TIME: Duration = Duration::from_millis(1_500);

/// Longest wait for idle nodes. Then the run goes on with a warning.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(600);

/// What the clusters of a run share: a temporary bucket, which outlives them, and the output.
pub(crate) struct Site<'a> {
    pub(crate) progress: &'a dyn Fn(&str),
    bucket: PathBuf,
    _dir: TempDir,
}

impl<'a> Site<'a> {
    /// Creates the bucket below `parent`.
    pub(crate) fn create(parent: &Path, progress: &'a dyn Fn(&str)) -> Result<Site<'a>, Failure> {
        let dir = temporary_dir(parent)?;
        // A bucket's URL has no relative parts.
        let bucket = fs::canonicalize(dir.path()).map_err(Failure::of("locate the bucket"))?;
        Ok(Site { progress, bucket, _dir: dir })
    }

    /// Returns the options of a cluster that may also write to the bucket.
    pub(crate) fn allow(&self, opts: &ClusterOptions) -> ClusterOptions {
        opts.with_setting(format!("backup.allow={}", self.bucket.display()))
    }

    /// Returns the path of a backup's folder, or of a file in the bucket.
    pub(crate) fn path(&self, name: &str) -> String {
        self.bucket.join(name).display().to_string()
    }

    /// Runs `coracle backup create` with further `flags`.
    pub(crate) async fn back_up(
        &self,
        cluster: &Cluster,
        name: &str,
        flags: &[&str],
    ) -> Result<Usage, Failure> {
        let to = format!("--to={}", self.bucket.display());
        self.run(cluster, &[&["backup", "create", name, to.as_str()], flags].concat()).await
    }

    /// Runs a command of the cluster's own program against it, and fails if the command does.
    pub(crate) async fn run(&self, cluster: &Cluster, args: &[&str]) -> Result<Usage, Failure> {
        let mut all: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        all.push(format!("--endpoints={}", cluster.addresses().join(",")));
        let process = Process::start(cluster.program(), &all, cluster.dir().join("command.log"))?;
        let status = async || match newest_job(cluster).await {
            Ok(job) => format!("{}: {:.0} MiB", job.kind, status::mib(job.bytes_done)),
            // An import has no job.
            Err(_) => "still running".to_owned(),
        };
        let usage = Usage::measure(process, cluster, cluster.dir());
        let usage = status::during(usage, status, self.progress).await;
        usage.map_err(Failure::of(format!("coracle {}", args.join(" "))))
    }

    /// Waits until the nodes stop writing, so that earlier work does not count for the next phase.
    pub(crate) async fn settle(&self, cluster: &Cluster) {
        let work = async {
            let began = Instant::now();
            while began.elapsed() < IDLE_WAIT_MAX {
                let before = cluster.total(written_bytes);
                tokio::time::sleep(IDLE_TIME).await;
                if cluster.total(written_bytes).saturating_sub(before) < IDLE_BYTES_MAX {
                    return;
                }
            }
            (self.progress)("warning: the nodes keep writing, which distorts the figures");
        };
        status::during(work, async || "still compacting".to_owned(), self.progress).await;
    }
}

/// Returns the setting that limits each node's uploads to `rate` bytes per second.
pub(crate) fn rate_setting(rate: u64) -> String {
    format!("backup.rate={}MiB", rate >> 20)
}

/// Returns the latest base or restore.
pub(super) async fn newest_job(cluster: &Cluster) -> Result<Job, Failure> {
    let listed = cluster.client().admin().operations_and_jobs().await;
    let (_, jobs) = listed.map_err(Failure::of("list the jobs"))?;
    jobs.into_iter().next().ok_or_else(|| Failure::new("the cluster lists no job"))
}
