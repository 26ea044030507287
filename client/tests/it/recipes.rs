//! Runs the recipes of `docs/transactions.md`, and checks that the page shows this code.

use std::time::Duration;

use coracle_client::testing::FakeCluster;
use coracle_client::{EntityRule, Error, ErrorKind, Keyspace, Lock, Transaction};
use futures_util::TryStreamExt;
use tokio::time::{sleep, timeout};

use crate::harness::{number, start};

/// Adds to a balance. Returns false, and writes nothing, if it would fall below zero.
async fn add(tx: &Transaction, key: String, amount: i64) -> Result<bool, Error> {
    let balance = tx.get(key.clone()).await?.map_or(0, |entry| number(&entry.value)) + amount;
    if balance >= 0 {
        tx.put(key, balance.to_string())?;
    }
    Ok(balance >= 0)
}

/// Moves money between two accounts of one customer.
async fn save(bank: &Keyspace, customer: &str, amount: u32) -> Result<bool, Error> {
    let amount = i64::from(amount);
    bank.transact(|tx| async move {
        if !add(&tx, format!("{customer}/checking"), -amount).await? {
            return Ok(false);
        }
        add(&tx, format!("{customer}/savings"), amount).await
    })
    .await
}

/// Pays money in once, however often it is called with this id.
async fn deposit(bank: &Keyspace, customer: &str, id: &str, amount: i64) -> Result<(), Error> {
    bank.transact(|tx| async move {
        let marker = format!("{customer}/received/{id}");
        if tx.get(marker.clone()).await?.is_none() {
            add(&tx, format!("{customer}/checking"), amount).await?;
            tx.put(marker, "")?;
        }
        Ok(())
    })
    .await
}

/// Takes money from one customer, and records that another is to get it.
async fn send(bank: &Keyspace, from: &str, to: &str, id: &str, amount: u32) -> Result<bool, Error> {
    let amount = i64::from(amount);
    bank.transact(|tx| async move {
        let is_covered = add(&tx, format!("{from}/checking"), -amount).await?;
        if is_covered {
            tx.put(format!("{from}/outbox/{to}/{id}"), amount.to_string())?;
        }
        Ok(is_covered)
    })
    .await
}

/// Delivers a customer's outbox. It may crash at any point, or run twice at once.
async fn relay(bank: &Keyspace, from: &str) -> Result<(), Error> {
    let prefix = format!("{from}/outbox/");
    let mut outbox = bank.scan(..).prefix(prefix.clone()).stream();
    while let Some(item) = outbox.try_next().await? {
        let name = String::from_utf8_lossy(&item.key[prefix.len()..]).into_owned();
        let (to, id) = name.split_once('/').expect("written by send");
        deposit(bank, to, id, number(&item.value)).await?;
        bank.delete(item.key).await?;
    }
    Ok(())
}

/// Pays interest. Fails with `ConditionFailed` if the customer's lock has changed hands.
async fn pay_interest(bank: &Keyspace, customer: &str, lock: &Lock) -> Result<bool, Error> {
    bank.transact(|tx| async move {
        tx.apply(lock.guard())?;
        add(&tx, format!("{customer}/savings"), 1).await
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
    let bank = fake.client().await.keyspace("bank");
    bank.put("ada/checking", "100").await.expect("a healthy cluster");
    fake.delay(Duration::from_millis(1));
    (fake, bank)
}

async fn balance(bank: &Keyspace, key: &'static str) -> i64 {
    bank.get(key).await.expect("a healthy cluster").map_or(0, |entry| number(&entry.value))
}

#[test]
fn the_page_shows_this_code() {
    let (page, code) = (include_str!("../../../docs/transactions.md"), include_str!("recipes.rs"));
    let blocks: Vec<&str> = page.split("```rust\n").skip(1).collect();
    assert_eq!(blocks.len(), 5);
    for block in blocks {
        let (recipe, _) = block.split_once("```").unwrap();
        assert!(code.contains(recipe), "this recipe differs from its test:\n{recipe}");
    }
}

#[tokio::test(start_paused = true)]
async fn rival_transfers_do_not_overdraw() {
    let (_fake, bank) = setup().await;
    let (first, second) = tokio::join!(save(&bank, "ada", 60), save(&bank, "ada", 60));
    assert_ne!(first.unwrap(), second.unwrap());
    assert_eq!(balance(&bank, "ada/checking").await, 40);
    assert_eq!(balance(&bank, "ada/savings").await, 60);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_deposit_is_paid_once() {
    let (fake, bank) = setup().await;
    fake.lose_answers(1);
    let pay = || deposit(&bank, "ada", "p1", 5);
    tokio::try_join!(pay(), pay()).unwrap();
    pay().await.unwrap();
    assert_eq!(balance(&bank, "ada/checking").await, 105);
}

#[tokio::test(start_paused = true)]
async fn an_outbox_delivers_once() {
    let (_fake, bank) = setup().await;
    assert!(send(&bank, "ada", "grace", "t1", 30).await.unwrap());
    assert!(send(&bank, "ada", "grace", "t2", 20).await.unwrap());
    assert!(!send(&bank, "ada", "grace", "t3", 51).await.unwrap());
    // A relay has crashed after its first deposit.
    deposit(&bank, "grace", "t1", 30).await.unwrap();
    tokio::try_join!(relay(&bank, "ada"), relay(&bank, "ada")).unwrap();
    assert_eq!(balance(&bank, "ada/checking").await, 50);
    assert_eq!(balance(&bank, "grace/checking").await, 50);
    assert_eq!(bank.get("ada/outbox/grace/t1").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_former_holder_is_fenced_off() {
    let (fake, bank) = setup().await;
    let named = bank.lock("ada/lock", Duration::from_secs(30));
    let old = named.acquire().await.unwrap();
    assert!(pay_interest(&bank, "ada", &old).await.unwrap());
    fake.advance(Duration::from_secs(31));
    let new = named.acquire().await.unwrap();
    let error = pay_interest(&bank, "ada", &old).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConditionFailed, "{error}");
    assert!(pay_interest(&bank, "ada", &new).await.unwrap());
    assert_eq!(balance(&bank, "ada/savings").await, 2);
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
