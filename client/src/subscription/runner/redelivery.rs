//! Hands dead letters to the consumer once more, when the subscription's settings ask for that.
//!
//! A member takes a letter as a worker takes a task. That moves it beyond the time in the settings,
//! so each request delivers it once, and it stays a dead letter unless it is acknowledged.

use std::time::Duration;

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
            .visibility_timeout(Settings::of(record).ack_timeout)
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
        let (acknowledge, acknowledged) = oneshot::channel();
        match self.change_of(&task, record).await? {
            Some(change) => {
                self.shared.state.lock().letter = Some(Letter { change, acknowledge });
                self.shared.wake_consumer();
            }
            None => {
                tracing::warn!(
                    subscription = self.name,
                    task = %task.id(),
                    "a dead letter stays: its value is gone, or it is not of the subscribed keys"
                );
                drop(acknowledge);
            }
        }
        match acknowledged.await {
            Ok(()) => task.done().await?,
            Err(_) => task.retry_after(FAILED_DELAY).await?,
        };
        Ok(())
    }

    /// Returns a letter's change. One without its value gets the key's, if that is still the same.
    async fn change_of(
        &self,
        task: &Task,
        record: &v1::SubscriptionRecord,
    ) -> Result<Option<v1::Change>, Error> {
        let Ok(failed) = v1::FailedChange::decode(task.body().clone()) else { return Ok(None) };
        // Letters outlive their subscription, and another may have its name.
        if failed.keyspace != record.keyspace || !failed.key.starts_with(&record.prefix) {
            return Ok(None);
        }
        if failed.change.is_some() {
            return Ok(failed.change);
        }
        let (key, version) = (failed.key, failed.version);
        let entry = store::open(&self.client, &record.keyspace).get(key.clone()).await?;
        Ok(entry.filter(|entry| entry.version.0 == version).map(|entry| {
            let expires_at_ms = entry.expires_at_ms.unwrap_or(0);
            let entry = Some(v1::Entry { value: entry.value, version, expires_at_ms });
            v1::Change { key, version, entry, ..Default::default() }
        }))
    }
}
