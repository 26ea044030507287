//! Runs the ticket workload, in which clients number their writes in two ways. A transaction counts
//! the keys of two entities and inserts into one, which a phantom would break. The holder of a
//! named lock increments a counter, protected by nothing but its guard.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::lock::TTL_MIN;
use coracle_client::{Client, EntityRule, Error, KeyValue, Keyspace, Operation, Transaction};
use futures_util::TryStreamExt;

use super::{Actor, Workload, number_in, outcome_of};
use crate::checker::Violation;
use crate::checker::tickets::{self, Ticket, TicketOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// The series of the guarded counter. Those of the insertions follow it.
const GUARDED: u64 = 0;
/// Time after which insertions begin another series, which bounds their scans.
const SERIES_US: u64 = 4_000_000;
/// Longest pause of a holder that has lost its lock; enough for another to take it.
const OVERSLEEP_MS_MAX: u64 = 300;

/// The ticket workload.
pub struct Tickets;

impl Workload for Tickets {
    type Op = TicketOp;
    const NAME: &'static str = "ticket";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    fn keyspace() -> NewKeyspace {
        NewKeyspace { entity_rule: EntityRule::Delimiter(b'/'), ..NewKeyspace::new(Self::NAME) }
    }

    async fn work(mut actor: Actor, calls: Calls<TicketOp>) {
        let (keyspace, mut sequence) = (actor.client.keyspace(Self::NAME), 0);
        while actor.proceed().await {
            sequence += 1;
            let (began, id) = (calls.now_us(), actor.unique(sequence));
            let end = if actor.rng.one_in(2) {
                let (series, side) = (GUARDED + 1 + began / SERIES_US, actor.rng.below(2));
                let inserted = insert(&keyspace, series, side, id).await;
                inserted.map_or_else(|error| outcome_of(&error), |()| CallEnd::Ok)
            } else {
                let pause = Duration::from_millis(actor.rng.below(OVERSLEEP_MS_MAX));
                let oversleep = actor.rng.one_in(4).then_some(pause);
                increment(&keyspace, id, oversleep).await.unwrap_or(CallEnd::Fail)
            };
            calls.push(actor.number, began, end, TicketOp::Take(id));
        }
    }

    async fn read_final(client: Client, calls: Calls<TicketOp>) -> Result<(), String> {
        let (began, scan) = (calls.now_us(), client.keyspace(Self::NAME).scan(..).prefix("series"));
        let entries: Result<Vec<KeyValue>, Error> = scan.stream().try_collect().await;
        let mut tickets = Vec::new();
        for entry in entries.map_err(|error| error.to_string())? {
            let ticket = serde_json::from_slice::<Ticket>(&entry.value);
            tickets.push(ticket.map_err(|error| format!("{entry:?}: {error}"))?);
        }
        calls.push(0, began, CallEnd::Ok, TicketOp::Final(tickets));
        Ok(())
    }

    fn check(calls: &[Call<TicketOp>]) -> Vec<Violation> {
        tickets::check(calls)
    }
}

fn entity(series: u64, side: u64) -> String {
    format!("series{series}-{side}/")
}

fn store(ticket: Ticket, side: u64) -> Operation {
    let value = serde_json::to_string(&ticket).expect("a ticket is serializable");
    Operation::put(format!("{}{}", entity(ticket.series, side), ticket.id), value)
}

async fn insert(keyspace: &Keyspace, series: u64, side: u64, id: u64) -> Result<(), Error> {
    let body = move |tx: Transaction| async move {
        let mut number = 0;
        for scanned in 0..2 {
            number += tx.scan(..).prefix(entity(series, scanned)).await?.len() as u64;
        }
        tx.apply(store(Ticket { series, number, token: 0, id }, side))
    };
    keyspace.transact(body).await
}

/// Increments the counter under the lock. With `oversleep`, it loses the lock before it writes. An
/// error means that the write was not sent.
async fn increment(
    keyspace: &Keyspace,
    id: u64,
    oversleep: Option<Duration>,
) -> Result<CallEnd, Error> {
    let Some(lock) = keyspace.lock("lock", TTL_MIN).try_acquire().await? else {
        return Ok(CallEnd::Fail);
    };
    let number = keyspace.get("counter").await?.map_or(0, |entry| number_in(&entry.value));
    let ticket = Ticket { series: GUARDED, number, token: lock.token().0, id };
    let count = Operation::put("counter", (number + 1).to_string());
    let operations = [count, store(ticket, 0), lock.guard()];
    if let Some(pause) = oversleep {
        lock.release().await?;
        tokio::time::sleep(pause).await;
    }
    let end = match keyspace.batch(operations).await {
        Ok(outcome) if outcome.applied.is_some() => CallEnd::Ok,
        Ok(_) => CallEnd::Fail,
        Err(error) => outcome_of(&error),
    };
    // If this fails, the lock expires.
    let _ = lock.release().await;
    Ok(end)
}
