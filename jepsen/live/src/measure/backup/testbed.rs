//! Holds the cluster, the operator's shell and the violations, and provides the steps that several
//! parts use.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use coracle_backup::{Key, Keys};
use coracle_client::admin::{Job, JobKind};
use coracle_client::{Client, ShardId};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::{Instant, sleep};

use super::load::value;
use crate::cluster::operator::Operator;
use crate::cluster::process::{Cluster, Setup};
use crate::measure::moves;

/// The nodes' key, in the test's directory.
pub(super) const KEY_FILE: &str = "backup.key";

/// Maximum number of lines that are printed for one comparison.
const LINES_MAX: usize = 10;
/// Time after which a command is killed; several times the slowest restore.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// Deadline for a job to reach a state; longer than all attempts of a backup.
const JOB_TIMEOUT: Duration = Duration::from_secs(120);
/// Polling interval.
pub(super) const POLL: Duration = Duration::from_millis(100);

/// The parameters of one run.
pub(super) struct Run {
    pub(super) program: PathBuf,
    pub(super) dir: PathBuf,
    pub(super) quick: bool,
    pub(super) seed: u64,
}

/// The cluster under test and its surroundings.
pub(super) struct Testbed {
    pub(super) run: Run,
    pub(super) cluster: Cluster,
    pub(super) operator: Operator,
    pub(super) rng: SeededRng,
    /// What went wrong so far.
    pub(super) violations: Vec<String>,
    began: Instant,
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

impl Testbed {
    /// Starts a cluster that moves and splits nothing by itself.
    pub(super) async fn start(run: Run, mut setup: Setup) -> Result<Testbed, String> {
        (setup.program, setup.dir) = (Some(run.program.clone()), Some(run.dir.clone()));
        setup.settings.push("observability.log_filter=info".to_owned());
        let (variables, began) = (setup.variables.clone(), Instant::now());
        let cluster = Cluster::start_with(setup).await?;
        moves::disable_balancer(cluster.client()).await?;
        let mut operator = Operator::new(&run.program, &run.dir);
        (operator.endpoints, operator.variables) = (cluster.addresses(), variables);
        operator.timeout = Some(COMMAND_TIMEOUT);
        let rng = coracle_jepsen_check::rng::of(run.seed, "testbed");
        Ok(Testbed { run, cluster, operator, rng, violations: Vec::new(), began })
    }

    /// Returns the violations, including the error that ended the steps, if any.
    pub(super) fn finish(mut self, steps: Result<(), String>) -> Vec<String> {
        self.violations.extend(steps.err());
        self.violations.extend(self.cluster.unexpected_exit());
        self.violations
    }

    /// Prints a line with the time since the start.
    pub(super) fn say(&self, text: &str) {
        println!("{:6.1} s  {text}", self.began.elapsed().as_secs_f64());
    }

    /// Records a violation, which fails the test.
    pub(super) fn violation(&mut self, text: String) {
        self.say(&format!("WRONG: {text}"));
        self.violations.push(text);
    }

    /// Prints `claim` if there are no problems, and otherwise records a violation.
    pub(super) fn check(&mut self, claim: &str, problems: &[String]) {
        if problems.is_empty() {
            return self.say(&format!("ok: {claim}"));
        }
        let (count, first) = (problems.len(), &problems[..problems.len().min(LINES_MAX)]);
        self.violation(format!("not true: {claim} ({count}):\n    {}", first.join("\n    ")));
    }

    /// Prints `claim` if it holds, and otherwise records a violation.
    pub(super) fn require(&mut self, claim: &str, holds: bool) {
        match holds {
            true => self.say(&format!("ok: {claim}")),
            false => self.violation(format!("not true: {claim}")),
        }
    }

    /// Creates a client that knows nothing but the nodes' addresses.
    pub(super) fn new_client(&self) -> Result<Client, String> {
        let builder = Client::builder().seeds(self.cluster.addresses()).name("coracle-jepsen");
        builder.connect_lazy().map_err(|error| error.to_string())
    }

    /// Returns the process that leads the meta group, and so runs the controller.
    pub(super) async fn controller(&self) -> Result<usize, String> {
        let deadline = Instant::now() + JOB_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(leader) = self.cluster.leaders().await.get(&ShardId(0)) {
                return Ok(leader.at);
            }
            sleep(POLL).await;
        }
        Err("the meta group has no leader".to_owned())
    }

    /// Kills a node, waits until others lead its shards, and restarts it.
    pub(super) async fn crash(&mut self, at: usize) -> Result<(), String> {
        let mut led = self.cluster.leaders().await;
        led.retain(|_, leader| leader.at == at);
        self.cluster.kill(at)?;
        self.cluster.wait_new_leaders(&led).await?;
        self.cluster.restart(at)?;
        moves::caught_up(&mut self.cluster, at).await
    }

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
