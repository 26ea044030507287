//! Defines the arguments, defaults and `--quick` sizes of the command `security`.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use coracle_jepsen_live::measure::checked_load::LoadShape;
use coracle_jepsen_live::measure::security::{self, Part};

/// See [`Command::Security`](super::Command::Security).
#[derive(Debug, clap::Args)]
pub struct Security {
    /// Run only this phase; repeatable
    #[arg(long, value_name = "PHASE", value_delimiter = ',')]
    pub only: Vec<Part>,
    /// Binary of an earlier release, from which the migration starts (default: --program)
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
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

impl Security {
    pub(super) fn run(self) -> Result<bool, String> {
        let parts = if self.only.is_empty() { Part::value_variants().to_vec() } else { self.only };
        if self.from.is_some() && !parts.contains(&Part::Migration) {
            return Err("only the migration uses --from: add --only migration".to_owned());
        }
        security::run(&security::Options {
            program: self.program,
            from: self.from,
            dir: self.dir,
            parts,
            reverses: !self.quick,
            clients: self.clients.unwrap_or(if self.quick { 50 } else { 1_000 }),
            shape: LoadShape {
                keys: 1_000,
                value_bytes: 256,
                rate: 200,
                scans: 4,
                increments: 10,
                // The client's default. A JWT with a new key waits some seconds for its fetch.
                deadline: Duration::from_secs(5),
                seed: self.seed,
            },
        })
    }
}
