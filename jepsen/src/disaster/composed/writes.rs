//! Writes to the sites, records which of them acknowledged what, and checks that a replaced site
//! acknowledges nothing. Each write puts a new key, so a set of keys describes a state.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use coracle_client::Client;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::disaster::ledger::{Contents, KEYSPACE};
use crate::disaster::text;

/// Pause between the writes to a site. Several fit between two deltas.
const PAUSE: Duration = Duration::from_millis(470);

/// The keys of a state. Each is also its own value.
pub(super) type Keys = BTreeSet<String>;

/// The record of all writes. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Writes(Rc<RefCell<Record>>);

#[derive(Default)]
struct Record {
    begun: u64,
    acknowledged: Vec<Acknowledged>,
    /// For each replaced site, the time from which it could know that.
    replaced: BTreeMap<String, Instant>,
}

struct Acknowledged {
    site: String,
    key: String,
    began: Instant,
    ended: Instant,
}

/// A client that writes to one site until it is dropped.
pub(super) struct Writer {
    _task: JoinSet<()>,
}

impl Writes {
    /// Starts to write to a site.
    pub(super) fn start(&self, client: Client, site: &str) -> Writer {
        let (writes, site, mut task) = (self.clone(), site.to_owned(), JoinSet::new());
        task.spawn_local(async move {
            loop {
                // Only acknowledgements promise anything.
                let _ = writes.put(&client, &site).await;
                sleep(PAUSE).await;
            }
        });
        Writer { _task: task }
    }

    /// Puts a new key, and returns its version.
    pub(super) async fn put(&self, client: &Client, site: &str) -> Result<u64, String> {
        self.0.borrow_mut().begun += 1;
        let (key, began) = (format!("{site}-{}", self.0.borrow().begun), Instant::now());
        let written =
            client.keyspace(KEYSPACE).put(key.clone(), key.clone()).await.map_err(text)?;
        let write = Acknowledged { site: site.to_owned(), key, began, ended: Instant::now() };
        self.0.borrow_mut().acknowledged.push(write);
        Ok(written.version.0)
    }

    /// Returns the number of acknowledged writes.
    pub(super) fn count(&self) -> u64 {
        self.0.borrow().acknowledged.len() as u64
    }

    /// Returns the keys that a site has acknowledged.
    pub(super) fn of(&self, site: &str) -> Keys {
        let record = self.0.borrow();
        record.acknowledged.iter().filter(|it| it.site == site).map(|it| it.key.clone()).collect()
    }

    /// Returns when a site acknowledged its first write.
    pub(super) fn first(&self, site: &str) -> Option<Instant> {
        self.0.borrow().acknowledged.iter().find(|it| it.site == site).map(|it| it.ended)
    }

    /// Forbids a site to acknowledge the writes that begin after `since`.
    pub(super) fn replace(&self, site: &str, since: Instant) {
        self.0.borrow_mut().replaced.insert(site.to_owned(), since);
    }

    /// Fails if a site has acknowledged a write after it was replaced.
    pub(super) fn check(&self) -> Result<(), String> {
        let record = self.0.borrow();
        for Acknowledged { site, key, began, .. } in &record.acknowledged {
            if let Some(since) = record.replaced.get(site).filter(|since| *since < began) {
                return Err(format!(
                    "two clusters never both acknowledge writes once the old one could know: \
                     {site} has acknowledged {key}, which began {:?} too late",
                    *began - *since
                ));
            }
        }
        Ok(())
    }
}

/// Returns the keys that were written up to a version.
pub(super) fn keys_upto(contents: &Contents, version: u64) -> Keys {
    let written = contents.iter().filter(|(_, (written, _))| *written <= version);
    written.map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect()
}

/// Fails if `found` lacks one of `keys`.
pub(super) fn require(keys: &Keys, found: &Keys) -> Result<(), String> {
    let mut missing = keys.difference(found);
    let Some(first) = missing.next() else { return Ok(()) };
    Err(format!("{first} and {} more of {} keys are missing", missing.count(), keys.len()))
}

/// Fails unless `found` has exactly `keys`.
pub(super) fn require_same(keys: &Keys, found: &Keys) -> Result<(), String> {
    require(keys, found)?;
    found.difference(keys).next().map_or(Ok(()), |key| Err(format!("{key} has appeared")))
}
