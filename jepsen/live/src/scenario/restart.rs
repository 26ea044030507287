//! Restarts the nodes one at a time, each at a new address under its old name, and checks that no
//! request fails.
//!
//! The command runs itself again in new namespaces, with its own loopback and `/etc/hosts`.

mod pods;

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use coracle_client::Client;

use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::{Testbed, in_directory, moves};
use pods::{NODES, Pods};

/// Prepares the namespaces, then runs its arguments. `$0` is the hosts file.
const ENTER: &str = r#"ip link set lo up && mount --bind "$0" /etc/hosts && exec "$@""#;
/// Time between a node's readiness and the stop of the next one.
const PAUSE: Duration = Duration::from_secs(2);
/// Maximum lines printed per kind of failure.
const REPORTED_MAX: usize = 10;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of rolling restarts
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    pub rounds: u8,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// The scratch directory, once the namespaces exist
    #[arg(long, hide = true)]
    pub inside: Option<PathBuf>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(options: &Options) -> Result<bool, String> {
    let Some(dir) = &options.inside else { return run_in_namespaces() };
    in_directory("restart", options.program.clone(), None, async |operator| {
        let pods = Pods::new(dir)?;
        let setup = pods.setup(&operator.root);
        let mut testbed = Testbed::start(operator, setup, ()).await?;
        let done = steps(&mut testbed, pods, options.rounds).await;
        Ok(testbed.finish(done).await)
    })
}

fn run_in_namespaces() -> Result<bool, String> {
    let failed = |error: std::io::Error| format!("prepare the test: {error}");
    let scratch = tempfile::Builder::new().prefix("coracle-restart-").tempdir().map_err(failed)?;
    let dir = scratch.path();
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

async fn steps(testbed: &mut Testbed, mut pods: Pods, rounds: u8) -> Result<(), String> {
    for pod in 0..NODES {
        testbed.cluster.wait_ready(pod).await?;
    }
    let seeds: Vec<String> = (0..NODES).map(|pod| format!("{}:7400", pods::name(pod))).collect();
    let client = Client::builder().seeds(seeds).connect().await;
    let client = client.map_err(|error| format!("connect: {error}"))?;
    moves::split_into_thirds(&client).await?;
    let load = CheckedLoad::start(&client, LoadShape::LIGHT).await?;

    for round in 1..=rounds {
        load.enter(&format!("round {round}"));
        for pod in 0..NODES {
            pods.replace(&mut testbed.cluster, pod, round).await?;
            testbed.cluster.wait_ready(pod).await?;
            tokio::time::sleep(PAUSE).await;
        }
    }

    let report = load.stop().await?;
    report.print_phases(REPORTED_MAX);
    let problems: Vec<String> = report.problems().cloned().collect();
    testbed.check("every request succeeds, and its answer is right", &problems);
    testbed.check("no acknowledged write is lost", &report.lost);
    Ok(())
}
