//! Lists the disasters of `sim --disaster`, each with its own file, and defines what they share.
//! A run without one draws nothing for them, so they change no other trace.

mod load;
mod faults;
pub(crate) mod backup;
pub(crate) mod majority;
pub(crate) mod composed;
pub(crate) mod epilogue;

use std::time::Duration;

use clap::ValueEnum;
use tokio::time::{Instant, sleep};

use crate::cluster::SimCluster;

/// Time for a cluster without faults to do one step. It includes the retry of a failed base.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Pause between two attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a run must withstand besides its faults.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, ValueEnum)]
pub enum Disaster {
    /// A continuous backup to a faulty bucket must hold every moment
    Backup,
    /// After the faults, a group's majority is destroyed under load, and recovered
    Majority,
    /// The same, while links fail and the remaining nodes lose power
    MajorityInFaults,
    /// Instead of faults, the real commands meet several disasters in any order
    Composed,
}

impl Disaster {
    /// Returns the name used on the command line.
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is hidden");
        value.get_name().to_owned()
    }
}

/// Makes the nodes of two seeds in three write tiny change files and parts. None may have booted yet.
pub(crate) fn shrink_deltas(cluster: &SimCluster, seed: u64) {
    if !seed.is_multiple_of(3) {
        (0..cluster.len()).for_each(|at| cluster.set(at, "test.small_deltas", "true".to_owned()));
    }
}

/// Repeats `attempt` until it succeeds. Otherwise returns `rule` with the last error.
pub(crate) async fn eventually<T>(
    rule: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(why) if Instant::now() >= deadline => return Err(format!("{rule}: {why}")),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

pub(crate) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
