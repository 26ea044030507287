//! Sends further heartbeats to groups in which a voter has a shorter lease than its leader, as
//! during a rolling change of the timeouts. That voter would otherwise campaign between heartbeats.
//!
//! openraft's interval is fixed when a replica starts, but a peer names a new lease whenever it
//! restarts. These heartbeats are like any other, so `network::acks` counts them under the shorter
//! lease.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Host;
use crate::lease::Timing;

impl Host {
    /// Sends five heartbeats within the shortest lease of a group's voters. Never returns.
    pub(super) async fn serve_short_leases(self: Arc<Self>) {
        loop {
            // A new leader must not wait for a long interval of its own.
            let mut pause = Timing::default().heartbeat;
            let (groups, mut rounds) = (self.groups(), Vec::new());
            for group in &groups {
                if let Some(interval) = group.shorter_heartbeat() {
                    pause = pause.min(interval);
                    rounds.push(group.send_heartbeats());
                }
            }
            let next = Instant::now() + pause;
            // The responses count without this task.
            let _ = timeout_at(next, join_all(rounds)).await;
            drop(groups);
            sleep_until(next).await;
        }
    }
}
