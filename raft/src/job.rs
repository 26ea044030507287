//! Runs a job off the async threads and awaits its result.

use coracle_storage_env::exec::{Exec, Job};
use tokio::sync::oneshot;

/// Runs `job` on a blocking thread and returns its result.
pub(crate) async fn blocking<T: Send + 'static>(
    exec: &dyn Exec,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    run_job(job, |job| exec.blocking(job)).await
}

/// Like `blocking`, for background work that no request waits for.
pub(crate) async fn background<T: Send + 'static>(
    exec: &dyn Exec,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    run_job(job, |job| exec.background(job)).await
}

async fn run_job<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
    run: impl FnOnce(Job),
) -> Result<T, String> {
    let (sender, receiver) = oneshot::channel();
    run(Box::new(move || drop(sender.send(job()))));
    receiver.await.map_err(|_| "the node is stopping".to_owned())
}
