//! Degrades a node's links with packet loss or a bandwidth limit.

use std::time::Duration;

use tokio::time::Instant;

use super::partition::wait_for_drops;
use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::testbed::{Target, Testbed};

const LOST_PERCENT: u32 = 20;
/// Initial bandwidth limit. On a busy machine with less traffic, it is halved until packets queue.
const KILOBITS: u32 = 500;
const KILOBITS_MIN: u32 = 60;
/// Time within which the load should exceed the limit.
const EFFECT_MAX: Duration = Duration::from_secs(1);

enum LinkFault {
    Loss,
    Slow,
}

struct Links {
    kind: LinkFault,
    at: Option<usize>,
}

pub(super) fn loss() -> Box<dyn Fault> {
    Box::new(Links { kind: LinkFault::Loss, at: None })
}

pub(super) fn slow() -> Box<dyn Fault> {
    Box::new(Links { kind: LinkFault::Slow, at: None })
}

impl Fault for Links {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            let (at, net) = (target.at, testbed.net);
            self.at = Some(at);
            if let LinkFault::Loss = self.kind {
                net.lose(at, &testbed.others(at), LOST_PERCENT)?;
                return wait_for_drops(net, at).await;
            }
            let mut kilobits = KILOBITS;
            while kilobits >= KILOBITS_MIN {
                net.slow(at, kilobits)?;
                let began = Instant::now();
                while began.elapsed() < EFFECT_MAX {
                    match net.throttled(at)? {
                        0 => tokio::time::sleep(Duration::from_millis(10)).await,
                        waited => {
                            let evidence = format!("packets were throttled {waited} times");
                            return Installed::confirmed(format!(
                                "{evidence}, at {kilobits} kbit/s"
                            ));
                        }
                    }
                }
                kilobits /= 2;
            }
            Err("no packet was throttled".to_owned().into())
        })
    }

    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async move { self.at.take().map_or(Ok(()), |at| testbed.net.heal(at)) })
    }
}
