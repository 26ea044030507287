//! Tells the client listener whether the cluster is retired.
//!
//! Its connections do not watch the shard map themselves, because each change would wake them all.
//!
//! A standby does not close connections, because clients that have it among their seeds would
//! reconnect for ever.

use coracle_proto::v1::ClusterRole;
use tokio::sync::watch;

use super::context::NodeContext;

impl NodeContext {
    /// Returns whether the cluster is retired, and keeps that current until the node stops.
    pub(super) fn watch_retirement(&self) -> watch::Receiver<bool> {
        let (sender, retired) = watch::channel(false);
        let (map, stop) = (self.map.clone(), self.stop.clone());
        let follow = async move {
            let mut changes = map.watch();
            loop {
                let is_retired = map.current().is_some_and(|it| it.role() == ClusterRole::Retired);
                sender.send_if_modified(|was| std::mem::replace(was, is_retired) != is_retired);
                if !matches!(stop.run_until_cancelled(changes.changed()).await, Some(Ok(()))) {
                    return;
                }
            }
        };
        self.parts.exec.spawn("watch retirement", Box::pin(follow));
        retired
    }
}
