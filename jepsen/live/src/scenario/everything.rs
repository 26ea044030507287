//! Turns all features on at once, and takes the cluster through an operator's steps up to its loss
//! and restore. It looks for faults where features meet; each has its own test under worse faults.
//!
//! A new feature joins in up to four places:
//!
//! - `steps::switch_on` sets it up, and grants what its clients need.
//! - `load::WORKLOADS` names its workload, whose checker judges the history.
//! - `refusals::expect` adds a request that must fail after every later step.
//! - `all_steps` lists a step of its own.

mod extras;
mod load;
mod refusals;
mod mailer;
mod steps;
mod switchover;
mod recovery;
pub mod endure;

use std::path::PathBuf;

use crate::testbed::{Testbed, in_directory};
use extras::Extras;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Random seed of the load
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Keep logs, data and histories in this new or empty directory, even if the test passes
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Binary of the servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    in_directory("everything", opts.program.clone(), opts.dir.as_deref(), async |operator| {
        println!("seed {}, files in {}", opts.seed, operator.root.display());
        let mut testbed = extras::start(operator, opts.seed).await?;
        let steps = all_steps(&mut testbed).await;
        Ok(testbed.finish(steps).await)
    })
}

async fn all_steps(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    step(testbed, "switch everything on", steps::switch_on).await?;
    step(testbed, "delete a keyspace and create it again", steps::create_again).await?;
    step(testbed, "decommission a node", steps::decommission).await?;
    step(testbed, "restart the nodes one by one", steps::restart).await?;
    step(testbed, "switch over to a standby", switchover::run).await?;
    load::stop(testbed).await?;
    step(testbed, "lose the cluster and restore it", recovery::run).await?;
    // `doctor` would go on reporting the quota, and the restored subscription of the stopped load.
    testbed.operator.run("limit rm small").await?;
    testbed.operator.run("subscription seek subscription --now --yes").await
}

/// Runs a step, and then checks what must hold after each.
async fn step(
    testbed: &mut Testbed<Extras>,
    name: &str,
    run: impl AsyncFnOnce(&mut Testbed<Extras>) -> Result<(), String>,
) -> Result<(), String> {
    testbed.say(&format!("step: {name}"));
    if let Some(load) = &testbed.extras.load {
        load.enter(name);
    }
    let failed = |why: String| format!("{name}: {why}");
    run(&mut *testbed).await.map_err(failed)?;
    refusals::check(testbed).await.map_err(failed)?;
    steps::check_index(testbed).await.map_err(failed)?;
    testbed.wait_for_base().await.map_err(failed)
}
