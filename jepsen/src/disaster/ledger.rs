//! Writes to a keyspace of its own, records every write that may have happened, and compares a copy
//! of the keyspace with that record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, Keyspace, Outcome};
use coracle_jepsen_check::rng;
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::TryStreamExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::text;
use crate::cluster::SimCluster;

/// The keyspace's name.
pub(super) const KEYSPACE: &str = "ledger";

/// Its history: the shortest, so that only a hold keeps its changes through a long outage.
const HISTORY: Duration = Duration::from_secs(5);

/// Call timeout: longer than a failover.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The keys of the keyspace, each with its version and value.
pub(super) type Contents = BTreeMap<Bytes, (u64, Bytes)>;

/// How the clients write.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) clients: u32,
    pub(super) pause_ms_max: u64,
    /// The keys that each client overwrites and deletes. With `None`, every write puts a new key.
    pub(super) keys: Option<u64>,
}

/// A write that was not definitely refused.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: Bytes,
    /// A value that is part of no other; `None` for a deletion.
    pub(super) value: Option<Bytes>,
    /// `None` if the outcome is unknown.
    pub(super) version: Option<u64>,
    pub(super) ended: Instant,
}

/// The running clients. No two write the same key.
pub(super) struct Writers {
    stop: watch::Sender<bool>,
    tasks: JoinSet<Vec<Write>>,
}

/// Creates the keyspace.
pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let failed = |error: coracle_client::Error| format!("the ledger's keyspace is set up: {error}");
    let admin = client.admin();
    admin.create_keyspace(NewKeyspace::new(KEYSPACE)).await.map_err(failed)?;
    admin.set_history(KEYSPACE, HISTORY, false).await.map(drop).map_err(failed)
}

/// Reads all keys.
pub(super) async fn scan(keyspace: &Keyspace) -> Result<Contents, String> {
    let (mut scanned, mut found) = (keyspace.scan(..).stream(), Contents::new());
    while let Some(it) = scanned.try_next().await.map_err(text)? {
        found.insert(it.key, (it.version.0, it.value));
    }
    Ok(found)
}

impl Writers {
    /// Starts the clients.
    pub(super) fn start(cluster: &SimCluster, seed: u64, load: Load) -> Result<Writers, String> {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for number in 1..=load.clients {
            let name = format!("ledger-{number}");
            let builder = cluster.client(&name).operation_timeout(WRITE_TIMEOUT);
            let client = builder.connect_lazy().map_err(text)?;
            tasks.spawn(write(client, number, load, rng::of(seed, &name), stopped.clone()));
        }
        Ok(Writers { stop, tasks })
    }

    /// Waits for the open calls, and returns all writes. Those of one key are in their order.
    pub(super) async fn finish(self) -> Vec<Write> {
        self.stop.send_replace(true);
        self.tasks.join_all().await.concat()
    }
}

async fn write(
    client: Client,
    number: u32,
    load: Load,
    mut rng: SeededRng,
    stopped: watch::Receiver<bool>,
) -> Vec<Write> {
    let (keyspace, mut writes) = (client.keyspace(KEYSPACE), Vec::new());
    let mut sequence = 0_u64;
    while !*stopped.borrow() {
        sequence += 1;
        let slot = load.keys.map_or(sequence, |keys| rng.below(keys));
        let key = Bytes::from(format!("{number}-{slot}"));
        let deletes = load.keys.is_some() && rng.one_in(5);
        let value = (!deletes).then(|| Bytes::from(format!("<ledger {number} {sequence}>")));
        let result = match &value {
            Some(value) => keyspace.put(key.clone(), value.clone()).await,
            None => keyspace.delete(key.clone()).await,
        };
        if !result.as_ref().is_err_and(|error| matches!(error.outcome(), Outcome::NotApplied)) {
            let version = result.ok().map(|written| written.version.0);
            writes.push(Write { key, value, version, ended: Instant::now() });
        }
        sleep(Duration::from_millis(1 + rng.below(load.pause_ms_max))).await;
    }
    client.close().await;
    writes
}

/// Describes the first key that `writes` cannot have left as in `found` at the version `at`.
pub(super) fn difference(writes: &[Write], found: &Contents, at: u64) -> Option<String> {
    let keys: BTreeSet<&Bytes> = writes.iter().map(|it| &it.key).chain(found.keys()).collect();
    keys.into_iter().find_map(|key| {
        let own = || writes.iter().filter(move |it| it.key == *key);
        let acknowledged = own().filter(|it| it.version.is_some_and(|version| version <= at));
        let last = acknowledged.max_by_key(|it| it.version);
        let expected = last.and_then(|it| it.version.zip(it.value.clone()));
        let found = found.get(key).cloned();
        // A write with an unknown outcome may have been applied at any version.
        let since = last.and_then(|it| it.version).unwrap_or(0);
        let is_newer = found.as_ref().is_none_or(|(version, _)| (since..=at).contains(version));
        let value = found.as_ref().map(|(_, value)| value);
        let is_unknown = own().any(|it| it.version.is_none() && it.value.as_ref() == value);
        let is_explained = found == expected || (is_newer && is_unknown);
        (!is_explained).then(|| format!("at {at}, {key:?} is {found:?} instead of {expected:?}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_write_or_an_unknown_one_explains_a_key() {
        let key = Bytes::from("k");
        let write = |value: Option<&'static str>, version: Option<u64>| Write {
            key: key.clone(),
            value: value.map(Bytes::from),
            version,
            ended: Instant::now(),
        };
        let writes = [write(Some("a"), Some(10)), write(None, Some(20)), write(Some("b"), None)];
        let holds = |found: Option<(u64, &'static str)>, at: u64| {
            let found = found.map(|(version, value)| (key.clone(), (version, Bytes::from(value))));
            difference(&writes, &found.into_iter().collect(), at).is_none()
        };
        assert!(holds(None, 9) && holds(Some((10, "a")), 19) && holds(None, 20));
        assert!(holds(Some((25, "b")), 30));
        assert!(!holds(None, 10) && !holds(Some((10, "a")), 9) && !holds(Some((10, "a")), 20));
        assert!(!holds(Some((15, "b")), 30) && !holds(Some((25, "c")), 30));
    }
}
