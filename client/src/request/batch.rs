//! Sends an atomic batch: as a `Write` if it stays within one entity, otherwise as a `Commit`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::queue_keys::{self, NAME_MAX, QueueKey};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::commit_item::Kind as ItemKind;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation as WireOperation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, queue, v1};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{CallContext, Operation, Pending};
use crate::answer::BatchOutcome;
use crate::busy::{Entity, EntityHash};
use crate::cache_store::plain_name;
use crate::client::Keyspace;
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};
use crate::queue::existence;
use crate::session::Consistency;

/// The longest pause after a first abort: about as long as a batch keeps its locks within a zone.
const PAUSE_FIRST: Duration = Duration::from_millis(10);

/// That pause doubles up to this, which is about one election.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Builder of an atomic batch. Awaiting it yields [`BatchOutcome`].
///
/// If its keys share a shard, it costs one write. Otherwise it takes about three times as long, and
/// locks all entities but its home meanwhile. The client learns which entities are busy, and makes
/// one of them the home. Without any, the home is the first queue pushed to, or the first entity.
///
/// The entity of an [append](Operation::append) is always the home. If its counter is behind its
/// keys, and no condition is reported false, the batch fails with [`ErrorKind::ConditionFailed`].
///
/// An aborted batch is repeated until the timeout. It then fails with
/// [`ErrorKind::TransactionConflict`], or with [`ErrorKind::Unavailable`] if a shard has not
/// answered the last attempt.
///
/// A batch over the keyspaces of several rings is not sent. It fails with
/// [`ErrorKind::InvalidArgument`] and the [reason](Error::reason) `CROSS_RING`.
#[must_use = "a call does nothing unless awaited"]
pub struct Batch {
    context: CallContext,
    operations: Vec<Operation>,
    /// A transaction's range checks. Their results follow those of the operations.
    pub(crate) ranges: Vec<v1::CommitItem>,
    one_shard: bool,
}

/// How the items of a batch are sent under one request id.
struct Plan {
    /// The number of entities; 1 for a batch for one shard that need not count them.
    entities: usize,
    /// The item that moves to the front.
    home: usize,
    /// Each item's entity after that move; empty if `entities` is 1.
    hashes: Vec<EntityHash>,
}

impl Batch {
    pub(crate) fn new(
        context: CallContext,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Batch {
        let operations = operations.into_iter().collect();
        Batch { context, operations, ranges: Vec::new(), one_shard: false }
    }

    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Batch {
        self.context.timeout = Some(timeout);
        self
    }

    /// Lifts the limit of 128 entities, for a bulk writer that has grouped its keys by
    /// [`Keyspace::shard_of`](crate::Keyspace::shard_of). The batch is then always one write.
    ///
    /// If the keys do not share a shard, as after a split, it fails with [`ErrorKind::CrossEntity`]
    /// and is never applied: group them again. The client has then fetched a map, but a split
    /// reaches the map with a delay, so pause if the groups stay the same.
    pub fn one_shard(mut self) -> Batch {
        self.one_shard = true;
        self
    }

    /// Sends the batch, and also returns one expiry per operation, in milliseconds since 1970: for
    /// an applied increment, that of its key after the batch.
    ///
    /// All are `None` for a batch over several entities or [for one shard](Batch::one_shard), from
    /// a node before 0.6.0, and if a retry comes after the write has left the keyspace's history.
    pub fn with_expiries(self) -> Pending<(BatchOutcome, Vec<Option<u64>>)> {
        Box::pin(async move {
            let response = self.send_until_decided().await?;
            let expiries = response.results.iter().map(|result| result.expires_at_ms);
            let expiries = expiries.map(|ms| (ms != 0).then_some(ms)).collect();
            Ok((BatchOutcome::from_wire(response), expiries))
        })
    }

    pub(super) async fn send(self) -> Result<BatchOutcome, Error> {
        self.send_until_decided().await.map(BatchOutcome::from_wire)
    }

    async fn send_until_decided(&self) -> Result<v1::WriteResponse, Error> {
        let driver = &self.context.driver;
        let timeout = self.context.timeout.unwrap_or(driver.operation_timeout());
        let (deadline, mut pause) = (Instant::now() + timeout.min(TIMEOUT_MAX), PAUSE_FIRST);
        loop {
            let began = Instant::now();
            let aborted = match self.send_once(deadline).await {
                Err(error) if error.is_abort() => error,
                // Retries take up a split's epoch without its arcs, which the caller needs now.
                Err(error) if self.one_shard && error.kind() == ErrorKind::CrossEntity => {
                    Box::pin(driver.refresh_map(deadline)).await;
                    return Err(error);
                }
                result => return result.and_then(|(response, _)| self.check_appends(response)),
            };
            // An attempt that the timeout cuts short has an unknown outcome, so leave it room.
            if Instant::now() + pause + began.elapsed() * 2 >= deadline {
                return Err(aborted);
            }
            sleep(pause.mul_f64(driver.watcher.random())).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Turns the refusal of an append into an error, since a caller who has set no condition would
    /// not look for it.
    fn check_appends(&self, response: v1::WriteResponse) -> Result<v1::WriteResponse, Error> {
        let results = self.operations.iter().zip(&response.results);
        let failed: Option<Vec<_>> = results
            .filter(|(_, result)| result.condition_failed)
            .map(|(operation, _)| Some((&operation.wire.key, operation.append_counter()?)))
            .collect();
        match failed.as_deref() {
            Some([(prefix, counter), ..]) => Err(Error::counter_behind(prefix, counter)),
            _ => Ok(response),
        }
    }

    /// Sends the batch under one request id. Also returns the version at which a condition failed,
    /// or 0 if the node does not tell.
    pub(crate) fn send_once(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(v1::WriteResponse, u64), Error>> {
        Box::pin(self.send_once_unboxed(deadline))
    }

    async fn send_once_unboxed(
        &self,
        deadline: Instant,
    ) -> Result<(v1::WriteResponse, u64), Error> {
        let mut items = Vec::with_capacity(self.operations.len() + self.ranges.len());
        for operation in &self.operations {
            let (keyspace, wire) = match operation.push_delay {
                Some(delay) => self.task(operation, delay, deadline).await?,
                None => {
                    let keyspace = operation.keyspace.as_ref().unwrap_or(&self.context.keyspace);
                    (keyspace.to_string(), operation.wire.clone())
                }
            };
            let kind = Some(ItemKind::Operation(wire));
            items.push(v1::CommitItem { keyspace, kind });
        }
        items.extend_from_slice(&self.ranges);
        limits::check_commit(&items)?;
        self.check_one_ring(&items, deadline).await?;
        self.check_queues(&items, deadline).await?;
        let Plan { entities, home, hashes } = self.plan(&items, deadline).await?;
        items[..=home].rotate_right(1);
        let keyspace: Arc<str> = Arc::from(items[0].keyspace.as_str());
        let key = first_key(&items[0]).clone();
        let operation = self.request(items, entities)?;
        let timeout = Some(deadline.saturating_duration_since(Instant::now()));
        let context = CallContext { keyspace, timeout, ..self.context.clone() };
        let answer = context.call(key, operation).await.map_err(Error::explain_abort)?;
        let (mut response, failed_at) = match answer {
            Answer::Write(response) => (response, 0),
            Answer::Commit(v1::CommitResponse {
                applied,
                version,
                results,
                served,
                failed_at,
                busy_items,
            }) => {
                self.context.driver.busy.learn(&hashes, &busy_items);
                let served = served.first().copied();
                (v1::WriteResponse { applied, version, results, served }, failed_at)
            }
            _ => return Err(Error::wrong_response(true)),
        };
        if let Some(moved) = response.results.get_mut(..=home) {
            moved.rotate_left(1);
        }
        Ok((response, failed_at))
    }

    /// Refuses items of several rings, whose keys would reach the nodes of the first one's.
    async fn check_one_ring(
        &self,
        items: &[v1::CommitItem],
        deadline: Instant,
    ) -> Result<(), Error> {
        let (driver, first) = (&self.context.driver, items[0].keyspace.as_str());
        let others = items.iter().map(|item| item.keyspace.as_str()).filter(|it| *it != first);
        for other in BTreeSet::from_iter(others) {
            let own = driver.any_route(first, deadline).await?;
            let route = driver.any_route(other, deadline).await?;
            if route.ring != own.ring {
                let message = format!(
                    "keyspace {:?} is in the ring {:?} and {:?} in {:?}, but a batch or writing \
                     transaction stays within one ring: write each ring on its own, or push a task \
                     through a handle of the same ring and let a worker apply it",
                    plain_name(first),
                    own.ring_name(),
                    plain_name(other),
                    route.ring_name()
                );
                return Err(Error::from_fault(Fault::new(Reason::CrossRing, message), 0, true));
            }
        }
        Ok(())
    }

    /// Refuses a push to a queue that does not exist.
    async fn check_queues(&self, items: &[v1::CommitItem], deadline: Instant) -> Result<(), Error> {
        for (push, item) in self.operations.iter().zip(items) {
            if push.push_delay.is_some() {
                let keyspace = Arc::from(item.keyspace.as_str());
                let consistency = Consistency::Linearizable;
                let queues = Keyspace {
                    context: CallContext { keyspace, consistency, ..self.context.clone() },
                };
                let owner = push.pushed_from.as_ref().unwrap_or(&self.context.keyspace);
                let name = String::from_utf8_lossy(&push.wire.key);
                existence::require(&queues, &name, owner, deadline).await?;
            }
        }
        Ok(())
    }

    /// Returns the cheapest request that applies the items.
    fn request(&self, items: Vec<v1::CommitItem>, entities: usize) -> Result<WireOperation, Error> {
        if self.one_shard {
            let request = v1::CommitRequest { items, one_shard: true, ..Default::default() };
            return Ok(WireOperation::Commit(request));
        }
        if entities > 1 || !self.ranges.is_empty() {
            limits::check_commit_entities(entities)?;
            return Ok(WireOperation::Commit(v1::CommitRequest { items, ..Default::default() }));
        }
        let keyspace = items[0].keyspace.clone();
        let operations = items.into_iter().filter_map(|item| match item.kind {
            Some(ItemKind::Operation(operation)) => Some(operation),
            _ => None,
        });
        let operations = operations.collect();
        Ok(WireOperation::Write(v1::WriteRequest { keyspace, operations, ..Default::default() }))
    }

    async fn plan(&self, items: &[v1::CommitItem], deadline: Instant) -> Result<Plan, Error> {
        // All producers share a queue, so it is likely to be busy. No other operation has the key
        // of a push, so its place changes nothing else.
        let push = self.operations.iter().position(|operation| operation.push_delay.is_some());
        let plain = Plan { entities: 1, home: push.unwrap_or(0), hashes: Vec::new() };
        let append = self.operations.iter().position(|it| it.append_counter().is_some());
        if (self.one_shard && append.is_none()) || items.len() == 1 {
            return Ok(plain);
        }
        let (mut distinct, mut entities) = (BTreeSet::new(), Vec::with_capacity(items.len()));
        let mut rules: BTreeMap<&str, (EntityRule, bool)> = BTreeMap::new();
        let driver = &self.context.driver;
        for item in items {
            let keyspace = item.keyspace.as_str();
            let (rule, is_queue) = match rules.get(keyspace).copied() {
                Some(known) => known,
                None => {
                    let rule = driver.entity_rule(keyspace, deadline).await?;
                    (rule, driver.watcher.routes.table().is_queues(keyspace))
                }
            };
            rules.insert(keyspace, (rule, is_queue));
            let entity = rule.entity(first_key(item));
            distinct.insert((keyspace, entity));
            entities.push(Entity::new(keyspace, is_queue, entity));
        }
        if distinct.len() == 1 {
            return Ok(plain);
        }
        let writes = |item: usize| {
            let kind = self.operations.get(item).and_then(|operation| operation.wire.kind.as_ref());
            !matches!(kind, None | Some(Kind::Check(_) | Kind::Get(_)))
        };
        let home = match append {
            // Moving the entity's first item keeps the order of the operations on its counter.
            Some(append) => entities.iter().position(|entity| *entity == entities[append]),
            None => driver.busy.home(&entities, writes),
        };
        let home = home.unwrap_or(plain.home);
        entities[..=home].rotate_right(1);
        let hashes = entities.iter().map(Entity::hashed).collect();
        Ok(Plan { entities: distinct.len(), home, hashes })
    }

    /// Turns a push into the put of a task, and returns that with its keyspace.
    async fn task(
        &self,
        push: &Operation,
        delay: Duration,
        deadline: Instant,
    ) -> Result<(String, v1::Operation), Error> {
        let body = match (&push.wire.kind, &push.wire.condition, &push.keyspace) {
            (Some(Kind::Put(put)), None, None) if put.ttl_ms == 0 && put.expires_at_ms == 0 => {
                put.value.clone()
            }
            _ => return Err(Error::invalid("a push takes no condition, ttl, expiry or keyspace")),
        };
        let name = String::from_utf8_lossy(&push.wire.key);
        queue_keys::check_name("queue", &name, NAME_MAX).map_err(Error::of_check)?;
        queue_keys::check_body(&body).map_err(Error::of_check)?;
        let driver = &self.context.driver;
        let owner = push.pushed_from.as_ref().unwrap_or(&self.context.keyspace);
        let keyspace = driver.feed_keyspace(QUEUES, owner, deadline).await?;
        // The map also brings the cluster time.
        driver.entity_rule(&keyspace, deadline).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                let flag = if keyspace == QUEUES { String::new() } else { format!(" -k {owner}") };
                let message = format!("{error}: run `coracle queue create {name}{flag}` first");
                Error::unsent(ErrorKind::NotFound, message)
            }
            _ => error,
        })?;
        let (now_ms, id) = driver.next_push(driver.checked_time_ms(deadline).await?);
        let delay_ms = u64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        let key = QueueKey::Due(queue::after(now_ms, delay_ms), id).encode(&name);
        Ok((keyspace, Operation::put(key, queue::new_record(body, now_ms)).wire))
    }
}

impl IntoFuture for Batch {
    type Output = Result<BatchOutcome, Error>;
    type IntoFuture = Pending<BatchOutcome>;

    fn into_future(self) -> Pending<BatchOutcome> {
        Box::pin(self.send())
    }
}

/// Returns a key of the item's entity.
fn first_key(item: &v1::CommitItem) -> &Bytes {
    match item.kind.as_ref().expect("a batch gives each item a kind") {
        ItemKind::Operation(operation) => &operation.key,
        ItemKind::RangeCheck(range) => &range.start,
    }
}
