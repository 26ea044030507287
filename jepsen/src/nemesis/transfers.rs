//! Transfers leaderships, as before a planned stop. The new leader takes over within milliseconds,
//! much less than the clock offset. This is work for faults to interrupt, not a fault.

use std::time::Duration;

use coracle_raft::raft_status::RaftRole;
use tokio::time::Instant;

use super::{Fault, Injector};

/// Transfer timeout, for groups without an eligible voter.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

impl Injector<'_> {
    /// Transfers leaderships at random intervals until `end`.
    pub(super) async fn transfer_leaderships(&self, end: Instant) {
        if !self.mix.has(Fault::Handovers) {
            return;
        }
        while self.pause(100, 2_000, end).await {
            let at = self.some_leader();
            let host = self.cluster.node(at).and_then(|node| node.host());
            let groups = host.iter().flat_map(|host| host.groups());
            let led: Vec<_> =
                groups.filter(|group| group.status().state == RaftRole::Leader).collect();
            if led.is_empty() {
                continue;
            }
            let group = led[self.below(led.len() as u64) as usize].clone();
            self.trace.event(format_args!("n{} transfers leadership of {}", at + 1, group.shard()));
            let deadline = Instant::now() + TRANSFER_TIMEOUT;
            let result =
                tokio::time::timeout_at(deadline, group.transfer_leadership(None, deadline)).await;
            if matches!(result, Ok(Ok(_))) {
                self.count("leadership transfer");
            }
        }
    }
}
