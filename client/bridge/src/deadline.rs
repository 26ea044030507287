//! Holds the time by which a call ends, and stops a call that overruns it.

use std::time::Duration;

use coracle_client::ErrorKind;
use tokio::time::{Instant, timeout_at};

use crate::answer::Answer;
use crate::failure::{Failure, interrupted};

/// Time after the deadline at which a call of several requests is stopped. Until then the Rust
/// client can report its own, more precise error.
const OVERRUN_MAX: Duration = Duration::from_millis(20);

/// The time by which a call ends.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    /// The whole time from submission to `at`.
    pub(crate) timeout: Duration,
    /// Whether the call named a timeout, instead of using the client's.
    pub(crate) is_explicit: bool,
}

impl Deadline {
    pub(crate) fn remaining(self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    /// Returns the remaining time, for a call to which the client's timeout does not apply.
    pub(crate) fn explicit(self) -> Option<Duration> {
        self.is_explicit.then(|| self.remaining())
    }

    /// Stops a call whose requests each have the whole timeout. Others need no timer of their own.
    pub(crate) async fn enforce(
        self,
        is_write: bool,
        call: impl Future<Output = Result<Answer, Failure>>,
    ) -> Result<Answer, Failure> {
        timeout_at(self.at + OVERRUN_MAX, call).await.unwrap_or_else(|_| {
            let message = "the call did not finish in time: allow a longer timeout";
            Err(Failure::new(ErrorKind::TimedOut, interrupted(is_write), message))
        })
    }
}
