//! Runs the set workload: one key per element, written once, and scans of all keys.

use std::time::Duration;

use coracle_client::{Client, Error, Keyspace};
use futures_util::TryStreamExt;

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::sets::{self, SetOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// One in this many operations of the first client is a scan; the other clients only add.
const READS_ONE_IN: u64 = 100;

/// The set workload.
pub struct Set;

impl Workload for Set {
    type Op = SetOp;
    const NAME: &'static str = "set";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn work(mut actor: Actor, calls: Calls<SetOp>) {
        let (keyspace, mut sequence) = (actor.client.keyspace(Self::NAME), 0);
        while actor.proceed().await {
            let began = calls.now_us();
            if actor.number == 1 && actor.rng.one_in(READS_ONE_IN) {
                // A failed read observes nothing, so it is not recorded.
                let _ = read(&keyspace, &calls, actor.number).await;
                continue;
            }
            sequence += 1;
            let element = actor.unique(sequence);
            let added = keyspace.put(format!("{element:016}"), "").await;
            let end = added.map_or_else(|error| outcome_of(&error), |_| CallEnd::Ok);
            calls.push(actor.number, began, end, SetOp::Add(element));
        }
    }

    async fn read_final(client: Client, calls: Calls<SetOp>) -> Result<(), String> {
        read(&client.keyspace(Self::NAME), &calls, 0).await.map_err(|error| error.to_string())
    }

    fn check(calls: &[Call<SetOp>]) -> Vec<Violation> {
        sets::check(calls)
    }
}

async fn read(keyspace: &Keyspace, calls: &Calls<SetOp>, client: u32) -> Result<(), Error> {
    let (began, mut elements) = (calls.now_us(), Vec::new());
    let mut pages = keyspace.scan(..).pages();
    while let Some(page) = pages.try_next().await? {
        let number = |key: &[u8]| std::str::from_utf8(key).ok()?.parse().ok();
        // Unparsable data maps to a number that no client writes, so the checker reports it.
        elements.extend(page.entries.iter().map(|entry| number(&entry.key).unwrap_or(u64::MAX)));
    }
    calls.push(client, began, CallEnd::Ok, SetOp::Read(elements));
    Ok(())
}
