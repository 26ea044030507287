//! Runs the session workload: each client writes its own key and reads all keys from the nearest
//! replica.

use std::time::Duration;

use coracle_client::{Client, Consistency, Keyspace};

use super::{Seat, Workload, end_of};
use crate::checker::Violation;
use crate::checker::sessions::{self, Act};
use crate::history::calls::{Call, Calls, End};

/// The session workload.
pub struct Session;

impl Workload for Session {
    type Act = Act;
    const NAME: &'static str = "session";
    const CLIENTS: u32 = 4;
    const PAUSE: Duration = Duration::from_millis(40);

    async fn work(mut seat: Seat, calls: Calls<Act>) {
        let keyspace = seat.client.keyspace(Self::NAME).with_consistency(Consistency::Session);
        let (own, mut number) = (u64::from(seat.number), 0);
        while seat.goes_on().await {
            if !seat.dice.one_in(3) {
                // Half of the reads target the client's own key.
                let key = match seat.dice.one_in(2) {
                    true => own,
                    false => 1 + seat.dice.below(u64::from(Self::CLIENTS)),
                };
                let _ = read(&keyspace, &calls, seat.number, key).await;
                continue;
            }
            number += 1;
            let began = calls.now_us();
            let written = keyspace.put(own.to_string(), number.to_string()).await;
            let end = written.map_or_else(|error| end_of(&error), |_| End::Ok);
            calls.push(seat.number, began, end, Act::Write { key: own, number });
        }
    }

    async fn look(_: Client, _: Calls<Act>) -> Result<(), String> {
        // No final read: a session guarantees nothing to other clients.
        Ok(())
    }

    fn judge(calls: &[Call<Act>]) -> Vec<Violation> {
        sessions::check(calls)
    }
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<Act>,
    client: u32,
    key: u64,
) -> Result<(), coracle_client::Error> {
    let began = calls.now_us();
    let entry = keyspace.get(key.to_string()).await?;
    let text = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
    let number = text.map_or(0, |text| text.parse().unwrap_or(u64::MAX));
    calls.push(client, began, End::Ok, Act::Read { key, number });
    Ok(())
}
