//! Keeps a base uploading for the length of a turn, so that a load can be measured beside it.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use coracle_client::admin::{Job, OperationState};

use super::commands::{Site, new_name, newest_job};
use super::data::DataSet;
use super::status::mib;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::rounds::KEYSPACE;

/// Size of the values to back up.
const VALUE_BYTES: usize = 4_096;

/// Time within which the controller learns that a shard's upload has ended.
const REPORT_DELAY: Duration = Duration::from_millis(1_200);

/// Time by which a base is sized to outlast its turn.
const MARGIN: Duration = Duration::from_secs(1);

/// Most keys and values in one data file. A turn starts after the first file.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Time for a base to store its first file, even at 1 MiB a second.
const START_WAIT_MAX: Duration = Duration::from_secs(120);
const START_POLL: Duration = Duration::from_millis(100);

/// A base that has stored its first file.
pub(crate) struct Base {
    name: String,
    job: Job,
    began: Instant,
}

/// Loads so much data that no node can upload its share within a `turn`, at `rate` bytes a second.
/// Each node must lead one shard.
pub(crate) async fn load(
    site: &Site<'_>,
    cluster: &Cluster,
    rate: u64,
    turn: Duration,
) -> Result<(), Failure> {
    let time = turn + REPORT_DELAY + MARGIN;
    let per_node = (rate as f64 * time.as_secs_f64()) as u64 + FILE_BYTES_MAX;
    let data = DataSet::of_size(per_node * cluster.nodes() as u64, VALUE_BYTES);
    data.check_disk(cluster.dir(), cluster.nodes(), "the disk's other use")?;
    data.load(&cluster.client().keyspace(KEYSPACE), site.progress).await?;
    // The first base flushes the data, and so starts compactions that no later one does.
    Base::start(site, cluster).await?.cancel(site, cluster).await
}

impl Base {
    /// Starts a base, and waits until it has stored a file.
    pub(crate) async fn start(site: &Site<'_>, cluster: &Cluster) -> Result<Base, Failure> {
        let (name, before) = (new_name(), uploaded_bytes(cluster).await?);
        site.back_up(cluster, &name, &["--no-wait"]).await?;
        let deadline = Instant::now() + START_WAIT_MAX;
        while uploaded_bytes(cluster).await? <= before {
            if Instant::now() >= deadline {
                let job = newest_job(cluster).await?;
                return Err(Failure::new(format!("the base uploads nothing: {job:?}")));
            }
            tokio::time::sleep(START_POLL).await;
        }
        Ok(Base { name, job: newest_job(cluster).await?, began: Instant::now() })
    }

    /// Ends the base, and returns the MiB of keys and values that a node uploaded per second. Fails
    /// unless every shard was uploading until now.
    pub(crate) async fn finish(self, site: &Site<'_>, cluster: &Cluster) -> Result<f64, Failure> {
        tokio::time::sleep(REPORT_DELAY).await;
        let job = newest_job(cluster).await?;
        if !is_uploading(&job, self.job.attempts) {
            return Err(Failure::new(format!("the base did not last the whole turn: {job:?}")));
        }
        let uploaded = mib(job.bytes_done.saturating_sub(self.job.bytes_done));
        let rate = uploaded / cluster.nodes() as f64 / self.began.elapsed().as_secs_f64();
        self.cancel(site, cluster).await?;
        Ok(rate)
    }

    /// Cancels the base, waits until the nodes are idle, and deletes its files.
    async fn cancel(self, site: &Site<'_>, cluster: &Cluster) -> Result<(), Failure> {
        site.run(cluster, &["backup", "end", &self.name]).await?;
        site.settle(cluster).await;
        let folder = site.path(&self.name);
        let delete = || {
            fs::remove_dir_all(&folder)?;
            // Otherwise the next turn's syncs would wait for the deletion.
            File::open(site.path(""))?.sync_all()
        };
        delete().map_err(Failure::of(format!("delete {folder}")))
    }
}

/// Returns the bytes that all nodes have stored in the bucket.
async fn uploaded_bytes(cluster: &Cluster) -> Result<f64, Failure> {
    Ok(cluster.metrics().await?.sum("coracle_backup_uploaded_bytes_total"))
}

/// Returns whether an attempt still uploads all its shards, with nothing that blocks it.
fn is_uploading(job: &Job, attempts: u32) -> bool {
    job.state == OperationState::Running
        && job.attempts == attempts
        && job.parts_done == 0
        && job.stored_bytes > 0
        && job.message.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_is_void_if_a_shard_ended_or_the_base_was_blocked_or_repeated() {
        let mut job = Job::default();
        (job.state, job.attempts, job.stored_bytes) = (OperationState::Running, 1, 1);
        assert!(is_uploading(&job, 1));
        let changes: [fn(&mut Job); 4] = [
            |job| job.state = OperationState::Failed,
            |job| job.attempts = 2,
            |job| job.parts_done = 1,
            |job| job.message = "the disk is full".to_owned(),
        ];
        for change in changes {
            let mut changed = job.clone();
            change(&mut changed);
            assert!(!is_uploading(&changed, 1), "{changed:?}");
        }
    }
}
