//! Shifts a node's wall clock forward or back, and later restores it.

use std::time::Duration;

use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::clock;
use crate::chaos::testbed::{Target, Testbed};

/// Offsets, from just above the tolerated skew up to a day.
const JUMPS_S: [i64; 4] = [2, 60, 3_600, 86_400];
/// Timeout for the fault to take effect. Nodes compare clocks continuously.
const EFFECT_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Jump(Option<usize>);

pub(super) fn make() -> Box<dyn Fault> {
    Box::new(Jump::default())
}

impl Fault for Jump {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            testbed.clocks[target.at].check_supported().map_err(InjectError::Skipped)?;
            let seconds = JUMPS_S[(target.seed >> 1) as usize % JUMPS_S.len()];
            let seconds = if target.seed.is_multiple_of(2) { seconds } else { -seconds };
            self.0 = Some(target.at);
            testbed.clocks[target.at].set(seconds)?;
            clock::wait_detected(testbed.cluster.http(target.at), seconds, EFFECT_MAX).await?;
            Installed::confirmed(format!("the node detected an offset of {seconds} s"))
        })
    }

    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async move { self.0.take().map_or(Ok(()), |at| testbed.clocks[at].set(0)) })
    }
}
