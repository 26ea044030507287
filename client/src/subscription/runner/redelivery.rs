//! Hands dead letters to the consumer once more, when the subscription's settings ask for that.
//!
//! A member takes a letter as a worker takes a task. That moves it beyond the time in the settings,
//! so each request delivers it once, and it stays a dead letter unless it is acknowledged.
//!
//! A letter comes out of order. So it comes only while its key is as the letter says, and if the
//! key changes during the delivery, its new state follows until that is acknowledged. A member may
//! end before that, so a letter that was taken before brings the state of its changed key.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{RENEW_INTERVAL, Runner};
use crate::error::{Error, ErrorKind};
use crate::queue::{Retries, Task, store};
use crate::subscription::letters;
use crate::subscription::settings::Settings;
use crate::subscription::state::Letter;

/// Delay of a letter that has failed again: more than the error of the estimated time, so that the
/// same request does not find it.
const FAILED_DELAY: Duration = Duration::from_secs(1);

impl Runner {
    /// Serves the requests for redelivery. Never returns: other changes go on after an error.
    pub(super) async fn redeliver(&self) -> Error {
        let mut served_ms = 0;
        loop {
            sleep(RENEW_INTERVAL).await;
            let record = self.shared.state.lock().settings.clone();
            if record.redeliver_upto_ms == served_ms {
                continue;
            }
            let result = self.redeliver_all(&record).await;
            self.shared.state.lock().is_redelivering = false;
            if let Err(error) = result {
                tracing::warn!(subscription = self.name, %error, "cannot redeliver dead letters");
                if error.kind() != ErrorKind::NotAllowed {
                    continue;
                }
            }
            served_ms = record.redeliver_upto_ms;
        }
    }

    async fn redeliver_all(&self, record: &v1::SubscriptionRecord) -> Result<(), Error> {
        let queue = letters::queue(&self.keyspace, &self.name)
            .visibility_timeout(Settings::of(record).patience())
            .retries(Retries { attempts: Retries::FOREVER, ..Retries::default() });
        // A time in the future would find the letters that have failed again.
        let upto_ms = record.redeliver_upto_ms.min(self.keyspace.server_time_ms().unwrap_or(0));
        loop {
            let due = queue.due_upto(upto_ms).await?;
            if due.is_empty() {
                return Ok(());
            }
            for (key, id) in due {
                {
                    let mut state = self.shared.state.lock();
                    if state.wants_to_leave {
                        return Ok(());
                    }
                    state.is_redelivering = true;
                }
                if let Some(task) = queue.take_key(key, id).await? {
                    self.redeliver_one(task, record).await?;
                }
            }
        }
    }

    async fn redeliver_one(
        &self,
        task: Task,
        record: &v1::SubscriptionRecord,
    ) -> Result<(), Error> {
        let is_done = match self.change_of(&task, record).await? {
            Some((change, true)) => self.deliver_until_current(change, record).await,
            outdated => {
                tracing::warn!(
                    subscription = self.name,
                    task = %task.id(),
                    "a dead letter stays: its key has changed since, or is not subscribed to"
                );
                if let Some((current, _)) = outdated.filter(|_| task.attempt() > 1) {
                    self.deliver_until_current(current, record).await;
                }
                false
            }
        };
        match is_done {
            true => task.done().await?,
            false => task.retry_after(FAILED_DELAY).await?,
        };
        Ok(())
    }

    /// Delivers a change once, and then its key's state for as long as that differs or fails: a
    /// later change may have overtaken it. Returns whether the change itself was acknowledged.
    async fn deliver_until_current(
        &self,
        mut change: v1::Change,
        record: &v1::SubscriptionRecord,
    ) -> bool {
        // A handler that fails may have applied the change too.
        let is_acknowledged = self.deliver(change.clone()).await;
        let (mut is_owed, mut failures) = (false, 0_u32);
        loop {
            match self.current(&record.keyspace, &change.key).await {
                Ok(entry) => {
                    if !is_same(entry.as_ref(), change.entry.as_ref()) {
                        change = change_to(entry, change.key, change.version);
                    } else if !is_owed {
                        return is_acknowledged;
                    }
                    is_owed = !self.deliver(change.clone()).await;
                    if !is_owed {
                        continue;
                    }
                }
                Err(error) => {
                    tracing::warn!(subscription = self.name, %error, "cannot read a letter's key");
                }
            }
            failures = failures.saturating_add(1);
            sleep(Settings::of(record).retries.backoff(failures)).await;
        }
    }

    /// Hands a change to the consumer, and returns whether it is acknowledged.
    async fn deliver(&self, change: v1::Change) -> bool {
        let (acknowledge, acknowledged) = oneshot::channel();
        self.shared.state.lock().letter = Some(Letter { change, acknowledge });
        self.shared.wake_consumer();
        acknowledged.await.is_ok()
    }

    /// Returns the change that has left a letter's key as it is, and whether that is the letter's
    /// own. A letter without its value gets the key's.
    async fn change_of(
        &self,
        task: &Task,
        record: &v1::SubscriptionRecord,
    ) -> Result<Option<(v1::Change, bool)>, Error> {
        let Ok(failed) = v1::FailedChange::decode(task.body().clone()) else { return Ok(None) };
        // Letters outlive their subscription, and another may have its name.
        if failed.keyspace != record.keyspace || !failed.key.starts_with(&record.prefix) {
            return Ok(None);
        }
        let v1::FailedChange { key, version, change, .. } = failed;
        let entry = self.current(&record.keyspace, &key).await?;
        Ok(Some(match change {
            Some(change) if is_same(entry.as_ref(), change.entry.as_ref()) => (change, true),
            _ => {
                let current = change_to(entry, key, version);
                let is_own = current.version == version;
                (current, is_own)
            }
        }))
    }

    async fn current(&self, keyspace: &str, key: &Bytes) -> Result<Option<v1::Entry>, Error> {
        let entry = store::open(&self.client, keyspace).get(key.clone()).await?;
        Ok(entry.map(|entry| v1::Entry {
            value: entry.value,
            version: entry.version.0,
            expires_at_ms: entry.expires_at_ms.unwrap_or(0),
        }))
    }
}

/// Returns a key's state as a change. A deletion leaves no version, so it gets the one after `known`.
fn change_to(entry: Option<v1::Entry>, key: Bytes, known: u64) -> v1::Change {
    let version = entry.as_ref().map_or(known.saturating_add(1), |entry| entry.version);
    v1::Change { key, version, entry, ..Default::default() }
}

/// Returns whether two states of a key differ at most in their versions.
fn is_same(one: Option<&v1::Entry>, other: Option<&v1::Entry>) -> bool {
    one.map(|it| (&it.value, it.expires_at_ms)) == other.map(|it| (&it.value, it.expires_at_ms))
}
