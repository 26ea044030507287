//! Runs the set workload: one key per element, written once, and scans of all keys.

use std::time::Duration;

use coracle_client::{Client, Error, Keyspace};
use futures_util::TryStreamExt;

use super::{Seat, Workload, end_of};
use crate::checker::Violation;
use crate::checker::sets::{self, Act};
use crate::history::calls::{Call, Calls, End};

/// One in this many operations of the first client is a scan; the other clients only add.
const READS_ONE_IN: u64 = 100;

/// The set workload.
pub struct Set;

impl Workload for Set {
    type Act = Act;
    const NAME: &'static str = "set";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn work(mut seat: Seat, calls: Calls<Act>) {
        let (keyspace, mut turn) = (seat.client.keyspace(Self::NAME), 0);
        while seat.goes_on().await {
            let began = calls.now_us();
            if seat.number == 1 && seat.dice.one_in(READS_ONE_IN) {
                // A failed read observes nothing, so it is not recorded.
                let _ = read(&keyspace, &calls, seat.number).await;
                continue;
            }
            turn += 1;
            let element = seat.own(turn);
            let added = keyspace.put(format!("{element:016}"), "").await;
            let end = added.map_or_else(|error| end_of(&error), |_| End::Ok);
            calls.push(seat.number, began, end, Act::Add(element));
        }
    }

    async fn look(client: Client, calls: Calls<Act>) -> Result<(), String> {
        read(&client.keyspace(Self::NAME), &calls, 0).await.map_err(|error| error.to_string())
    }

    fn judge(calls: &[Call<Act>]) -> Vec<Violation> {
        sets::check(calls)
    }
}

async fn read(keyspace: &Keyspace, calls: &Calls<Act>, client: u32) -> Result<(), Error> {
    let (began, mut elements) = (calls.now_us(), Vec::new());
    let mut pages = keyspace.scan(..).pages();
    while let Some(page) = pages.try_next().await? {
        let number = |key: &[u8]| std::str::from_utf8(key).ok()?.parse().ok();
        // Unparsable data maps to a number that no client writes, so the checker reports it.
        elements.extend(page.entries.iter().map(|entry| number(&entry.key).unwrap_or(u64::MAX)));
    }
    calls.push(client, began, End::Ok, Act::Read(elements));
    Ok(())
}
