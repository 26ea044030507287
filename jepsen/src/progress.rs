//! Checks progress: while a majority is merely slow, every operation succeeds. Its client waits
//! long, and repeats only what is refused with `OVERLOADED`.

use std::time::Duration;

use coracle_client::testing::conformance::Failure;
use coracle_client::{Client, ErrorKind, Outcome};
use coracle_jepsen_check::history::{Action, EventKind, History, Response};
use coracle_jepsen_check::trace::Trace;
use coracle_jepsen_check::workload::register::RegisterClient;
use tokio::time::{Instant, sleep};

/// The guarantee, as violations state it.
pub const RULE: &str = "every operation succeeds while nodes are merely slow";

/// Timeout of a call, and the time for which refused calls are repeated: dozens of slow commits.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Pause after a refusal.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Failed operations that a run describes; the later ones mostly repeat them.
const DESCRIBED_MAX: usize = 5;

/// Repeats a call while it is refused with `OVERLOADED`, for up to [`PATIENCE`].
pub async fn retry_overloaded<T, E: Into<Failure>, F: IntoFuture<Output = Result<T, E>>>(
    mut call: impl FnMut() -> F,
) -> Result<T, Failure> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let failure: Failure = match call().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error.into(),
        };
        pause_if_refused(failure, deadline).await?;
    }
}

/// Waits before the repeat of a refused call. Returns any other failure, and all after `deadline`.
async fn pause_if_refused(failure: Failure, deadline: Instant) -> Result<(), Failure> {
    let is_refused = failure.is(ErrorKind::Overloaded) && failure.outcome == Outcome::NotApplied;
    if !is_refused || Instant::now() >= deadline {
        return Err(failure);
    }
    sleep(RETRY_PAUSE).await;
    Ok(())
}

/// A client of the register workload that repeats refused calls, and ignores short timeouts.
#[derive(Clone)]
pub(crate) struct Patient(pub(crate) Client);

impl RegisterClient for Patient {
    async fn send(
        &self,
        key: String,
        action: &Action,
        _: Option<Duration>,
        trace: &Trace,
    ) -> Result<Response, Failure> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match RegisterClient::send(&self.0, key.clone(), action, None, trace).await {
                Ok(response) => return Ok(response),
                Err(failure) => pause_if_refused(failure, deadline).await?,
            }
        }
    }

    async fn close(self) {
        self.0.close().await;
    }
}

/// Returns the violations among the operations of the clients numbered up to `patient_clients`. A
/// read at a version may fail, because that version may be gone or too far ahead.
pub(crate) fn check(history: &History, patient_clients: u32) -> Vec<String> {
    let failed = history.events.iter().filter(|event| {
        matches!(event.kind, EventKind::Fail | EventKind::Info)
            && event.client <= patient_clients
            && !matches!(event.action, Action::GetAt { .. })
    });
    let described = failed.take(DESCRIBED_MAX).map(|event| {
        let (began_ms, ended_ms) =
            (history.events[event.call as usize].time_us / 1_000, event.time_us / 1_000);
        let (client, call, why) = (event.client, event.call, event.error.as_deref().unwrap_or(""));
        format!("{RULE}: c{client} #{call}, from {began_ms} to {ended_ms} ms: {why}")
    });
    described.collect()
}

#[cfg(test)]
mod tests {
    use coracle_jepsen_check::history::Recorder;

    use super::*;

    #[test]
    fn only_failures_of_patient_clients_count() {
        let recorder = Recorder::default();
        let calls = [(1, Action::Delete), (1, Action::GetAt { version: 1 }), (2, Action::Get)];
        for (client, action) in calls {
            let call = recorder.invoke(1_000, client, "k", &action);
            recorder.failed(9_000, call, true, "no answer".to_owned());
        }
        let expected = format!("{RULE}: c1 #0, from 1 to 9 ms: no answer");
        assert_eq!(check(&recorder.history(), 1), [expected]);
    }
}
