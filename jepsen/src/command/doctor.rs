//! Defines the arguments of the command `doctor`.

use std::path::PathBuf;
use std::time::Duration;

use coracle_jepsen_live::chaos::doctor::{self, Options};

/// Cases at a time per core. A case mostly waits.
const JOBS_PER_CORE: usize = 2;

/// See [`Command::Doctor`](super::Command::Doctor).
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// Run only these cases, named as in the output
    #[arg(long, value_name = "CASE", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Number of cases at a time (default: two per core)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub jobs: Option<u16>,
    /// Load the unchanged rules, whose alerts wait up to 30 minutes each
    #[arg(long)]
    pub real_time: bool,
    /// Instead of faults, run load and rolling restarts for this long, such as 30m: no alert may
    /// fire, and the dashboard must have data
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    #[arg(conflicts_with_all = ["only", "jobs", "from"])]
    pub quiet: Option<Duration>,
    /// Binary of the release before, for the case old-release (default: skip that case)
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// Prometheus binary (default: the one from deploy/tool)
    #[arg(long, value_name = "FILE")]
    pub prometheus: Option<PathBuf>,
    /// Binary of the servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Internal: the process runs this one case for its parent
    #[arg(long, hide = true)]
    pub case: Option<String>,
    /// Internal: the process is already in private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

impl Doctor {
    pub(super) fn run(self) -> Result<bool, String> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        doctor::run(&Options {
            program: self.program,
            from: self.from,
            prometheus: self.prometheus,
            only: self.only,
            jobs: self.jobs.map_or(cores * JOBS_PER_CORE, usize::from),
            is_real_time: self.real_time,
            quiet: self.quiet,
            case: self.case,
            is_inside: self.inside,
        })
    }
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let in_unit = |(unit, seconds): (char, u64)| {
        let number: u32 = text.strip_suffix(unit)?.parse().ok()?;
        Some(Duration::from_secs(u64::from(number) * seconds))
    };
    let time = [('s', 1), ('m', 60), ('h', 3_600)].into_iter().find_map(in_unit);
    time.ok_or_else(|| "use a whole number with s, m or h, such as 30m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_unit() {
        assert_eq!(parse_time("30m"), Ok(Duration::from_secs(1_800)));
        assert!(["30", "m", "-1s", "1d"].iter().all(|text| parse_time(text).is_err()));
    }
}
