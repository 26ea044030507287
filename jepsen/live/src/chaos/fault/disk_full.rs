//! Fills a node's disk completely, as another program might.

use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::testbed::{Target, Testbed};

#[derive(Default)]
struct DiskFull(Option<usize>);

pub(super) fn make() -> Box<dyn Fault> {
    Box::new(DiskFull::default())
}

impl Fault for DiskFull {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            testbed.disks[target.at].check_supported().map_err(InjectError::Skipped)?;
            self.0 = Some(target.at);
            testbed.disks[target.at].fill()?;
            Installed::confirmed(format!("{} bytes are free", testbed.disks[target.at].free()?))
        })
    }

    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(
            async move { self.0.take().map_or(Ok(()), |at| testbed.disks[at].remove_filler()) },
        )
    }
}
