//! Tests backups and restores with the commands that an operator uses: `restore` loses a cluster
//! and brings it back, and `rot` damages each object of a backup.
//!
//! `ledger` and `damage` decide what is right, without I/O. A step that cannot be completed ends a
//! test and fails it. Other violations fail it too, but the later steps still run.

mod ledger;
mod damage;
mod s3;
mod reading;
mod load;
mod testbed;
mod faults;
mod prober;
mod retry;
mod recovery;
mod repairs;
mod restore;
mod forgery;
mod rot;

use std::fs;
use std::path::PathBuf;

use super::block_on;
use super::scratch::{binary, create_dir};
use testbed::Run;

/// Options of both tests.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Use less data and fewer faults
    #[arg(long)]
    pub quick: bool,
    /// Random seed for data and faults
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Keep logs, data and backups in this new or empty directory, even if the test passes
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Binary of the servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Options of the test `restore`.
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreOptions {
    /// Where the backup is stored
    #[arg(long, value_name = "KIND", default_value = "s3")]
    pub bucket: BucketKind,
    /// Binary of SeaweedFS, the S3 server
    #[arg(long, value_name = "FILE", default_value = "weed")]
    pub weed: PathBuf,
    /// The common arguments.
    #[command(flatten)]
    pub common: Options,
}

/// The kinds of buckets.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum BucketKind {
    /// SeaweedFS on loopback.
    S3,
    /// A local folder, which cannot be paused.
    Folder,
}

/// Runs the test `restore`, and returns whether it passed.
pub fn run_restore(opts: RestoreOptions) -> Result<bool, String> {
    let weed = (opts.bucket == BucketKind::S3).then_some(opts.weed.as_path());
    in_directory(opts.common, "coracle-restore-", async |run| restore::run(run, weed).await)
}

/// Runs the test `rot`, and returns whether it passed.
pub fn run_rot(opts: Options) -> Result<bool, String> {
    in_directory(opts, "coracle-rot-", rot::run)
}

/// Runs a test that returns its violations, and prints the verdict.
fn in_directory(
    opts: Options,
    prefix: &str,
    test: impl AsyncFnOnce(Run) -> Result<Vec<String>, String>,
) -> Result<bool, String> {
    let (program, dir) = (binary(opts.program)?, create_dir(opts.dir.as_deref(), prefix)?);
    println!("seed {}, files in {}", opts.seed, dir.display());
    let run = Run { program, dir: dir.clone(), quick: opts.quick, seed: opts.seed };
    let passed = block_on(async {
        let violations = test(run).await?;
        violations.iter().for_each(|line| println!("WRONG: {line}"));
        Ok(violations.is_empty())
    });
    if passed == Ok(true) && opts.dir.is_none() {
        fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    } else {
        println!("logs in {}: commands.log, n1.log, and so on", dir.display());
    }
    passed.inspect(|passed| println!("{}", if *passed { "PASS" } else { "FAIL" }))
}
