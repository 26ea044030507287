//! Serves reads from the client's memory within a bound of staleness. For each keyspace, a task
//! watches all keys and sends the checks that keep the entries fresh; `cache_store` decides.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed::CACHE_BOUND_MIN;
use coracle_proto::ring::Position;
use coracle_proto::shard_map::split_fence;
use coracle_proto::{limits, v1};
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::answer::Entry;
use crate::cache_store::{CacheStore, Cached, Lookup, Moment, plain_name};
use crate::driver::{Driver, closed_error};
use crate::error::{Error, ErrorKind};
use crate::request::{CallContext, Get, Pending};
use crate::session::Consistency;
use crate::watch::{OnOutage, RawWatch};

/// Interval at which a task considers a check: twice per shortest bound.
const TICK: Duration = Duration::from_millis(CACHE_BOUND_MIN.as_millis() as u64 / 2);

/// Unanswered checks that a task remembers. The answer to an older one renews nothing.
const CHECKS_MAX: usize = 64;

/// Time without a cached read after which a keyspace's watch ends and its entries go. The watch
/// costs a message for every change.
const UNUSED_MAX: Duration = Duration::from_secs(10 * 60);

/// Longest wait before a new watch after a passing failure. Reads go to the cluster meanwhile.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// The same after a refusal, which lasts until an operator acts.
const REFUSED_DELAY: Duration = Duration::from_secs(10);

/// Builder of a cached read; see [`Get::cached`]. Awaiting it yields `Option<Entry>`.
#[must_use = "a call does nothing unless awaited"]
pub struct CachedGet {
    get: Get,
    bound: Duration,
}

impl Get {
    /// Allows an answer from the [near cache](crate::Builder::near_cache). It lacks nothing that
    /// was acknowledged to any client more than `bound` before the call, and nothing that this
    /// client has written or read of the key. A miss is a linearizable read.
    ///
    /// The first cached read of a keyspace opens a watch of all its keys, which needs the role
    /// `scan`. While that is not open, every read misses.
    ///
    /// The call fails without a near cache, with a bound below 1 s, or with [`Get::at`] or
    /// [`Get::after_write`].
    pub fn cached(self, bound: Duration) -> CachedGet {
        CachedGet { get: self, bound }
    }
}

impl CachedGet {
    /// Sets the timeout of a miss, retries included.
    pub fn timeout(self, timeout: Duration) -> CachedGet {
        CachedGet { get: self.get.timeout(timeout), ..self }
    }

    async fn read(self) -> Result<Option<Entry>, Error> {
        let store = self.check()?;
        let get = self.get.consistency(Consistency::Linearizable);
        // Only the nodes can check a fence.
        if split_fence(&get.context.keyspace).1 != 0 {
            return get.await;
        }
        let CallContext { driver, keyspace, .. } = &get.context;
        let (session, sent) = (&driver.watcher.session, store.now());
        let now = (sent, session.cluster_time_ms());
        let lookup = store.table().look_up(plain_name(keyspace), &get.key, self.bound, now);
        let ticket = match lookup {
            Lookup::Hit(entry) => return Ok(entry),
            Lookup::Miss(ticket) => ticket,
            Lookup::Unwatched => return get.await,
            Lookup::First => {
                let (name, weak) = (plain_name(keyspace).into(), Arc::downgrade(driver));
                driver.spawn(Invalidator { driver: weak, store, keyspace: name }.run());
                return get.await;
            }
        };
        let (context, key) = (get.context.clone(), get.key.clone());
        // A copy, because the value shares the buffer of a whole response.
        let copy = |entry: Entry| Entry { value: Bytes::copy_from_slice(&entry.value), ..entry };
        let entry = get.await?.map(copy);
        if let Some(position) = position_of(&context, &key) {
            let read_ms = context.driver.watcher.session.cluster_time_ms();
            let cached = Cached { entry: entry.clone(), position, sent, read_ms };
            store.table().fill(plain_name(&context.keyspace), &key, ticket, cached);
        }
        Ok(entry)
    }

    /// Validates the call and returns the cache.
    fn check(&self) -> Result<Arc<CacheStore>, Error> {
        let Get { context, key, at, after_write } = &self.get;
        limits::check_key(key)?;
        if at.is_some() || after_write.is_some() {
            return Err(Error::invalid("a cached read takes neither `at` nor `after_write`"));
        }
        if self.bound < CACHE_BOUND_MIN {
            return Err(Error::invalid(format!(
                "the bound of a cached read is {:?}, must be at least {CACHE_BOUND_MIN:?}: for \
                 less, use a bounded read",
                self.bound
            )));
        }
        if context.driver.is_closed() {
            return Err(closed_error());
        }
        let missing =
            "a cached read needs a near cache: give the client one by Builder::near_cache";
        context.driver.cache.clone().ok_or_else(|| Error::invalid(missing))
    }
}

impl IntoFuture for CachedGet {
    type Output = Result<Option<Entry>, Error>;
    type IntoFuture = Pending<Option<Entry>>;

    fn into_future(self) -> Pending<Option<Entry>> {
        Box::pin(self.read())
    }
}

fn position_of(context: &CallContext, key: &[u8]) -> Option<Position> {
    let route = context.driver.watcher.routes.table().route(&context.keyspace, key).ok()?;
    let (keyspace, _) = route.map.requested_keyspace(&context.keyspace)?;
    Some(route.map.position_of(keyspace, key))
}

/// The task that watches one keyspace. It does not keep the client alive.
struct Invalidator {
    driver: Weak<Driver>,
    store: Arc<CacheStore>,
    keyspace: Arc<str>,
}

impl Invalidator {
    /// Opens one watch after another, until the keyspace is unused.
    async fn run(self) {
        let mut has_warned = false;
        while let Some((watch, jitter)) = self.new_watch() {
            let Err(error) = self.follow(watch).await else { break };
            self.store.table().close(&self.keyspace);
            if error.kind() == ErrorKind::Closed {
                break;
            }
            let is_passing = error.is_retryable() || error.kind() == ErrorKind::VersionGone;
            let keyspace = &*self.keyspace;
            if is_passing || std::mem::replace(&mut has_warned, true) {
                tracing::debug!(keyspace, %error, "the watch of the near cache ended");
            } else {
                tracing::warn!(keyspace, %error, "cannot watch the keyspace: reads go uncached");
            }
            let delay = if is_passing { REOPEN_DELAY } else { REFUSED_DELAY };
            sleep(delay.mul_f64(0.5 + jitter / 2.0)).await;
        }
        self.store.table().forget(&self.keyspace);
    }

    /// Returns a watch from now on and a random number, or `None` if the task is to end.
    fn new_watch(&self) -> Option<(RawWatch, f64)> {
        self.bound()?;
        let context = CallContext {
            driver: self.driver.upgrade()?,
            keyspace: self.keyspace.clone(),
            timeout: None,
            consistency: Consistency::Linearizable,
            any_replica: false,
        };
        let request = v1::WatchRequest { keys_only: true, ..Default::default() };
        let watch = RawWatch::detached(&context, request, OnOutage::Fail);
        Some((watch, context.driver.watcher.random()))
    }

    /// Applies the watch's responses and sends its checks. Returns `Ok` if the keyspace is unused.
    async fn follow(&self, mut watch: RawWatch) -> Result<(), Error> {
        let mut checks = Checks::default();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    let Some(bound) = self.bound() else { return Ok(()) };
                    if let Some(number) = checks.send_if_due(self.store.now(), bound) {
                        watch.check(number);
                    }
                }
                response = watch.next() => {
                    let response = response?;
                    let sent = checks.answer(response.checked);
                    self.store.table().observe_response(&self.keyspace, &response, sent);
                }
            }
        }
    }

    /// Returns the shortest bound of the keyspace's reads, or `None` if it is unused.
    fn bound(&self) -> Option<Duration> {
        let (bound, last_read) = self.store.table().demand(&self.keyspace)?;
        (self.store.now().since(last_read) < UNUSED_MAX.max(bound)).then_some(bound)
    }
}

/// The checks of one watch.
#[derive(Default)]
struct Checks {
    /// Number and time of the last check.
    last: Option<(u64, Moment)>,
    /// The same of unanswered checks, oldest first.
    unanswered: VecDeque<(u64, Moment)>,
}

impl Checks {
    /// Returns the number of a new check, if the next tick would be later than half the bound.
    fn send_if_due(&mut self, now: Moment, bound: Duration) -> Option<u64> {
        if self.last.is_some_and(|(_, sent)| now.since(sent) + TICK < bound / 2) {
            return None;
        }
        let number = self.last.map_or(1, |(number, _)| number + 1);
        self.last = Some((number, now));
        if self.unanswered.len() == CHECKS_MAX {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back((number, now));
        Some(number)
    }

    /// Returns when the newest check that `checked` answers was sent.
    fn answer(&mut self, checked: u64) -> Option<Moment> {
        let answered = self.unanswered.partition_point(|(number, _)| *number <= checked);
        self.unanswered.drain(..answered).next_back().map(|(_, sent)| sent)
    }
}
