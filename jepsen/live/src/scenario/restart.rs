//! Restarts the nodes one at a time, each at a new address under its old name, and checks that no
//! request fails: neither the Rust client's, nor plain gRPC calls through a late load balancer.
//!
//! The command runs itself again in new namespaces, with its own loopback and `/etc/hosts`.

mod pods;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use coracle_client::Client;

use crate::cluster::balancer::Balancer;
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::{Testbed, in_directory};
use pods::{Child, NODES, Pods, until};

/// Prepares the namespaces, then runs its arguments. `$0` is the hosts file.
const ENTER: &str = r#"ip link set lo up && mount --bind "$0" /etc/hosts && exec "$@""#;
/// The Python example, with its requirements.
const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/python");
/// The program that makes the plain calls. The end-to-end tests use it too.
const PLAIN_CALLS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../cli/tests/it/e2e/plain_calls.py");
/// Delay before the balancer acts on a health check.
const REACTION_TIME: Duration = Duration::from_secs(2);
/// Maximum lines printed per kind of failure.
const REPORTED_MAX: usize = 10;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of rolling restarts
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    pub rounds: u8,
    /// The nodes' node.stop_delay; with 0ms, plain calls must fail
    #[arg(long, value_name = "DURATION", default_value = "3s")]
    pub stop_delay: String,
    /// Python with the packages of docs/python/requirements.txt (default: install them)
    #[arg(long, value_name = "FILE")]
    pub python: Option<PathBuf>,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// The scratch directory, once the namespaces exist
    #[arg(long, hide = true)]
    pub inside: Option<PathBuf>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(options: &Options) -> Result<bool, String> {
    let Some(dir) = &options.inside else { return run_in_namespaces(options) };
    in_directory("restart", options.program.clone(), None, async |operator| {
        let pods = Pods::new(dir)?;
        let setup = pods.setup(&operator.root, &options.stop_delay);
        let mut testbed = Testbed::start(operator, setup, ()).await?;
        let done = steps(&mut testbed, pods, options.rounds, &python(options, dir)).await;
        Ok(testbed.finish(done).await)
    })
}

fn run_in_namespaces(options: &Options) -> Result<bool, String> {
    let failed = |error: std::io::Error| format!("prepare the test: {error}");
    let scratch = tempfile::Builder::new().prefix("coracle-restart-").tempdir().map_err(failed)?;
    let dir = scratch.path();
    if options.python.is_none() {
        let mut venv = Command::new("python3");
        succeed(venv.args(["-m", "venv"]).arg(dir.join("venv")))?;
        let mut pip = Command::new(python(options, dir));
        pip.args(["-m", "pip", "install", "--quiet", "--only-binary=:all:", "-r"]);
        succeed(pip.arg(Path::new(EXAMPLE).join("requirements.txt")))?;
    }
    let hosts = pods::hosts_file(dir);
    File::create(&hosts).map_err(failed)?;
    let mut inner = Command::new("unshare");
    inner.args(["--map-root-user", "--mount", "--net", "sh", "-c", ENTER]).arg(&hosts);
    inner.arg(std::env::current_exe().map_err(failed)?).args(std::env::args_os().skip(1));
    let status = inner.arg("--inside").arg(dir).status();
    let status = status.map_err(|error| format!("unshare: {error}"))?;
    if status.success() {
        return Ok(true);
    }
    // The hosts file is written only if the namespaces could be set up.
    let has_run = fs::metadata(&hosts).is_ok_and(|file| file.len() > 0);
    if has_run { Ok(false) } else { Err("the test needs unshare, mount and ip".to_owned()) }
}

fn python(options: &Options, dir: &Path) -> PathBuf {
    options.python.clone().unwrap_or_else(|| dir.join("venv/bin/python"))
}

fn succeed(command: &mut Command) -> Result<(), String> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{command:?}: {status}")),
        Err(error) => Err(format!("{command:?}: {error}")),
    }
}

async fn steps(
    testbed: &mut Testbed,
    mut pods: Pods,
    rounds: u8,
    python: &Path,
) -> Result<(), String> {
    let balancer = Balancer::start(NODES, REACTION_TIME).await?;
    for pod in 0..NODES {
        balancer.watch(pod, pods.backend(pod));
    }
    until("the cluster forms by itself", || balancer.is_complete()).await?;
    let seeds: Vec<String> = (0..NODES).map(|pod| format!("{}:7400", pods::name(pod))).collect();
    let client = Client::builder().seeds(seeds).connect().await;
    let client = client.map_err(|error| format!("connect: {error}"))?;
    let load = CheckedLoad::start(&client, LoadShape::LIGHT).await?;
    let output = testbed.operator.file("plain-calls.txt");
    let mut plain = start_plain_calls(python, balancer.address(), &output)?;
    let read = || fs::read_to_string(&output).unwrap_or_default();
    until("the plain calls begin", || read().contains("ready")).await?;

    for round in 1..=rounds {
        load.enter(&format!("round {round}"));
        for pod in 0..NODES {
            pods.replace(&mut testbed.cluster, pod, round).await?;
            balancer.watch(pod, pods.backend(pod));
            until("the balancer uses the new address", || balancer.is_complete()).await?;
        }
    }

    drop(plain.0.stdin.take());
    plain.wait("the plain calls end").await?;
    let report = load.stop().await?;
    report.print_phases(REPORTED_MAX);
    let problems: Vec<String> = report.problems().cloned().collect();
    testbed.check("every request succeeds, and its answer is right", &problems);
    testbed.check("no acknowledged write is lost", &report.lost);
    let printed = read();
    for line in printed.lines().skip(1).take(REPORTED_MAX) {
        testbed.say(&format!("plain gRPC: {line}"));
    }
    testbed.require("no plain call fails", !printed.contains("failed"));
    Ok(())
}

/// Starts the plain calls, which continue until their standard input ends.
fn start_plain_calls(python: &Path, address: SocketAddr, output: &Path) -> Result<Child, String> {
    let output = File::create(output).map_err(|error| format!("{}: {error}", output.display()))?;
    let mut command = Command::new(python);
    command.args([PLAIN_CALLS, EXAMPLE]).arg(address.to_string());
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    let child = command.stdin(Stdio::piped()).stdout(output).spawn();
    child.map(Child).map_err(|error| format!("{}: {error}", python.display()))
}
