//! Tests backups and restores with the commands that an operator uses: `restore` loses a cluster
//! and brings it back, and `rot` damages each object of a backup.
//!
//! `ledger` and `damage` decide what is right, without I/O. A step that cannot be completed ends a
//! test and fails it. Other violations fail it too, but the later steps still run.

mod ledger;
mod damage;
mod shell;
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
#[derive(Clone, Debug)]
pub struct Options {
    /// Binary of the servers and the commands; `None` for the one next to the harness.
    pub program: Option<PathBuf>,
    /// Directory for all files; `None` for one that is kept only after a failure.
    pub dir: Option<PathBuf>,
    /// Whether to use less data and fewer faults.
    pub quick: bool,
    /// Seed of the data and the faults.
    pub seed: u64,
}

/// Runs the test `restore`, and returns whether it passed. `weed` is the binary of the S3 server;
/// without it, the bucket is a folder.
pub fn run_restore(opts: Options, weed: Option<PathBuf>) -> Result<bool, String> {
    in_directory(opts, "coracle-restore-", async |run| restore::run(run, weed.as_deref()).await)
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
