//! Simulates a power cut, which loses unsynced data, on one node or on all. A cut on all nodes
//! exposes writes that were acknowledged before their sync.

use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::testbed::{NODES, Target, Testbed};

struct PowerCut {
    all: bool,
    victims: Vec<usize>,
}

pub(super) fn one() -> Box<dyn Fault> {
    Box::new(PowerCut { all: false, victims: Vec::new() })
}

pub(super) fn all() -> Box<dyn Fault> {
    Box::new(PowerCut { all: true, victims: Vec::new() })
}

impl Fault for PowerCut {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            let victims = if self.all { (0..NODES).collect() } else { vec![target.at] };
            for at in &victims {
                testbed.disks[*at].check_supported().map_err(InjectError::Skipped)?;
            }
            for at in &victims {
                self.victims.push(*at);
                testbed.disks[*at].cut_power()?;
            }
            for at in &victims {
                testbed.cluster.kill(*at)?;
            }
            Installed::confirmed("an unsynced file was lost")
        })
    }

    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let mut restored = Ok(());
            for at in self.victims.drain(..) {
                testbed.cluster.kill(at)?;
                restored = restored.and(testbed.disks[at].restore_power());
            }
            restored
        })
    }
}
