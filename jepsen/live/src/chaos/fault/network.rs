//! Partitions the network with packet filters, and degrades a node's links with packet loss or a
//! bandwidth limit. Connections stay open, and neither end is notified.

use std::time::Duration;

use tokio::time::Instant;

use super::{InjectError, Installed};
use crate::machines::net::{Direction, TestNet};
use crate::testbed::Testbed;

const LOST_PERCENT: u32 = 20;
/// Initial bandwidth limit. On a busy machine with less traffic, it is halved until packets queue.
const KILOBITS: u32 = 500;
const KILOBITS_MIN: u32 = 60;
/// Timeout for the first dropped or delayed packet. Heartbeats and the load send them continuously.
const EFFECT_MAX: Duration = Duration::from_secs(1);

/// Cuts a node off from the nodes `from`.
pub(super) async fn cut(
    testbed: &Testbed,
    at: usize,
    from: &[usize],
    direction: Direction,
) -> Result<Installed, InjectError> {
    let net = testbed.machines.net()?;
    net.cut(at, from, direction)?;
    wait_for_drops(net, at).await
}

/// Drops some of the packets between a node and all others.
pub(super) async fn lose(testbed: &Testbed, at: usize) -> Result<Installed, InjectError> {
    let net = testbed.machines.net()?;
    net.lose(at, &testbed.others(at), LOST_PERCENT)?;
    wait_for_drops(net, at).await
}

/// Limits a node's outgoing bandwidth.
pub(super) async fn throttle(testbed: &Testbed, at: usize) -> Result<Installed, InjectError> {
    let net = testbed.machines.net()?;
    let mut kilobits = KILOBITS;
    while kilobits >= KILOBITS_MIN {
        net.slow(at, kilobits)?;
        let began = Instant::now();
        while began.elapsed() < EFFECT_MAX {
            match net.throttled(at)? {
                0 => tokio::time::sleep(Duration::from_millis(10)).await,
                waited => {
                    let evidence = format!("packets were throttled {waited} times");
                    return Installed::confirmed(format!("{evidence}, at {kilobits} kbit/s"));
                }
            }
        }
        kilobits /= 2;
    }
    Err("no packet was throttled".to_owned().into())
}

/// Waits until the node's filters have dropped a packet.
async fn wait_for_drops(net: TestNet, at: usize) -> Result<Installed, InjectError> {
    let began = Instant::now();
    loop {
        match net.dropped(at)? {
            0 if began.elapsed() >= EFFECT_MAX => {
                return Err("no packet was dropped".to_owned().into());
            }
            0 => tokio::time::sleep(Duration::from_millis(10)).await,
            dropped => return Installed::confirmed(format!("{dropped} packets dropped so far")),
        }
    }
}
