//! Takes two subscriptions and a continuous backup through a recovery, and compares them with the
//! keys that it kept.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use coracle_client::answer::KeyValue;
use coracle_client::subscription::{Message, NewSubscription};
use coracle_client::{Client, Error};
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::TIMEOUT;
use crate::testbed::{Testbed, until};

const KEYSPACE: &str = "default";
/// The subscription whose member runs throughout.
const RUNNING: &str = "running";
/// The subscription that gets its first member after the recovery.
const WAITING: &str = "waiting";

/// The readers of all changes.
pub(super) struct Readers {
    running: Consumer,
    bucket: String,
}

/// A member that acknowledges everything. Dropping it stops it.
struct Consumer {
    received: Arc<Mutex<Received>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Received {
    /// Versions and keys.
    changes: BTreeSet<(u64, Bytes)>,
    /// Each lies above its first version, and up to its second.
    gaps: BTreeSet<(u64, u64)>,
    error: Option<String>,
}

impl Readers {
    /// Call it before the first write.
    pub(super) async fn start(testbed: &Testbed, client: &Client) -> Result<Readers, String> {
        for name in [RUNNING, WAITING] {
            let created = client.subscribe(name).create(NewSubscription::new(KEYSPACE)).await;
            created.map_err(|error| format!("create the subscription {name}: {error}"))?;
        }
        let bucket = testbed.operator.file("bucket").display().to_string();
        std::fs::create_dir_all(&bucket).map_err(|error| format!("{bucket}: {error}"))?;
        let create = format!("backup create main --to {bucket} --continuous --accept-plain");
        testbed.operator.run(&create).await?;
        Ok(Readers { running: Consumer::start(client, RUNNING), bucket })
    }

    /// Call it after the last write.
    pub(super) async fn check(self, testbed: &mut Testbed, client: &Client) -> Result<(), String> {
        let kept = scan(client, KEYSPACE).await?;
        let waiting = Consumer::start(client, WAITING);
        for (name, consumer) in [(RUNNING, &self.running), (WAITING, &waiting)] {
            let claim = format!("subscription {name} gets each kept write, or a gap around it");
            until(&claim, TIMEOUT, async || consumer.covers(&kept)).await?;
            let gaps = consumer.received.lock().gaps.len();
            testbed.say(&format!("ok: {claim} ({gaps} gaps)"));
        }
        let claim = "a member that starts afterwards goes on from its cursors, without lost writes";
        testbed.check(claim, &waiting.judge_late_start(&kept));
        self.check_backup(testbed, client, &kept).await
    }

    async fn check_backup(
        &self,
        testbed: &mut Testbed,
        client: &Client,
        kept: &[KeyValue],
    ) -> Result<(), String> {
        let last = kept.iter().map(|record| record.version.0).max();
        until("the deltas reach the last write, and have no open gap", TIMEOUT, async || {
            let listed = client.admin().backups().list().await;
            let listed = listed.map_err(|error| error.to_string())?;
            let deltas = listed.first().and_then(|backup| backup.deltas.as_ref());
            let is_done = deltas.is_some_and(|it| it.cursor >= last && it.gaps.is_empty());
            // The recovery has begun a new series, whose deltas need its first base.
            let is_done = is_done && listed.first().is_some_and(|it| it.complete.is_some());
            if is_done { Ok(()) } else { Err(format!("{deltas:?}")) }
        })
        .await?;
        let restore = format!("restore {}/main -k {KEYSPACE} --as restored", self.bucket);
        testbed.operator.run(&restore).await?;
        let restored = until("the copy opens", TIMEOUT, async || scan(client, "restored").await);
        let (restored, kept) = (contents(&restored.await?), contents(kept));
        let lacking = kept.difference(&restored).map(|it| format!("it lacks {it:?}"));
        let surplus = restored.difference(&kept).map(|it| format!("it has {it:?}"));
        let problems: Vec<String> = lacking.chain(surplus).collect();
        testbed.check("the backup's newest moment equals the recovered keyspace", &problems);
        Ok(())
    }
}

impl Consumer {
    fn start(client: &Client, name: &str) -> Consumer {
        let (received, mut task) = (Arc::new(Mutex::new(Received::default())), JoinSet::new());
        let (mut member, shared) = (client.subscribe(name).stream(), received.clone());
        task.spawn(async move {
            while let Some(message) = member.next().await {
                shared.lock().add(message);
                member.acknowledge_gap();
            }
        });
        Consumer { received, _task: task }
    }

    /// Fails while a kept write is neither delivered nor in a gap.
    fn covers(&self, kept: &[KeyValue]) -> Result<(), String> {
        let received = self.received.lock();
        let is_missing = |record: &&KeyValue| {
            let version = record.version.0;
            !received.changes.contains(&(version, record.key.clone()))
                && !received.gaps.iter().any(|gap| gap.0 < version && version <= gap.1)
        };
        match (&received.error, kept.iter().find(is_missing)) {
            (Some(error), _) => Err(format!("its member has ended: {error}")),
            (None, Some(record)) => Err(format!("it lacks {record:?}")),
            (None, None) => Ok(()),
        }
    }

    /// It may get a gap if it reopens its watch while it catches up, but not at once.
    fn judge_late_start(&self, kept: &[KeyValue]) -> Vec<String> {
        let received = self.received.lock();
        let keys: BTreeSet<&Bytes> = kept.iter().map(|record| &record.key).collect();
        let lost = received.changes.iter().filter(|(_, key)| !keys.contains(key));
        let mut problems: Vec<String> = lost.map(|it| format!("it got the lost {it:?}")).collect();
        if let Some(gap) = received.gaps.first()
            && received.changes.first().is_none_or(|(version, _)| *version > gap.1)
        {
            problems.push(format!("it began with the gap {gap:?}"));
        }
        problems
    }
}

impl Received {
    fn add(&mut self, message: Result<Message, Error>) {
        match message {
            Ok(Message::Change(delivery)) => {
                let change = delivery.change();
                self.changes.insert((change.version.0, change.key.clone()));
                delivery.ack();
            }
            Ok(Message::Gap { after, oldest, .. }) => {
                self.gaps.insert((after.0, oldest.0));
            }
            Err(error) => self.error = Some(error.to_string()),
        }
    }
}

async fn scan(client: &Client, keyspace: &str) -> Result<Vec<KeyValue>, String> {
    let records = client.keyspace(keyspace).scan(..).stream().try_collect::<Vec<_>>().await;
    records.map_err(|error| format!("scan {keyspace}: {error}"))
}

fn contents(records: &[KeyValue]) -> BTreeSet<(Bytes, Bytes)> {
    records.iter().map(|record| (record.key.clone(), record.value.clone())).collect()
}
