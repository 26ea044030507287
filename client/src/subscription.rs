//! Provides subscriptions: consumer groups whose members share the changes of a keyspace, and
//! acknowledge them.
//!
//! A subscription is one entity of the keyspace `subscriptions`: its settings, a key with a TTL for
//! each member, and for each of the ring's 64 partitions its owner and cursors. Members write a
//! partition only by `if_version`, so one that has lost it cannot acknowledge. Nodes read the
//! cursors, and keep the changes above them.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::{
    self, KEEP_MS_MAX, PARTITIONS, QUEUES, SUBSCRIPTIONS, SUBSCRIPTIONS_MAX, SubscriptionKey,
    subscription_key,
};
use coracle_proto::{limits, v1};
use prost::Message as _;

use crate::answer::Version;
use crate::client::{Client, Keyspace};
use crate::error::{Error, ErrorKind};
use crate::queue::store::{self, millis, time_ms};
use crate::request::{Operation, version_zero_error};

mod cursors;
mod shares;
mod partition;
mod state;
mod runner;
mod member;

pub use member::{Delivery, Member, Message};

use runner::explain;
use shares::missing_error;
use state::{ACK_TIMEOUT, ACK_TIMEOUT_MAX};

/// Length of a name: that of a queue's, less the `-failed` of its dead-letter queue.
const NAME_MAX: usize = 57;

/// Default time for which unacknowledged changes are kept.
const KEEP: Duration = Duration::from_secs(24 * 3_600);

/// Shortest history of a subscribed keyspace. It keeps the changes until nodes have read the
/// cursors, which they do every 10 s.
const HISTORY_MIN: Duration = Duration::from_secs(60);

/// A handle to a subscription. Cheap to clone.
#[derive(Clone)]
pub struct Subscription {
    client: Client,
    name: String,
}

/// Settings of a subscription to create.
#[derive(Clone, Debug, Eq, PartialEq)]
#[must_use = "pass it to Subscription::create"]
pub struct NewSubscription {
    keyspace: String,
    prefix: Bytes,
    keep: Duration,
    ack_timeout: Duration,
    with_before: bool,
    after: Option<Version>,
}

/// A subscription's settings and progress.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SubscriptionInfo {
    /// The subscription's name.
    pub name: String,
    /// The keyspace whose changes it delivers.
    pub keyspace: String,
    /// The prefix of their keys.
    pub prefix: Bytes,
    /// How long unacknowledged changes are kept.
    pub keep: Duration,
    /// The number of live members.
    pub members: usize,
    /// All changes up to this version are acknowledged.
    pub acknowledged: Version,
    /// The age of that version. Without changes it reaches about 10 s.
    pub lag: Duration,
}

impl Client {
    /// Returns a handle to a subscription. The name is `[a-z0-9_-]{1,57}`, and is checked on use.
    pub fn subscribe(&self, name: impl Into<String>) -> Subscription {
        Subscription { client: self.clone(), name: name.into() }
    }

    /// Lists the subscriptions by name.
    pub async fn subscriptions(&self) -> Result<Vec<SubscriptionInfo>, Error> {
        list(self, String::new()).await
    }
}

impl NewSubscription {
    /// Returns the default settings: all changes of the keyspace from now on.
    pub fn new(keyspace: impl Into<String>) -> NewSubscription {
        NewSubscription {
            keyspace: keyspace.into(),
            prefix: Bytes::new(),
            keep: KEEP,
            ack_timeout: ACK_TIMEOUT,
            with_before: false,
            after: None,
        }
    }

    /// Restricts the changes to keys with this prefix.
    pub fn prefix(self, prefix: impl Into<Bytes>) -> NewSubscription {
        NewSubscription { prefix: prefix.into(), ..self }
    }

    /// Sets how long unacknowledged changes are kept, up to seven days. Default 24 h.
    pub fn keep(self, keep: Duration) -> NewSubscription {
        NewSubscription { keep, ..self }
    }

    /// Sets the time after which a delivery without an answer fails, up to a day. Default 30 s.
    pub fn ack_timeout(self, ack_timeout: Duration) -> NewSubscription {
        NewSubscription { ack_timeout, ..self }
    }

    /// Also delivers the entry that each change replaced.
    pub fn with_before(self) -> NewSubscription {
        NewSubscription { with_before: true, ..self }
    }

    /// Starts above this version, such as that of a snapshot.
    pub fn after(self, version: Version) -> NewSubscription {
        NewSubscription { after: Some(version), ..self }
    }

    fn check(&self) -> Result<(), Error> {
        limits::check_bound("prefix", &self.prefix)?;
        let spans = [
            ("keep", self.keep, Duration::from_millis(KEEP_MS_MAX)),
            ("ack_timeout", self.ack_timeout, ACK_TIMEOUT_MAX),
        ];
        match spans.into_iter().find(|(_, span, max)| span.is_zero() || span > max) {
            Some((name, span, max)) => Err(Error::invalid(format!(
                "{name} is {span:?}, must be above zero and at most {} h",
                max.as_secs() / 3_600
            ))),
            None => Ok(()),
        }
    }
}

impl Subscription {
    /// Creates the subscription. Returns false, and changes nothing, if one of this name exists.
    /// The keyspace needs a history of at least a minute. The first subscription of a cluster also
    /// creates the keyspaces `subscriptions` and `queues`, which needs the role `admin`.
    pub async fn create(&self, new: NewSubscription) -> Result<bool, Error> {
        let keyspace = self.keyspace()?;
        new.check()?;
        let settings = v1::SubscriptionRecord {
            keyspace_id: self.subscribable_id(&new.keyspace).await?,
            keyspace: new.keyspace,
            prefix: new.prefix,
            keep_ms: millis(new.keep),
            ack_timeout_ms: millis(new.ack_timeout),
            with_before: new.with_before,
        };
        store::create(&self.client, SUBSCRIPTIONS).await?;
        store::create(&self.client, QUEUES).await?;
        let key = self.key(SubscriptionKey::Settings);
        if keyspace.get(key.clone()).await?.is_some() {
            return Ok(false);
        }
        if self.client.subscriptions().await?.len() >= SUBSCRIPTIONS_MAX {
            let message = format!(
                "the cluster has {SUBSCRIPTIONS_MAX} subscriptions (SUBSCRIPTIONS_MAX): remove one"
            );
            return Err(Error::unsent(ErrorKind::TooLarge, message));
        }
        let mut operations = self.free_partitions(new.after).await?;
        operations.push(Operation::put(key, settings.encode_to_vec()).if_absent());
        Ok(keyspace.batch(operations).await?.applied.is_some())
    }

    /// Moves all cursors, so that deliveries go on above `after`, or with `None` from now on.
    /// Members follow within 3 s. If history does not reach back so far, they get gaps.
    pub async fn seek(&self, after: Option<Version>) -> Result<(), Error> {
        let (keyspace, key) = (self.keyspace()?, self.key(SubscriptionKey::Settings));
        let settings = keyspace.get(key.clone()).await.map_err(explain)?;
        let settings = settings.ok_or_else(|| missing_error(&self.name))?;
        let mut operations = self.free_partitions(after).await?;
        operations.push(Operation::check(key).if_version(settings.version));
        match keyspace.batch(operations).await?.applied {
            Some(_) => Ok(()),
            None => Err(missing_error(&self.name)),
        }
    }

    /// Removes the subscription, which ends its members and releases the history that it holds.
    /// Its dead letters stay. Returns false if it does not exist.
    pub async fn remove(&self) -> Result<bool, Error> {
        let (keyspace, key) = (self.keyspace()?, self.key(SubscriptionKey::Settings));
        let Some(settings) = keyspace.get(key.clone()).await.map_err(explain)? else {
            return Ok(false);
        };
        let partitions = (0..PARTITIONS).map(|number| self.key(SubscriptionKey::Partition(number)));
        let mut operations: Vec<Operation> = partitions.map(Operation::delete).collect();
        operations.push(Operation::delete(key).if_version(settings.version));
        Ok(keyspace.batch(operations).await?.applied.is_some())
    }

    /// Returns the settings and progress.
    pub async fn info(&self) -> Result<SubscriptionInfo, Error> {
        self.check_name()?;
        let info = list(&self.client, format!("{}/", self.name)).await?.pop();
        info.ok_or_else(|| missing_error(&self.name))
    }

    /// Returns a new member.
    pub fn stream(self) -> Member {
        let name = self.check_name().map(|()| self.name);
        Member::new(self.client, name)
    }

    /// Returns the id of a keyspace, if its history is long enough and its change log is on.
    async fn subscribable_id(&self, keyspace: &str) -> Result<u32, Error> {
        let keyspaces = self.client.admin().map().await?.keyspaces;
        let Some(info) = keyspaces.into_iter().find(|info| info.name == keyspace) else {
            return Err(Error::unsent(ErrorKind::NotFound, format!("no keyspace {keyspace:?}")));
        };
        if info.history < HISTORY_MIN {
            return Err(Error::invalid(format!(
                "keyspace {keyspace:?} has a history of {:?}: raise it to at least {HISTORY_MIN:?} \
                 for a subscription",
                info.history
            )));
        }
        // If the caller may not list keyspaces, the members get this error instead.
        let states = self.client.admin().keyspace_states().await.unwrap_or_default();
        if states.iter().any(|state| state.info.id == info.id && !state.change_log) {
            return Err(Error::from_fault(coracle_proto::feed::log_off(keyspace), 0, false));
        }
        Ok(info.id)
    }

    /// Returns the puts that leave every partition without an owner, at `after` or the present.
    async fn free_partitions(&self, after: Option<Version>) -> Result<Vec<Operation>, Error> {
        if after == Some(Version(0)) {
            return Err(version_zero_error());
        }
        let now = self.client.snapshot().await?.version();
        let after = after.unwrap_or(now);
        if time_ms(after) > time_ms(now) + 2 * millis(limits::CLOCK_BOUND) {
            return Err(Error::invalid(format!(
                "version {after} is ahead of the cluster's {now}: name one of this cluster"
            )));
        }
        let put = |number| {
            let cursors = vec![cursors::arc_of(number, after.0)];
            let record = v1::PartitionRecord { cursors, ..Default::default() };
            Operation::put(self.key(SubscriptionKey::Partition(number)), record.encode_to_vec())
        };
        Ok((0..PARTITIONS).map(put).collect())
    }

    fn check_name(&self) -> Result<(), Error> {
        store::check_name("subscription", &self.name, NAME_MAX)
    }

    fn keyspace(&self) -> Result<Keyspace, Error> {
        self.check_name().map(|()| store::open(&self.client, SUBSCRIPTIONS))
    }

    fn key(&self, key: SubscriptionKey<'_>) -> Vec<u8> {
        subscription_key(&self.name, key)
    }
}

/// Reads the subscriptions whose keys have this prefix.
async fn list(client: &Client, prefix: String) -> Result<Vec<SubscriptionInfo>, Error> {
    let scan = store::open(client, SUBSCRIPTIONS).scan(..).prefix(prefix);
    let (entries, now) = store::read_all(scan).await.map_err(explain)?;
    let all = feed_keys::progress(entries.iter().map(|entry| (&entry.key[..], &entry.value[..])));
    let infos = all.into_iter().map(|it| SubscriptionInfo {
        name: it.name,
        keyspace: it.settings.keyspace,
        prefix: it.settings.prefix,
        keep: Duration::from_millis(it.settings.keep_ms),
        members: it.members,
        acknowledged: Version(it.lowest),
        lag: Duration::from_millis(time_ms(now).saturating_sub(time_ms(Version(it.lowest)))),
    });
    Ok(infos.collect())
}
