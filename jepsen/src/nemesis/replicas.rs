//! Adds and removes read replicas during other faults. This is work for faults to interrupt, not a
//! fault.

use std::time::Duration;

use tokio::time::Instant;

use super::{Fault, Injector};

/// Timeout of an admin request. It is not repeated, so its outcome may stay unknown.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Injector<'_> {
    /// Changes the read replica setting at random intervals until `end`.
    pub(super) async fn set_read_replicas(&self, end: Instant) {
        if !self.mix.has(Fault::Replicas) {
            return;
        }
        let client = match self.cluster.client("operator").connect_lazy() {
            Ok(client) => client,
            Err(error) => {
                self.unexplained.borrow_mut().push(format!("the operator's client: {error}"));
                return;
            }
        };
        while self.pause(300, 5_000, end).await {
            let zone = ["", "z0", "z1"][self.below(3) as usize];
            let learners = self.below(3) as u32;
            self.count("read replicas set");
            self.trace.event(format_args!("{learners} read replicas in zone {zone:?}"));
            let request = client.admin();
            let request = request.set_read_replicas(zone, learners, false);
            // The outcome does not matter: the next round picks a new setting.
            let _ = tokio::time::timeout(ADMIN_TIMEOUT, request).await;
        }
        client.close().await;
    }
}
