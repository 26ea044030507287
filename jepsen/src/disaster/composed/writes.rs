//! Writes to the sites, records which of them acknowledged what, and checks that a replaced site
//! acknowledges nothing. Each write puts a new key, so a set of keys describes a state.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use coracle_client::Client;
use coracle_jepsen_check::ledger::contents::Contents;
use coracle_jepsen_check::ledger::{Change, Ledger, Record, Request, acks};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::disaster::load::KEYSPACE;
use crate::disaster::text;

/// Pause between the writes to a site. Several fit between two deltas.
const PAUSE: Duration = Duration::from_millis(470);

/// The keys of a state. Each is also its own value.
pub(super) type Keys = BTreeSet<String>;

/// The record of all writes. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Writes {
    /// The writes to all sites. Each key begins with its site's name.
    ledger: Rc<Ledger>,
    /// For each replaced site, the time from which it could know that.
    replaced: Rc<RefCell<BTreeMap<String, Instant>>>,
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
        let key = format!("{site}-{}", self.ledger.record().len() + 1);
        let (keyspace, put) = (client.keyspace(KEYSPACE), Change::put(key.clone()));
        Ok(self.ledger.write(&keyspace, &key, put, None).await.map_err(text)?.version.0)
    }

    /// Returns the number of acknowledged writes.
    pub(super) fn count(&self) -> u64 {
        self.ledger.acknowledged() as u64
    }

    /// Returns the keys that a site has acknowledged.
    pub(super) fn of(&self, site: &str) -> Keys {
        acknowledged(&self.ledger.record(), site).into_iter().map(|(key, _)| key.clone()).collect()
    }

    /// Returns when a site acknowledged its first write.
    pub(super) fn first(&self, site: &str) -> Option<Instant> {
        acknowledged(&self.ledger.record(), site).iter().map(|(_, write)| write.ended).min()
    }

    /// Forbids a site to acknowledge the writes that begin after `since`.
    pub(super) fn replace(&self, site: &str, since: Instant) {
        self.replaced.borrow_mut().insert(site.to_owned(), since);
    }

    /// Fails if a site has acknowledged a write after it was replaced.
    pub(super) fn check(&self) -> Result<(), String> {
        let record = self.ledger.record();
        for (site, since) in self.replaced.borrow().iter() {
            let late = acknowledged(&record, site).into_iter().filter(|(_, it)| *since < it.began);
            if let Some((key, write)) = late.min_by_key(|(_, write)| write.began) {
                return Err(format!(
                    "two clusters never both acknowledge writes once the old one could know: \
                     {site} has acknowledged {key}, which began {:?} too late",
                    write.began - *since
                ));
            }
        }
        Ok(())
    }
}

/// Returns the writes that a site has acknowledged, with their keys.
fn acknowledged<'a>(record: &'a Record, site: &str) -> Vec<(&'a String, &'a Request)> {
    let own = record.iter().filter(|(key, _)| key.rsplit_once('-').is_some_and(|it| it.0 == site));
    own.flat_map(|(key, writes)| acks(writes).map(move |(write, _)| (key, write))).collect()
}

/// Returns the keys that were written up to a version.
pub(super) fn keys_upto(contents: &Contents, version: u64) -> Keys {
    let written = contents.iter().filter(|(_, stored)| stored.version <= version);
    written.map(|(key, _)| key.clone()).collect()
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

#[cfg(test)]
mod tests {
    use coracle_jepsen_check::ledger::{Ack, Effect, Fate};

    use super::*;

    #[test]
    fn a_replaced_site_acknowledges_no_later_write() {
        let writes = Writes::default();
        let began = writes.ledger.begin("a-b-1", Effect::Delete);
        let earlier = began - Duration::from_millis(1);
        writes.replace("a-b", earlier);
        assert_eq!(writes.check(), Ok(()), "it is pending");
        writes.ledger.end("a-b-1", began, Fate::Acknowledged(Ack::default()));
        assert!(writes.check().is_err());
        writes.replace("a-b", began);
        writes.replace("a", earlier);
        assert_eq!(writes.check(), Ok(()));
    }
}
