//! Runs a member in the background: renews its key, takes and gives up partitions, stores cursors,
//! and reads the watch.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::feed_keys::{SUBSCRIPTIONS, SubscriptionKey, subscription_key};
use coracle_proto::v1;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::letters;
use super::partition::Partition;
use super::shares::{Roster, Stored, check_bound, orphan_error};
use super::state::{State, as_written};
use crate::answer::Version;
use crate::client::{Client, Keyspace};
use crate::cluster_header::Era;
use crate::distance::ROUND_TRIPS_PER_LEASE;
use crate::driver::closed_error;
use crate::error::{Error, ErrorKind};
use crate::queue::store;
use crate::request::Operation;
use crate::watch::{OnOutage, RawWatch};

mod existing;
mod redelivery;

/// How long a member's key outlives its last renewal. Then others take its partitions.
const MEMBER_TTL: Duration = Duration::from_secs(10);

/// Time between renewals, so that one can fail without a pause in deliveries.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);

/// Time between writes of the cursors. A death repeats what was acknowledged since the last.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Wait after a failed write or watch, or a write that another member has preceded.
const RETRY_WAIT: Duration = Duration::from_millis(250);

/// How long a leaving member waits for a resolved version that covers its acknowledgements. After
/// that it leaves, and those changes come again.
const SETTLE_WAIT: Duration = Duration::from_secs(7);

/// Writes in which a leaving member tries to free its partitions. Then they wait for its TTL.
const LEAVE_ATTEMPTS_MAX: usize = 3;

/// How long a member waits for a shard map with the subscription's keyspace, if its own has an
/// earlier one of that name. Then the subscription is wrong, and the member ends.
const MAP_WAIT: Duration = Duration::from_secs(5);

/// The oldest readable version moves on while a watch opens. So a gap that follows another within
/// this time skips ahead: by a second, then twice as far each time, and at most by this time.
const GAP_MARGIN_MAX: Duration = Duration::from_secs(32);

/// The state of a member, and the signals between its consumer and its background task.
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// There may be something to write.
    pub(super) writer: Notify,
    /// There may be room in the buffer, or other partitions to watch.
    pub(super) reader: Notify,
}

/// The background task of a member. Dropping it ends the member's stream.
pub(super) struct Runner {
    client: Client,
    /// The keyspace of the ring's subscriptions; until the runner has found that, any of the ring.
    keyspace: Keyspace,
    name: String,
    /// The keyspace that the subscription must have, if any.
    bound_to: Option<String>,
    id: String,
    shared: Arc<Shared>,
    /// The era whose history the partitions follow.
    era: Mutex<Era>,
}

/// When the writing half acts next.
struct Schedule {
    renew_at: Instant,
    save_at: Instant,
    /// When a leaving member stops waiting for a resolved version.
    leave_at: Option<Instant>,
}

impl Shared {
    /// Makes a waiting consumer look again.
    pub(super) fn wake_consumer(&self) {
        let mut state = self.state.lock();
        if let Some(consumer) = state.consumer.take() {
            state.active_at = Instant::now();
            drop(state);
            consumer.wake();
        }
    }
}

impl Runner {
    pub(super) fn new(
        owner: Keyspace,
        name: String,
        bound_to: Option<String>,
        shared: Arc<Shared>,
    ) -> Runner {
        let (client, id) = (owner.client(), shared.state.lock().id.clone());
        let era = Mutex::new(era_of(&client));
        Runner { keyspace: owner, client, name, bound_to, id, shared, era }
    }

    /// Forgets the partitions after a switch to a cluster that may lack writes, because they may
    /// have passed these. The next renewal takes them at their stored cursors. Returns the era.
    fn follow_era(&self) -> Era {
        let current = era_of(&self.client);
        let before = std::mem::replace(&mut *self.era.lock(), current);
        if !before.shares_history(current) {
            let mut state = self.shared.state.lock();
            state.partitions.clear();
            state.generation += 1;
        }
        current
    }

    /// Runs until the member has left, or an error needs the attention of a person.
    pub(super) async fn run(mut self) {
        if let Break(end) = self.find_keyspace().await {
            self.shared.state.lock().end = Some(end);
            return;
        }
        let end = tokio::select! {
            biased;
            end = self.write() => end,
            error = self.read() => Err(error),
            error = self.redeliver() => Err(error),
        };
        // After an error this is a courtesy: the key also expires.
        let left = self.depart().await;
        self.shared.state.lock().end = Some(end.and(left));
    }

    /// Finds the keyspace of the ring's subscriptions, unless the member ends first.
    async fn find_keyspace(&mut self) -> ControlFlow<Result<(), Error>> {
        loop {
            let tolerated = match store::locate(&self.keyspace, SUBSCRIPTIONS).await {
                Ok(keyspace) => {
                    self.keyspace = keyspace;
                    return Continue(());
                }
                Err(error) => self.tolerate(error),
            };
            if tolerated.is_err() || self.shared.state.lock().wants_to_leave {
                return Break(tolerated);
            }
            sleep(RETRY_WAIT).await;
        }
    }

    /// Keeps the keys up to date. Returns when the member is ready to leave.
    async fn write(&self) -> Result<(), Error> {
        let now = Instant::now();
        let mut schedule = Schedule { renew_at: now, save_at: now, leave_at: None };
        while !self.is_ready_to_leave(&mut schedule) {
            let is_current = match self.write_due(&mut schedule).await {
                Ok(is_current) => is_current,
                Err(error) => self.tolerate(error).map(|()| false)?,
            };
            let now = Instant::now();
            let wake_at = self.shared.state.lock().wake_at(now).unwrap_or(schedule.save_at);
            self.shared.state.lock().pause_or_resume(now);
            self.shared.reader.notify_one();
            self.shared.wake_consumer();
            if is_current {
                let wake_at = wake_at.min(schedule.save_at).min(schedule.renew_at);
                // The timeout is the usual way to the next round.
                let _ = timeout_at(wake_at, self.shared.writer.notified()).await;
            } else {
                sleep(RETRY_WAIT).await;
                schedule.renew_at = now;
            }
        }
        Ok(())
    }

    /// Fails late deliveries, and returns whether a member that wants to leave can do so.
    fn is_ready_to_leave(&self, schedule: &mut Schedule) -> bool {
        let (mut state, now) = (self.shared.state.lock(), Instant::now());
        state.partitions.values_mut().for_each(|partition| partition.expire(now));
        if !state.wants_to_leave {
            return false;
        }
        state.partitions.values_mut().for_each(Partition::leave);
        state.letter = None;
        state.find(Partition::has_deliveries_out).is_none()
            && ((state.partitions.values().all(Partition::is_settled) && !state.is_redelivering)
                || now >= *schedule.leave_at.get_or_insert(now + SETTLE_WAIT))
    }

    /// Does the writes that are due. Returns false if another writer has changed a partition.
    async fn write_due(&self, schedule: &mut Schedule) -> Result<bool, Error> {
        self.follow_era();
        let now = Instant::now();
        let is_stalled = {
            let mut state = self.shared.state.lock();
            state.stands_aside = state.is_stalled(now);
            state.stands_aside
        };
        if is_stalled {
            self.stand_aside().await?;
            return Ok(false);
        }
        if now >= schedule.renew_at {
            schedule.renew_at = now + RENEW_INTERVAL;
            if !self.renew().await? {
                return Ok(false);
            }
        }
        let is_periodic = now >= schedule.save_at;
        let unsaved = self.shared.state.lock().unsaved(is_periodic);
        if !self.save(unsaved).await? {
            return Ok(false);
        }
        if is_periodic {
            schedule.save_at = now + SAVE_INTERVAL;
        }
        self.push_dead_letters().await?;
        Ok(true)
    }

    /// Leaves the partitions to other members until the consumer asks for a message again.
    async fn stand_aside(&self) -> Result<(), Error> {
        tracing::warn!(
            subscription = self.name,
            "the consumer takes no messages: giving up its partitions until it does"
        );
        self.depart().await.or_else(|error| self.tolerate(error))?;
        let is_back = |state: &State| !state.stands_aside || state.wants_to_leave;
        while !is_back(&self.shared.state.lock()) {
            self.shared.writer.notified().await;
        }
        Ok(())
    }

    /// Renews the member's key, reads all keys, and takes free partitions. Returns false if another
    /// member was faster.
    async fn renew(&self) -> Result<bool, Error> {
        let sent = Instant::now();
        let put = self.keyspace.put(self.key(SubscriptionKey::Member(&self.id)), "");
        // The key and the lease grow alike, so that both outlast a failover.
        let failover = self.client.stretch(Duration::ZERO, 5 * ROUND_TRIPS_PER_LEASE);
        put.ttl(MEMBER_TTL + failover).await.map_err(explain(&self.keyspace))?;
        let roster = self.roster().await?;
        check_bound(self.bound_to.as_deref(), &self.name, &roster.settings)?;
        self.check_keyspace(&roster.settings).await?;
        let mut free = self.shared.state.lock().renewed(sent + failover, &roster);
        if free.is_empty() || self.shared.state.lock().wants_to_leave {
            return Ok(true);
        }
        let owners: Vec<String> = free
            .iter_mut()
            .map(|stored| std::mem::replace(&mut stored.record.owner, self.id.clone()))
            .collect();
        let mut dead: Vec<&String> = owners.iter().filter(|owner| !owner.is_empty()).collect();
        dead.sort();
        dead.dedup();
        let is_gone = |id: &String| Operation::check(self.key(SubscriptionKey::Member(id)));
        let mut operations: Vec<_> = dead.into_iter().map(|id| is_gone(id).if_absent()).collect();
        operations.extend(free.iter().map(|stored| self.put(stored)));
        let Some(lease) = self.keyspace.batch(operations).await?.applied else { return Ok(false) };
        let mut state = self.shared.state.lock();
        for (stored, owner) in free.into_iter().zip(owners) {
            state.adopt(Stored { lease, ..stored }, if owner.is_empty() { 0 } else { lease.0 });
        }
        Ok(true)
    }

    async fn roster(&self) -> Result<Roster, Error> {
        let scan = self.keyspace.scan(..).prefix(format!("{}/", self.name));
        let (entries, version) = store::read_all(scan).await.map_err(explain(&self.keyspace))?;
        Roster::decode(&self.name, &entries, version)
    }

    /// Refuses another keyspace of the same name, whose history nodes do not hold. The watch
    /// refuses a missing one.
    async fn check_keyspace(&self, settings: &v1::SubscriptionRecord) -> Result<(), Error> {
        let (admin, deadline) = (self.client.admin(), Instant::now() + MAP_WAIT);
        let mut keyspaces = admin.cached_map().keyspaces;
        loop {
            let id = keyspaces.iter().find(|it| it.name == settings.keyspace).map(|it| it.id);
            let Some(id) = id.filter(|id| *id != settings.keyspace_id) else { return Ok(()) };
            // A lower id may only mean that the map is stale.
            if id > settings.keyspace_id || Instant::now() >= deadline {
                return Err(orphan_error(ErrorKind::NotFound, &self.name, &settings.keyspace));
            }
            sleep(RETRY_WAIT).await;
            keyspaces = admin.map().await?.keyspaces;
        }
    }

    /// Writes records atomically. Returns false if one of them has another version.
    async fn save(&self, records: Vec<Stored>) -> Result<bool, Error> {
        if records.is_empty() {
            return Ok(true);
        }
        let batch = self.keyspace.batch(records.iter().map(|stored| self.put(stored)));
        let Some(lease) = batch.await?.applied else { return Ok(false) };
        let mut state = self.shared.state.lock();
        records.into_iter().for_each(|stored| state.saved(Stored { lease, ..stored }));
        Ok(true)
    }

    /// Pushes each change that has no attempt left, and only then lets the cursors pass it.
    async fn push_dead_letters(&self) -> Result<(), Error> {
        loop {
            let (number, change, keyspace) = {
                let state = self.shared.state.lock();
                let mut partitions = state.partitions.iter();
                match partitions.find_map(|(number, it)| Some((*number, it.exhausted()?))) {
                    Some((number, change)) if state.has_lease(Instant::now()) => {
                        (number, change.clone(), state.settings.keyspace.clone())
                    }
                    _ => return Ok(()),
                }
            };
            let id = (change.version, change.key.clone());
            let body = letters::encode(keyspace, as_written(change));
            let queue = letters::queue(&self.keyspace, &self.name);
            let task = queue.push_letter(body).await?;
            tracing::warn!(
                subscription = self.name,
                %task,
                "a change has used up its attempts: it is now a dead letter"
            );
            if let Some(partition) = self.shared.state.lock().partitions.get_mut(&number) {
                partition.close(&id);
            }
        }
    }

    /// Frees all partitions with their last cursors, and deletes the member's key.
    async fn depart(&self) -> Result<(), Error> {
        let freed = self.free_partitions().await;
        {
            let mut state = self.shared.state.lock();
            state.partitions.clear();
            state.generation += 1;
        }
        self.shared.reader.notify_one();
        freed?;
        self.keyspace.delete(self.key(SubscriptionKey::Member(&self.id))).await?;
        Ok(())
    }

    async fn free_partitions(&self) -> Result<(), Error> {
        for _ in 0..LEAVE_ATTEMPTS_MAX {
            let records = {
                let mut state = self.shared.state.lock();
                state.partitions.values_mut().for_each(Partition::leave);
                state.partitions.values().filter_map(|it| it.unsaved(true)).collect()
            };
            if self.save(records).await? {
                return Ok(());
            }
            match self.roster().await {
                Ok(roster) => self.shared.state.lock().observe(&roster),
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        let message = format!(
            "the partitions of subscription {:?} keep changing: others take them within 10 s",
            self.name
        );
        Err(Error::unsent(ErrorKind::Conflict, message))
    }

    /// Scans or watches for the owned partitions, and starts again whenever they change.
    async fn read(&self) -> Error {
        let mut last_gap = None;
        loop {
            let era = self.follow_era();
            let (generation, scan, watch) = {
                let state = self.shared.state.lock();
                (state.generation, state.scan_request(), state.watch_request())
            };
            let result = match (scan, watch) {
                (Some((version, from)), _) => self.scan_existing(generation, version, from).await,
                (None, Some(request)) => self.follow(generation, request).await,
                (None, None) => {
                    self.until(|state| state.generation != generation).await;
                    continue;
                }
            };
            let Err(error) = result else { continue };
            if !era.shares_history(era_of(&self.client)) {
                continue;
            }
            if let Some(oldest) = error.oldest_version() {
                self.skip_gap(oldest, &mut last_gap);
            } else if let Err(error) = self.tolerate(error) {
                return error;
            }
            sleep(RETRY_WAIT).await;
        }
    }

    /// Reads one watch until it fails or the partitions change.
    async fn follow(&self, generation: u64, request: v1::WatchRequest) -> Result<(), Error> {
        let context = self.client.call_context(&request.keyspace);
        let mut watch = RawWatch::new(context, request, OnOutage::Fail);
        loop {
            self.until(|state| state.generation != generation || state.has_room()).await;
            let response = tokio::select! {
                biased;
                () = self.until(|state| state.generation != generation) => return Ok(()),
                response = watch.next() => response?,
            };
            {
                let mut state = self.shared.state.lock();
                if state.generation == generation {
                    state.receive(response);
                    state.pause_or_resume(Instant::now());
                }
                if state.find(|it| it.is_leaving() || it.exhausted().is_some()).is_some() {
                    self.shared.writer.notify_one();
                }
            }
            self.shared.wake_consumer();
        }
    }

    /// Moves the partitions whose history is gone to a readable version. `last` is the time of the
    /// previous gap and its margin.
    fn skip_gap(&self, oldest: Version, last: &mut Option<(Instant, Duration)>) {
        let margin = match *last {
            Some((at, margin)) if at.elapsed() < GAP_MARGIN_MAX => {
                (margin * 2).clamp(Duration::from_secs(1), GAP_MARGIN_MAX)
            }
            _ => Duration::ZERO,
        };
        *last = Some((Instant::now(), margin));
        let now_ms = self.keyspace.server_time_ms().unwrap_or(0);
        let ahead = store::version_at(now_ms.min(store::time_ms(oldest) + store::millis(margin)));
        let mut state = self.shared.state.lock();
        let behind = state.partitions.values_mut().filter(|it| it.complete() < oldest.0);
        behind.for_each(|partition| partition.skip_to(oldest.max(ahead).0));
        drop(state);
        self.shared.wake_consumer();
    }

    async fn until(&self, holds: impl Fn(&State) -> bool) {
        while !holds(&self.shared.state.lock()) {
            self.shared.reader.notified().await;
        }
    }

    /// Logs an error that may pass by itself, and returns any other.
    fn tolerate(&self, error: Error) -> Result<(), Error> {
        use ErrorKind::*;
        match error.kind() {
            Unavailable | Overloaded | TimedOut | RateLimited | DiskFull | QuotaExceeded
            | RetryWindowPassed | KeyspaceClosed | Conflict => {
                tracing::warn!(subscription = self.name, %error, "a member tries again");
                Ok(())
            }
            _ => Err(error),
        }
    }

    fn put(&self, stored: &Stored) -> Operation {
        let key = self.key(SubscriptionKey::Partition(stored.number));
        let value = stored.record.encode_to_vec();
        Operation::put(key, value).if_version(stored.lease)
    }

    fn key(&self, key: SubscriptionKey<'_>) -> Vec<u8> {
        subscription_key(&self.name, key)
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.shared.state.lock().end.get_or_insert_with(|| Err(closed_error()));
        self.shared.wake_consumer();
    }
}

fn era_of(client: &Client) -> Era {
    client.call_context(SUBSCRIPTIONS).driver.watcher.pool.dialer().cluster_header().era()
}

/// Returns the function that adds the remedy to the error for a missing keyspace.
pub(super) fn explain(owner: &Keyspace) -> impl Fn(Error) -> Error {
    |error| store::explain(error, "subscription", owner)
}
