//! Prints progress lines during long phases.

use std::time::{Duration, Instant};

/// Interval between the lines.
const INTERVAL: Duration = Duration::from_secs(10);

/// Awaits `work`, and meanwhile prints what `status` returns.
pub(super) async fn during<T>(
    work: impl Future<Output = T>,
    status: impl AsyncFn() -> String,
    progress: &dyn Fn(&str),
) -> T {
    let (began, mut work) = (Instant::now(), std::pin::pin!(work));
    loop {
        let next_line = async {
            tokio::time::sleep(INTERVAL).await;
            status().await
        };
        tokio::select! {
            done = &mut work => return done,
            line = next_line => progress(&format!("{line} after {} s", began.elapsed().as_secs())),
        }
    }
}

/// Converts bytes to MiB.
pub(super) fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
