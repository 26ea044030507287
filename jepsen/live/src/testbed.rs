//! Provides what a scenario needs besides its own steps: a directory, a cluster with its operator,
//! the common steps, and the verdict. Its modules hold the loads and other tools that scenarios
//! share. None of them imports from a scenario.
//!
//! A step that cannot be completed returns an error, which ends the scenario and fails it. A
//! [violation](Testbed::violation) fails it too, but the later steps still run.
//!
//! ```no_run
//! use coracle_jepsen_live::cluster::process::Setup;
//! use coracle_jepsen_live::testbed::checked_load::{CheckedLoad, LoadShape};
//! use coracle_jepsen_live::testbed::{Testbed, in_directory};
//!
//! async fn steps(testbed: &mut Testbed, load: &CheckedLoad) -> Result<(), String> {
//!     let at = testbed.controller().await?;
//!     load.run_phase("kill the controller", testbed.crash(at)).await?;
//!     testbed.operator.run("doctor --wait 60s").await
//! }
//!
//! let passed = in_directory("example", None, None, async |operator| {
//!     let setup = Setup { nodes: 3, ..Setup::default() };
//!     let mut testbed = Testbed::start(operator, setup, ()).await?;
//!     let load = CheckedLoad::start(testbed.cluster.client(), LoadShape::LIGHT).await?;
//!     let steps = steps(&mut testbed, &load).await;
//!     testbed.stop_load(load).await;
//!     Ok(testbed.finish(steps).await)
//! });
//! ```

mod quantiles;
pub mod noise;
pub mod memory;
pub mod disk_usage;
pub mod moves;
pub(crate) mod leaders;
pub(crate) mod standby;
pub(crate) mod contents;
pub(crate) mod counters;
pub(crate) mod search;
pub mod load;
mod attempts;
mod steal_time;
mod checked_report;
pub mod checked_load;
pub mod servers;
pub(crate) mod driver;
pub(crate) mod epilogue;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::{Client, Credentials, ShardId};
use coracle_jepsen_check::epilogue::is_wanted;
use tokio::time::{Instant, sleep};

use crate::cluster::operator::Operator;
use crate::cluster::process::{Cluster, Setup, server_binary};
use crate::machines::{Hardware, Machines};
use checked_load::{CheckedLoad, LoadReport};

pub use quantiles::Quantiles;

/// Maximum number of problems that are printed for one check.
const LINES_MAX: usize = 10;
/// Deadline for the meta group to have a leader; many elections on a busy machine.
pub(crate) const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(120);
/// Polling interval.
const POLL: Duration = Duration::from_millis(100);

/// The cluster under test, its operator, and the violations so far.
///
/// A scenario with state of its own keeps it in `Extras`, and adds the steps that need it in an
/// `impl Testbed<Extras>`.
pub struct Testbed<Extras = ()> {
    /// The nodes. They come first, so that they are killed before their disks and the extras go.
    pub cluster: Cluster,
    /// The shell for commands against these nodes.
    pub operator: Operator,
    /// The scenario's own state.
    pub extras: Extras,
    /// The nodes' namespaces, disks and clocks, if they have any.
    pub(crate) machines: Machines,
    /// Whether the epilogue runs. A scenario that must omit it clears this, and says why.
    pub(crate) has_epilogue: bool,
    violations: Vec<String>,
    began: Instant,
}

/// Runs a scenario with an operator in an empty directory, prints the verdict, and returns it.
///
/// `program` defaults to the `coracle` next to the harness. The directory is `kept`, or else a new
/// one that remains only after a failure.
pub fn in_directory(
    name: &str,
    program: Option<PathBuf>,
    kept: Option<&Path>,
    scenario: impl AsyncFnOnce(Operator) -> Result<bool, String>,
) -> Result<bool, String> {
    let (program, dir) = (binary(program)?, create_dir(kept, &format!("coracle-{name}-"))?);
    let passed = block_on(scenario(Operator::new(&program, &dir)));
    if passed == Ok(true) && kept.is_none() {
        fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    } else {
        println!("logs in {}: commands.log, n1.log, and so on", dir.display());
    }
    passed.map(conclude)
}

/// Runs a scenario on a new runtime.
pub fn block_on<T>(run: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.map_err(|error| format!("a runtime: {error}"))?.block_on(run)
}

/// Prints the verdict, and returns it.
pub fn conclude(passed: bool) -> bool {
    println!("{}", if passed { "PASS" } else { "FAIL" });
    passed
}

/// Repeats an attempt until it succeeds. After `timeout`, fails with its last error.
pub async fn until<T>(
    what: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt().await {
            Ok(result) => return Ok(result),
            Err(why) if Instant::now() >= deadline => {
                return Err(format!("timed out waiting until {what}: {why}"));
            }
            Err(_) => sleep(POLL).await,
        }
    }
}

impl<Extras> Testbed<Extras> {
    /// Starts a cluster in the operator's directory, and points the operator at it.
    ///
    /// The nodes run the operator's program unless `setup` names another. The cluster's client has
    /// the operator's credentials, and the operator gets the nodes' environment variables.
    pub async fn start(
        mut operator: Operator,
        mut setup: Setup,
        extras: Extras,
    ) -> Result<Self, String> {
        let began = Instant::now();
        setup.program.get_or_insert_with(|| operator.program.clone());
        setup.dir = Some(operator.root.clone());
        setup.credentials = operator.credentials.clone().map(Credentials::file);
        epilogue::allow_epilogue(&mut setup, &operator.root);
        operator.variables.extend(setup.variables.iter().cloned());
        let cluster = Cluster::start_with(setup).await?;
        operator.endpoints = cluster.addresses();
        let machines = Machines::new(&operator);
        let (has_epilogue, violations) = (is_wanted(), Vec::new());
        Ok(Testbed { cluster, operator, extras, machines, has_epilogue, violations, began })
    }

    /// Starts a cluster like [`Testbed::start`], with one node on each of the machines.
    pub(crate) async fn start_on(
        machines: Machines,
        operator: Operator,
        mut setup: Setup,
        extras: Extras,
    ) -> Result<Self, String> {
        (setup.nodes, setup.envs) = (machines.envs.len(), machines.envs.clone());
        if machines.net().is_ok() {
            // A node accepts plain text only on loopback by default.
            setup.settings.push("listen.insecure=true".to_owned());
        }
        let testbed = Self::start(operator, setup, extras).await?;
        Ok(Testbed { machines, ..testbed })
    }

    /// Adds a machine to a cluster that has machines, and returns the index of its node.
    /// [`Cluster::restart`] starts that node, which then joins.
    pub(crate) fn add_machine(&mut self, hardware: Hardware) -> Result<usize, String> {
        Ok(self.cluster.add_with_env(self.machines.add(hardware)?))
    }

    /// Runs the epilogue if all is well so far. Prints all violations, and returns whether there are
    /// none. The error that ended the `steps` and an unexpected exit of a node count too.
    pub async fn finish(mut self, mut steps: Result<(), String>) -> bool {
        if steps.is_ok() && self.cluster.unexpected_exit().is_none() {
            steps = self.run_epilogue().await;
        }
        self.violations.extend(steps.err());
        self.violations.extend(self.cluster.unexpected_exit());
        self.violations.iter().for_each(|line| println!("WRONG: {line}"));
        self.violations.is_empty()
    }

    /// Stops a load. Its failed requests, wrong answers and lost writes become violations.
    pub async fn stop_load(&mut self, load: CheckedLoad) {
        match load.stop().await {
            Ok(LoadReport { phases, lost, .. }) => {
                for phase in &phases {
                    let problems = phase.problems().map(|why| format!("{}: {why}", phase.name));
                    self.violations.extend(problems);
                }
                self.violations.extend(lost.into_iter().take(LINES_MAX));
            }
            Err(why) => self.violations.push(why),
        }
    }

    /// Prints a line with the time since the start.
    pub fn say(&self, text: &str) {
        println!("{:6.1} s  {text}", self.began.elapsed().as_secs_f64());
    }

    /// Records a violation, which fails the scenario.
    pub fn violation(&mut self, text: String) {
        self.say(&format!("WRONG: {text}"));
        self.violations.push(text);
    }

    /// Returns whether a violation has been recorded.
    pub fn has_violations(&self) -> bool {
        !self.violations.is_empty()
    }

    /// Removes the violations so far, and returns them.
    pub(crate) fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    /// Prints `claim` if there are no problems, and otherwise records a violation.
    pub fn check(&mut self, claim: &str, problems: &[String]) {
        if problems.is_empty() {
            return self.say(&format!("ok: {claim}"));
        }
        let (count, first) = (problems.len(), &problems[..problems.len().min(LINES_MAX)]);
        self.violation(format!("not true: {claim} ({count}):\n    {}", first.join("\n    ")));
    }

    /// Prints `claim` if it holds, and otherwise records a violation.
    pub fn require(&mut self, claim: &str, holds: bool) {
        match holds {
            true => self.say(&format!("ok: {claim}")),
            false => self.violation(format!("not true: {claim}")),
        }
    }

    /// Creates a plain-text client that knows nothing but the nodes' addresses.
    pub fn new_client(&self) -> Result<Client, String> {
        let builder = Client::builder().seeds(self.cluster.addresses()).name("coracle-jepsen");
        builder.connect_lazy().map_err(|error| error.to_string())
    }

    /// Returns all nodes except `at`.
    pub fn others(&self, at: usize) -> Vec<usize> {
        (0..self.cluster.len()).filter(|other| *other != at).collect()
    }

    /// Returns the node that leads the meta group, and so runs the controller.
    pub async fn controller(&self) -> Result<usize, String> {
        until("a node runs the controller", CONTROLLER_TIMEOUT, async || {
            let at = self.cluster.leaders().await.get(&ShardId(0)).map(|leader| leader.at);
            at.ok_or_else(|| "the meta group has no leader".to_owned())
        })
        .await
    }

    /// Kills a node, waits until others lead its shards, starts it, and waits until it has caught
    /// up.
    pub async fn crash(&mut self, at: usize) -> Result<(), String> {
        let mut led = self.cluster.leaders().await;
        led.retain(|_, leader| leader.at == at);
        self.cluster.kill(at)?;
        self.cluster.wait_new_leaders(&led).await?;
        self.cluster.restart(at)?;
        moves::caught_up(&mut self.cluster, at).await
    }

    /// Stops a node with SIGTERM, starts it, and waits until it has caught up.
    pub async fn restart(&mut self, at: usize) -> Result<(), String> {
        self.cluster.terminate(at).await?;
        self.cluster.restart(at)?;
        moves::caught_up(&mut self.cluster, at).await
    }

    /// Restarts a node that has no wrapper with another binary or other flags.
    pub async fn restart_as(
        &mut self,
        at: usize,
        program: &Path,
        flags: Vec<String>,
    ) -> Result<(), String> {
        self.cluster.set_command(at, program, flags);
        self.restart(at).await
    }
}

/// Returns a binary's absolute path, because commands run in another directory.
pub fn binary(named: Option<PathBuf>) -> Result<PathBuf, String> {
    std::path::absolute(server_binary(named)?).map_err(|error| error.to_string())
}

/// Returns the absolute path of an empty directory: `named`, or a new one with this prefix.
pub fn create_dir(named: Option<&Path>, prefix: &str) -> Result<PathBuf, String> {
    let dir = match named {
        Some(dir) => dir.to_owned(),
        None => {
            let dir = tempfile::Builder::new().prefix(prefix).tempdir();
            dir.map_err(|error| format!("create a scratch directory: {error}"))?.keep()
        }
    };
    let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
    fs::create_dir_all(&dir).map_err(failed)?;
    if fs::read_dir(&dir).map_err(failed)?.next().is_some() {
        return Err(format!("{} is not empty: pass another --dir", dir.display()));
    }
    std::path::absolute(&dir).map_err(failed)
}
