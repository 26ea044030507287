//! Shuts a node down gracefully.
//!
//! The phases run in order:
//!
//! 1. *draining*: the node reports not ready and transfers its leaderships. It serves everything
//!    for `node.stop_delay`.
//! 2. *closing*: it closes the listener, sends GOAWAY and ends streams. Calls are still served.
//! 3. *interrupting*: it interrupts scans and delete-ranges, which resume on other nodes by their
//!    tokens.
//! 4. It stops once nothing is in flight, or at the deadline.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Node;
use crate::rpc::listener;

/// Time reserved for calls in flight if leadership transfers do not complete. Calls to shards whose
/// leader moved finish within one election.
const FINISH_RESERVE: Duration = Duration::from_secs(2);
/// Interval for repeating the leadership transfers: the node can become leader again if its
/// successor fails.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(500);
/// Idle time after which the remaining connections are ignored. By then clients have reacted to
/// GOAWAY and their requests have arrived; the rest are unresponsive or hold an endless stream.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// Time by which clients have received GOAWAY, which is sent within [`listener::GOAWAY_WAIT`]. A
/// client rejected earlier would have no other connection to try.
const GOAWAY_DELIVERED: Duration = listener::GOAWAY_WAIT.saturating_add(Duration::from_millis(500));
/// Interval for polling the work in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Node {
    /// Transfers all leaderships, serves for `node.stop_delay`, finishes requests in flight, and
    /// stops, at `deadline` at the latest. Returns the number of leaderships not transferred.
    pub fn drain_and_stop(&self, deadline: Instant) -> BoxFuture<'_, usize> {
        Box::pin(async move {
            let ctx = &self.ctx;
            ctx.draining.cancel();
            let serves_until = Instant::now() + ctx.parts.config.node.stop_delay;
            let transfers = self.transfer_leaderships(serves_until.min(deadline), deadline);
            let ((), remaining) = futures_util::future::join(ctx.announce_stop(), transfers).await;
            ctx.closing.cancel();
            // The node stops on timeout too.
            let _ = timeout_at(deadline, self.finish_requests()).await;
            self.stop().await;
            remaining
        })
    }

    /// Repeats leadership transfers until `until`. Returns the number of leaderships left.
    async fn transfer_leaderships(&self, until: Instant, deadline: Instant) -> usize {
        let now = Instant::now();
        let mut transfer_until =
            deadline.checked_sub(FINISH_RESERVE).map_or(now, |until| until.max(now));
        loop {
            let remaining = match self.ctx.member() {
                Some(member) => {
                    let remaining = member.host.transfer_all_leaderships(transfer_until).await;
                    // Keep the leader balancer from moving leaderships back. Do this only after the
                    // transfer: if all nodes stop at once, none would accept one and all would
                    // wait.
                    member.host.decline_transfers();
                    remaining
                }
                None => 0,
            };
            if Instant::now() >= until {
                return remaining;
            }
            sleep_until(until.min(Instant::now() + TRANSFER_INTERVAL)).await;
            transfer_until = until;
        }
    }

    /// Waits until all clients have disconnected, or nothing has been in flight for [`IDLE_MAX`].
    async fn finish_requests(&self) {
        let is_busy = || {
            let member = self.ctx.member();
            member.is_some_and(|member| member.router.admission().in_flight() != (0, 0))
        };
        let (closing_since, mut idle_since) = (Instant::now(), Instant::now());
        while is_busy() || !self.listener.is_empty() && idle_since.elapsed() < IDLE_MAX {
            if is_busy() {
                idle_since = Instant::now();
            }
            if closing_since.elapsed() >= GOAWAY_DELIVERED {
                self.ctx.interrupting.cancel();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
