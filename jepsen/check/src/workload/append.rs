//! Runs the append workload: transactions read, scan and append to lists in two keyspaces, among
//! gets, scans, and conditional puts and batches.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, EntityRule, Error, KeyValue, Operation, Transaction};
use futures_util::TryStreamExt;
use parking_lot::Mutex;

use super::{Actor, Workload, number_in, outcome_of};
use crate::checker::Violation;
use crate::checker::cycles::{self, Step};
use crate::history::calls::{Call, CallEnd, Calls};
use crate::ring;

/// The keyspaces, which take turns by entity.
const KEYSPACES: [&str; 2] = ["append", "append-other"];
/// Lists of an entity.
const ENTITY_KEYS: u64 = 2;
/// Lists that are in use at a time; few, so that transactions meet.
const KEYS: u64 = 12;
/// Time after which other lists are used, which bounds their length and moves them to other shards.
const KEYS_US: u64 = 4_000_000;
/// Pause before an append is read back. Calls within one instant have no order.
const READ_BACK_PAUSE: Duration = Duration::from_millis(1);

/// The append workload.
pub struct Append;

/// A list that a transaction reads.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    /// The list's number.
    pub key: u64,
    /// The element that it then appends, if any.
    pub element: Option<u64>,
}

impl Access {
    /// Draws the accesses of a transaction. `sequence` counts the client's elements.
    pub fn draw(actor: &mut Actor, now_us: u64, sequence: &mut u64) -> Vec<Access> {
        let mut plan = Vec::new();
        for _ in 0..=actor.rng.below(4) {
            *sequence += 1;
            let key = now_us / KEYS_US * KEYS + actor.rng.below(KEYS);
            plan.push(Access {
                key,
                element: actor.rng.one_in(2).then(|| actor.unique(*sequence)),
            });
        }
        plan
    }

    /// Returns the keyspace and the key of the list. Its value has a comma after each element.
    pub fn place(self) -> (&'static str, String) {
        let keyspace = KEYSPACES[(self.key / ENTITY_KEYS % 2) as usize];
        (keyspace, format!("{}{}", self.entity(), self.key))
    }

    /// Returns the steps of this access, given the value that it has read.
    pub fn steps(self, value: &[u8]) -> Vec<Step> {
        let elements = value.split(|byte| *byte == b',').filter(|text| !text.is_empty());
        let read = Step::Read { key: self.key, list: elements.map(number_in).collect() };
        let append = self.element.map(|element| Step::Append { key: self.key, element });
        [read].into_iter().chain(append).collect()
    }

    fn entity(self) -> String {
        format!("e{}/", self.key / ENTITY_KEYS)
    }

    /// Returns the value to write, if any.
    fn appended(self, value: &[u8]) -> Option<Vec<u8>> {
        self.element.map(|element| [value, format!("{element},").as_bytes()].concat())
    }

    /// Returns a read of each list of the entity, given the result of its scan.
    fn scanned(self, entries: &[KeyValue]) -> Vec<Step> {
        let first = self.key - self.key % ENTITY_KEYS;
        let read = |key| {
            let access = Access { key, element: None };
            let entry = entries.iter().find(|entry| entry.key == access.place().1);
            access.steps(entry.map_or(&[][..], |entry| &entry.value[..]))
        };
        (first..first + ENTITY_KEYS).flat_map(read).collect()
    }
}

impl Workload for Append {
    type Op = Vec<Step>;
    const NAME: &'static str = "append";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn set_up(client: Client) -> Result<(), Error> {
        for name in KEYSPACES {
            let entity_rule = EntityRule::Delimiter(b'/');
            let keyspace = NewKeyspace { entity_rule, ..NewKeyspace::new(name) };
            ring::create_keyspace(&client, keyspace).await?;
        }
        Ok(())
    }

    async fn work(mut actor: Actor, calls: Calls<Vec<Step>>) {
        let mut sequence = 0;
        while actor.proceed().await {
            let began = calls.now_us();
            let plan = Access::draw(&mut actor, began, &mut sequence);
            let (kind, client) = (actor.rng.below(10), &actor.client);
            // An error means that nothing was observed, and no write was sent.
            let ended = match kind {
                0 | 1 => get(client, plan[0].key).await.map(|steps| (CallEnd::Ok, steps)),
                2 => scan(client, plan[0]).await.map(|steps| (CallEnd::Ok, steps)),
                3 => write_if_unchanged(client, &plan[..1]).await,
                4 => write_if_unchanged(client, &plan).await,
                _ => Ok(transact(client, &plan, kind == 5, kind == 6).await),
            };
            let Ok((end, steps)) = ended else { continue };
            let appended = steps.iter().rev().find_map(|step| match step {
                Step::Append { key, .. } => Some(*key),
                Step::Read { .. } => None,
            });
            calls.push(actor.number, began, end, steps);
            // A batch is acknowledged before its participants have written it. After the usual
            // pause they have.
            if let Some(key) = appended.filter(|_| end == CallEnd::Ok && actor.rng.one_in(2)) {
                tokio::time::sleep(READ_BACK_PAUSE).await;
                let began = calls.now_us();
                if let Ok(steps) = get(&actor.client, key).await {
                    calls.push(actor.number, began, CallEnd::Ok, steps);
                }
            }
        }
    }

    async fn read_final(client: Client, calls: Calls<Vec<Step>>) -> Result<(), String> {
        let steps = calls.all().into_iter().flat_map(|call| call.act);
        let keys: BTreeSet<u64> =
            steps.map(|(Step::Read { key, .. } | Step::Append { key, .. })| key).collect();
        for key in keys {
            let began = calls.now_us();
            let steps = get(&client, key).await.map_err(|error| error.to_string())?;
            calls.push(0, began, CallEnd::Ok, steps);
        }
        Ok(())
    }

    fn check(calls: &[Call<Vec<Step>>]) -> Vec<Violation> {
        cycles::check(calls)
    }
}

async fn get(client: &Client, key: u64) -> Result<Vec<Step>, Error> {
    let access = Access { key, element: None };
    let (keyspace, name) = access.place();
    let entry = client.keyspace(keyspace).get(name).await?;
    Ok(access.steps(&entry.map(|entry| entry.value).unwrap_or_default()))
}

async fn scan(client: &Client, access: Access) -> Result<Vec<Step>, Error> {
    let scan = client.keyspace(access.place().0).scan(..).prefix(access.entity());
    let entries: Vec<KeyValue> = scan.stream().try_collect().await?;
    Ok(access.scanned(&entries))
}

/// Reads the lists one by one, and then writes or checks them in one batch.
async fn write_if_unchanged(
    client: &Client,
    plan: &[Access],
) -> Result<(CallEnd, Vec<Step>), Error> {
    let (mut steps, mut operations, mut keys) = (Vec::new(), Vec::new(), BTreeSet::new());
    for access in plan {
        if !keys.insert(access.key) {
            continue;
        }
        let (keyspace, name) = access.place();
        let entry = client.keyspace(keyspace).get(name.clone()).await?;
        let value = entry.as_ref().map(|entry| entry.value.clone()).unwrap_or_default();
        steps.extend(access.steps(&value));
        let operation = match access.appended(&value) {
            Some(value) => Operation::put(name, value),
            None => Operation::check(name),
        };
        operations.push(match entry {
            Some(entry) => operation.if_version(entry.version).keyspace(keyspace),
            None => operation.if_absent().keyspace(keyspace),
        });
    }
    let end = match client.keyspace(plan[0].place().0).batch(operations).await {
        Ok(outcome) if outcome.applied.is_some() => CallEnd::Ok,
        Ok(_) => CallEnd::Fail,
        Err(error) => outcome_of(&error),
    };
    Ok((end, steps))
}

/// Runs the plan as a closure, and returns the steps of its last run. One that `gives_up` only
/// reads, and then fails with an error of its own, which vouches for those reads.
async fn transact(
    client: &Client,
    plan: &[Access],
    scans: bool,
    gives_up: bool,
) -> (CallEnd, Vec<Step>) {
    let last = Mutex::new(Vec::new());
    let steps = &last;
    let body = move |tx: Transaction| async move {
        steps.lock().clear();
        if scans {
            let (keyspace, entity) = (tx.keyspace(plan[0].place().0), plan[0].entity());
            let entries = keyspace.scan(..).prefix(entity).await?;
            steps.lock().extend(plan[0].scanned(&entries));
        }
        for access in plan {
            let access = Access { element: access.element.filter(|_| !gives_up), ..*access };
            let (keyspace, name) = access.place();
            let keyspace = tx.keyspace(keyspace);
            let value = keyspace.get(name.clone()).await?.map(|it| it.value).unwrap_or_default();
            steps.lock().extend(access.steps(&value));
            if let Some(value) = access.appended(&value) {
                keyspace.put(name, value)?;
            }
        }
        if gives_up { Err(None::<Error>) } else { Ok(()) }
    };
    let end = match client.keyspace(KEYSPACES[0]).transact(body).await {
        Ok(()) | Err(None) => CallEnd::Ok,
        Err(Some(error)) => outcome_of(&error),
    };
    (end, last.into_inner())
}
