//! Kills one node or a whole zone, or performs a rolling restart.

use super::{Fault, FaultFuture, InjectError, Installed};
use crate::chaos::testbed::{NODES, Target, Testbed, zone_of};

enum Scope {
    Leader,
    Zone,
}

/// A crash by SIGKILL.
struct Crash(Scope);

pub(super) fn leader() -> Box<dyn Fault> {
    Box::new(Crash(Scope::Leader))
}

pub(super) fn zone() -> Box<dyn Fault> {
    Box::new(Crash(Scope::Zone))
}

impl Fault for Crash {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            let victims: Vec<usize> = match self.0 {
                Scope::Leader => vec![target.at],
                Scope::Zone => (0..NODES).filter(|at| zone_of(*at) == zone_of(target.at)).collect(),
            };
            for at in &victims {
                testbed.cluster.kill(*at)?;
            }
            Installed::confirmed(format!("{} processes killed", victims.len()))
        })
    }

    fn heal<'a>(&'a mut self, _: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// A rolling restart by SIGTERM, which waits for each node to be ready before the next.
struct RollingRestart;

pub(super) fn roll() -> Box<dyn Fault> {
    Box::new(RollingRestart)
}

impl Fault for RollingRestart {
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        _: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>> {
        Box::pin(async move {
            for at in 0..NODES {
                testbed.cluster.terminate(at).await?;
                testbed.cluster.restart(at)?;
                testbed.cluster.wait_ready(at).await?;
            }
            Installed::confirmed("every node exited cleanly and restarted")
        })
    }

    fn heal<'a>(&'a mut self, _: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}
