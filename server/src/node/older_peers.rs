//! Tells the host the cluster's active version, and disconnects nodes whose program does not know
//! it.
//!
//! The handshake refuses them. But a node that learns of the version late, as after a restore of
//! its data directory, may have admitted one already.

use coracle_proto::formats;
use coracle_raft::host::Host;

use super::context::NodeContext;

impl NodeContext {
    /// Acts whenever the active version rises, until the node stops.
    pub(super) async fn follow_active_version(&self, host: &Host) {
        let (mut changes, mut enforced) = (self.map.watch(), formats::FLOOR);
        loop {
            let active = self.map.current().map_or(enforced, |map| map.active_version());
            if active > enforced {
                self.transport.disconnect_older(active);
                host.raise_active_version(active);
                enforced = active;
            }
            let changed = self.stop.run_until_cancelled(changes.changed()).await;
            if !matches!(changed, Some(Ok(()))) {
                return;
            }
        }
    }
}
