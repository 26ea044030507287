//! Transfers leaderships, as before a planned stop. The new leader takes over within milliseconds,
//! much less than the clock offset. This is work for faults to interrupt, not a fault.

use std::time::Duration;

use coracle_raft::leadership::Standing;
use tokio::time::Instant;

use super::{Fault, Hand};

/// Transfer timeout, for groups without an eligible voter.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(1);

impl Hand<'_> {
    /// Transfers leaderships at random intervals until `end`.
    pub(super) async fn hand_over(&self, end: Instant) {
        if !self.mix.has(Fault::Handovers) {
            return;
        }
        while self.pause(100, 2_000, end).await {
            let at = self.some_leader();
            let host = self.cluster.node(at).and_then(|node| node.host());
            let groups = host.iter().flat_map(|host| host.groups());
            let led: Vec<_> =
                groups.filter(|group| group.status().state == Standing::Leader).collect();
            if led.is_empty() {
                continue;
            }
            let group = led[self.below(led.len() as u64) as usize].clone();
            self.trace.event(format_args!("n{} transfers leadership of {}", at + 1, group.shard()));
            let within = Instant::now() + HAND_OVER_WITHIN;
            let handed = tokio::time::timeout_at(within, group.hand_over(None, within)).await;
            if matches!(handed, Ok(Ok(_))) {
                self.note("leadership transfer");
            }
        }
    }
}
