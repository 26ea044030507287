//! Runs the bank workload: atomic transfers between accounts of one entity, and consistent reads of
//! all accounts.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, EntityRule, Error, Keyspace, Operation};
use futures_util::TryStreamExt;

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::banks::{self, BankOp};
use crate::history::calls::{Call, CallEnd, Calls};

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
    type Op = BankOp;
    const NAME: &'static str = "bank";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    fn keyspace() -> NewKeyspace {
        NewKeyspace { entity_rule: EntityRule::Delimiter(b'/'), ..NewKeyspace::new(Self::NAME) }
    }

    async fn work(mut actor: Actor, calls: Calls<BankOp>) {
        let keyspace = actor.client.keyspace(Self::NAME);
        while actor.proceed().await {
            let (began, bank) = (calls.now_us(), actor.rng.below(BANKS));
            if actor.rng.one_in(3) {
                let _ = read(&keyspace, &calls, actor.number, bank).await;
                continue;
            }
            let from = actor.rng.below(ACCOUNTS);
            let to = (from + 1 + actor.rng.below(ACCOUNTS - 1)) % ACCOUNTS;
            let amount = 1 + actor.rng.below(100) as i64;
            let sent = keyspace.batch([
                Operation::increment(account(bank, from), -amount),
                Operation::increment(account(bank, to), amount),
            ]);
            let end = match sent.await {
                Ok(outcome) if outcome.applied.is_some() => CallEnd::Ok,
                Ok(_) => CallEnd::Fail,
                Err(error) => outcome_of(&error),
            };
            let (from, to) = (from as usize, to as usize);
            calls.push(actor.number, began, end, BankOp::Transfer { bank, from, to, amount });
        }
    }

    async fn read_final(client: Client, calls: Calls<BankOp>) -> Result<(), String> {
        let keyspace = client.keyspace(Self::NAME);
        for bank in 0..BANKS {
            read(&keyspace, &calls, 0, bank).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn check(calls: &[Call<BankOp>]) -> Vec<Violation> {
        banks::check(calls)
    }
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<BankOp>,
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
    calls.push(client, began, CallEnd::Ok, BankOp::Read { bank, balances });
    Ok(())
}
