//! Kills one node or a whole zone, or performs a rolling restart.

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::site::{NODES, Site, Target, zone_of};

enum Who {
    Leader,
    Zone,
}

/// A crash by SIGKILL.
struct Crash(Who);

pub(super) fn leader() -> Box<dyn Fault> {
    Box::new(Crash(Who::Leader))
}

pub(super) fn zone() -> Box<dyn Fault> {
    Box::new(Crash(Who::Zone))
}

impl Fault for Crash {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            let struck: Vec<usize> = match self.0 {
                Who::Leader => vec![target.at],
                Who::Zone => (0..NODES).filter(|at| zone_of(*at) == zone_of(target.at)).collect(),
            };
            for at in &struck {
                site.cluster.kill(*at)?;
            }
            Installed::by(format!("{} processes killed", struck.len()))
        })
    }

    fn heal<'a>(&'a mut self, _: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// A rolling restart by SIGTERM, which waits for each node to be ready before the next.
struct Roll;

pub(super) fn roll() -> Box<dyn Fault> {
    Box::new(Roll)
}

impl Fault for Roll {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        _: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            for at in 0..NODES {
                site.cluster.terminate(at).await?;
                site.cluster.restart(at)?;
                site.cluster.wait_ready(at).await?;
            }
            Installed::by("every node exited cleanly and restarted")
        })
    }

    fn heal<'a>(&'a mut self, _: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}
