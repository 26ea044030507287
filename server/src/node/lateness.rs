//! Runs the timer whose lateness shows a lack of processor time, and lets admission follow it.

use std::sync::Arc;

use super::context::NodeContext;

impl NodeContext {
    /// Measures the lateness of timers until the node ends.
    pub(super) async fn watch_lateness(self: Arc<Self>) {
        let ticks = async {
            loop {
                let late = self.lateness.tick().await;
                if let Some(member) = self.member() {
                    member.router.admission().follow_load(late, member.router.timing());
                }
            }
        };
        let _: Option<()> = self.stop.run_until_cancelled(ticks).await;
    }
}
