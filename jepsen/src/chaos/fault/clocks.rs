//! Shifts a node's wall clock forward or back, and later restores it.

use std::time::Duration;

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::clock;
use crate::chaos::site::{Site, Target};

/// Offsets, from just above the tolerated skew up to a day.
const JUMPS_S: [i64; 4] = [2, 60, 3_600, 86_400];
/// Timeout for the fault to take effect. Nodes compare clocks continuously.
const BITE_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Jump(Option<usize>);

pub(super) fn make() -> Box<dyn Fault> {
    Box::new(Jump::default())
}

impl Fault for Jump {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            site.clocks[target.at].is_ours().map_err(Missed::Skipped)?;
            let seconds = JUMPS_S[(target.luck >> 1) as usize % JUMPS_S.len()];
            let seconds = if target.luck.is_multiple_of(2) { seconds } else { -seconds };
            self.0 = Some(target.at);
            site.clocks[target.at].set(seconds)?;
            clock::is_noticed(site.cluster.http(target.at), seconds, BITE_MAX).await?;
            Installed::by(format!("the node detected an offset of {seconds} s"))
        })
    }

    fn heal<'a>(&'a mut self, site: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async move { self.0.take().map_or(Ok(()), |at| site.clocks[at].set(0)) })
    }
}
