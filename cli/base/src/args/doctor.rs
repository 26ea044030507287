//! Defines the arguments of `coracle doctor`.

use std::time::Duration;

use clap::Args;
use coracle_proto::units::parse_duration;

/// What `coracle doctor` examines.
#[derive(Clone, Debug, Default, Args)]
pub struct DoctorArgs {
    /// Check this machine, with the settings and flags of coracle server
    #[arg(long)]
    pub here: bool,
    /// Print the runbook of a problem or an alert
    #[arg(long, value_name = "PROBLEM", conflicts_with = "here")]
    pub explain: Option<String>,
    /// Wait up to this long until all nodes answer and the cluster is healthy
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    #[arg(conflicts_with_all = ["here", "explain"])]
    pub wait: Option<Duration>,
}
