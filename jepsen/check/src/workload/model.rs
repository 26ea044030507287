//! Runs the model workload: clients use every kind of write, get and scan on a few shared keys, and
//! record the whole results. `draw` chooses the calls, and `wire` translates them for the client.

mod draw;
mod wire;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, Consistency, EntityRule, Error, ErrorKind, Keyspace, Version};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::{Actor, Workload, outcome_of};
use crate::checker::{Violation, model};
use crate::history::calls::{Call, CallEnd, Calls};
use crate::history::model::{Bounds, ModelOp, Query, ReadAt, Reply, Step, entity_of};
use draw::{Draw, ENTITIES, Memory};

/// Maximum number of calls in flight per client, so that one stuck shard leaves room for others.
const IN_FLIGHT_MAX: usize = 8;
/// Timeout of a write. It outlasts most faults, so that a retry gets the stored result: an unknown
/// outcome ends the checks of its entities. It is below the history, so that result has its values.
const WRITE_TIMEOUT: Duration = Duration::from_secs(25);
/// Pauses of a scan's reader. During the longest, a node drops what it has read ahead, and shards
/// may get another leader, split or merge.
const SCAN_PAUSES_MS: [u64; 4] = [0, 100, 500, 1_500];
/// A scan pauses, and resumes after an error, only for this long.
const SCAN_TIME_US: u64 = 3_000_000;
/// Pages after which a scan is given up; far more than all keys need.
const PAGES_MAX: usize = 200;
/// The limit of a list, which no entity reaches.
const ENTITY_KEYS_MAX: usize = 1_000;
/// Drawn scans that must succeed at the end, because one that fails during faults proves nothing.
const FINAL_SCANS: usize = 6;

/// The model workload.
pub struct Model;

impl Workload for Model {
    type Op = ModelOp;
    const NAME: &'static str = "model";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(120);

    fn keyspace() -> NewKeyspace {
        NewKeyspace { entity_rule: EntityRule::Delimiter(b'/'), ..NewKeyspace::new(Self::NAME) }
    }

    async fn work(mut actor: Actor, calls: Calls<ModelOp>) {
        let caller = Caller::new(&actor.client, actor.number, calls);
        let (mut in_flight, mut sequence) = (FuturesUnordered::new(), 0);
        while actor.proceed_polling(&mut in_flight, IN_FLIGHT_MAX).await {
            in_flight.push(caller.perform(sequence, SeededRng::new(actor.rng.next_u64())));
            sequence += 1;
        }
        while in_flight.next().await.is_some() {}
    }

    async fn read_final(client: Client, calls: Calls<ModelOp>) -> Result<(), String> {
        let mut rng = SeededRng::new(calls.all().iter().filter(|it| it.client > 0).count() as u64);
        let caller = Caller::new(&client, 0, calls);
        caller.scan(Query::default(), &mut rng).await?;
        for _ in 0..FINAL_SCANS {
            let query = caller.draw(&mut rng, |draw| draw.query());
            caller.scan(query, &mut rng).await?;
        }
        Ok(())
    }

    fn check(calls: &[Call<ModelOp>]) -> Vec<Violation> {
        model::check(calls)
    }
}

/// The state that the calls of one client share.
struct Caller {
    keyspace: Keyspace,
    number: u32,
    calls: Calls<ModelOp>,
    memory: Mutex<Memory>,
}

impl Caller {
    fn new(client: &Client, number: u32, calls: Calls<ModelOp>) -> Caller {
        let memory = Mutex::new(Memory::new(number));
        Caller { keyspace: client.keyspace(Model::NAME), number, calls, memory }
    }

    fn draw<T>(&self, rng: &mut SeededRng, draw: impl FnOnce(&mut Draw<'_>) -> T) -> T {
        draw(&mut Draw { rng, memory: &mut self.memory.lock() })
    }

    fn record(&self, began_us: u64, end: CallEnd, act: ModelOp) {
        self.memory.lock().learn(&act);
        self.calls.push(self.number, began_us, end, act);
    }

    /// Draws and performs one call. The first client begins by filling each entity.
    async fn perform(&self, sequence: usize, mut rng: SeededRng) {
        let rng = &mut rng;
        if let Some(entity) = ENTITIES.get(sequence).filter(|_| self.number == 1) {
            return self.write(self.draw(rng, |draw| draw.fill(entity))).await;
        }
        match rng.below(20) {
            0..=10 => self.write(self.draw(rng, |draw| draw.batch())).await,
            11 => self.delete_range(self.draw(rng, |draw| draw.bounds_to_delete())).await,
            // A failed read observes nothing, so it is not recorded.
            12..=14 if rng.one_in(3) => drop(self.list_entity(rng).await),
            12..=14 => drop(self.get(rng).await),
            _ => match self.draw(rng, |draw| draw.query()) {
                query if query.at.is_some() && rng.one_in(4) => drop(self.list(query, rng).await),
                query => drop(self.scan(query, rng).await),
            },
        }
    }

    async fn write(&self, steps: Vec<Step>) {
        let began = self.calls.now_us();
        let (end, reply) = match wire::write(&self.keyspace, &steps, WRITE_TIMEOUT).await {
            Ok((reply, mark)) => {
                let entity = entity_of(&steps[0].key);
                if let (Reply::Applied(version, _), Some(mark)) = (&reply, mark) {
                    self.memory.lock().marks.insert(entity.to_owned(), (*version, mark));
                }
                (CallEnd::Ok, Some(reply))
            }
            Err(error) if is_invalid(&error, "increment") => (CallEnd::Ok, Some(Reply::Invalid)),
            Err(error) => {
                if error.kind() == ErrorKind::VersionGone {
                    self.record(began, CallEnd::Fail, ModelOp::Error(error.to_string()));
                }
                (outcome_of(&error), None)
            }
        };
        self.record(began, end, ModelOp::Batch { steps, reply });
    }

    async fn delete_range(&self, bounds: Bounds) {
        let began = self.calls.now_us();
        let delete = wire::delete_range(&self.keyspace, &bounds).atomic().timeout(WRITE_TIMEOUT);
        let (end, version, deleted) = match delete.await {
            // The client does not send an empty range.
            Ok(range) if range.served.is_none() => return,
            Ok(range) => (CallEnd::Ok, range.version.0, range.deleted),
            Err(error) => (outcome_of(&error), 0, 0),
        };
        self.record(began, end, ModelOp::DeleteRange { bounds, version, deleted });
    }

    async fn get(&self, rng: &mut SeededRng) -> Result<(), Error> {
        let (began, version) = (self.calls.now_us(), self.draw(rng, |draw| draw.old_version()));
        let version = version.filter(|_| rng.one_in(4));
        let keys = self.draw(rng, |draw| draw.keys_to_get(version.is_some()));
        let mark = self.memory.lock().marks.get(entity_of(&keys[0])).cloned();
        let keyspace = match rng.one_in(2) {
            true => self.keyspace.from_any_replica(),
            false => self.keyspace.clone(),
        };
        let one = keyspace.get(wire::key(&keys[0]));
        let all = keyspace.multi_get(keys.iter().map(|key| wire::key(key)));
        let (at, entries) = match (version, mark, rng.below(8)) {
            (Some(version), ..) => (ReadAt::Version(version), all.at(Version(version)).await?),
            (_, Some((since, mark)), 0 | 1) => {
                (ReadAt::Since(since), vec![one.after_write(&mark).await?])
            }
            (_, Some((since, _)), 2) => {
                (ReadAt::Since(since), vec![one.consistency(Consistency::Session).await?])
            }
            (.., 3) => (ReadAt::Since(0), vec![one.consistency(Consistency::Any).await?]),
            (.., 4 | 5) => (ReadAt::Newest, vec![one.await?]),
            _ => (ReadAt::Newest, all.await?),
        };
        let found = keys.into_iter().zip(entries.into_iter().map(|it| it.map(wire::entry)));
        self.record(began, CallEnd::Ok, ModelOp::Get { at, found: found.collect() });
        Ok(())
    }

    /// Lists an entity with a get's options. A list has no version, so it is recorded as a get.
    async fn list_entity(&self, rng: &mut SeededRng) -> Result<(), Error> {
        let (began, keys) = (self.calls.now_us(), self.draw(rng, |draw| draw.keys_to_get(false)));
        let entity = entity_of(&keys[0]);
        let mark = self.memory.lock().marks.get(entity).cloned();
        let scan = self.keyspace.scan(..).prefix(wire::key(entity));
        let (at, scan) = match (mark, rng.below(6)) {
            (Some((since, mark)), 0) => (ReadAt::Since(since), scan.after_write(&mark)),
            (Some((since, _)), 1) => (ReadAt::Since(since), scan.consistency(Consistency::Session)),
            (_, 2) => (ReadAt::Since(0), scan.consistency(Consistency::Any)),
            (_, 3 | 4) => (ReadAt::Newest, scan.from_any_replica()),
            _ => (ReadAt::Newest, scan),
        };
        let listed = scan.list(ENTITY_KEYS_MAX, None).await?.entries;
        let listed: BTreeMap<_, _> = listed.into_iter().map(wire::key_value).collect();
        let found = keys.into_iter().map(|key| (key.clone(), listed.get(&key).cloned())).collect();
        self.record(began, CallEnd::Ok, ModelOp::Get { at, found });
        Ok(())
    }

    /// Reads a range page by page. After any page, even the last, it may pause, and may drop the
    /// stream and resume from the token.
    async fn scan(&self, query: Query, rng: &mut SeededRng) -> Result<(), String> {
        let (began, mut token) = (self.calls.now_us(), Bytes::new());
        let open = |token: &Bytes| wire::scan(&self.keyspace, &query).resume(token.clone()).pages();
        let (mut pages, mut versions, mut entries) = (open(&token), Vec::new(), Vec::new());
        let (mut is_complete, mut result) = (false, Ok(()));
        for _ in 0..PAGES_MAX {
            let page = pages.try_next().await;
            let has_time = self.calls.now_us() - began < SCAN_TIME_US;
            let resumes = match page {
                Ok(None) => {
                    is_complete = true;
                    break;
                }
                Ok(Some(page)) => {
                    versions.push(page.version.0);
                    entries.extend(page.entries.into_iter().map(wire::key_value));
                    token = page.resume_token;
                    rng.one_in(if page.is_last { 8 } else { 3 })
                }
                Err(error) => {
                    let text = error.to_string();
                    if text.contains("unordered keys") || is_invalid(&error, "token") {
                        self.record(began, CallEnd::Fail, ModelOp::Error(text.clone()));
                    }
                    result = Err(text);
                    if !has_time || !error.is_retryable() {
                        break;
                    }
                    true
                }
            };
            if resumes {
                pages = open(&token);
            }
            if has_time && self.number > 0 && (resumes || rng.one_in(8)) {
                let pause_ms = SCAN_PAUSES_MS[rng.below(SCAN_PAUSES_MS.len() as u64) as usize];
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
        }
        if !versions.is_empty() {
            self.record(
                began,
                CallEnd::Ok,
                ModelOp::Scan { query, versions, entries, is_complete },
            );
        }
        if is_complete { Ok(()) } else { result.and(Err("a scan does not end".to_owned())) }
    }

    /// Lists the first few pages of a range at a version, by cursors.
    async fn list(&self, query: Query, rng: &mut SeededRng) -> Result<(), Error> {
        let (began, query) = (self.calls.now_us(), Query { limit: None, ..query });
        let (keys, mut cursor, mut entries) = (1 + rng.below(6) as usize, None, Vec::new());
        for _ in 0..3 {
            let page = wire::scan(&self.keyspace, &query).list(keys, cursor.as_deref()).await?;
            entries.extend(page.entries.into_iter().map(wire::key_value));
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
        let (versions, is_complete) = (query.at.into_iter().collect(), cursor.is_none());
        self.record(began, CallEnd::Ok, ModelOp::Scan { query, versions, entries, is_complete });
        Ok(())
    }
}

/// Returns whether a node has refused a request as invalid, with this word in its reason.
fn is_invalid(error: &Error, word: &str) -> bool {
    error.kind() == ErrorKind::InvalidArgument && error.to_string().contains(word)
}
