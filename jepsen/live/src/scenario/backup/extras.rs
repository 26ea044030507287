//! Adds the keys, the folder and the waits for jobs that the backup tests need to the testbed.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use coracle_backup::{Key, Keys};
use coracle_client::Client;
use coracle_client::admin::{Job, JobKind};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::{Instant, sleep};

use super::load::value;
use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::testbed::{Testbed, moves};

/// The nodes' key, in the test's directory.
pub(super) const KEY_FILE: &str = "backup.key";

/// Time after which a command is killed; several times the slowest restore.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// Deadline for a job to reach a state; longer than all attempts of a backup.
const JOB_TIMEOUT: Duration = Duration::from_secs(120);
/// Polling interval.
pub(super) const POLL: Duration = Duration::from_millis(100);

/// The parameters of one run.
pub(super) struct Run {
    pub(super) dir: PathBuf,
    pub(super) quick: bool,
    pub(super) seed: u64,
    /// The settings of `--set`.
    pub(super) set: Vec<String>,
    pub(super) rng: SeededRng,
}

impl Run {
    /// Writes a key file, which depends on its name and the seed.
    pub(super) fn create_key(&self, name: &str) -> Result<Keys, String> {
        let secret = value(&mut coracle_jepsen_check::rng::of(self.seed, name), 64);
        fs::write(self.dir.join(name), &secret).map_err(|error| format!("{name}: {error}"))?;
        Ok(Keys::new(vec![Key::parse(&secret).map_err(|error| error.to_string())?]))
    }

    /// Creates a folder for backups, and returns its absolute path.
    pub(super) fn create_folder(&self) -> Result<String, String> {
        let path = self.dir.join("backups");
        fs::create_dir(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let path = path.to_str().filter(|path| !path.contains(char::is_whitespace));
        path.map(str::to_owned).ok_or_else(|| "pass a --dir without spaces".to_owned())
    }
}

/// Starts a cluster that moves and splits nothing by itself.
pub(super) async fn start(
    mut operator: Operator,
    mut setup: Setup,
    run: Run,
) -> Result<Testbed<Run>, String> {
    operator.timeout = Some(COMMAND_TIMEOUT);
    setup.settings.push("observability.log_filter=info".to_owned());
    setup.settings.extend_from_slice(&run.set);
    let testbed = Testbed::start(operator, setup, run).await?;
    moves::disable_balancer(testbed.cluster.client()).await?;
    Ok(testbed)
}

impl Testbed<Run> {
    /// Waits until the newest job of a kind `holds`, and returns it. Fails if it ends otherwise.
    pub(super) async fn wait_for_job(
        &self,
        kind: JobKind,
        what: &str,
        holds: impl Fn(&Job) -> bool,
    ) -> Result<Job, String> {
        let deadline = Instant::now() + JOB_TIMEOUT;
        loop {
            match newest_job(self.cluster.client(), kind).await {
                Ok(Some(job)) if holds(&job) => return Ok(job),
                Ok(Some(job)) if job.has_ended() => {
                    return Err(format!("the {kind} ended while waiting until {what}: {job:?}"));
                }
                last if Instant::now() >= deadline => {
                    return Err(format!("timed out waiting until {what}: {last:?}"));
                }
                _ => sleep(POLL).await,
            }
        }
    }
}

/// Returns the newest job of a kind.
pub(super) async fn newest_job(client: &Client, kind: JobKind) -> Result<Option<Job>, String> {
    let listed = client.admin().operations_and_jobs().await;
    let (_, jobs) = listed.map_err(|error| format!("list the jobs: {error}"))?;
    Ok(jobs.into_iter().find(|job| job.kind == kind))
}
