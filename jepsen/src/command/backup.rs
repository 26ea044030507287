//! Defines the arguments of the commands `restore` and `rot`.

use std::path::PathBuf;

use clap::ValueEnum;
use coracle_jepsen_live::measure::backup::{self, Options};

/// See [`Command::Rot`](super::Command::Rot). `restore` has the same arguments.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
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

/// See [`Command::Restore`](super::Command::Restore).
#[derive(Debug, clap::Args)]
pub struct Restore {
    /// Where the backup is stored
    #[arg(long, value_name = "KIND", default_value = "s3")]
    pub bucket: BucketKind,
    /// Binary of SeaweedFS, the S3 server
    #[arg(long, value_name = "FILE", default_value = "weed")]
    pub weed: PathBuf,
    /// The common arguments.
    #[command(flatten)]
    pub common: BackupArgs,
}

/// The kinds of buckets.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum BucketKind {
    /// SeaweedFS on loopback.
    S3,
    /// A local folder, which cannot be paused.
    Folder,
}

impl BackupArgs {
    pub(super) fn run_rot(self) -> Result<bool, String> {
        backup::run_rot(self.options())
    }

    fn options(self) -> Options {
        Options { program: self.program, dir: self.dir, quick: self.quick, seed: self.seed }
    }
}

impl Restore {
    pub(super) fn run(self) -> Result<bool, String> {
        let weed = (self.bucket == BucketKind::S3).then_some(self.weed);
        backup::run_restore(self.common.options(), weed)
    }
}
