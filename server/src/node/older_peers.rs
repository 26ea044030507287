//! Disconnects nodes whose program does not know the cluster's active version.
//!
//! The handshake refuses them. But a node that learns of the version late, as after a restore of
//! its data directory, may have admitted one already.

use coracle_proto::formats;

use super::context::NodeContext;

impl NodeContext {
    /// Disconnects older nodes whenever the active version rises, until the node stops.
    pub(super) async fn disconnect_older_peers(&self) {
        let (mut changes, mut enforced) = (self.map.watch(), formats::FIRST);
        loop {
            let active = self.map.current().map_or(enforced, |map| map.active_version());
            if active > enforced {
                self.transport.disconnect_older(active);
                enforced = active;
            }
            let changed = self.stop.run_until_cancelled(changes.changed()).await;
            if !matches!(changed, Some(Ok(()))) {
                return;
            }
        }
    }
}
