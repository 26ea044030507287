//! Moves the planning of a large cluster off the threads that serve requests and heartbeats.

use coracle_server_planner::record_set::RecordsError;
use tokio::sync::oneshot;

use crate::controller::Controller;

impl Controller {
    /// Runs `plan` in the background if it `is_long`, and otherwise at once.
    pub(crate) async fn run_planner<T: Send + 'static>(
        &self,
        is_long: bool,
        plan: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RecordsError> {
        if !is_long {
            return Ok(plan());
        }
        let (sender, receiver) = oneshot::channel();
        self.exec.background(Box::new(move || drop(sender.send(plan()))));
        // The executor drops jobs when the node stops.
        receiver.await.map_err(|_| RecordsError::NotLeader)
    }
}
