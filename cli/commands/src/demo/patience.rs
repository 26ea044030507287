//! Defines how long the demo waits for its cluster, and repeats calls that fail meanwhile. Its
//! nodes share one machine, which other programs may keep busy.

use std::time::{Duration, Instant};

use coracle_cli_base::failure::{Exit, Failure};

/// Longest wait for any step that shows no progress. A quiet machine needs seconds; only a broken
/// cluster uses it up.
pub(super) const PATIENCE: Duration = Duration::from_secs(180);

/// Pause before a call is repeated.
const BACKOFF: Duration = Duration::from_millis(500);

/// Repeats an idempotent call while it fails as it would on a slow cluster.
pub(super) async fn patiently<T>(
    mut call: impl AsyncFnMut() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match call().await {
            Err(Failure { exit: Exit::Unreachable | Exit::Unknown | Exit::Overloaded, .. })
                if Instant::now() < deadline => {}
            result => return result,
        }
        tokio::time::sleep(BACKOFF).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_signs_of_slowness_are_waited_out() {
        let mut exits = [Exit::Unknown, Exit::Usage, Exit::Failed].into_iter();
        let call = async || Err::<(), _>(Failure::new(exits.next().unwrap(), ""));
        assert_eq!(patiently(call).await.unwrap_err().exit, Exit::Usage);
    }
}
