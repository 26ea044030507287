//! Partitions the network with packet filters. Connections stay open, and neither end is notified.

use std::time::Duration;

use tokio::time::Instant;

use super::{Doing, Fault, Installed, Missed};
use crate::chaos::net::{Net, Way};
use crate::chaos::site::{Site, Target};

/// Timeout for the first dropped packet. Nodes send heartbeats continuously.
const BITE_MAX: Duration = Duration::from_secs(1);

enum Shape {
    Whole,
    Partly,
    OneWay,
}

struct Partition {
    shape: Shape,
    at: Option<usize>,
}

pub(super) fn whole() -> Box<dyn Fault> {
    Box::new(Partition { shape: Shape::Whole, at: None })
}

pub(super) fn partly() -> Box<dyn Fault> {
    Box::new(Partition { shape: Shape::Partly, at: None })
}

pub(super) fn one_way() -> Box<dyn Fault> {
    Box::new(Partition { shape: Shape::OneWay, at: None })
}

impl Fault for Partition {
    fn install<'a>(
        &'a mut self,
        site: &'a mut Site,
        target: &'a Target,
    ) -> Doing<'a, Result<Installed, Missed>> {
        Box::pin(async move {
            let (from, way) = match self.shape {
                Shape::Whole => (site.others(target.at), Way::Both),
                Shape::Partly => {
                    let one = target.luck as usize % target.followers.len();
                    (vec![target.followers[one]], Way::Both)
                }
                Shape::OneWay if target.luck.is_multiple_of(2) => (site.others(target.at), Way::In),
                Shape::OneWay => (site.others(target.at), Way::Out),
            };
            self.at = Some(target.at);
            site.net.cut(target.at, &from, way)?;
            bites(site.net, target.at).await
        })
    }

    fn heal<'a>(&'a mut self, site: &'a mut Site) -> Doing<'a, Result<(), String>> {
        Box::pin(async move { self.at.take().map_or(Ok(()), |at| site.net.heal(at)) })
    }
}

/// Waits until the node's filters have dropped a packet.
pub(super) async fn bites(net: Net, at: usize) -> Result<Installed, Missed> {
    let began = Instant::now();
    loop {
        match net.dropped(at)? {
            0 if began.elapsed() >= BITE_MAX => {
                return Err("no packet was dropped".to_owned().into());
            }
            0 => tokio::time::sleep(Duration::from_millis(10)).await,
            dropped => return Installed::by(format!("{dropped} packets dropped so far")),
        }
    }
}
