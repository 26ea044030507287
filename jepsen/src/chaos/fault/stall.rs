//! Stalls a disk, so that writes neither complete nor fail. The node must detect this, give up its
//! leaderships, and win no election until the disk recovers.

use std::time::Duration;

use tokio::time::Instant;

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::site::{Site, Target};

/// Guaranteed deadline for giving up leadership.
const LEADS_ON_MAX: Duration = Duration::from_secs(3);
/// Duration of the stall; well below the 20 s after which the process exits.
const HANGS: Duration = Duration::from_secs(4);
/// Limit of the measurement if the deadline is missed.
const LOOK_MAX: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Stall(Option<usize>);

pub(super) fn make() -> Box<dyn Fault> {
    Box::new(Stall::default())
}

impl Fault for Stall {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            let at = target.at;
            site.disks[at].is_real().map_err(Missed::Skipped)?;
            let mut led = site.cluster.leaders().await;
            led.retain(|_, leads| leads.at == at);
            self.0 = Some(at);
            let began = Instant::now();
            site.disks[at].freeze(true)?;
            let mut installed = Installed::by("the file system is frozen")?;
            let took = loop {
                let now = site.cluster.leaders().await;
                let given_up = led.iter().all(|(shard, then)| {
                    now.get(shard).is_some_and(|leads| leads.at != at && leads.term > then.term)
                });
                let took = began.elapsed();
                if given_up || took >= LOOK_MAX {
                    break took;
                }
                tokio::time::sleep(POLL).await;
            };
            installed.led_on = Some(took);
            if took > LEADS_ON_MAX {
                installed.broken.push(format!("a node with a stalled disk led for {took:.1?}"));
            }
            while began.elapsed() < HANGS {
                let leaders = site.cluster.leaders().await;
                if let Some((shard, _)) = leaders.iter().find(|(_, leads)| leads.at == at) {
                    let why = format!("a node with a stalled disk leads shard {shard} again");
                    installed.broken.push(why);
                    break;
                }
                tokio::time::sleep(POLL).await;
            }
            Ok(installed)
        })
    }

    fn heal<'a>(&'a mut self, site: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async move { self.0.take().map_or(Ok(()), |at| site.disks[at].freeze(false)) })
    }
}
