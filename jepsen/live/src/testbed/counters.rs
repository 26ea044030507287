//! Names counters, reads them back, and checks that each acknowledged increment counts once.

use std::time::Duration;

use coracle_client::testing::conformance::Handle;
use coracle_client::{Keyspace, Outcome};
use coracle_jepsen_check::ledger::{Ack, Effect, Fate, Ledger, counters};

/// Timeout of an increment; long enough that its outcome is always known.
pub(crate) const INCREMENT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn key(counter: usize) -> String {
    format!("counter-{counter:03}")
}

/// Sends and records an increment through a client in any language, which tells no version.
pub(crate) async fn increment(handle: &Handle, key: &str, ledger: &Ledger) -> Result<(), Outcome> {
    let began = ledger.begin(key, Effect::Increment(1));
    let call = handle.increment(key.to_owned(), 1).keep_ttl().timeout(INCREMENT_TIMEOUT);
    let (fate, result) = match call.await {
        Ok(count) => (Fate::Acknowledged(Ack { count, ..Ack::default() }), Ok(())),
        Err(failure) => (Fate::Failed(failure.outcome, failure.message), Err(failure.outcome)),
    };
    ledger.end(key, began, fate);
    result
}

/// Reads `count` counters linearizably, and returns their sum and the violations. Each increment
/// must have a known outcome, and the n acknowledged ones of a counter the results 1 to n.
pub(crate) async fn check(
    kv: &Keyspace,
    count: usize,
    ledger: &Ledger,
) -> Result<(u64, Vec<String>), String> {
    let (mut sum, mut wrong) = (0, Vec::new());
    for key in (0..count).map(key) {
        let entry = kv.get(key.clone()).timeout(INCREMENT_TIMEOUT).await;
        let entry = entry.map_err(|error| format!("read {key} back: {error}"))?;
        let value = entry.as_ref().map(|entry| &entry.value[..]);
        let text = String::from_utf8_lossy(value.unwrap_or(b"0"));
        sum += text.parse::<u64>().map_err(|_| format!("{key} holds {text:?}"))?;
        ledger.of(&key, |increments| {
            let unknown = increments.iter().filter(|it| it.is_unknown());
            wrong.extend(unknown.map(|it| format!("{key}: an outcome is unknown: {:?}", it.fate)));
            wrong.extend(counters::violations(&key, increments, value));
        });
    }
    Ok((sum, wrong))
}
