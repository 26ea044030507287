//! Fills a node's disk completely, as another program might.

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::site::{Site, Target};

#[derive(Default)]
struct Full(Option<usize>);

pub(super) fn make() -> Box<dyn Fault> {
    Box::new(Full::default())
}

impl Fault for Full {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            site.disks[target.at].is_real().map_err(Missed::Skipped)?;
            self.0 = Some(target.at);
            site.disks[target.at].fill()?;
            Installed::by(format!("{} bytes are free", site.disks[target.at].free()?))
        })
    }

    fn heal<'a>(&'a mut self, site: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async move { self.0.take().map_or(Ok(()), |at| site.disks[at].empty()) })
    }
}
