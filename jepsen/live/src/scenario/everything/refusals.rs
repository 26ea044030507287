//! Keeps the ledger of requests that must be refused, and sends them all again after each step.

use std::time::Duration;

use coracle_client::{Error, ErrorKind, Version};
use futures_util::TryStreamExt;
use tokio::time::{Instant, sleep};

use super::extras::{Extras, REQUEST_TIMEOUT};
use crate::cluster::operator::now_ms;
use crate::testbed::Testbed;

/// Time for which writes may pass a quota: several of the intervals at which sizes are estimated.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between such writes.
const QUOTA_POLL: Duration = Duration::from_millis(500);

/// A request in a keyspace.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    /// Puts a new key.
    Put(&'static str),
    /// Resumes a watch after a version.
    Watch(&'static str, Version),
}

/// A request that must fail and change nothing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal {
    what: &'static str,
    certificate: &'static str,
    request: Request,
    kind: ErrorKind,
}

/// Records that a request with this certificate must fail with `kind` from now on.
pub(super) fn expect(
    testbed: &mut Testbed<Extras>,
    what: &'static str,
    certificate: &'static str,
    request: Request,
    kind: ErrorKind,
) {
    testbed.extras.refusals.push(Refusal { what, certificate, request, kind });
}

/// Sends every request of the ledger, each by a new client.
pub(super) async fn check(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    for refusal in testbed.extras.refusals.clone() {
        let problem = problem(testbed, refusal).await?;
        testbed.check(&format!("{} gets {:?}", refusal.what, refusal.kind), problem.as_slice());
    }
    Ok(())
}

async fn problem(testbed: &Testbed<Extras>, refusal: Refusal) -> Result<Option<String>, String> {
    let deadline = Instant::now() + QUOTA_TIMEOUT;
    let (key, error) = loop {
        let key = format!("refused/{}", now_ms());
        let answer = send(testbed, refusal, key.clone()).await;
        let may_pass = refusal.kind == ErrorKind::QuotaExceeded && Instant::now() < deadline;
        match answer {
            Ok(()) if may_pass => sleep(QUOTA_POLL).await,
            Ok(()) => return Ok(Some("it was served".to_owned())),
            Err(error) => break (key, error),
        }
    };
    if error.kind() != refusal.kind {
        return Ok(Some(format!("it got {:?}: {error}", error.kind())));
    }
    let Request::Put(keyspace) = refusal.request else { return Ok(None) };
    let keyspace = testbed.cluster.client().keyspace(keyspace);
    let stored = keyspace.get(key.clone()).timeout(REQUEST_TIMEOUT).await;
    let stored = stored.map_err(|error| format!("read {key} back: {error}"))?;
    Ok(stored.map(|_| format!("{key} was refused, but stored")))
}

async fn send(testbed: &Testbed<Extras>, refusal: Refusal, key: String) -> Result<(), Error> {
    let client = testbed.builder(refusal.certificate).connect().await?;
    match refusal.request {
        Request::Put(keyspace) => client.keyspace(keyspace).put(key, "x").await.map(drop),
        Request::Watch(keyspace, version) => {
            let watch = client.keyspace(keyspace).watch(..).after(version);
            let mut stream = watch.timeout(REQUEST_TIMEOUT).stream();
            stream.try_next().await.map(drop)
        }
    }
}
