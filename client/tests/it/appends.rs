//! Tests what the client adds to an append: the home of its batch, its place in a transaction, and
//! its error. Also tests that every write passes an absolute expiry on.

use std::time::Duration;

use coracle_client::testing::FakeCluster;
use coracle_client::transaction::{Ending, Finished};
use coracle_client::{EntityRule, Error, ErrorKind, Keyspace, Operation, Outcome, key};

use crate::harness::start;

async fn setup() -> (FakeCluster, Keyspace) {
    let fake = start(3, 4);
    fake.create_keyspace("chat", EntityRule::Delimiter(b'/'));
    let chat = fake.client().await.keyspace("chat");
    (fake, chat)
}

fn post(text: &'static str) -> Operation {
    Operation::append("a/msg/", text, "a/last")
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_draws_no_second_number() {
    let (fake, chat) = setup().await;
    fake.lose_answers(1);
    for number in 1..=2_u64 {
        let appended = chat.append("a/msg/", "hello", "a/last").await.unwrap();
        assert_eq!((appended.number, appended.key), (number, key!("a", "msg", number).into()));
    }
}

#[tokio::test(start_paused = true)]
async fn its_entity_becomes_the_home_and_keeps_its_order() {
    let (fake, chat) = setup().await;
    fake.client().await.queue("mails").create().await.unwrap();
    let operations = [
        Operation::push("mails", "new"),
        Operation::increment("b/posts", 7),
        Operation::put("a/last", "40"),
        post("first"),
        post("second"),
    ];
    let outcome = chat.batch(operations).await.unwrap();
    let counters = Vec::from_iter(outcome.results.iter().map(|result| result.counter));
    assert_eq!(counters, [0, 7, 0, 41, 42]);

    let keys = (0..).map(|entity| format!("{entity}/posts"));
    let mut neighbours = keys.filter(|key| chat.shard_of(key) == chat.shard_of("a/"));
    let operations = [Operation::increment(neighbours.next().unwrap(), 1), post("third")];
    assert_eq!(chat.batch(operations).one_shard().await.unwrap().results[1].counter, 43);
}

#[tokio::test(start_paused = true)]
async fn a_counter_behind_its_keys_is_an_error_everywhere() {
    let (_fake, chat) = setup().await;
    chat.put(key!("a", "msg", 1), "imported").await.unwrap();
    let in_transaction = chat.transact(async |tx| {
        tx.put("b/seen", "1")?;
        tx.apply(post("new"))
    });
    for error in [
        chat.append("a/msg/", "new", "a/last").await.unwrap_err(),
        chat.batch([Operation::put("b/seen", "1"), post("new")]).await.unwrap_err(),
        in_transaction.await.unwrap_err(),
    ] {
        assert_eq!(
            (error.kind(), error.outcome()),
            (ErrorKind::ConditionFailed, Outcome::NotApplied)
        );
        assert!(
            error.key().unwrap() == "a/last" && error.to_string().contains("behind"),
            "{error}"
        );
    }
    assert_eq!(chat.multi_get(["a/last", "b/seen"]).await.unwrap(), [None, None]);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_gets_its_numbers_at_the_commit() {
    let (_fake, chat) = setup().await;
    let mut transact = chat.transaction();
    let tx = transact.begin().unwrap();
    assert_eq!(tx.get("b/muted").await.unwrap(), None);
    tx.put("b/seen", "1").unwrap();
    let first = tx.append("a/msg/", "first", "a/last").unwrap();
    tx.increment("a/last", 10).unwrap();
    let second = tx.apply_append(post("second").ttl(Duration::from_secs(60))).unwrap();
    tx.delete(key!("a", "msg", 1)).unwrap();
    chat.put("a/last", "0").await.unwrap();
    assert_eq!(first.get(), None);

    assert!(matches!(transact.finish(Ending::Commit).await, Ok(Finished::Done(Some(_)))));
    assert_eq!((first.get(), second.get()), (Some(1), Some(12)));
    assert_eq!(transact.appended(), [1, 12]);
    let stored = chat.scan(..).prefix("a/msg/").list(9, None).await.unwrap().entries;
    assert!(matches!(&stored[..], [it] if it.value == "second" && it.expires_at_ms.is_some()));
}

#[tokio::test(start_paused = true)]
async fn a_transaction_refuses_only_the_reads_that_its_append_may_change() {
    let (_fake, chat) = setup().await;
    for (read, is_scan, is_refused) in [
        (b"a/last".to_vec(), false, true),
        (key!("a", "msg", 7), false, true),
        (key!("a", "msg", 7, "likes"), false, false),
        (b"a/".to_vec(), true, true),
        (b"a/la".to_vec(), true, true),
        (b"a/msg/".to_vec(), true, true),
        (b"a/member/".to_vec(), true, false),
    ] {
        let read = &read;
        let result = chat.transact(|tx| async move {
            tx.get("a/last").await?;
            let number = tx.append("a/msg/", "new", "a/last")?;
            match is_scan {
                true => drop(tx.scan(..).prefix(read.clone()).await?),
                false => drop(tx.get(read.clone()).await?),
            }
            Ok::<_, Error>(number)
        });
        let result = result.await.map(|number| number.get().is_some()).map_err(|it| it.kind());
        let expected = if is_refused { Err(ErrorKind::InvalidArgument) } else { Ok(true) };
        assert_eq!(result, expected, "{}", read.escape_ascii());
    }
}

#[tokio::test(start_paused = true)]
async fn every_write_takes_an_absolute_expiry() {
    let (fake, chat) = setup().await;
    let (at, minute) = (fake.now_ms() + 60_000, Duration::from_secs(60));
    chat.put("a/put", "1").expires_at_ms(at).if_absent().await.map(drop).unwrap();
    chat.put("a/kept", "1").expires_at_ms(at).keep_ttl().await.unwrap();
    chat.put("a/replaced", "1").expires_at_ms(at).replaced().await.unwrap();
    chat.append("a/msg/", "1", "a/last").expires_at_ms(at).await.unwrap();
    chat.touch("a/last", None).expires_at_ms(at).await.unwrap().unwrap();
    chat.increment("a/count", 1).expires_at_ms(at).await.unwrap();
    chat.increment("a/stock", 1).expires_at_ms(at).within(0..).await.unwrap().unwrap();
    chat.put("a/rate", "1").expires_at_ms(None).await.unwrap();
    let counted = chat.increment("a/rate", 1).expires_at_ms(at).try_within(..).await.unwrap();
    assert_eq!(counted.expires_at_ms, Some(at));
    let put = Operation::put("a/in-transaction", "1").expires_at_ms(Some(at));
    chat.transact(|tx| std::future::ready(tx.apply(put.clone()))).await.unwrap();
    let stored = chat.scan(..).list(99, None).await.unwrap().entries;
    assert_eq!(Vec::from_iter(stored.iter().map(|it| it.expires_at_ms)), [Some(at); 9]);

    fake.take_requests();
    for wrong in [
        put.clone().ttl(minute),
        put.expires_at_ms(at / 1_000),
        Operation::push("q", "1").expires_at_ms(at),
    ] {
        assert_eq!(chat.batch([wrong]).await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    }
    assert_eq!(fake.requests_seen(), 0);
}
