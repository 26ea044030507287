//! Kills, restarts and pauses nodes, and shifts their clocks.

use std::time::Duration;

use tokio::time::Instant;

use super::{InjectError, Installed};
use crate::chaos::target::{NODES, Target};
use crate::machines::clock;
use crate::testbed::Testbed;

/// Timeout for a paused process to stop.
const STOP_MAX: Duration = Duration::from_secs(1);
/// Offsets of a clock, from just above the tolerated skew up to a day.
const JUMPS_S: [i64; 4] = [2, 60, 3_600, 86_400];
/// Timeout for a node to detect its offset. Nodes compare clocks continuously.
const DETECT_MAX: Duration = Duration::from_secs(3);

/// Kills nodes with SIGKILL.
pub(super) fn kill(testbed: &mut Testbed, victims: &[usize]) -> Result<Installed, InjectError> {
    victims.iter().try_for_each(|at| testbed.cluster.kill(*at))?;
    Installed::confirmed(format!("{} processes killed", victims.len()))
}

/// Restarts all nodes by SIGTERM, and waits for each to be ready before the next.
pub(super) async fn roll(testbed: &mut Testbed) -> Result<Installed, InjectError> {
    for at in 0..NODES {
        testbed.cluster.terminate(at).await?;
        testbed.cluster.restart(at)?;
        testbed.cluster.wait_ready(at).await?;
    }
    Installed::confirmed("every node exited cleanly and restarted")
}

/// Pauses a node by SIGSTOP. It later resumes with stale state, unaware of the pause.
pub(super) async fn pause(testbed: &Testbed, at: usize) -> Result<Installed, InjectError> {
    testbed.cluster.pause(at, true)?;
    let pid = testbed.cluster.pid(at).unwrap_or_default();
    let began = Instant::now();
    loop {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
        let stat = stat.map_err(|error| error.to_string())?;
        // The state follows the process name, which is in parentheses.
        match stat.rsplit(") ").next().and_then(|rest| rest.chars().next()) {
            Some('T') => return Installed::confirmed("the kernel reports it as stopped"),
            state if began.elapsed() >= STOP_MAX => {
                return Err(format!("process state is {state:?}").into());
            }
            // The signal has not reached all threads yet.
            _ => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

/// Shifts a node's wall clock forward or back.
pub(super) async fn shift_clock(
    testbed: &Testbed,
    target: &Target,
) -> Result<Installed, InjectError> {
    if testbed.machines.clocks.is_empty() {
        return Err(InjectError::Skipped("the nodes run without libfaketime".to_owned()));
    }
    let seconds = JUMPS_S[(target.seed >> 1) as usize % JUMPS_S.len()];
    let seconds = if target.seed.is_multiple_of(2) { seconds } else { -seconds };
    testbed.machines.clocks[target.at].set(seconds)?;
    clock::wait_detected(testbed.cluster.http(target.at), seconds, DETECT_MAX).await?;
    Installed::confirmed(format!("the node detected an offset of {seconds} s"))
}
