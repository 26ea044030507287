//! Pauses a process, which later resumes with stale state, unaware of the pause.

use std::time::Duration;

use tokio::time::Instant;

use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::testbed::{Target, Testbed};

const EFFECT_MAX: Duration = Duration::from_secs(1);

/// A pause by SIGSTOP and SIGCONT.
#[derive(Default)]
struct Pause(Option<usize>);

pub(super) fn make() -> Box<dyn Fault> {
    Box::new(Pause::default())
}

impl Fault for Pause {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            testbed.cluster.pause(target.at, true)?;
            self.0 = Some(target.at);
            let pid = testbed.cluster.pid(target.at).unwrap_or_default();
            let began = Instant::now();
            loop {
                let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
                let stat = stat.map_err(|error| error.to_string())?;
                // The state follows the process name, which is in parentheses.
                match stat.rsplit(") ").next().and_then(|rest| rest.chars().next()) {
                    Some('T') => return Installed::confirmed("the kernel reports it as stopped"),
                    state if began.elapsed() >= EFFECT_MAX => {
                        return Err(format!("process state is {state:?}").into());
                    }
                    // The signal has not reached all threads yet.
                    _ => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            }
        })
    }

    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async move { self.0.take().map_or(Ok(()), |at| testbed.cluster.pause(at, false)) })
    }
}
