//! Tests backups and restores with the commands that an operator uses: `restore` loses a cluster
//! and brings it back, and `rot` damages each object of a backup.
//!
//! The clients' ledger and `damage` decide what is right, without I/O.

mod damage;
mod s3;
mod reading;
mod load;
mod extras;
mod faults;
mod prober;
mod retry;
mod recovery;
mod repairs;
mod restore;
mod exports;
mod forgery;
mod rot;

use std::path::PathBuf;

use crate::cluster::operator::Operator;
use crate::testbed::in_directory;
use crate::testbed::servers::Servers;
use extras::Run;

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
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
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
    /// Instead, restore a base of this size and its deltas into six nodes, kill one of them, and
    /// compare the result with backup export. It needs six times as much disk space
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    pub size: Option<u64>,
    /// Like --size, but this binary of the previous release writes the backup, of which random
    /// moments are restored too. It must also restore a new backup
    #[arg(long, value_name = "FILE")]
    pub old: Option<PathBuf>,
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
    let Options { servers, dir, .. } = &opts.common;
    in_directory("restore", servers.program.clone(), dir.as_deref(), async |operator| {
        let run = begin(&opts.common, &operator);
        let target = restore::Target::create(&run, weed).await?;
        match (opts.size, opts.old.as_deref()) {
            (None, None) => restore::run(operator, run, target).await,
            (mib, old) => exports::run(operator, run, target, mib, old).await,
        }
    })
}

/// Runs the test `rot`, and returns whether it passed.
pub fn run_rot(opts: Options) -> Result<bool, String> {
    in_directory("rot", opts.servers.program.clone(), opts.dir.as_deref(), async |operator| {
        let run = begin(&opts, &operator);
        rot::run(operator, run).await
    })
}

/// Announces a run, and returns its parameters.
fn begin(opts: &Options, operator: &Operator) -> Run {
    let (dir, quick, seed) = (operator.root.clone(), opts.quick, opts.seed);
    println!("seed {seed}, files in {}", dir.display());
    let set = opts.servers.set.clone();
    Run { dir, quick, seed, set, rng: coracle_jepsen_check::rng::of(seed, "testbed") }
}
