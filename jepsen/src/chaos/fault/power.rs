//! Simulates a power cut, which loses unsynced data, on one node or on all. A cut on all nodes
//! exposes writes that were acknowledged before their sync.

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::site::{NODES, Site, Target};

struct Power {
    all: bool,
    struck: Vec<usize>,
}

pub(super) fn one() -> Box<dyn Fault> {
    Box::new(Power { all: false, struck: Vec::new() })
}

pub(super) fn all() -> Box<dyn Fault> {
    Box::new(Power { all: true, struck: Vec::new() })
}

impl Fault for Power {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            let struck = if self.all { (0..NODES).collect() } else { vec![target.at] };
            for at in &struck {
                site.disks[*at].is_real().map_err(Missed::Skipped)?;
            }
            for at in &struck {
                self.struck.push(*at);
                site.disks[*at].cut_power()?;
            }
            for at in &struck {
                site.cluster.kill(*at)?;
            }
            Installed::by("an unsynced file was lost")
        })
    }

    fn heal<'a>(&'a mut self, site: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async move {
            let mut restored = Ok(());
            for at in self.struck.drain(..) {
                site.cluster.kill(at)?;
                restored = restored.and(site.disks[at].restore_power());
            }
            restored
        })
    }
}
