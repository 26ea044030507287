//! Runs the recipes of `docs/transactions.md` and `docs/modelling.md` in Rust.

use std::time::Duration;

use coracle_client::testing::FakeCluster;
use coracle_client::{EntityRule, Error, ErrorKind, Keyspace, Lock, Transaction};
use tokio::time::{sleep, timeout};

use crate::harness::{number, start};

/// Adds to a balance. Returns false, and writes nothing, if it would fall below zero.
async fn add(tx: &Transaction, customer: &str, amount: i64) -> Result<bool, Error> {
    let key = format!("{customer}/balance");
    let balance = tx.get(key.clone()).await?.map_or(0, |entry| number(&entry.value)) + amount;
    if balance >= 0 {
        tx.put(key, balance.to_string())?;
    }
    Ok(balance >= 0)
}

/// Moves money from one customer to another.
async fn transfer(bank: &Keyspace, from: &str, to: &str, amount: u32) -> Result<bool, Error> {
    let amount = i64::from(amount);
    bank.transact(|tx| async move {
        let is_covered = add(&tx, from, -amount).await?;
        Ok(is_covered && add(&tx, to, amount).await?)
    })
    .await
}

/// Gives a customer an address, and frees the old one. Returns false if it is taken.
async fn set_email(bank: &Keyspace, customer: &str, email: &str) -> Result<bool, Error> {
    bank.transact(|tx| async move {
        let (emails, key) = (tx.keyspace("emails"), format!("{customer}/email"));
        if let Some(owner) = emails.get(email.to_owned()).await? {
            return Ok(owner.value == customer);
        }
        if let Some(old) = tx.get(key.clone()).await? {
            emails.delete(old.value)?;
        }
        emails.put(email.to_owned(), customer.to_owned())?;
        tx.put(key, email.to_owned())?;
        Ok(true)
    })
    .await
}

/// Takes money out, and has a worker of the queue `payouts` send it to another bank.
async fn pay_out(bank: &Keyspace, customer: &str, amount: u32) -> Result<bool, Error> {
    bank.transact(|tx| async move {
        let is_covered = add(&tx, customer, -i64::from(amount)).await?;
        if is_covered {
            tx.push("payouts", format!("{customer} {amount}"))?;
        }
        Ok(is_covered)
    })
    .await
}

/// Pays money in once, however often it is called with this id.
async fn deposit(bank: &Keyspace, customer: &str, id: &str, amount: u32) -> Result<(), Error> {
    bank.transact(|tx| async move {
        let marker = format!("{customer}/received/{id}");
        if tx.get(marker.clone()).await?.is_none() {
            add(&tx, customer, i64::from(amount)).await?;
            tx.put(marker, "")?;
        }
        Ok(())
    })
    .await
}

/// Pays interest. Fails with `ConditionFailed` if the lock has changed hands.
async fn pay_interest(bank: &Keyspace, customer: &str, lock: &Lock) -> Result<bool, Error> {
    bank.transact(|tx| async move {
        tx.apply(lock.guard())?;
        add(&tx, customer, 1).await
    })
    .await
}

/// Waits to become the leader, and does `work` until it is done or the leadership is lost.
async fn lead(kv: &Keyspace, address: &str, work: impl Future<Output = ()>) -> Result<(), Error> {
    let election = kv.election("scheduler");
    let leadership = election.campaign(address.to_owned()).await?;
    tokio::select! {
        biased;
        () = leadership.lost() => {}
        () = work => {}
    }
    leadership.resign().await?;
    Ok(())
}

/// Starts a bank in which Ada has 100.
async fn setup() -> (FakeCluster, Keyspace) {
    let fake = start(3, 4);
    fake.create_keyspace("bank", EntityRule::Delimiter(b'/'));
    fake.create_keyspace("cities", EntityRule::Delimiter(b'/'));
    fake.create_keyspace("emails", EntityRule::Whole);
    let bank = fake.client().await.keyspace("bank");
    bank.put("ada/balance", "100").await.expect("a healthy cluster");
    fake.delay(Duration::from_millis(1));
    (fake, bank)
}

async fn balance(bank: &Keyspace, key: &'static str) -> i64 {
    bank.get(key).await.expect("a healthy cluster").map_or(0, |entry| number(&entry.value))
}

#[tokio::test(start_paused = true)]
async fn rival_transfers_do_not_overdraw() {
    let (_fake, bank) = setup().await;
    let pay = |to: &'static str| transfer(&bank, "ada", to, 60);
    let (first, second) = tokio::join!(pay("grace"), pay("joan"));
    assert_ne!(first.unwrap(), second.unwrap());
    assert_eq!(balance(&bank, "ada/balance").await, 40);
    assert_eq!(balance(&bank, "grace/balance").await + balance(&bank, "joan/balance").await, 60);
}

#[tokio::test(start_paused = true)]
async fn an_address_has_one_owner() {
    let (_fake, bank) = setup().await;
    let claim = |customer: &'static str| set_email(&bank, customer, "a@example.com");
    let (ada, grace) = tokio::try_join!(claim("ada"), claim("grace")).unwrap();
    assert_ne!(ada, grace);
    let (winner, loser) = if ada { ("ada", "grace") } else { ("grace", "ada") };
    assert!(set_email(&bank, winner, "b@example.com").await.unwrap());
    assert!(claim(loser).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_repeated_deposit_is_paid_once() {
    let (fake, bank) = setup().await;
    fake.lose_answers(1);
    let pay = || deposit(&bank, "ada", "p1", 5);
    tokio::try_join!(pay(), pay()).unwrap();
    pay().await.unwrap();
    assert_eq!(balance(&bank, "ada/balance").await, 105);
}

#[tokio::test(start_paused = true)]
async fn each_payout_has_one_task() {
    let (fake, bank) = setup().await;
    let error = pay_out(&bank, "ada", 60).await.unwrap_err();
    assert!(error.to_string().contains("coracle queue create payouts"), "{error}");
    let queue = fake.client().await.queue("payouts");
    queue.create().await.unwrap();
    fake.lose_answers(1);
    let (first, second) = tokio::join!(pay_out(&bank, "ada", 60), pay_out(&bank, "ada", 60));
    assert_ne!(first.unwrap(), second.unwrap());
    let tasks = queue.try_take(9).await.unwrap();
    assert!(tasks.len() == 1 && tasks[0].body() == "ada 60");
    assert_eq!(balance(&bank, "ada/balance").await, 40);
}

#[tokio::test(start_paused = true)]
async fn a_former_holder_is_fenced_off() {
    let (fake, bank) = setup().await;
    let named = fake.client().await.lock("interest", Duration::from_secs(30));
    let old = named.acquire().await.unwrap();
    assert!(pay_interest(&bank, "ada", &old).await.unwrap());
    fake.advance(Duration::from_secs(31));
    let new = named.acquire().await.unwrap();
    let error = pay_interest(&bank, "ada", &old).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConditionFailed, "{error}");
    assert!(pay_interest(&bank, "ada", &new).await.unwrap());
    assert_eq!(balance(&bank, "ada/balance").await, 102);
}

#[tokio::test(start_paused = true)]
async fn leaders_take_turns() {
    let (_fake, bank) = setup().await;
    let election = &bank.election("scheduler");
    let work = |address: &'static str| async move {
        sleep(Duration::from_secs(60)).await;
        assert_eq!(election.leader().await.unwrap().unwrap(), address);
    };
    let both = async { tokio::try_join!(lead(&bank, "a", work("a")), lead(&bank, "b", work("b"))) };
    timeout(Duration::from_secs(125), both).await.expect("each leads for a minute").unwrap();
    assert_eq!(election.leader().await.unwrap(), None);
}
