//! Stalls a disk, so that writes neither complete nor fail. The node must detect this, give up its
//! leaderships, and win no election until the disk recovers.

use std::time::Duration;

use tokio::time::Instant;

use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::testbed::{Target, Testbed};

/// Guaranteed deadline for giving up leadership.
const STEP_DOWN_MAX: Duration = Duration::from_secs(3);
/// Duration of the stall; well below the 20 s after which the process exits.
const STALL_TIME: Duration = Duration::from_secs(4);
/// Limit of the measurement if the deadline is missed.
const MEASURE_MAX: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Stall(Option<usize>);

pub(super) fn make() -> Box<dyn Fault> {
    Box::new(Stall::default())
}

impl Fault for Stall {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            let at = target.at;
            testbed.disks[at].check_supported().map_err(InjectError::Skipped)?;
            let mut led = testbed.cluster.leaders().await;
            led.retain(|_, leads| leads.at == at);
            self.0 = Some(at);
            let began = Instant::now();
            testbed.disks[at].freeze(true)?;
            let mut installed = Installed::confirmed("the file system is frozen")?;
            let took = loop {
                let now = testbed.cluster.leaders().await;
                let stepped_down = led.iter().all(|(shard, then)| {
                    now.get(shard).is_some_and(|leads| leads.at != at && leads.term > then.term)
                });
                let took = began.elapsed();
                if stepped_down || took >= MEASURE_MAX {
                    break took;
                }
                tokio::time::sleep(POLL).await;
            };
            installed.step_down = Some(took);
            if took > STEP_DOWN_MAX {
                installed.violations.push(format!("a node with a stalled disk led for {took:.1?}"));
            }
            while began.elapsed() < STALL_TIME {
                let leaders = testbed.cluster.leaders().await;
                if let Some((shard, _)) = leaders.iter().find(|(_, leads)| leads.at == at) {
                    let why = format!("a node with a stalled disk leads shard {shard} again");
                    installed.violations.push(why);
                    break;
                }
                tokio::time::sleep(POLL).await;
            }
            Ok(installed)
        })
    }

    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async move { self.0.take().map_or(Ok(()), |at| testbed.disks[at].freeze(false)) })
    }
}
