//! Sends reads and writes to the keyspaces of a restore, none of which may be served before the
//! restore is done.

use std::time::Duration;

use coracle_client::admin::{JobKind, OperationState};
use coracle_client::{Client, Consistency, Error, ErrorKind, Keyspace};
use futures_util::TryStreamExt;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::extras::{POLL, newest_job};
use super::load::KEYSPACES;

/// Timeout of a probe, so that a dead node delays the next one only briefly.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between the probes of one keyspace by one client.
const PAUSE: Duration = Duration::from_millis(40);
/// Time for a client to be served after the restore.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The kinds of probes.
const KINDS: [&str; 5] = ["get", "delete", "scan", "get from any replica", "multi-get"];
/// A key that nothing else uses. Deleting it is a write that changes no data.
const KEY: &str = "probe";

/// One task for each client and keyspace, which ends when it is served.
pub(super) struct Probers(JoinSet<Result<u64, String>>);

impl Probers {
    /// Starts probing. `admin` asks the cluster about the restore.
    pub(super) fn start(clients: &[(&'static str, Client)], admin: &Client) -> Probers {
        let mut tasks = JoinSet::new();
        for (who, client) in clients {
            for (name, _) in KEYSPACES {
                tasks.spawn(probe_until_served(who, client.keyspace(name), admin.clone()));
            }
        }
        Probers(tasks)
    }

    /// Waits until all are served. Returns the number of refusals, and the problems.
    pub(super) async fn finish(self) -> Result<(u64, Vec<String>), String> {
        let results = tokio::time::timeout(OPEN_TIMEOUT, self.0.join_all()).await;
        let results = results.map_err(|_| "a client is not served after the restore")?;
        let refusals = results.iter().flatten().sum();
        Ok((refusals, results.into_iter().filter_map(Result::err).collect()))
    }
}

/// Returns the number of `KEYSPACE_CLOSED` before the first served request.
async fn probe_until_served(
    who: &'static str,
    keyspace: Keyspace,
    admin: Client,
) -> Result<u64, String> {
    let (mut refusals, mut kind) = (0, 0);
    while let Err(error) = probe(&keyspace, kind).await {
        refusals += u64::from(error.kind() == ErrorKind::KeyspaceClosed);
        kind = (kind + 1) % KINDS.len();
        sleep(PAUSE).await;
    }
    // The restore ends in the same step that opens its keyspaces.
    let job = loop {
        match newest_job(&admin, JobKind::Restore).await {
            Ok(job) => break job,
            Err(_) => sleep(POLL).await,
        }
    };
    let (name, kind) = (keyspace.name(), KINDS[kind]);
    match job {
        Some(job) if job.state == OperationState::Done && refusals > 0 => Ok(refusals),
        Some(job) if job.state == OperationState::Done => {
            Err(format!("{who} never got KEYSPACE_CLOSED from {name}"))
        }
        job => Err(format!("{name} served a {kind} of {who} before the restore's end: {job:?}")),
    }
}

async fn probe(keyspace: &Keyspace, kind: usize) -> Result<(), Error> {
    match kind {
        0 => keyspace.get(KEY).timeout(TIMEOUT).await.map(drop),
        1 => keyspace.delete(KEY).timeout(TIMEOUT).await.map(drop),
        2 => keyspace.scan(..).limit(1).timeout(TIMEOUT).pages().try_next().await.map(drop),
        3 => keyspace.with_consistency(Consistency::Any).get(KEY).timeout(TIMEOUT).await.map(drop),
        _ => keyspace.multi_get([KEY]).timeout(TIMEOUT).await.map(drop),
    }
}
