//! Runs the bank workload: atomic transfers between accounts of one entity, and consistent reads of
//! all accounts.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, EntityRule, Error, Keyspace, Operation};
use futures_util::TryStreamExt;

use super::{Seat, Workload, end_of};
use crate::checker::Violation;
use crate::checker::banks::{self, Act};
use crate::history::calls::{Call, Calls, End};

/// Number of banks: a few per shard.
const BANKS: u64 = 6;
const ACCOUNTS: u64 = 5;

/// The bank workload.
pub struct Bank;

/// Returns an account's key. The entity ends at the slash.
fn account(bank: u64, account: u64) -> String {
    format!("bank{bank}/{account}")
}

impl Workload for Bank {
    type Act = Act;
    const NAME: &'static str = "bank";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    fn keyspace() -> NewKeyspace {
        NewKeyspace { entity_rule: EntityRule::Delimiter(b'/'), ..NewKeyspace::new(Self::NAME) }
    }

    async fn work(mut seat: Seat, calls: Calls<Act>) {
        let keyspace = seat.client.keyspace(Self::NAME);
        while seat.goes_on().await {
            let (began, bank) = (calls.now_us(), seat.dice.below(BANKS));
            if seat.dice.one_in(3) {
                let _ = read(&keyspace, &calls, seat.number, bank).await;
                continue;
            }
            let from = seat.dice.below(ACCOUNTS);
            let to = (from + 1 + seat.dice.below(ACCOUNTS - 1)) % ACCOUNTS;
            let amount = 1 + seat.dice.below(100) as i64;
            let sent = keyspace.batch([
                Operation::increment(account(bank, from), -amount),
                Operation::increment(account(bank, to), amount),
            ]);
            let end = match sent.await {
                Ok(outcome) if outcome.applied.is_some() => End::Ok,
                Ok(_) => End::Fail,
                Err(error) => end_of(&error),
            };
            let (from, to) = (from as usize, to as usize);
            calls.push(seat.number, began, end, Act::Transfer { bank, from, to, amount });
        }
    }

    async fn look(client: Client, calls: Calls<Act>) -> Result<(), String> {
        let keyspace = client.keyspace(Self::NAME);
        for bank in 0..BANKS {
            read(&keyspace, &calls, 0, bank).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn judge(calls: &[Call<Act>]) -> Vec<Violation> {
        banks::check(calls)
    }
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<Act>,
    client: u32,
    bank: u64,
) -> Result<(), Error> {
    let (began, mut balances) = (calls.now_us(), vec![0; ACCOUNTS as usize]);
    let mut entries = keyspace.scan(account(bank, 0)..account(bank, ACCOUNTS)).stream();
    while let Some(entry) = entries.try_next().await? {
        let number = entry.key.last().map_or(0, |digit| usize::from(digit - b'0'));
        let text = String::from_utf8_lossy(&entry.value).into_owned();
        // An unparsable value breaks the sum, so the checker reports it.
        balances[number] = text.parse().unwrap_or(i64::from(i32::MAX));
    }
    calls.push(client, began, End::Ok, Act::Read { bank, balances });
    Ok(())
}
