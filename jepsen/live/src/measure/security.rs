//! Secures a cluster and rotates its credentials under a checked load, with the commands that an
//! operator uses. Verifies that no request fails, that rate limits hold, and that deleted values
//! leave the disks.
//!
//! Each [`Part`] has a module. A step that cannot be completed ends the test. Failed requests and
//! other violations fail it too, but the later steps still run.

mod operator;
mod issuer;
mod testbed;
mod migration;
mod rotation;
mod restart;
mod limits;
mod search;
mod forgetting;

use std::fs;
use std::path::PathBuf;

use super::attempts::Attempts;
use super::block_on;
use super::checked_load::{CheckedLoad, LoadShape, Phase};
use super::scratch::{binary, create_dir};
use forgetting::Removed;
use testbed::{Stage, Testbed, phase};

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
#[derive(Clone, Debug)]
pub struct Options {
    /// Binary of the servers and the commands; `None` for the one next to the harness.
    pub program: Option<PathBuf>,
    /// Server binary from which the migration starts; `None` for `program`.
    pub from: Option<PathBuf>,
    /// Directory for all files; `None` for one that is kept only after a failure.
    pub dir: Option<PathBuf>,
    /// The parts to run.
    pub parts: Vec<Part>,
    /// Whether the migration is undone and repeated.
    pub reverses: bool,
    /// Number of additional clients during the rolling restart.
    pub clients: u32,
    /// Load parameters.
    pub shape: LoadShape,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let program = binary(opts.program.clone())?;
    let from = binary(opts.from.clone().or(Some(program.clone())))?;
    let dir = create_dir(opts.dir.as_deref(), "coracle-security-")?;
    println!("files in {}", dir.display());
    let passed = block_on(measure(opts, program, from, dir.clone()));
    if passed == Ok(true) && opts.dir.is_none() {
        fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    } else {
        println!("logs in {}: commands.log, n1.log, n1.audit, and so on", dir.display());
    }
    passed.inspect(|passed| println!("{}", if *passed { "PASS" } else { "FAIL" }))
}

async fn measure(
    opts: &Options,
    program: PathBuf,
    from: PathBuf,
    dir: PathBuf,
) -> Result<bool, String> {
    let LoadShape { keys, rate, deadline, .. } = opts.shape;
    println!("{rate} requests/s on {keys} keys, deadline {deadline:?}");
    let attempts = Attempts::subscribe()?;
    let stage = if opts.parts.contains(&Part::Migration) { Stage::Old } else { Stage::Secure };
    let mut testbed = Testbed::start(program, from, dir, stage).await?;
    let clients = match stage {
        Stage::Secure => testbed.secure_clients()?,
        _ => testbed.plain_clients()?,
    };
    let load = CheckedLoad::start(&clients[0].1, opts.shape, attempts).await?;
    load.set_clients(clients);

    let removed = under_load(opts, &mut testbed, &load).await;
    let removed = removed.map_err(|why| testbed.violation(why)).ok().flatten();
    let stopped = load.stop().await.map_err(|why| testbed.violation(why));
    if let Some(removed) = removed
        && let Err(why) = removed.wait_forgotten(&testbed).await
    {
        testbed.violation(why);
    }
    if let Some(why) = testbed.cluster.unexpected_exit() {
        testbed.violation(why);
    }
    let is_load_right = stopped.is_ok_and(|(phases, lost)| verdict(&phases, &lost));
    testbed.violations.iter().for_each(|line| println!("WRONG: {line}"));
    Ok(is_load_right && testbed.violations.is_empty())
}

/// Runs the selected parts as far as they need the load. Returns the values to be forgotten.
async fn under_load(
    opts: &Options,
    testbed: &mut Testbed,
    load: &CheckedLoad,
) -> Result<Option<Removed>, String> {
    let runs = |part| opts.parts.contains(&part);
    if runs(Part::Migration) {
        migration::forward(testbed, load).await?;
        if opts.reverses {
            migration::back(testbed, load).await?;
            migration::forward(testbed, load).await?;
        }
    }
    if runs(Part::Rotation) {
        rotation::run(testbed, load, opts.shape.seed).await?;
    }
    if runs(Part::Restart) {
        phase(load, "rolling restart", restart::run(testbed, opts.clients)).await?;
    }
    if runs(Part::Limits) {
        phase(load, "rate limits", limits::run(testbed)).await?;
    }
    if !runs(Part::Forgetting) {
        return Ok(None);
    }
    phase(load, "remove values", Removed::create(testbed, opts.shape.seed)).await.map(Some)
}

/// Prints the totals of the load, and returns whether all requests succeeded with right answers.
/// Repeats the phases with problems, since a request may fail after its phase was printed.
fn verdict(phases: &[Phase], lost: &[String]) -> bool {
    println!();
    for phase in phases.iter().filter(|phase| phase.problems().next().is_some()) {
        println!("{}", phase.line());
        phase.problems().for_each(|line| println!("    {line}"));
    }
    lost.iter().take(LOST_MAX).for_each(|line| println!("lost: {line}"));
    let sum = |count: fn(&Phase) -> usize| phases.iter().map(count).sum::<usize>();
    let (failed, wrong) = (sum(|phase| phase.failed.len()), sum(|phase| phase.wrong.len()));
    let requests = sum(|phase| phase.took.len());
    println!("{requests} requests: {failed} failed, {wrong} wrong answers, {} lost", lost.len());
    requests > 0 && failed == 0 && wrong == 0 && lost.is_empty()
}
