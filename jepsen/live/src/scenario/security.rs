//! Secures a cluster and rotates its credentials under a checked load, with the commands that an
//! operator uses. Verifies that no request fails, that rate limits hold, and that deleted values
//! leave the disks.
//!
//! Each [`Part`] has a module. A step that cannot be completed ends the test. Failed requests and
//! other violations fail it too, but the later steps still run.

mod issuer;
mod extras;
mod migration;
mod rotation;
mod restart;
mod limits;
mod forgetting;

use std::path::PathBuf;

use crate::cluster::operator::Operator;
use crate::testbed::checked_load::{CheckedLoad, LoadReport, LoadShape};
use crate::testbed::{Testbed, in_directory};
use extras::{Extras, Stage, phase};
use forgetting::Removed;

/// Maximum number of lost writes that are printed.
const LOST_MAX: usize = 20;

/// The parts of the test, in the order in which they run.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Part {
    /// From plain text to enforced grants, step by step.
    Migration,
    /// New certificates, tokens, CA and signing key.
    Rotation,
    /// A rolling restart with many TLS clients.
    Restart,
    /// Rate limits on operations and bytes.
    Limits,
    /// Deleted values leave all files.
    Forgetting,
}

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Run only this phase; repeatable
    #[arg(long, value_name = "PHASE", value_delimiter = ',')]
    pub only: Vec<Part>,
    /// Number of TLS clients during the rolling restart (default: 1,000; with --quick 50)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub clients: Option<u32>,
    /// Keep logs, data and certificates in this new or empty directory, even if the test passes
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Migrate only forward, and restart with few clients
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Binary of the servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Options {
    fn runs(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    in_directory("security", opts.program.clone(), opts.dir.as_deref(), async |operator| {
        measure(opts, operator).await
    })
}

async fn measure(opts: &Options, operator: Operator) -> Result<bool, String> {
    println!("files in {}", operator.root.display());
    // A JWT with a new key waits some seconds for its fetch, within this deadline.
    let shape = LoadShape { seed: opts.seed, ..LoadShape::LIGHT };
    let LoadShape { keys, rate, deadline, .. } = shape;
    println!("{rate} requests/s on {keys} keys, deadline {deadline:?}");
    let stage = if opts.runs(Part::Migration) { Stage::Plain } else { Stage::Secure };
    let mut testbed = extras::start(operator, stage).await?;
    let clients = match stage {
        Stage::Secure => testbed.secure_clients()?,
        _ => testbed.plain_clients()?,
    };
    let load = CheckedLoad::start(&clients[0].1, shape).await?;
    load.set_clients(clients);

    let removed = under_load(opts, &mut testbed, &load).await;
    let removed = removed.map_err(|why| testbed.violation(why)).ok().flatten();
    let stopped = load.stop().await.map_err(|why| testbed.violation(why));
    let forgotten = match removed {
        Some(removed) => removed.wait_forgotten(&testbed).await,
        None => Ok(()),
    };
    let is_load_right = stopped.is_ok_and(|report| verdict(&report));
    Ok(testbed.finish(forgotten).await && is_load_right)
}

/// Runs the selected parts as far as they need the load. Returns the values to be forgotten.
async fn under_load(
    opts: &Options,
    testbed: &mut Testbed<Extras>,
    load: &CheckedLoad,
) -> Result<Option<Removed>, String> {
    if opts.runs(Part::Migration) {
        migration::forward(testbed, load).await?;
        if !opts.quick {
            migration::back(testbed, load).await?;
            migration::forward(testbed, load).await?;
        }
    }
    if opts.runs(Part::Rotation) {
        rotation::run(testbed, load, opts.seed).await?;
    }
    if opts.runs(Part::Restart) {
        let clients = opts.clients.unwrap_or(if opts.quick { 50 } else { 1_000 });
        phase(load, "rolling restart", restart::run(testbed, clients)).await?;
    }
    if opts.runs(Part::Limits) {
        phase(load, "rate limits", limits::run(testbed)).await?;
    }
    if !opts.runs(Part::Forgetting) {
        return Ok(None);
    }
    phase(load, "remove values", Removed::create(testbed, opts.seed)).await.map(Some)
}

/// Prints the totals of the load, and returns whether all requests succeeded with right answers.
/// Repeats the phases with problems, since a request may fail after its phase was printed.
fn verdict(report: &LoadReport) -> bool {
    let LoadReport { phases, lost, .. } = report;
    println!();
    for phase in phases.iter().filter(|phase| phase.problems().next().is_some()) {
        println!("{}", phase.line());
        phase.problems().for_each(|line| println!("    {line}"));
    }
    lost.iter().take(LOST_MAX).for_each(|line| println!("lost: {line}"));
    let (requests, failed, wrong) = (report.requests(), report.failed(), report.wrong());
    println!("{requests} requests: {failed} failed, {wrong} wrong answers, {} lost", lost.len());
    requests > 0 && report.is_clean()
}
