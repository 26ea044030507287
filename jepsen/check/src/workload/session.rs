//! Runs the session workload: each client writes its own key and reads all keys from the nearest
//! replica.

use std::time::Duration;

use coracle_client::{Client, Consistency, Keyspace};

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::sessions::{self, SessionOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// The session workload.
pub struct Session;

impl Workload for Session {
    type Op = SessionOp;
    const NAME: &'static str = "session";
    const CLIENTS: u32 = 4;
    const PAUSE: Duration = Duration::from_millis(40);

    async fn work(mut actor: Actor, calls: Calls<SessionOp>) {
        let keyspace = actor.client.keyspace(Self::NAME).with_consistency(Consistency::Session);
        let (own_key, mut number) = (u64::from(actor.number), 0);
        while actor.proceed().await {
            if !actor.rng.one_in(3) {
                // Half of the reads target the client's own key.
                let key = match actor.rng.one_in(2) {
                    true => own_key,
                    false => 1 + actor.rng.below(u64::from(Self::CLIENTS)),
                };
                let _ = read(&keyspace, &calls, actor.number, key).await;
                continue;
            }
            number += 1;
            let began = calls.now_us();
            let written = keyspace.put(own_key.to_string(), number.to_string()).await;
            let end = written.map_or_else(|error| outcome_of(&error), |_| CallEnd::Ok);
            calls.push(actor.number, began, end, SessionOp::Write { key: own_key, number });
        }
    }

    async fn read_final(_: Client, _: Calls<SessionOp>) -> Result<(), String> {
        // No final read: a session guarantees nothing to other clients.
        Ok(())
    }

    fn check(calls: &[Call<SessionOp>]) -> Vec<Violation> {
        sessions::check(calls)
    }
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<SessionOp>,
    client: u32,
    key: u64,
) -> Result<(), coracle_client::Error> {
    let began = calls.now_us();
    let entry = keyspace.get(key.to_string()).await?;
    let text = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
    let number = text.map_or(0, |text| text.parse().unwrap_or(u64::MAX));
    calls.push(client, began, CallEnd::Ok, SessionOp::Read { key, number });
    Ok(())
}
