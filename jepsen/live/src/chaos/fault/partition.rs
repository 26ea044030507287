//! Partitions the network with packet filters. Connections stay open, and neither end is notified.

use std::time::Duration;

use tokio::time::Instant;

use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::net::{Direction, TestNet};
use crate::chaos::testbed::{Target, Testbed};

/// Timeout for the first dropped packet. Nodes send heartbeats continuously.
const EFFECT_MAX: Duration = Duration::from_secs(1);

enum PartitionKind {
    Whole,
    Partly,
    OneWay,
}

struct Partition {
    kind: PartitionKind,
    at: Option<usize>,
}

pub(super) fn whole() -> Box<dyn Fault> {
    Box::new(Partition { kind: PartitionKind::Whole, at: None })
}

pub(super) fn partly() -> Box<dyn Fault> {
    Box::new(Partition { kind: PartitionKind::Partly, at: None })
}

pub(super) fn one_way() -> Box<dyn Fault> {
    Box::new(Partition { kind: PartitionKind::OneWay, at: None })
}

impl Fault for Partition {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            let (from, direction) = match self.kind {
                PartitionKind::Whole => (testbed.others(target.at), Direction::Both),
                PartitionKind::Partly => {
                    let one = target.seed as usize % target.followers.len();
                    (vec![target.followers[one]], Direction::Both)
                }
                PartitionKind::OneWay if target.seed.is_multiple_of(2) => {
                    (testbed.others(target.at), Direction::In)
                }
                PartitionKind::OneWay => (testbed.others(target.at), Direction::Out),
            };
            self.at = Some(target.at);
            testbed.net.cut(target.at, &from, direction)?;
            wait_for_drops(testbed.net, target.at).await
        })
    }

    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async move { self.at.take().map_or(Ok(()), |at| testbed.net.heal(at)) })
    }
}

/// Waits until the node's filters have dropped a packet.
pub(super) async fn wait_for_drops(net: TestNet, at: usize) -> Result<Installed, InjectError> {
    let began = Instant::now();
    loop {
        match net.dropped(at)? {
            0 if began.elapsed() >= EFFECT_MAX => {
                return Err("no packet was dropped".to_owned().into());
            }
            0 => tokio::time::sleep(Duration::from_millis(10)).await,
            dropped => return Installed::confirmed(format!("{dropped} packets dropped so far")),
        }
    }
}
