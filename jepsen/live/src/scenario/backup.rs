//! Tests backups and restores with the commands that an operator uses: it loses a cluster and
//! brings it back. The clients' ledger decides what is right.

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

use std::path::PathBuf;

use crate::testbed::in_directory;
use crate::testbed::servers::Servers;
use extras::Run;

/// Options of the test.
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
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// The kinds of buckets.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum BucketKind {
    /// SeaweedFS on loopback.
    S3,
    /// A local folder, which cannot be paused.
    Folder,
}

/// Runs the test, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let weed = (opts.bucket == BucketKind::S3).then_some(opts.weed.as_path());
    in_directory("restore", opts.servers.program.clone(), opts.dir.as_deref(), async |operator| {
        let (dir, quick, seed) = (operator.root.clone(), opts.quick, opts.seed);
        println!("seed {seed}, files in {}", dir.display());
        let set = opts.servers.set.clone();
        let run =
            Run { dir, quick, seed, set, rng: coracle_jepsen_check::rng::of(seed, "testbed") };
        let target = restore::Target::create(&run, weed).await?;
        match (opts.size, opts.old.as_deref()) {
            (None, None) => restore::run(operator, run, target).await,
            (mib, old) => exports::run(operator, run, target, mib, old).await,
        }
    })
}
