//! Runs the transfer workload: closures and batches move money between entities, and push a task
//! each. Closures, snapshots, scans and a watch read all accounts meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::{Client, Entry, Error, Event, KeyValue, Keyspace, Operation, Transaction};
use futures_util::TryStreamExt;

use super::queue::tasks_in;
use super::{Actor, Workload, number_in, outcome_of, until_stopped};
use crate::checker::Violation;
use crate::checker::transfers::{self, TransferOp};
use crate::history::calls::{Call, CallEnd, Calls};
use crate::ring;

/// Number of accounts, each an entity; few, so that transfers meet.
const ACCOUNTS: usize = 6;
/// Pause before a watch that has failed starts anew.
const WATCH_PAUSE: Duration = Duration::from_millis(200);

/// The transfer workload. Its queue has the name of its keyspace.
pub struct Transfers;

/// Parses a balance. Other data break the sum.
pub fn balance_in(value: &[u8]) -> i64 {
    String::from_utf8_lossy(value).parse().unwrap_or(i64::from(i32::MAX))
}

impl Workload for Transfers {
    type Op = TransferOp;
    const NAME: &'static str = "transfer";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn set_up(client: Client) -> Result<(), Error> {
        ring::create_keyspace(&client, Self::keyspace()).await?;
        ring::queue(&client, Self::NAME).create().await
    }

    async fn work(actor: Actor, calls: Calls<TransferOp>) {
        let (bank, stop) = (actor.client.keyspace(Self::NAME), actor.stop.clone());
        let auditor = Auditor { bank, calls, number: actor.number };
        let watches = async {
            if auditor.number != 1 {
                return;
            }
            loop {
                let _ = auditor.watch().await;
                tokio::time::sleep(WATCH_PAUSE).await;
            }
        };
        tokio::join!(biased; transfer_and_audit(actor, &auditor), until_stopped(stop, watches));
    }

    async fn read_final(client: Client, calls: Calls<TransferOp>) -> Result<(), String> {
        let began = calls.now_us();
        let snapshot = ring::snapshot(&client).await.map_err(|error| error.to_string())?;
        let entries = snapshot.keyspace(Self::NAME).multi_get(accounts()).await;
        let balances = balances(entries.map_err(|error| error.to_string())?);
        let queues = snapshot.keyspace(ring::queues(&client).name());
        let tasks = tasks_in(queues.scan(..), Self::NAME).await?;
        let tasks = tasks.iter().map(|(_, record)| number_in(&record.body)).collect();
        calls.push(0, began, CallEnd::Ok, TransferOp::Final { balances, tasks });
        Ok(())
    }

    fn check(calls: &[Call<TransferOp>]) -> Vec<Violation> {
        transfers::check(calls)
    }
}

fn accounts() -> Vec<String> {
    (0..ACCOUNTS).map(|account| account.to_string()).collect()
}

fn balances(entries: Vec<Option<Entry>>) -> Vec<i64> {
    entries.iter().map(|entry| entry.as_ref().map_or(0, |it| balance_in(&it.value))).collect()
}

async fn transfer_and_audit(mut actor: Actor, auditor: &Auditor) {
    let (bank, mut sequence) = (&auditor.bank, 0);
    while actor.proceed().await {
        let kind = actor.rng.below(8);
        if kind < 3 {
            // A failed read observes nothing.
            let _ = auditor.audit(&actor.client, kind).await;
            continue;
        }
        sequence += 1;
        let (began, task) = (auditor.calls.now_us(), actor.unique(sequence));
        let from = actor.rng.below(ACCOUNTS as u64) as usize;
        let to = (from + 1 + actor.rng.below(ACCOUNTS as u64 - 1) as usize) % ACCOUNTS;
        let amount = 1 + actor.rng.below(100) as i64;
        let changes = [(from, -amount), (to, amount)];
        let applied = match kind {
            3 | 4 => by_batch(bank, changes, task).await,
            _ => by_closure(bank, changes, task).await.map(|()| true),
        };
        let end = match applied {
            Ok(true) => CallEnd::Ok,
            Ok(false) => CallEnd::Fail,
            Err(error) => outcome_of(&error),
        };
        let transfer = TransferOp::Transfer { task, from, to, amount };
        auditor.calls.push(actor.number, began, end, transfer);
    }
}

async fn by_batch(bank: &Keyspace, changes: [(usize, i64); 2], task: u64) -> Result<bool, Error> {
    let [pay, earn] = changes.map(|(account, by)| Operation::increment(account.to_string(), by));
    let push = Operation::push(Transfers::NAME, task.to_string());
    Ok(bank.batch([pay, earn, push]).await?.applied.is_some())
}

async fn by_closure(bank: &Keyspace, changes: [(usize, i64); 2], task: u64) -> Result<(), Error> {
    let body = move |tx: Transaction| async move {
        for (account, by) in changes {
            let balance = tx.get(account.to_string()).await?.map_or(0, |it| balance_in(&it.value));
            tx.put(account.to_string(), (balance + by).to_string())?;
        }
        tx.push(Transfers::NAME, task.to_string())
    };
    bank.transact(body).await
}

/// Reads all accounts, and records their balances.
struct Auditor {
    bank: Keyspace,
    calls: Calls<TransferOp>,
    number: u32,
}

impl Auditor {
    fn record(&self, by: &str, balances: Vec<i64>) {
        let audit = TransferOp::Audit { by: by.to_owned(), balances };
        self.calls.push(self.number, self.calls.now_us(), CallEnd::Ok, audit);
    }

    async fn audit(&self, client: &Client, kind: u64) -> Result<(), Error> {
        match kind {
            0 => {
                // Every run counts, also one that is discarded afterwards.
                let body = move |tx: Transaction| async move {
                    let mut entries = Vec::new();
                    for account in accounts() {
                        entries.push(tx.get(account).await?);
                    }
                    self.record("a closure's run", balances(entries));
                    Ok::<(), Error>(())
                };
                self.bank.transact(body).await?;
            }
            1 => {
                self.record("a multi-get", balances(self.bank.multi_get(accounts()).await?));
                let snapshot = ring::snapshot(client).await?.keyspace(Transfers::NAME);
                self.record("a snapshot", balances(snapshot.multi_get(accounts()).await?));
            }
            _ => {
                let entries: Vec<KeyValue> = self.bank.scan(..).stream().try_collect().await?;
                self.record("a scan", entries.iter().map(|it| balance_in(&it.value)).collect());
            }
        }
        Ok(())
    }

    /// Follows the accounts, and records them at each resolved version that has changes.
    async fn watch(&self) -> Result<(), Error> {
        let mut events = self.bank.watch(..).with_snapshot().stream();
        let (mut unresolved, mut accounts) = (BTreeMap::new(), BTreeMap::new());
        while let Some(event) = events.try_next().await? {
            match event {
                Event::Change(change) => {
                    let balance = change.entry.map_or(0, |it| balance_in(&it.value));
                    unresolved.insert((change.version.0, number_in(&change.key)), balance);
                }
                Event::Resolved(version) => {
                    let later = unresolved.split_off(&(version.0 + 1, 0));
                    let resolved = std::mem::replace(&mut unresolved, later);
                    if !resolved.is_empty() {
                        accounts.extend(resolved.into_iter().map(|((_, key), new)| (key, new)));
                        self.record("a resolved version", accounts.values().copied().collect());
                    }
                }
            }
        }
        Ok(())
    }
}
