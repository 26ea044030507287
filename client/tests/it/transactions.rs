//! Tests transactions and batches over any keys: what a run sees, conflicts, conditions, aborts and
//! lost answers.

use std::cell::Cell;
use std::time::Duration;

use coracle_client::testing::{FakeCluster, Refusal};
use coracle_client::transaction::{Ending, Finished, RUNS_MAX};
use coracle_client::{
    Consistency, EntityRule, Error, ErrorKind, Keyspace, Operation, Outcome, Transaction, Version,
};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::harness::{N1, N2, N3, number, start};

async fn setup() -> (FakeCluster, Keyspace) {
    let fake = start(3, 4);
    fake.create_keyspace("shop", EntityRule::Delimiter(b'/'));
    let shop = fake.client().await.keyspace("shop");
    (fake, shop)
}

async fn count_up(tx: Transaction) -> Result<i64, Error> {
    let count = tx.get("7/count").await?.map_or(0, |entry| number(&entry.value)) + 1;
    tx.put("7/count", count.to_string())?;
    Ok(count)
}

async fn stored_count(shop: &Keyspace) -> i64 {
    number(
        &shop.get("7/count").await.expect("a healthy cluster").expect("the counter exists").value,
    )
}

#[tokio::test(start_paused = true)]
async fn a_run_sees_its_own_writes_and_commits_them_at_one_version() {
    let (_fake, shop) = setup().await;
    shop.put("7/old", "x").await.unwrap();
    let mut transact = shop.transaction();
    let tx = transact.begin().unwrap();
    assert_eq!(tx.get("7/old").await.unwrap().unwrap().value, "x");
    tx.delete("7/old").unwrap();
    tx.put("7/a", "first").unwrap();
    tx.put("7/a", "second").unwrap();
    tx.apply(Operation::put("7/b", "brief").ttl(Duration::from_secs(9))).unwrap();
    let seen = tx.multi_get(["7/old", "7/a"]).await.unwrap();
    let own = seen[1].as_ref().unwrap();
    assert!(seen[0].is_none() && own.value == "second" && own.version == Version(0), "{seen:?}");
    assert_eq!(shop.get("7/a").await.unwrap(), None);

    let finished = transact.finish(Ending::Commit).await.unwrap();
    let stored = shop.multi_get(["7/old", "7/a", "7/b"]).await.unwrap();
    let [None, Some(a), Some(b)] = &stored[..] else { panic!("{stored:?}") };
    assert_eq!(finished, Finished::Done(Some(a.version)));
    assert!(a.value == "second" && b.version == a.version && b.expires_at_ms.is_some());
    assert!(tx.put("7/a", "late").is_err() && tx.get("7/a").await.is_err());
    assert!(transact.begin().is_err());
}

#[tokio::test(start_paused = true)]
async fn rivals_lose_no_update() {
    let (fake, shop) = setup().await;
    fake.delay(Duration::from_millis(2));
    let counts = join_all((0..8).map(|_| shop.transact(count_up))).await;
    let mut counts: Vec<i64> = counts.into_iter().map(Result::unwrap).collect();
    counts.sort_unstable();
    assert_eq!((counts, stored_count(&shop).await), ((1..=8).collect::<Vec<i64>>(), 8));
}

#[tokio::test(start_paused = true)]
async fn rivals_of_one_client_take_turns_after_their_first_run() {
    let (fake, shop) = setup().await;
    fake.delay(Duration::from_millis(2));
    let runs = &Cell::new(0);
    let counted = |tx| {
        runs.set(runs.get() + 1);
        count_up(tx)
    };
    let counts = join_all((0..100).map(|_| shop.transact(counted))).await;
    assert!(counts.iter().all(Result::is_ok), "{counts:?}");
    assert_eq!(stored_count(&shop).await, 100);
    assert!(runs.get() <= 200, "{} runs", runs.get());
}

#[tokio::test(start_paused = true)]
async fn no_caller_of_a_busy_key_starves_whatever_else_it_writes() {
    const CALLERS: u32 = 16;
    let (fake, shop) = setup().await;
    fake.delay(Duration::from_millis(2));
    let (shop, done) = (&shop, &Cell::new(0));
    let post = |user: u32, tx: Transaction| async move {
        // The first caller only reads the busy key.
        let number = match user {
            0 => tx.get("7/count").await?.map_or(0, |entry| number(&entry.value)),
            _ => count_up(tx.clone()).await?,
        };
        tx.get(format!("user{user}/{number}")).await?;
        tx.put(format!("user{user}/{number}"), "")
    };
    let callers = (0..CALLERS).map(|user| async move {
        let mut passed = 0;
        while done.get() < 40 * CALLERS {
            let before = done.get();
            shop.transact(|tx| post(user, tx)).await.unwrap();
            passed = passed.max(done.replace(done.get() + 1) - before);
        }
        passed
    });
    let passed = join_all(callers).await;
    assert!(passed.iter().all(|passed| *passed <= 5 * CALLERS), "{passed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_nested_transaction_outwaits_the_turn_of_its_caller() {
    let (_fake, shop) = setup().await;
    let (shop, runs) = (&shop, &Cell::new(0));
    let outer = shop.transact(|tx| async move {
        let count = count_up(tx).await?;
        if runs.replace(runs.get() + 1) < 2 {
            shop.transact(count_up).await?;
        }
        Ok::<_, Error>(count)
    });
    assert_eq!((outer.await.unwrap(), runs.get()), (3, 3));
}

#[tokio::test(start_paused = true)]
async fn a_first_read_within_a_shard_is_validated_only_without_a_commit() {
    let fake = start(3, 1);
    let kv = fake.client().await;
    let (mut reader, mut writer) = (kv.transaction(), kv.transaction());
    let (read, written) = (reader.begin().unwrap(), writer.begin().unwrap());
    for tx in [&read, &written] {
        assert_eq!(tx.multi_get(["a", "b"]).await.unwrap(), [None, None]);
    }
    written.put("a", "x").unwrap();
    assert!(matches!(writer.finish(Ending::Commit).await, Ok(Finished::Done(Some(_)))));
    assert_eq!(methods(&fake), ["batch_get", "batch_get", "commit"]);
    kv.delete("a").await.unwrap();
    assert_eq!(reader.finish(Ending::Commit).await.unwrap(), Finished::Again);
}

#[tokio::test(start_paused = true)]
async fn a_rival_that_keeps_its_turn_leaves_time_to_commit() {
    let (_fake, shop) = setup().await;
    let (mut stuck, mut brief) =
        (shop.transaction(), shop.transaction().timeout(Duration::from_secs(1)));
    for transact in [&mut stuck, &mut brief] {
        count_up(transact.begin().unwrap()).await.unwrap();
        shop.put("7/count", "100").await.unwrap();
        assert_eq!(transact.finish(Ending::Commit).await.unwrap(), Finished::Again);
    }
    count_up(brief.begin().unwrap()).await.unwrap();
    assert!(matches!(brief.finish(Ending::Commit).await, Ok(Finished::Done(Some(_)))));
    assert_eq!(stored_count(&shop).await, 101);
}

#[tokio::test(start_paused = true)]
async fn a_run_never_sees_two_states_even_of_a_key_that_comes_and_goes() {
    let (_fake, shop) = setup().await;
    let mut transact = shop.transaction();
    let tx = transact.begin().unwrap();
    assert_eq!(tx.get("7/a").await.unwrap(), None);
    let both = [Operation::put("7/a", "x"), Operation::put("7/b", "x")];
    assert!(shop.batch(both).await.unwrap().applied.is_some());
    let error = tx.get("7/b").await.unwrap_err();
    assert!(error.kind() == ErrorKind::TransactionConflict && error.to_string().contains("7/a"));
    // The key is absent again, but neither a result nor an error of that run may stand.
    shop.delete("7/a").await.unwrap();
    assert_eq!(transact.finish(Ending::Abort).await.unwrap(), Finished::Again);

    let tx = transact.begin().unwrap();
    assert!(tx.get("7/a").await.unwrap().is_none() && tx.get("7/b").await.unwrap().is_some());
    assert_eq!(transact.finish(Ending::Commit).await.unwrap(), Finished::Done(None));
}

#[tokio::test(start_paused = true)]
async fn a_key_that_appears_or_expires_before_the_commit_starts_another_run() {
    let (fake, shop) = setup().await;
    let mut transact = shop.transaction();
    let tx = transact.begin().unwrap();
    assert_eq!(tx.get("7/a").await.unwrap(), None);
    tx.put("7/b", "x").unwrap();
    shop.put("7/a", "x").ttl(Duration::from_secs(5)).await.unwrap();
    assert_eq!(transact.finish(Ending::Commit).await.unwrap(), Finished::Again);

    let tx = transact.begin().unwrap();
    assert!(tx.get("7/a").await.unwrap().is_some());
    tx.put("7/b", "x").unwrap();
    fake.advance(Duration::from_secs(6));
    assert_eq!(transact.finish(Ending::Commit).await.unwrap(), Finished::Again);
    assert_eq!(shop.get("7/b").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_scan_of_several_entities_fails_at_once_even_if_the_error_is_ignored() {
    let (fake, shop) = setup().await;
    let requests = fake.requests_seen();
    let ended = shop.transact(|tx| async move {
        tx.put("7/a", "x")?;
        assert!(tx.scan("7/".."9/").await.is_err());
        Ok::<(), Error>(())
    });
    let error = ended.await.unwrap_err();
    assert_eq!((error.kind(), error.reason()), (ErrorKind::CrossEntity, Some("CROSS_ENTITY")));
    assert!(error.to_string().contains("snapshot()"), "{error}");
    assert_eq!(fake.requests_seen(), requests);
}

#[tokio::test(start_paused = true)]
async fn a_run_keeps_and_changes_ttls() {
    let (_fake, shop) = setup().await;
    shop.put("7/count", "1").ttl(Duration::from_secs(60)).await.unwrap();
    let expiry = async || shop.get("7/count").await.unwrap().unwrap().expires_at_ms;
    let apply = async |operation: Operation| {
        let run = shop.transact(|tx| {
            let operation = operation.clone();
            async move {
                tx.get("7/count").await?;
                tx.apply(operation)?;
                Ok::<_, Error>(tx.get("7/count").await?.map(|entry| number(&entry.value)))
            }
        });
        run.await
    };
    let first = expiry().await;
    assert_eq!(apply(Operation::put_keep_ttl("7/count", "5")).await.unwrap(), Some(5));
    assert_eq!(apply(Operation::increment("7/count", 1)).await.unwrap(), Some(6));
    assert_eq!(expiry().await, first);
    assert_eq!(apply(Operation::touch("7/count", None)).await.unwrap(), Some(6));
    assert_eq!(expiry().await, None);
    shop.delete("7/count").await.unwrap();
    let error = apply(Operation::touch("7/count", None)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConditionFailed);
}

#[tokio::test(start_paused = true)]
async fn endless_conflicts_name_the_key() {
    let (_fake, shop) = setup().await;
    let (shop, runs) = (&shop, &Cell::new(0));
    let ended = shop.transact(|tx| async move {
        runs.set(runs.get() + 1);
        count_up(tx).await?;
        shop.put("7/count", "100").await
    });
    let error = ended.await.unwrap_err();
    assert_eq!((error.kind(), runs.get()), (ErrorKind::TransactionConflict, RUNS_MAX));
    assert!(error.is_retryable() && error.to_string().contains("\"7/count\""), "{error}");
    assert_eq!(stored_count(shop).await, 100);
}

#[tokio::test(start_paused = true)]
async fn a_false_condition_is_final_unless_a_read_has_changed() {
    let (_fake, shop) = setup().await;
    let mut transact = shop.transaction();
    let run = async |tx: Transaction| {
        tx.apply(Operation::check("7/state").if_value("open")).unwrap();
        count_up(tx).await.unwrap();
    };
    run(transact.begin().unwrap()).await;
    shop.put("7/count", "5").await.unwrap();
    assert_eq!(transact.finish(Ending::Commit).await.unwrap(), Finished::Again);
    run(transact.begin().unwrap()).await;
    let error = transact.finish(Ending::Commit).await.unwrap_err();
    assert!(error.kind() == ErrorKind::ConditionFailed && error.to_string().contains("7/state"));
    assert_eq!(stored_count(&shop).await, 5);
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_never_starts_another_run() {
    let (fake, shop) = setup().await;
    fake.lose_answers(1);
    assert_eq!(shop.transact(count_up).await.unwrap(), 1);
    assert_eq!((fake.counts().duplicates, stored_count(&shop).await), (1, 1));

    fake.lose_answers(u64::MAX);
    let mut transact = shop.transaction().timeout(Duration::from_secs(3));
    count_up(transact.begin().unwrap()).await.unwrap();
    let error = transact.finish(Ending::Commit).await.unwrap_err();
    assert_eq!((error.outcome(), error.is_retryable()), (Outcome::Unknown, false), "{error}");
    assert!(transact.begin().is_err());
    fake.lose_answers(0);
    assert_eq!(stored_count(&shop).await, 2);
}

#[tokio::test(start_paused = true)]
async fn transactions_and_locks_can_be_spawned() {
    let (_fake, shop) = setup().await;
    let task = tokio::spawn(async move {
        let named = shop.lock("7/lock", Duration::from_secs(5));
        let lock = named.acquire().await?;
        shop.transact(count_up).await?;
        lock.release().await
    });
    assert!(task.await.unwrap().unwrap());
}

/// Puts `value` in eight entities of `shop`, and in the default keyspace.
fn everywhere(value: &'static str) -> Vec<Operation> {
    let puts = (0..8).map(|entity| Operation::put(format!("{entity}/a"), value).keyspace("shop"));
    puts.chain([Operation::put("a", value).keyspace("default")]).collect()
}

fn methods(fake: &FakeCluster) -> Vec<&'static str> {
    fake.take_requests().iter().map(|request| request.method).collect()
}

#[tokio::test(start_paused = true)]
async fn only_a_batch_over_several_entities_needs_a_commit() {
    let (fake, shop) = setup().await;
    let within = || shop.batch([Operation::put("7/a", "x"), Operation::put("7/b", "x")]);
    assert!(within().await.unwrap().applied.is_some());
    assert!(shop.batch(everywhere("x")).await.unwrap().applied.is_some());
    shop.transact(count_up).await.unwrap();
    assert_eq!(methods(&fake), ["write", "commit", "batch_get", "write"]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_for_one_shard_has_many_entities_but_never_spans_shards() {
    let (fake, shop) = setup().await;
    shop.get("0/a").await.unwrap();
    let shard = shop.shard_of("0/a").expect("the client has a map");
    let (inside, outside): (Vec<String>, Vec<String>) =
        (0..2_000).map(|n| format!("{n}/a")).partition(|key| shop.shard_of(key) == Some(shard));
    let puts = |keys: &[String]| -> Vec<Operation> {
        keys.iter().map(|key| Operation::put(key.clone(), "x")).collect()
    };
    let many = puts(&inside[..200]);
    assert_eq!(shop.batch(many.clone()).await.unwrap_err().kind(), ErrorKind::TooLarge);
    assert!(shop.batch(many.clone()).one_shard().await.unwrap().applied.is_some());
    assert!(shop.get(inside[199].clone()).await.unwrap().is_some());

    // The stored refusal settles the attempt whose answer is lost.
    fake.lose_answers(1);
    let spread = puts(&[inside[200].clone(), outside[0].clone()]);
    let error = shop.batch(spread).one_shard().await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::CrossEntity, Outcome::NotApplied));
    assert!(shop.get(inside[200].clone()).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_lock_keeps_the_request_id_and_an_abort_ends_it() {
    let (fake, shop) = setup().await;
    for (reason, keeps_id) in [("KEY_LOCKED", true), ("TRANSACTION_ABORTED", false)] {
        fake.refuse(1, Refusal::new(reason));
        assert!(shop.batch(everywhere("x")).await.unwrap().applied.is_some());
        let requests = fake.take_requests();
        assert_eq!(requests[0].request_id == requests[1].request_id, keeps_id, "{reason}");
    }
    // The stored abort also settles an attempt that got no answer.
    fake.lose_requests(1);
    fake.refuse(u64::MAX, Refusal::new("TRANSACTION_ABORTED").fact("key", "3/a"));
    let error = shop.batch(everywhere("y")).await.unwrap_err();
    assert!(error.kind() == ErrorKind::TransactionConflict && error.is_retryable(), "{error}");
    let error = shop.transact(|tx| async move { tx.put("3/a", "y") }).await.unwrap_err();
    assert!(error.to_string().contains("32 runs") && error.to_string().contains("\"3/a\""));
}

#[tokio::test(start_paused = true)]
async fn a_commit_is_applied_once_and_reaches_the_session_and_the_cache() {
    let (fake, shop) = setup().await;
    let client = fake.client_builder().near_cache(1 << 20).connect().await.unwrap();
    // The first read opens the cache's watch, and the second fills the cache.
    for _ in 0..2 {
        assert_eq!(client.get("a").cached(Duration::from_secs(60)).await.unwrap(), None);
        sleep(Duration::from_secs(1)).await;
    }
    fake.hold_back(N2, Duration::from_secs(60));
    fake.hold_back(N3, Duration::from_secs(60));
    let version = client.batch(everywhere("x")).await.unwrap().applied;
    let cached = client.get("a").cached(Duration::from_secs(60)).await.unwrap();
    assert_eq!(cached.map(|entry| entry.version), version);
    let session = client.keyspace("shop").with_consistency(Consistency::Session);
    for entity in 0..8 {
        assert!(session.get(format!("{entity}/a")).await.unwrap().is_some(), "{entity}");
    }

    fake.hold_back(N2, Duration::ZERO);
    fake.hold_back(N3, Duration::ZERO);
    fake.lose_answers(1);
    let both = shop.batch([Operation::increment("7/count", 1), Operation::increment("8/count", 1)]);
    assert!(both.await.unwrap().served.decided_before);
    assert_eq!(stored_count(&shop).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_run_without_writes_stands_only_if_nothing_has_changed_since_its_version() {
    let (fake, shop) = setup().await;
    let other = fake.client().await;
    let mut transact = shop.transaction();
    let tx = transact.begin().unwrap();
    // Keys of several shards are read at a version.
    let found = tx.multi_get((0..8).map(|entity| format!("{entity}/a"))).await.unwrap();
    assert!(found.iter().all(Option::is_none));
    assert!(other.batch(everywhere("x")).await.unwrap().applied.is_some());
    assert_eq!(tx.keyspace("default").get("a").await.unwrap(), None);
    // All that the run has read is absent again.
    other.keyspace("shop").delete_range(..).all().await.unwrap();
    other.delete("a").await.unwrap();
    assert_eq!(transact.finish(Ending::Abort).await.unwrap(), Finished::Again);

    // The client's time is older than the history, and its first read is a scan.
    fake.advance(Duration::from_secs(24 * 3_600));
    other.keyspace("shop").put("1/a", "new").await.unwrap();
    let seen = shop.transact(|tx| async move { tx.scan(..).prefix("1/").await }).await.unwrap();
    assert_eq!(seen[0].value, "new");
}

#[tokio::test(start_paused = true)]
async fn a_scan_shows_own_writes_and_depends_only_on_the_part_that_it_read() {
    let (_fake, shop) = setup().await;
    // Each scan returns two keys. Forwards they are c and d, backwards g and e.
    let cases =
        [(false, "7/a", true), (false, "7/dd", false), (true, "7/f", true), (true, "7/dd", false)];
    for (reverse, rival, conflicts) in cases {
        shop.delete_range(..).all().await.unwrap();
        let stored = ["7/b", "7/d", "7/e", "7/g"].map(|key| Operation::put(key, ""));
        assert!(shop.batch(stored).await.unwrap().applied.is_some());
        let mut transact = shop.transaction();
        let tx = transact.begin().unwrap();
        tx.delete("7/b").unwrap();
        tx.put("7/c", "").unwrap();
        let scan = tx.scan(..).prefix("7/").limit(2);
        let scan = if reverse { scan.reverse() } else { scan };
        let keys: Vec<_> = scan.await.unwrap().into_iter().map(|pair| pair.key).collect();
        assert_eq!(keys, if reverse { ["7/g", "7/e"] } else { ["7/c", "7/d"] });
        shop.put(rival, "").await.unwrap();
        let finished = transact.finish(Ending::Commit).await.unwrap();
        assert_eq!(finished == Finished::Again, conflicts, "{rival}, reverse: {reverse}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_participant_is_unavailable_and_a_transaction_outlasts_it() {
    let (fake, shop) = setup().await;
    let mut shards = Vec::new();
    for operation in everywhere("x") {
        shards.push(shop.batch([operation]).await.unwrap().served.shard);
    }
    let dead = *shards.iter().find(|shard| **shard != shards[0]).unwrap();
    fake.depose(dead);
    let write = |tx: Transaction| async move {
        everywhere("y").into_iter().try_for_each(|operation| tx.apply(operation))
    };
    let batch = shop.batch(everywhere("y")).await.unwrap_err();
    for error in [batch, shop.transact(write).await.unwrap_err()] {
        assert_eq!((error.kind(), error.shard()), (ErrorKind::Unavailable, Some(dead)), "{error}");
        assert!(error.is_retryable() && error.to_string().contains("coracle status"), "{error}");
    }
    let outage = async {
        sleep(Duration::from_secs(25)).await;
        fake.move_leader(dead, N1);
    };
    tokio::join!(shop.transact(write), outage).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn reads_outlast_an_outage_within_the_transactions_timeout() {
    let (fake, shop) = setup().await;
    let outage = async || {
        fake.shards().into_iter().for_each(|shard| fake.silence(shard));
        sleep(Duration::from_secs(20)).await;
        fake.shards().into_iter().for_each(|shard| fake.unsilence(shard));
    };
    let ((), count) = tokio::join!(biased; outage(), shop.transact(count_up));
    assert_eq!(count.unwrap(), 1);
    let scan = shop.transact(|tx| async move { tx.scan(..).prefix("7/").await });
    assert_eq!(tokio::join!(biased; outage(), scan).1.unwrap().len(), 1);
    let brief = shop.transaction().timeout(Duration::from_secs(10)).run(count_up);
    assert!(tokio::join!(biased; outage(), brief).1.unwrap_err().is_retryable());
}

#[tokio::test(start_paused = true)]
async fn a_queue_is_the_home_and_results_keep_the_callers_order() {
    let (fake, shop) = setup().await;
    shop.queue("mails").create().await.unwrap();
    shop.queue("mails").push("7").await.unwrap();
    fake.take_requests();
    let order = || {
        shop.batch([
            Operation::increment("7/count", 1),
            Operation::increment("8/count", 2).if_absent(),
            Operation::push("mails", "8"),
            Operation::increment("9/count", 3),
        ])
    };
    fake.lose_answers(1);
    let counters: Vec<_> = order().await.unwrap().results.iter().map(|it| it.counter).collect();
    assert_eq!(counters, [1, 2, 0, 3]);
    let requests = fake.take_requests();
    assert!(requests.len() > 1 && requests.iter().all(|it| it.key.starts_with(b"mails/")));
    let refused = order().await.unwrap().results;
    assert_eq!(refused.iter().position(|result| result.condition_failed), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_closure_that_returns_during_a_read_commits_nothing() {
    let (fake, shop) = setup().await;
    fake.delay(Duration::from_millis(50));
    let stray = shop.transact(|tx| async move {
        tx.put("7/order", "tea")?;
        tokio::spawn(count_up(tx));
        sleep(Duration::from_millis(1)).await;
        Ok::<(), Error>(())
    });
    let error = stray.await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidArgument && error.to_string().contains("await"));
    assert_eq!(shop.multi_get(["7/order", "7/count"]).await.unwrap(), [None, None]);

    // A read that the closure has given up is not open.
    let hasty = shop.transact(|tx| async move {
        assert!(tokio::time::timeout(Duration::from_millis(1), tx.get("7/count")).await.is_err());
        tx.put("7/order", "tea")
    });
    hasty.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_run_sees_the_sums_that_it_commits() {
    let (_fake, shop) = setup().await;
    let keys = ["7/a", "7/b", "7/c", "7/d", "7/e"];
    for key in &keys[..4] {
        shop.put(*key, "10").await.unwrap();
    }
    let mut transact = shop.transaction();
    let tx = transact.begin().unwrap();
    tx.increment("7/a", 2).unwrap();
    tx.put("7/b", "20").unwrap();
    tx.delete("7/c").unwrap();
    keys.iter().for_each(|key| tx.increment(*key, 1).unwrap());
    tx.put("7/d", "40").unwrap();
    let sums = [13, 21, 1, 40, 1];
    let scanned = tx.scan(..).prefix("7/").await.unwrap();
    assert_eq!(scanned.iter().map(|it| number(&it.value)).collect::<Vec<_>>(), sums);
    let seen = tx.multi_get(keys).await.unwrap();
    assert_ne!(transact.finish(Ending::Commit).await.unwrap(), Finished::Again);
    for entries in [seen, shop.multi_get(keys).await.unwrap()] {
        assert_eq!(entries.iter().flatten().map(|it| number(&it.value)).collect::<Vec<_>>(), sums);
    }
}

#[tokio::test(start_paused = true)]
async fn a_counter_that_was_read_conflicts_but_its_bound_is_final() {
    let (_fake, shop) = setup().await;
    for scans in [false, true] {
        shop.put("7/count", "1").await.unwrap();
        let mut transact = shop.transaction();
        let take = async |tx: Transaction| {
            tx.apply(Operation::increment("7/count", -1).within(0..)).unwrap();
            let seen = match scans {
                true => tx.scan(..).prefix("7/").await.unwrap().remove(0).value,
                false => tx.get("7/count").await.unwrap().unwrap().value,
            };
            tx.put("7/count", "9").unwrap();
            number(&seen)
        };
        assert_eq!(take(transact.begin().unwrap()).await, 0);
        shop.put("7/count", "0").await.unwrap();
        assert_eq!(transact.finish(Ending::Commit).await.unwrap(), Finished::Again);
        assert_eq!(take(transact.begin().unwrap()).await, -1);
        let error = transact.finish(Ending::Commit).await.unwrap_err();
        assert_eq!((error.kind(), stored_count(&shop).await), (ErrorKind::ConditionFailed, 0));
        assert!(error.to_string().contains("\"7/count\""), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn runs_take_no_turns_at_a_counter_that_they_have_not_read() {
    let (_fake, shop) = setup().await;
    let mut voters = [("7/ada", shop.transaction()), ("7/bob", shop.transaction())];
    for (ballot, transact) in &mut voters {
        let tx = transact.begin().unwrap();
        tx.get(*ballot).await.unwrap();
        tx.put(*ballot, "yes").unwrap();
        tx.increment("7/count", 1).unwrap();
        shop.put(*ballot, "no").await.unwrap();
        let ended = tokio::time::timeout(Duration::from_secs(1), transact.finish(Ending::Commit));
        assert_eq!(ended.await.expect("no wait for a turn").unwrap(), Finished::Again);
    }
}
