//! Defines the arguments of `coracle lock`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use coracle_proto::units::parse_duration;

use super::data::Addressing;

/// See [`super::Command::Lock`].
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    coracle lock migration -- ./migrate.sh\n  \
    coracle lock nightly --wait 0s -- ./report.sh       skip it if it runs elsewhere\n\nThe \
    command gets the fencing token in CORACLE_LOCK_TOKEN, and the value for a guard in\n\
    CORACLE_LOCK_VALUE. The lock is held until all its processes have ended, and its exit code \
    is\nreturned. If the lock is lost, they get SIGTERM, and SIGKILL a second later. Exits with \
    code 8\nif the lock was lost or --wait has passed. See docs/transactions.md")]
pub struct LockArgs {
    /// Name of the lock, which is its key
    pub name: String,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// How long the lock outlives a holder that dies; at least 5s
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    pub ttl: Duration,
    /// Give up after this long; 0s tries once (default: no limit)
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub wait: Option<Duration>,
    /// Program to run, with its arguments
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}
