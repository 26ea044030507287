//! Runs the index workload: clients write documents in every way, append messages to two channels,
//! and query indexes. Each answer is recorded with a scan at its version. `draw` chooses the calls.
//!
//! One index lasts from the start. Two clients each create another over the existing keys, wait
//! until it is filled, drop it and begin again, so that most splits and merges meet a fill. A third
//! client follows the channels.

mod draw;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::scan::Scan;
use coracle_client::{
    Client, EntityRule, Error, ErrorKind, FieldValue, KeyValue, Keyspace, Transaction, Version,
};
use coracle_proto::reason::Reason;
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::sleep;

use super::{Actor, Workload, outcome_of, until_stopped};
use crate::checker::Violation;
use crate::checker::indexes::{
    self, Bound, CHANNELS, COUNTER, DEFINITIONS, Definition, FINAL_QUERIES_MIN, IndexOp, MESSAGES,
    Query, Read, Row, Write, message_key,
};
use crate::checker::model::COUNTER_BITS;
use crate::history::calls::{Call, CallEnd, Calls};
use crate::ring;
use crate::situation::Situation;
use draw::{DOCUMENTS, Draw, ENTITIES, Plan};

/// The index that is never dropped.
const LASTING: &str = DEFINITIONS[0].name;
/// The history: short, so that compactions drop old entries during a run.
const HISTORY: Duration = Duration::from_secs(6);
/// Calls in flight per client, so that one stuck shard leaves room for others.
const IN_FLIGHT_MAX: usize = 4;
/// Batches that a client sends at once, so that they share rounds.
const BURST: usize = 3;
/// Pause between two looks at the indexes or the channels.
const POLL: Duration = Duration::from_millis(200);
/// Longest life of a filled index, and the greatest age of a query's version.
const AGE_MS_MAX: u64 = 2_000;
/// The smallest page that nodes build.
const PAGE_BYTES: u32 = 16 << 10;
/// Keys per step of a delete-range over several entities.
const STEP_KEYS: u32 = 3;

/// The index workload.
pub struct Indexes;

impl Workload for Indexes {
    type Op = IndexOp;
    const NAME: &'static str = "index";
    const CLIENTS: u32 = 4;
    const PAUSE: Duration = Duration::from_millis(120);

    fn keyspace() -> NewKeyspace {
        let (entity_rule, history) = (EntityRule::Delimiter(b'/'), Some(HISTORY));
        NewKeyspace { entity_rule, history, ..NewKeyspace::new(Self::NAME) }
    }

    async fn set_up(client: Client) -> Result<(), Error> {
        ring::create_keyspace(&client, Self::keyspace()).await?;
        begin_index(&client, LASTING).await
    }

    async fn work(mut actor: Actor, calls: Calls<IndexOp>) {
        let caller = &Caller::new(&actor.client, actor.number, calls);
        let (stop, mut draw) = (actor.stop.clone(), caller.draw(actor.rng.next_u64()));
        let beside = async move {
            let own = ENTITIES.iter().skip(caller.number as usize - 1);
            let fills = own.step_by(Self::CLIENTS as usize).map(|entity| draw.fill(entity));
            let fills: Vec<Plan> = fills.collect();
            for plan in fills {
                // The history has the errors.
                let _ = caller.batch(plan).await;
            }
            loop {
                match caller.number {
                    1 | 2 => caller.create_and_drop(&mut draw).await,
                    3 => caller.follow().await,
                    _ => drop(caller.list_indexes().await),
                }
                sleep(POLL).await;
            }
        };
        let calls = async {
            let mut in_flight = FuturesUnordered::new();
            while actor.proceed_polling(&mut in_flight, IN_FLIGHT_MAX).await {
                in_flight.push(caller.perform(caller.draw(actor.rng.next_u64())));
            }
            while in_flight.next().await.is_some() {}
        };
        tokio::join!(biased; calls, until_stopped(stop, beside));
    }

    async fn read_final(client: Client, calls: Calls<IndexOp>) -> Result<(), String> {
        let (seed, text) = (calls.now_us(), |error: Error| error.to_string());
        let caller = Caller::new(&client, 0, calls);
        let mut draw = caller.draw(seed);
        // The faults may have let no write through, and an empty answer proves nothing.
        for entity in &ENTITIES[..FINAL_QUERIES_MIN] {
            caller.batch(draw.fill(entity)).await.map_err(text)?;
            caller.batch(draw.appends(true)).await.map_err(text)?;
        }
        let names = caller.list_indexes().await.map_err(text)?;
        let listed = caller.listed.lock().clone();
        if names != listed {
            return Err(format!("of the indexes {listed:?}, only {names:?} are filled"));
        }
        for index in names.into_iter().chain([LASTING; FINAL_QUERIES_MIN].map(str::to_owned)) {
            let (drawn, whole) = (draw.query(index.clone()), Query { index, ..Query::default() });
            for query in [drawn, Query { left_out: true, ..whole.clone() }, whole] {
                caller.read(query, &mut draw.rng).await.map_err(text)?;
            }
        }
        Ok(())
    }

    fn check(calls: &[Call<IndexOp>]) -> Vec<Violation> {
        indexes::check(calls)
    }

    fn situations(calls: &[Call<IndexOp>]) -> Vec<Situation> {
        indexes::situations(calls)
    }
}

/// The state that the calls of one client share. A failed read observes nothing, and is left out.
struct Caller {
    client: Client,
    keyspace: Keyspace,
    number: u32,
    calls: Calls<IndexOp>,
    /// The indexes that were listed last, filled or not.
    listed: Mutex<Vec<String>>,
    /// The version of a recent write; 0 before the first.
    written: AtomicU64,
    /// The last number that it has followed in each channel.
    followed: [AtomicU64; CHANNELS.len()],
}

impl Caller {
    fn new(client: &Client, number: u32, calls: Calls<IndexOp>) -> Caller {
        let (client, keyspace) = (client.clone(), client.keyspace(Indexes::NAME));
        let (listed, written, followed) = Default::default();
        Caller { client, keyspace, number, calls, listed, written, followed }
    }

    fn draw(&self, seed: u64) -> Draw {
        Draw { rng: SeededRng::new(seed), now_ms: self.keyspace.server_time_ms() }
    }

    fn record(&self, began_us: u64, end: CallEnd, act: IndexOp) {
        self.calls.push(self.number, began_us, end, act);
    }

    /// Draws and performs one call. The history has the errors.
    async fn perform(&self, mut draw: Draw) {
        let _ = match draw.rng.below(24) {
            0..=4 => self.put(&mut draw).await,
            5..=10 => self.batch(draw.changes()).await,
            11 => self.delete_range(&mut draw).await,
            12 | 13 => self.append(&mut draw).await,
            14 => self.batch(draw.appends(false)).await,
            15 => self.transact(draw.appends(false)).await,
            16 | 17 => {
                let burst = [(); BURST].map(|()| self.batch(draw.appends(true)));
                join_all(burst).await.into_iter().collect()
            }
            _ => {
                let query = self.draw_query(&mut draw);
                self.read(query, &mut draw.rng).await
            }
        };
    }

    fn draw_query(&self, draw: &mut Draw) -> Query {
        let listed = self.listed.lock();
        let index = listed.get(draw.rng.below(listed.len() as u64 + 1) as usize);
        let query = draw.query(index.map_or(LASTING, String::as_str).to_owned());
        // At a write, just before it, or perhaps before the end of the fill.
        let ages = draw.pick(&[2, AGE_MS_MAX << COUNTER_BITS]);
        let at = self.written.load(Relaxed).checked_sub(draw.rng.below(ages));
        Query { at: at.filter(|at| *at > 0 && draw.rng.one_in(3)), ..query }
    }

    /// Awaits a write, which yields its version and its numbers if it is applied, and records it.
    async fn write(
        &self,
        mut write: Write,
        sent: impl Future<Output = Result<Option<(Version, Vec<u64>)>, Error>>,
    ) -> Result<(), Error> {
        let began = self.calls.now_us();
        let answer = sent.await;
        let end = match &answer {
            Ok(Some((version, numbers))) => {
                write.version = version.0;
                self.written.fetch_max(version.0, Relaxed);
                write.messages.iter_mut().zip(numbers).for_each(|(it, number)| it.number = *number);
                CallEnd::Ok
            }
            Ok(None) => CallEnd::Fail,
            Err(error) => {
                // An append that meets its own key fails like a condition.
                if matches!(error.kind(), ErrorKind::ConditionFailed | ErrorKind::CrossEntity) {
                    self.record(began, CallEnd::Fail, IndexOp::Error(error.to_string()));
                }
                outcome_of(error)
            }
        };
        self.record(began, end, IndexOp::Write(write));
        answer.map(drop)
    }

    async fn put(&self, draw: &mut Draw) -> Result<(), Error> {
        let entity = draw.pick(&ENTITIES);
        let (key, ttl) = (draw.key(entity), draw.ttl().filter(|_| draw.rng.one_in(3)));
        let put = self.keyspace.put(key.clone(), draw.value());
        let put = ttl.into_iter().fold(put, |put, ttl| put.ttl(ttl));
        let sent = async { Ok(Some((put.await?.version, Vec::new()))) };
        self.write(Write { keys: vec![key], ..Write::default() }, sent).await
    }

    async fn append(&self, draw: &mut Draw) -> Result<(), Error> {
        let channel = draw.pick(&CHANNELS);
        let (prefix, message) = (format!("{channel}{MESSAGES}"), draw.message(channel));
        let counter = format!("{channel}{COUNTER}");
        let append = self.keyspace.append(prefix, message.value.clone(), counter.clone());
        let sent = async { append.await.map(|it| Some((it.written.version, vec![it.number]))) };
        self.write(Write { keys: vec![counter], messages: vec![message], version: 0 }, sent).await
    }

    async fn batch(&self, Plan { operations, write }: Plan) -> Result<(), Error> {
        let first_append = operations.len() - write.messages.len();
        let sent = async {
            let outcome = self.keyspace.batch(operations).await?;
            let numbers = outcome.results.iter().skip(first_append).map(|it| it.counter as u64);
            Ok(outcome.applied.map(|version| (version, numbers.collect())))
        };
        self.write(write, sent).await
    }

    /// Runs a plan as a transaction that first reads its document.
    async fn transact(&self, Plan { operations, write }: Plan) -> Result<(), Error> {
        let (others, appends) = operations.split_at(operations.len() - write.messages.len());
        let key = &write.keys[0].clone();
        let body = move |tx: Transaction| async move {
            tx.get(key.clone()).await?;
            others.iter().try_for_each(|operation| tx.apply(operation.clone()))?;
            appends.iter().map(|it| tx.apply_append(it.clone())).collect::<Result<Vec<_>, Error>>()
        };
        let sent = async {
            let numbers = self.keyspace.transact(body).await?;
            Ok(Some((Version(0), numbers.iter().map(|it| it.get().unwrap_or(0)).collect())))
        };
        self.write(write, sent).await
    }

    /// Deletes an entity's documents at once, or those of two entities in steps.
    async fn delete_range(&self, draw: &mut Draw) -> Result<(), Error> {
        if draw.rng.one_in(3) {
            let [start, end] = draw.pick(&[["e1/", "e3/"], ["e4/", "e6/"], ["e7/", "e9/"]]);
            return self.keyspace.delete_range(start..end).step_keys(STEP_KEYS).await.map(drop);
        }
        let prefix = format!("{}{DOCUMENTS}", draw.pick(&ENTITIES));
        let delete = self.keyspace.delete_range(..).prefix(prefix.clone()).atomic();
        let sent = async { Ok(Some((delete.await?.version, Vec::new()))) };
        self.write(Write { keys: vec![prefix], ..Write::default() }, sent).await
    }

    /// Sends a query, and then scans the keyspace at its version.
    async fn read(&self, query: Query, rng: &mut SeededRng) -> Result<(), Error> {
        let began = self.calls.now_us();
        let answer = match (query.at, query.limit) {
            (Some(at), Some(limit @ 2..)) => self.list(&query, limit).await.map(|it| (at, it)),
            _ => self.page_through(&query, rng).await,
        };
        let refusals = [Reason::IndexNotFilled, Reason::IndexNotFound].map(|it| Some(it.as_str()));
        let (version, found) = answer.inspect_err(|error| {
            if refusals.contains(&error.reason()) {
                self.record(began, CallEnd::Fail, IndexOp::Refused(query.clone()));
            }
        })?;
        let scan = self.keyspace.scan(..).at(Version(version));
        let scanned = scan.stream().map_ok(row).try_collect().await?;
        self.record(began, CallEnd::Ok, IndexOp::Read(Read { query, version, found, scanned }));
        Ok(())
    }

    /// Reads a query page by page. After any page it may pause, and resume from the token.
    async fn page_through(
        &self,
        query: &Query,
        rng: &mut SeededRng,
    ) -> Result<(u64, Vec<Row>), Error> {
        let open = |token: Bytes| scan_of(&self.keyspace, query).resume(token).pages();
        let (mut pages, mut version, mut rows) = (open(Bytes::new()), query.at, Vec::new());
        while let Some(page) = pages.try_next().await? {
            version = version.or(Some(page.version.0));
            rows.extend(page.entries.into_iter().map(row));
            if !page.is_last && rng.one_in(2) {
                pages = open(page.resume_token);
                sleep(POLL * rng.below(4) as u32).await;
            }
        }
        Ok((version.unwrap_or(0), rows))
    }

    /// Lists the first keys of a query in two parts, by a cursor.
    async fn list(&self, query: &Query, limit: usize) -> Result<Vec<Row>, Error> {
        let mut listing = scan_of(&self.keyspace, query).list(limit / 2, None).await?;
        if let Some(cursor) = &listing.cursor {
            let rest = scan_of(&self.keyspace, query).list(limit - limit / 2, Some(cursor)).await?;
            listing.entries.extend(rest.entries);
        }
        Ok(listing.entries.into_iter().map(row).collect())
    }

    /// Lists the indexes, and returns the filled ones.
    async fn list_indexes(&self) -> Result<Vec<String>, Error> {
        let indexes = self.keyspace.indexes().await?;
        *self.listed.lock() = indexes.iter().map(|it| it.name.clone()).collect();
        Ok(indexes.into_iter().filter(|it| it.filled).map(|it| it.name).collect())
    }

    /// Takes an index through its life. It has a new name, because a call that has timed out may
    /// still drop the old one.
    async fn create_and_drop(&self, draw: &mut Draw) {
        let began = self.calls.now_us();
        let index = format!("{}-{}-{began}", draw.pick(&DEFINITIONS).name, self.number);
        while begin_index(&self.client, &index).await.is_err() {
            sleep(POLL).await;
        }
        let whole = Query { index: index.clone(), ..Query::default() };
        while !self.list_indexes().await.is_ok_and(|filled| filled.contains(&index)) {
            let _ = self.read(whole.clone(), &mut draw.rng).await;
            sleep(POLL).await;
        }
        self.record(began, CallEnd::Ok, IndexOp::Filled(index.clone()));
        // Calls within one instant have no order.
        sleep(Duration::from_millis(1)).await;
        let _ = self.read(whole, &mut draw.rng).await;
        sleep(Duration::from_millis(draw.rng.below(AGE_MS_MAX))).await;
        self.record(self.calls.now_us(), CallEnd::Ok, IndexOp::Drop(index.clone()));
        while self.keyspace.drop_index(&index).await.is_err() {
            sleep(POLL).await;
        }
    }

    /// Reads what follows the last number of each channel.
    async fn follow(&self) {
        for (channel, last) in CHANNELS.into_iter().zip(&self.followed) {
            let (began, after) = (self.calls.now_us(), last.load(Relaxed));
            let scan = self.keyspace.scan(message_key(channel, after + 1)..).keys_only();
            let keys =
                scan.prefix(format!("{channel}{MESSAGES}")).stream().map_ok(|it| row(it).key);
            let Ok(keys) = keys.try_collect::<Vec<String>>().await else { continue };
            last.store(after + keys.len() as u64, Relaxed);
            self.record(began, CallEnd::Ok, IndexOp::Follow(channel.to_owned(), after, keys));
        }
    }
}

async fn begin_index(client: &Client, name: &str) -> Result<(), Error> {
    let Definition { fields, matching, .. } = Definition::of(name);
    let fields: Vec<String> = fields.iter().map(|field| (*field).to_owned()).collect();
    client.admin().begin_index(Indexes::NAME, name, &fields, matching).await
}

fn scan_of(keyspace: &Keyspace, query: &Query) -> Scan {
    let index = keyspace.index(query.index.clone());
    let equal: Vec<FieldValue> = query.equal.iter().map(|json| field_value(json)).collect();
    let mut scan = if query.left_out { index.left_out() } else { index.scan(equal) };
    if let Some(Bound { value, is_exclusive }) = &query.lower {
        scan =
            if *is_exclusive { scan.gt(field_value(value)) } else { scan.gte(field_value(value)) };
    }
    if let Some(Bound { value, is_exclusive }) = &query.upper {
        scan =
            if *is_exclusive { scan.lt(field_value(value)) } else { scan.lte(field_value(value)) };
    }
    let scan = query.limit.map(|limit| limit as u64).into_iter().fold(scan, Scan::limit);
    let scan = query.at.map(Version).into_iter().fold(scan, Scan::at).page_bytes(PAGE_BYTES);
    let scan = if query.reverse { scan.reverse() } else { scan };
    if query.keys_only { scan.keys_only() } else { scan }
}

fn field_value(json: &str) -> FieldValue {
    match serde_json::from_str(json) {
        Ok(Value::String(text)) => text.into(),
        Ok(Value::Bool(value)) => value.into(),
        _ => FieldValue::Number(json.to_owned()),
    }
}

fn row(KeyValue { key, value, version, expires_at_ms }: KeyValue) -> Row {
    let [key, value] = [key, value].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Row { key, value, version: version.0, expires_at_ms }
}
