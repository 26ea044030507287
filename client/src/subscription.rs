//! Provides subscriptions: consumer groups whose members share the changes of a keyspace, and
//! acknowledge them.
//!
//! A subscription is one entity of the keyspace `subscriptions`: its settings, a key with a TTL for
//! each member, and for each of the ring's 64 partitions its owner and cursors. Members write a
//! partition only by `if_version`, so one that has lost it cannot acknowledge. Nodes read the
//! cursors, and keep the changes above them. In another ring than `default`, the keyspace is
//! `subscriptions-RING`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::{
    self, PARTITIONS, QUEUES, SUBSCRIPTIONS, SUBSCRIPTIONS_MAX, SubscriptionKey,
    parse_subscription_key, subscription_key,
};
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use coracle_proto::{limits, rings, v1};
use futures_util::future::BoxFuture;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use crate::answer::Version;
use crate::cache_store::plain_name;
use crate::client::{Client, Keyspace};
use crate::error::{Error, ErrorKind};
use crate::queue::Retries;
use crate::queue::store::{self, millis, time_ms};
use crate::request::{Operation, version_zero_error};
use crate::topology::ClusterMap;
use crate::watch::{OnOutage, RawWatch};

mod settings;
mod letters;
mod cursors;
mod shares;
mod partition;
mod state;
mod runner;
mod member;

pub use letters::DeadLetter;
pub use member::{Delivery, Member, Message};
pub use settings::Settings;

use runner::explain;
use shares::{check_bound, missing_error, orphan_error};

/// Length of a name: that of a queue's, less the `-failed` of its dead-letter queue.
const NAME_MAX: usize = 57;

/// Shortest history of a subscribed keyspace. It keeps the changes until nodes have read the
/// cursors, which they do every 10 s.
const HISTORY_MIN: Duration = Duration::from_secs(60);

/// Wait for a watch to reach all shards before a subscription is created.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Checks of that watch: as many as a node answers in this time.
const ANNOUNCE_CHECKS_MAX: u64 = 8;

/// A handle to a subscription. Cheap to clone.
#[derive(Clone)]
pub struct Subscription {
    client: Client,
    /// A keyspace of the subscription's ring.
    owner: Keyspace,
    /// Whether the handle is only for a subscription to that keyspace, which the caller has named.
    is_bound: bool,
    name: String,
}

/// Settings of a subscription to create.
#[derive(Clone, Debug, Eq, PartialEq)]
#[must_use = "pass it to Subscription::create"]
pub struct NewSubscription {
    keyspace: String,
    prefix: Bytes,
    settings: Settings,
    /// Whether the caller has set `keep`.
    names_keep: bool,
    with_before: bool,
    with_existing: bool,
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

/// A subscription's progress with all its settings, and whether it can work.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct SubscriptionState {
    /// What it delivers, and its progress.
    pub info: SubscriptionInfo,
    /// The settings that can change.
    pub settings: Settings,
    /// Whether it also delivers the entry that each change replaced.
    pub with_before: bool,
    /// Whether existing keys are left to deliver.
    pub is_loading: bool,
    /// Whether its keyspace was deleted. It gets nothing from a later one of the same name.
    pub is_orphaned: bool,
}

impl Client {
    /// Returns a handle to a subscription to any keyspace of the ring `default`. The name is
    /// `[a-z0-9_-]{1,57}`, and is checked on use.
    pub fn subscribe(&self, name: impl Into<String>) -> Subscription {
        self.default.subscribe(name).of_any_keyspace()
    }

    /// Lists the subscriptions by name.
    pub async fn subscriptions(&self) -> Result<Vec<SubscriptionInfo>, Error> {
        self.default.subscriptions().await
    }

    /// Like [`Client::subscriptions`], with all settings and states.
    pub async fn subscription_states(&self) -> Result<Vec<SubscriptionState>, Error> {
        self.default.subscription_states().await
    }
}

impl Keyspace {
    /// Like [`Client::subscribe`], for a subscription to this keyspace. All keyspaces of a ring
    /// share the names, so the handle refuses to consume, change or remove that of another one.
    pub fn subscribe(&self, name: impl Into<String>) -> Subscription {
        Subscription {
            client: self.client(),
            owner: self.clone(),
            is_bound: true,
            name: name.into(),
        }
    }

    /// Like [`Client::subscriptions`], for all subscriptions in this keyspace's ring.
    pub async fn subscriptions(&self) -> Result<Vec<SubscriptionInfo>, Error> {
        let states = list(self, String::new(), None).await?;
        Ok(states.into_iter().map(|state| state.info).collect())
    }

    /// Like [`Client::subscription_states`], for all subscriptions in this keyspace's ring.
    pub async fn subscription_states(&self) -> Result<Vec<SubscriptionState>, Error> {
        list(self, String::new(), Some(self.client().admin().map().await?)).await
    }
}

impl NewSubscription {
    /// Returns the default settings: all changes of the keyspace from now on.
    pub fn new(keyspace: impl Into<String>) -> NewSubscription {
        NewSubscription {
            keyspace: keyspace.into(),
            prefix: Bytes::new(),
            settings: Settings::default(),
            names_keep: false,
            with_before: false,
            with_existing: false,
            after: None,
        }
    }

    /// Restricts the changes to keys with this prefix.
    pub fn prefix(self, prefix: impl Into<Bytes>) -> NewSubscription {
        NewSubscription { prefix: prefix.into(), ..self }
    }

    /// Sets how long unacknowledged changes are kept, up to seven days. Default 24 h.
    pub fn keep(self, keep: Duration) -> NewSubscription {
        NewSubscription { settings: Settings { keep, ..self.settings }, names_keep: true, ..self }
    }

    /// Sets the time after which a delivery without an answer fails, up to a day. By default it
    /// lasts for as long as the program holds it.
    pub fn ack_timeout(self, ack_timeout: Duration) -> NewSubscription {
        NewSubscription { settings: Settings { ack_timeout, ..self.settings }, ..self }
    }

    /// Sets the attempts at a change before it becomes a dead letter, and the waits between them.
    /// By default a change comes until it is acknowledged.
    pub fn retries(self, retries: Retries) -> NewSubscription {
        NewSubscription { settings: Settings { retries, ..self.settings }, ..self }
    }

    /// First delivers the keys that exist at its start, as puts. Members have the time of `keep`
    /// for that.
    pub fn with_snapshot(self) -> NewSubscription {
        NewSubscription { with_existing: true, ..self }
    }

    /// Also delivers the entry that each change replaced.
    pub fn with_before(self) -> NewSubscription {
        NewSubscription { with_before: true, ..self }
    }

    /// Starts above this version, such as that of a snapshot.
    pub fn after(self, version: Version) -> NewSubscription {
        NewSubscription { after: Some(version), ..self }
    }
}

impl Subscription {
    /// Lets this handle mean the subscription of its name to any keyspace of its ring.
    #[must_use]
    pub fn of_any_keyspace(self) -> Subscription {
        Subscription { is_bound: false, ..self }
    }

    /// Creates the subscription. Returns false, and changes nothing, if one of this name exists.
    /// Fails with [`ErrorKind::Conflict`] if that one has another keyspace, prefix or
    /// `with_before`, or a shorter `keep` or `ack_timeout` than `new` names.
    ///
    /// The keyspace needs a history of at least a minute. The first subscription of a cluster also
    /// creates the keyspaces `subscriptions` and `queues`, which needs the role `admin`. With
    /// several rings, a new one to the keyspace `default` needs a handle from
    /// [`Keyspace::subscribe`].
    pub async fn create(&self, new: NewSubscription) -> Result<bool, Error> {
        let keyspace = self.keyspace().await?;
        limits::check_bound("prefix", &new.prefix)?;
        let mut settings = v1::SubscriptionRecord {
            keyspace: new.keyspace,
            prefix: new.prefix,
            with_before: new.with_before,
            ..Default::default()
        };
        new.settings.store(&mut settings)?;
        settings.keyspace_id = self.subscribable_id(&settings.keyspace).await?;
        if !self.is_bound
            && settings.keyspace == DEFAULT_KEYSPACE_NAME
            && let Err(refusal) = store::check_only_ring(&self.owner, "subscription", &self.name)
        {
            return if self.exists_as(&settings, new.names_keep).await? {
                Ok(false)
            } else {
                Err(refusal)
            };
        }
        store::create(&self.owner, SUBSCRIPTIONS).await?;
        store::create(&self.owner, QUEUES).await?;
        if self.exists_as(&settings, new.names_keep).await? {
            return Ok(false);
        }
        if self.owner.subscriptions().await?.len() >= SUBSCRIPTIONS_MAX {
            let message = format!(
                "the cluster has {SUBSCRIPTIONS_MAX} subscriptions (SUBSCRIPTIONS_MAX): remove one"
            );
            return Err(Error::unsent(ErrorKind::TooLarge, message));
        }
        // A caller that may not watch can still create.
        let _ = timeout(self.client.stretch(ANNOUNCE_TIMEOUT, 8), self.announce(&settings)).await;
        let mut operations = self.free_partitions(new.after, new.with_existing).await?;
        let key = self.key(SubscriptionKey::Settings);
        operations.push(Operation::put(key, settings.encode_to_vec()).if_absent());
        if keyspace.batch(operations).await?.applied.is_some() {
            return Ok(true);
        }
        self.exists_as(&settings, new.names_keep).await.map(|_| false)
    }

    /// Returns whether the subscription exists, and fails if it delivers something else than `new`,
    /// or allows less time.
    async fn exists_as(
        &self,
        new: &v1::SubscriptionRecord,
        names_keep: bool,
    ) -> Result<bool, Error> {
        let old = match self.keyspace().await?.get(self.key(SubscriptionKey::Settings)).await {
            Ok(Some(entry)) => self.decode(entry.value)?,
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => return Ok(false),
        };
        self.check_keyspace(&old).await?;
        let v1::SubscriptionRecord { keyspace, prefix, with_before, .. } = &old;
        if (keyspace, prefix, with_before) == (&new.keyspace, &new.prefix, &new.with_before) {
            return self.check_times(&old, Settings::of(new), names_keep).map(|()| true);
        }
        let (name, before) = (&self.name, if *with_before { "with" } else { "without" });
        let message = format!(
            "subscription {name:?} exists for keyspace {keyspace:?} and prefix \"{}\", {before} \
             the replaced entries: choose another name, or first run `coracle subscription rm \
             {name} -k {keyspace}`",
            prefix.escape_ascii()
        );
        Err(Error::unsent(ErrorKind::Conflict, message))
    }

    /// Fails if the caller has named a longer time than the stored one.
    fn check_times(
        &self,
        record: &v1::SubscriptionRecord,
        new: Settings,
        names_keep: bool,
    ) -> Result<(), Error> {
        let (name, keyspace, old) = (&self.name, &record.keyspace, Settings::of(record));
        for (flag, stored, named) in [
            ("--keep", old.keep, names_keep.then_some(new.keep)),
            ("--ack-timeout", old.ack_timeout, new.chosen_ack_timeout()),
        ] {
            if let Some(named) = named.filter(|named| *named > stored) {
                let message = format!(
                    "subscription {name:?} exists with a shorter time, {stored:?}: raise it with \
                     `coracle subscription set {name} -k {keyspace} {flag} {}s`",
                    millis(named).div_ceil(1_000)
                );
                return Err(Error::unsent(ErrorKind::Conflict, message));
            }
        }
        Ok(())
    }

    /// Changes the settings that `change` changes, and returns the old and the new ones. Members
    /// follow within 3 s. After a concurrent change, `change` is called again.
    pub async fn set(&self, change: impl Fn(&mut Settings)) -> Result<(Settings, Settings), Error> {
        let (old, new) = self
            .update(|record| {
                let mut settings = Settings::of(record);
                change(&mut settings);
                settings.store(record)
            })
            .await?;
        Ok((Settings::of(&old), Settings::of(&new)))
    }

    /// Moves all cursors, so that deliveries go on above `after`, or with `None` from now on.
    /// Members follow within 3 s. If history does not reach back so far, they get gaps.
    pub async fn seek(&self, after: Option<Version>) -> Result<(), Error> {
        self.restart(after, false).await
    }

    /// Starts again with the keys that exist now. See [`NewSubscription::with_snapshot`].
    pub async fn seek_to_snapshot(&self) -> Result<(), Error> {
        self.restart(None, true).await
    }

    /// Returns up to `limit` dead letters, the oldest first.
    pub async fn dead_letters(&self, limit: usize) -> Result<Vec<DeadLetter>, Error> {
        self.check_name()?;
        let tasks = letters::queue(&self.owner, &self.name).peek(limit).await?;
        Ok(tasks.into_iter().filter_map(DeadLetter::of).collect())
    }

    /// Asks the members, also later ones, to deliver each present dead letter once more. They begin
    /// within 6 s, and delete those that are acknowledged. They need `scan` on the letters' queue.
    ///
    /// A letter whose key has changed since stays undelivered, so that it replaces no newer value.
    pub async fn redeliver(&self) -> Result<(), Error> {
        let now_ms = time_ms(self.owner.snapshot().await?.version());
        let asking = self.update(|record| {
            record.redeliver_upto_ms = now_ms;
            Ok(())
        });
        asking.await.map(drop)
    }

    /// Removes the subscription, which ends its members and releases the history that it holds.
    /// Its dead letters stay. Returns false if it does not exist.
    pub async fn remove(&self) -> Result<bool, Error> {
        let (keyspace, key) = (self.keyspace().await?, self.key(SubscriptionKey::Settings));
        while let Some(settings) = keyspace.get(key.clone()).await.map_err(explain(&self.owner))? {
            // One with damaged settings can be removed through any handle.
            if let Ok(record) = self.decode(settings.value) {
                check_bound(self.bound_to(), &self.name, &record)?;
            }
            let partitions = (0..PARTITIONS).map(|it| self.key(SubscriptionKey::Partition(it)));
            let mut operations: Vec<Operation> = partitions.map(Operation::delete).collect();
            operations.push(Operation::delete(key.clone()).if_version(settings.version));
            if keyspace.batch(operations).await?.applied.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the settings and progress.
    pub async fn info(&self) -> Result<SubscriptionInfo, Error> {
        Ok(self.read_state(None).await?.info)
    }

    /// Like [`Subscription::info`], with all settings and the state.
    pub async fn state(&self) -> Result<SubscriptionState, Error> {
        self.read_state(Some(self.client.admin().map().await?)).await
    }

    /// Returns a new member.
    pub fn stream(self) -> Member {
        let bound_to = self.bound_to().map(str::to_owned);
        let name = self.check_name().map(|()| self.name);
        Member::new(self.owner, name, bound_to)
    }

    /// Returns the keyspace that the subscription must have, if the caller has named one.
    fn bound_to(&self) -> Option<&str> {
        self.is_bound.then(|| plain_name(self.owner.name()))
    }

    async fn read_state(&self, map: Option<ClusterMap>) -> Result<SubscriptionState, Error> {
        self.check_name()?;
        let state = list(&self.owner, format!("{}/", self.name), map).await?.pop();
        state.ok_or_else(|| missing_error(&self.name))
    }

    /// Changes the record, again if another writer was faster. Returns the old and the new one.
    async fn update(
        &self,
        change: impl Fn(&mut v1::SubscriptionRecord) -> Result<(), Error>,
    ) -> Result<(v1::SubscriptionRecord, v1::SubscriptionRecord), Error> {
        let (keyspace, key) = (self.keyspace().await?, self.key(SubscriptionKey::Settings));
        loop {
            let (old, version) = self.record().await?;
            let mut new = old.clone();
            change(&mut new)?;
            let put = keyspace.put(key.clone(), new.encode_to_vec());
            if put.if_version(version).await?.is_applied() {
                return Ok((old, new));
            }
        }
    }

    /// Frees all partitions at a new position. See [`Subscription::free_partitions`].
    async fn restart(&self, after: Option<Version>, with_existing: bool) -> Result<(), Error> {
        let (keyspace, key) = (self.keyspace().await?, self.key(SubscriptionKey::Settings));
        loop {
            let (_, version) = self.record().await?;
            let mut operations = self.free_partitions(after, with_existing).await?;
            operations.push(Operation::check(key.clone()).if_version(version));
            if keyspace.batch(operations).await?.applied.is_some() {
                return Ok(());
            }
        }
    }

    /// Returns the record and its version, unless the subscription's keyspace was deleted.
    async fn record(&self) -> Result<(v1::SubscriptionRecord, Version), Error> {
        let (keyspace, key) = (self.keyspace().await?, self.key(SubscriptionKey::Settings));
        let entry = keyspace.get(key).await.map_err(explain(&self.owner))?;
        let entry = entry.ok_or_else(|| missing_error(&self.name))?;
        let record = self.decode(entry.value)?;
        check_bound(self.bound_to(), &self.name, &record)?;
        self.check_keyspace(&record).await?;
        Ok((record, entry.version))
    }

    fn decode(&self, record: Bytes) -> Result<v1::SubscriptionRecord, Error> {
        v1::SubscriptionRecord::decode(record).map_err(|error| {
            let name = &self.name;
            let message = format!(
                "the settings of subscription {name:?} are damaged ({error}): run `coracle \
                 subscription rm {name}`, and create it again"
            );
            Error::unsent(ErrorKind::Corruption, message)
        })
    }

    async fn check_keyspace(&self, record: &v1::SubscriptionRecord) -> Result<(), Error> {
        match is_orphaned(record, &self.client.admin().map().await?) {
            true => Err(orphan_error(ErrorKind::Conflict, &self.name, &record.keyspace)),
            false => Ok(()),
        }
    }

    /// Returns the id of a keyspace, if its history is long enough, its changes are logged, and it
    /// is in the subscription's ring.
    async fn subscribable_id(&self, keyspace: &str) -> Result<u32, Error> {
        let (map, wire) = self.client.admin().diagnosis().map_with_wire().await?;
        let Some(info) = map.keyspaces.into_iter().find(|info| info.name == keyspace) else {
            return Err(Error::unsent(ErrorKind::NotFound, format!("no keyspace {keyspace:?}")));
        };
        if info.history < HISTORY_MIN {
            return Err(Error::invalid(format!(
                "keyspace {keyspace:?} has a history of {:?}: raise it to at least {HISTORY_MIN:?} \
                 for a subscription",
                info.history
            )));
        }
        let found = wire.keyspaces.iter().find(|it| it.id == info.id);
        if found.is_some_and(|it| it.change_log_off) {
            return Err(Error::from_fault(coracle_proto::feed::log_off(keyspace), 0, false));
        }
        let ring = rings::name(&wire, found.map_or(rings::DEFAULT, |it| it.ring));
        let deadline = Instant::now() + self.client.operation_timeout();
        let own = self.owner.context.driver.ring_name(self.owner.name(), deadline).await?;
        if ring != own {
            return Err(Error::invalid(format!(
                "keyspace {keyspace:?} is in the ring {ring:?}, and this handle's subscriptions \
                 are in {own:?}: subscribe through a handle of that keyspace"
            )));
        }
        Ok(info.id)
    }

    /// Watches a new subscription's keys until all shards have answered. They then hold the history
    /// through an outage that begins before the nodes have found the subscription.
    async fn announce(&self, settings: &v1::SubscriptionRecord) -> Result<(), Error> {
        let prefix = settings.prefix.clone();
        let request = v1::WatchRequest { prefix, keys_only: true, check: 1, ..Default::default() };
        let context = self.client.call_context(&settings.keyspace);
        let mut watch = RawWatch::new(context, request, OnOutage::Fail);
        loop {
            let response = watch.next().await?;
            if response.checked == 0 {
                continue;
            }
            if response.unchecked.is_empty() || response.checked >= ANNOUNCE_CHECKS_MAX {
                return Ok(());
            }
            watch.check(response.checked + 1);
        }
    }

    /// Returns the puts that leave every partition without an owner, at `after` or the present.
    /// `with_existing`, they first deliver the keys of that version.
    async fn free_partitions(
        &self,
        after: Option<Version>,
        with_existing: bool,
    ) -> Result<Vec<Operation>, Error> {
        if after == Some(Version(0)) {
            return Err(version_zero_error());
        }
        let now = self.owner.snapshot().await?.version();
        let after = after.unwrap_or(now);
        if time_ms(after) > time_ms(now) + 2 * millis(limits::CLOCK_BOUND) {
            return Err(Error::invalid(format!(
                "version {after} is ahead of the cluster's {now}: name one of this cluster"
            )));
        }
        let put = |number| {
            let cursors = vec![cursors::arc_of(number, after.0)];
            let existing = with_existing.then(v1::ExistingKeys::default);
            let record = v1::PartitionRecord { cursors, existing, ..Default::default() };
            let key = self.key(SubscriptionKey::Partition(number));
            Operation::put(key, record.encode_to_vec())
        };
        Ok((0..PARTITIONS).map(put).collect())
    }

    fn check_name(&self) -> Result<(), Error> {
        store::check_name("subscription", &self.name, NAME_MAX)
    }

    async fn keyspace(&self) -> Result<Keyspace, Error> {
        self.check_name()?;
        store::locate(&self.owner, SUBSCRIPTIONS).await
    }

    fn key(&self, key: SubscriptionKey<'_>) -> Vec<u8> {
        subscription_key(&self.name, key)
    }
}

/// Reads the subscriptions whose keys have this prefix. Without a map, none counts as orphaned.
fn list(
    owner: &Keyspace,
    prefix: String,
    map: Option<ClusterMap>,
) -> BoxFuture<'_, Result<Vec<SubscriptionState>, Error>> {
    Box::pin(list_unboxed(owner, prefix, map))
}

async fn list_unboxed(
    owner: &Keyspace,
    prefix: String,
    map: Option<ClusterMap>,
) -> Result<Vec<SubscriptionState>, Error> {
    let scan = store::locate(owner, SUBSCRIPTIONS).await?.scan(..).prefix(prefix);
    let (entries, now) = store::read_all(scan).await.map_err(explain(owner))?;
    let loading = entries.iter().filter_map(|entry| match parse_subscription_key(&entry.key)? {
        (name, SubscriptionKey::Partition(_)) => {
            v1::PartitionRecord::decode(&entry.value[..]).ok()?.existing.map(|_| name)
        }
        _ => None,
    });
    let loading: BTreeSet<&str> = loading.collect();
    let all = feed_keys::progress(entries.iter().map(|entry| (&entry.key[..], &entry.value[..])));
    let states = all.into_iter().map(|it| SubscriptionState {
        settings: Settings::of(&it.settings),
        with_before: it.settings.with_before,
        is_loading: loading.contains(it.name.as_str()),
        is_orphaned: map.as_ref().is_some_and(|map| is_orphaned(&it.settings, map)),
        info: SubscriptionInfo {
            name: it.name,
            keyspace: it.settings.keyspace,
            prefix: it.settings.prefix,
            keep: Duration::from_millis(it.settings.keep_ms),
            members: it.members,
            acknowledged: Version(it.lowest),
            lag: Duration::from_millis(time_ms(now).saturating_sub(time_ms(Version(it.lowest)))),
        },
    });
    Ok(states.collect())
}

fn is_orphaned(record: &v1::SubscriptionRecord, map: &ClusterMap) -> bool {
    !map.keyspaces.iter().any(|it| it.name == record.keyspace && it.id == record.keyspace_id)
}
