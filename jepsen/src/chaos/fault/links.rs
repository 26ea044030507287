//! Degrades a node's links with packet loss or a bandwidth limit.

use std::time::Duration;

use tokio::time::Instant;

use super::partition::bites;
use super::{Doing, Fault, Installed, Missed};
use crate::chaos::site::{Site, Target};

const LOST_PERCENT: u32 = 20;
/// Initial bandwidth limit. On a busy machine with less traffic, it is halved until packets queue.
const KILOBITS: u32 = 500;
const KILOBITS_MIN: u32 = 60;
/// Time within which the load should exceed the limit.
const BITE_MAX: Duration = Duration::from_secs(1);

enum Ill {
    Loses,
    Slow,
}

struct Links {
    ill: Ill,
    at: Option<usize>,
}

pub(super) fn loss() -> Box<dyn Fault> {
    Box::new(Links { ill: Ill::Loses, at: None })
}

pub(super) fn slow() -> Box<dyn Fault> {
    Box::new(Links { ill: Ill::Slow, at: None })
}

impl Fault for Links {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            let (at, net) = (target.at, site.net);
            self.at = Some(at);
            if let Ill::Loses = self.ill {
                net.lose(at, &site.others(at), LOST_PERCENT)?;
                return bites(net, at).await;
            }
            let mut kilobits = KILOBITS;
            while kilobits >= KILOBITS_MIN {
                net.slow(at, kilobits)?;
                let began = Instant::now();
                while began.elapsed() < BITE_MAX {
                    match net.waited(at)? {
                        0 => tokio::time::sleep(Duration::from_millis(10)).await,
                        waited => {
                            let evidence = format!("packets were throttled {waited} times");
                            return Installed::by(format!("{evidence}, at {kilobits} kbit/s"));
                        }
                    }
                }
                kilobits /= 2;
            }
            Err("no packet was throttled".to_owned().into())
        })
    }

    fn heal<'a>(&'a mut self, site: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async move { self.at.take().map_or(Ok(()), |at| site.net.heal(at)) })
    }
}
