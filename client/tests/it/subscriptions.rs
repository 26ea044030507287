//! Tests subscriptions: order, shares, deaths, lost leases, dead letters, gaps and administration.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::queue::Retries;
use coracle_client::subscription::{Delivery, Member, Message, NewSubscription};
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, ErrorKind, Subscription, Task, Version};
use coracle_proto::v1;
use futures_util::StreamExt;
use futures_util::future::join;
use prost::Message as _;
use tokio::time::{Instant, timeout, timeout_at};

const SECOND: Duration = Duration::from_secs(1);

async fn start_with(new: NewSubscription) -> (FakeCluster, Client, Subscription) {
    let fake = FakeCluster::start();
    let client = fake.client().await;
    let mailer = client.subscribe("mailer");
    assert!(mailer.create(new).await.expect("a new subscription"));
    (fake, client, mailer)
}

async fn start() -> (FakeCluster, Client, Subscription) {
    start_with(NewSubscription::new("default")).await
}

async fn start_with_ten_attempts() -> (FakeCluster, Client, Subscription) {
    let retries = Retries { attempts: 10, ..Retries::default() };
    start_with(NewSubscription::new("default").retries(retries)).await
}

async fn message(member: &mut Member) -> Message {
    let next = timeout(100 * SECOND, member.next()).await.expect("a message in time");
    next.expect("no end").expect("no error")
}

async fn delivery(member: &mut Member) -> Delivery {
    match message(member).await {
        Message::Change(delivery) => delivery,
        gap => panic!("{gap:?}"),
    }
}

/// Acknowledges what arrives within some seconds, and returns its versions.
async fn consume(member: &mut Member, seconds: u32) -> Vec<Version> {
    let (until, mut versions) = (Instant::now() + seconds * SECOND, Vec::new());
    while let Ok(delivery) = timeout_at(until, delivery(member)).await {
        versions.push(delivery.change().version);
        delivery.ack();
    }
    versions
}

async fn put(client: &Client, key: &str) -> Version {
    client.put(key.to_owned(), "").await.expect("a put").version
}

async fn put_many(client: &Client, keys: usize) -> Vec<Version> {
    let mut versions = Vec::new();
    for key in 0..keys {
        versions.push(put(client, &key.to_string()).await);
    }
    sorted(versions)
}

fn sorted(mut versions: Vec<Version>) -> Vec<Version> {
    versions.sort();
    versions
}

async fn dead_letters(client: &Client) -> Vec<v1::FailedChange> {
    let tasks = client.queue("mailer-failed").try_take(100).await.expect("the dead letters");
    let decode = |task: &Task| v1::FailedChange::decode(&task.body()[..]).expect("a failed change");
    tasks.iter().map(decode).collect()
}

#[tokio::test(start_paused = true)]
async fn a_change_fails_ten_times_before_the_next_of_its_entity_comes() {
    let (_fake, client, mailer) = start_with_ten_attempts().await;
    let (poison, next) = (put(&client, "a").await, put(&client, "a").await);
    let mut member = mailer.stream();
    for attempt in 1..=10 {
        let delivery = delivery(&mut member).await;
        assert_eq!((delivery.change().version, delivery.attempt()), (poison, attempt));
        delivery.fail();
    }
    assert_eq!(consume(&mut member, 5).await, [next]);
    let [failed] = &dead_letters(&client).await[..] else { panic!("not one dead letter") };
    assert_eq!((&*failed.keyspace, &failed.key[..]), ("default", &b"a"[..]));
    assert_eq!(failed.version, poison.0);
}

#[tokio::test(start_paused = true)]
async fn a_change_without_an_answer_comes_again_and_its_late_ack_is_ignored() {
    let new = NewSubscription::new("default").ack_timeout(5 * SECOND);
    let (_fake, client, mailer) = start_with(new).await;
    let version = put(&client, "a").await;
    let mut member = mailer.stream();
    let (first, started) = (delivery(&mut member).await, Instant::now());
    let second = delivery(&mut member).await;
    assert_eq!((second.attempt(), started.elapsed().as_secs()), (2, 5));
    first.ack();
    drop(second);
    assert_eq!(consume(&mut member, 5).await, [version]);
}

#[tokio::test(start_paused = true)]
async fn a_held_delivery_keeps_its_partition_unless_somebody_chose_a_timeout() {
    let (_fake, client, mailer) = start().await;
    let (_, next) = (put(&client, "a").await, put(&client, "a").await);
    let (mut slow, mut other) = (mailer.clone().stream(), mailer.clone().stream());
    let held = delivery(&mut slow).await;
    assert_eq!(consume(&mut other, 75).await, []);
    held.try_ack().unwrap();
    slow.leave().await.unwrap();
    assert_eq!(consume(&mut other, 10).await, [next]);

    mailer.set(|settings| settings.ack_timeout = 30 * SECOND).await.unwrap();
    assert_eq!(consume(&mut other, 4).await, []);
    let version = put(&client, "a").await;
    let held = delivery(&mut other).await;
    assert_eq!(consume(&mut other, 35).await, [version]);
    assert_eq!(held.try_ack().unwrap_err().kind(), ErrorKind::Conflict);
}

#[tokio::test(start_paused = true)]
async fn a_slow_entity_that_fills_the_buffer_stalls_no_other_and_loses_nothing() {
    let (_fake, client, mailer) = start().await;
    let (value, mut slow) = (bytes::Bytes::from(vec![0; 512 << 10]), Vec::new());
    for _ in 0..40 {
        slow.push(client.put("slow", value.clone()).await.unwrap().version);
    }
    let mut member = mailer.stream();
    let held = delivery(&mut member).await;
    assert_eq!(consume(&mut member, 2).await, []);
    let other = put(&client, "a").await;
    assert_eq!(consume(&mut member, 5).await, [other]);
    held.ack();
    assert_eq!(consume(&mut member, 5).await, slow[1..]);
}

/// Returns keys of as many different partitions, and one of yet another.
async fn keys_apart(client: &Client, count: usize) -> (Vec<String>, String) {
    let probe = client.subscribe("probe");
    probe.create(NewSubscription::new("default")).await.expect("a new subscription");
    put_many(client, 400).await;
    // A failure stops its partition, so only one key of each comes in the meantime.
    let retries = Retries { attempts: 2, backoff_min: 900 * SECOND, backoff_max: 900 * SECOND };
    probe.set(|settings| settings.retries = retries).await.expect("new settings");
    let (mut member, mut keys) = (probe.clone().stream(), Vec::new());
    while keys.len() <= count {
        let key = delivery(&mut member).await.change().key.to_vec();
        keys.push(String::from_utf8(key).expect("a number"));
    }
    drop(member);
    let other = keys.pop().expect("one more");
    (keys, other)
}

#[tokio::test(start_paused = true)]
async fn partitions_that_fail_or_hang_with_a_backlog_stall_no_other_and_lose_nothing() {
    for (stuck, hangs) in [(8, false), (8, true), (40, false), (40, true)] {
        let fake = FakeCluster::start();
        let client = fake.client().await;
        let (keys, healthy) = keys_apart(&client, stuck).await;
        let retries = Retries { attempts: Retries::FOREVER, ..Retries::default() };
        let new = NewSubscription::new("default").ack_timeout(3_600 * SECOND).retries(retries);
        let mailer = client.subscribe("mailer");
        mailer.create(new).await.unwrap();
        let (value, mut backlog) = (bytes::Bytes::from(vec![0; 128 << 10]), Vec::new());
        for key in keys.iter().cycle().take(640) {
            backlog.push(client.put(key.clone(), value.clone()).await.unwrap().version);
        }
        put(&client, &healthy).await;

        let (mut member, mut held, started) = (mailer.stream(), Vec::new(), Instant::now());
        loop {
            let delivery = delivery(&mut member).await;
            assert!(started.elapsed() < 20 * SECOND, "{stuck} partitions stall the others");
            if delivery.change().key == healthy {
                break delivery.ack();
            }
            held.extend(hangs.then_some(delivery));
        }
        drop(held);
        assert_eq!(sorted(consume(&mut member, 60).await), sorted(backlog));
    }
}

#[tokio::test(start_paused = true)]
async fn a_death_repeats_only_what_was_not_acknowledged() {
    let (_fake, client, mailer) = start().await;
    put_many(&client, 200).await;
    let mut first = mailer.clone().stream();
    let open = delivery(&mut first).await;
    assert_eq!(consume(&mut first, 2).await.len(), 199);
    drop(first);
    assert_eq!(consume(&mut mailer.stream(), 20).await, [open.change().version]);
}

#[tokio::test(start_paused = true)]
async fn of_the_changes_that_die_with_their_members_only_the_cause_becomes_a_dead_letter() {
    let (_fake, client, mailer) = start_with_ten_attempts().await;
    for key in ["poison", "a", "b"] {
        put(&client, key).await;
    }
    let mut acknowledged = BTreeSet::new();
    for _ in 0..13 {
        // The member works on several changes for a second, and dies first if one is the poison.
        let (mut member, mut wait) = (mailer.clone().stream(), 20 * SECOND);
        let mut out = Vec::new();
        loop {
            match timeout(wait, delivery(&mut member)).await {
                Ok(delivery) => out.push(delivery),
                Err(_) if out.is_empty() || out.iter().any(|it| it.change().key == "poison") => {
                    break;
                }
                Err(_) => out.drain(..).for_each(|delivery| {
                    assert!(acknowledged.insert(delivery.change().key.clone()));
                    delivery.ack();
                }),
            }
            wait = if out.is_empty() { 20 * SECOND } else { SECOND };
        }
        drop(member);
    }
    assert_eq!(Vec::from_iter(acknowledged), ["a", "b"]);
    let keys = dead_letters(&client).await.into_iter().map(|failed| failed.key);
    assert_eq!(Vec::from_iter(keys), ["poison"]);
}

#[tokio::test(start_paused = true)]
async fn a_first_attempt_that_ends_in_a_death_is_not_counted() {
    let (_fake, client, mailer) = start_with_ten_attempts().await;
    put(&client, "poison").await;
    let mut attempts = Vec::new();
    for _ in 0..13 {
        let mut member = mailer.clone().stream();
        let out = timeout(20 * SECOND, delivery(&mut member)).await;
        drop(member);
        attempts.extend(out.ok().map(|delivery| delivery.attempt()));
    }
    assert_eq!(attempts, [1, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    assert_eq!(dead_letters(&client).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_acknowledgement_that_is_not_stored_dies_with_its_member() {
    let (_fake, client, mailer) = start().await;
    let version = put(&client, "a").await;
    let mut first = mailer.clone().stream();
    delivery(&mut first).await.ack();
    drop(first);
    assert_eq!(consume(&mut mailer.stream(), 20).await, [version]);
}

#[tokio::test(start_paused = true)]
async fn members_share_the_changes_and_hand_over_without_repeats() {
    let (fake, client, mailer) = start().await;
    let mut first = mailer.clone().stream();
    let mut second = fake.client().await.subscribe("mailer").stream();
    assert_eq!(consume(&mut first, 1).await, []);
    let (mut written, mut seen, mut shares) = (Vec::new(), Vec::new(), (0, 0));
    for _ in 0..10 {
        written.extend(put_many(&client, 40).await);
        let (one, two) = join(consume(&mut first, 1), consume(&mut second, 1)).await;
        shares = (one.len(), two.len());
        seen.extend([one, two].concat());
    }
    assert!(shares.0 >= 10 && shares.1 >= 10, "{shares:?}");
    assert_eq!(mailer.info().await.unwrap().members, 2);
    written.extend(put_many(&client, 40).await);
    first.leave().await.unwrap();
    seen.extend(consume(&mut second, 4).await);
    assert_eq!(sorted(seen), sorted(written.clone()));
    consume(&mut second, 2).await;
    let info = mailer.info().await.unwrap();
    assert!(info.members == 1 && written.iter().all(|it| *it <= info.acknowledged), "{info:?}");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_slept_through_its_lease_cannot_acknowledge() {
    let (fake, client, mailer) = start().await;
    let version = put(&client, "a").await;
    let mut sleeper = mailer.clone().stream();
    let stale = delivery(&mut sleeper).await;
    // The member's key expires, though its own clock has not moved.
    fake.advance(11 * SECOND);
    let mut other = fake.client().await.subscribe("mailer").stream();
    let current = delivery(&mut other).await;
    stale.ack();
    assert_eq!(current.change().version, version);
    assert_eq!(consume(&mut sleeper, 10).await, []);
    assert!(mailer.info().await.unwrap().acknowledged < version);
}

#[tokio::test(start_paused = true)]
async fn a_member_delivers_nothing_without_a_renewal() {
    let (fake, client, mailer) = start().await;
    let (_, next) = (put(&client, "a").await, put(&client, "a").await);
    let mut member = mailer.stream();
    let first = delivery(&mut member).await;
    fake.shards().into_iter().for_each(|shard| fake.silence(shard));
    assert_eq!(consume(&mut member, 7).await, []);
    first.ack();
    assert_eq!(consume(&mut member, 10).await, []);
    fake.shards().into_iter().for_each(|shard| fake.unsilence(shard));
    assert_eq!(consume(&mut member, 10).await, [next]);
}

#[tokio::test(start_paused = true)]
async fn lost_responses_and_a_failed_node_repeat_nothing() {
    let (fake, client, mailer) = start().await;
    let (mut member, mut written, mut seen) = (mailer.stream(), Vec::new(), Vec::new());
    for round in 0..3 {
        written.extend(put_many(&client, 20).await);
        match round {
            0 => {}
            1 => fake.fail_over(fake.nodes()[0]),
            _ => fake.lose_answers(12),
        }
        seen.extend(consume(&mut member, 2).await);
    }
    seen.extend(consume(&mut member, 40).await);
    assert_eq!(sorted(seen), sorted(written));
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_hangs_gives_up_its_partitions_until_it_is_back() {
    let (_fake, client, mailer) = start().await;
    let (mut hung, mut other) = (mailer.clone().stream(), mailer.stream());
    assert_eq!(consume(&mut hung, 1).await, []);
    let written = put_many(&client, 20).await;
    assert_eq!(sorted(consume(&mut other, 40).await), written);
    other.leave().await.unwrap();
    let version = put(&client, "a").await;
    assert_eq!(consume(&mut hung, 5).await, [version]);
}

#[tokio::test(start_paused = true)]
async fn changes_are_kept_beyond_the_history_and_then_reported_as_gaps() {
    let (fake, client, mailer) =
        start_with(NewSubscription::new("default").keep(600 * SECOND)).await;
    let kept = put(&client, "a").await;
    fake.advance(300 * SECOND);
    let mut member = mailer.clone().stream();
    assert_eq!(consume(&mut member, 2).await, [kept]);
    member.leave().await.unwrap();

    let lost = put(&client, "a").await;
    fake.advance(900 * SECOND);
    let later = put_many(&client, 20).await;
    let acknowledged = mailer.info().await.unwrap().acknowledged;
    for _ in 0..70 {
        let mut restarted = mailer.clone().stream();
        assert!(matches!(message(&mut restarted).await, Message::Gap { .. }));
        let error = restarted.next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("Member::acknowledge_gap"), "{error}");
        restarted.leave().await.unwrap();
    }
    assert_eq!(mailer.info().await.unwrap().acknowledged, acknowledged);
    let (mut member, mut gaps, mut seen) = (mailer.stream(), BTreeSet::new(), Vec::new());
    while let Ok(message) = timeout(10 * SECOND, message(&mut member)).await {
        match message {
            Message::Gap { partition, after, oldest } if (after..oldest).contains(&lost) => {
                assert!(gaps.insert(partition));
                if partition == 0 {
                    // A rebuild may take longer than the timeout of a change.
                    tokio::time::sleep(45 * SECOND).await;
                }
            }
            Message::Gap { .. } => {}
            Message::Change(delivery) => {
                seen.push(delivery.change().version);
                delivery.ack();
            }
        }
        member.acknowledge_gap();
    }
    assert_eq!((gaps.len(), sorted(seen)), (64, later));
}

#[tokio::test(start_paused = true)]
async fn a_seek_moves_a_running_member_and_a_removal_ends_it() {
    let (_fake, client, mailer) = start_with(NewSubscription::new("default").prefix("a")).await;
    let mut member = mailer.clone().stream();
    let (first, second) = (put(&client, "a").await, put(&client, "a").await);
    put(&client, "b").await;
    assert_eq!(consume(&mut member, 2).await, [first, second]);
    mailer.seek(Some(first)).await.unwrap();
    assert_eq!(consume(&mut member, 4).await, [second]);
    member.leave().await.unwrap();

    put(&client, "a").await;
    mailer.seek(None).await.unwrap();
    let mut member = mailer.clone().stream();
    assert_eq!(consume(&mut member, 2).await, []);
    assert!(mailer.remove().await.unwrap());
    assert!(!mailer.remove().await.unwrap());
    assert_eq!(member.next().await.unwrap().unwrap_err().kind(), ErrorKind::NotFound);
    assert!(member.next().await.is_none());
    assert_eq!(client.subscriptions().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn mistakes_are_refused_and_a_closed_client_ends_its_members() {
    let (_fake, client, mailer) = start().await;
    let new = || NewSubscription::new("default");
    assert!(!mailer.create(new().keep(600 * SECOND)).await.unwrap());
    let error = mailer.create(new().keep(90_000 * SECOND)).await.unwrap_err();
    assert!(error.to_string().contains("set mailer -k default --keep 90000s"), "{error}");
    mailer.set(|it| (it.keep, it.ack_timeout) = (600 * SECOND, SECOND)).await.unwrap();
    assert!(!mailer.create(new()).await.unwrap());
    let error = mailer.create(new().ack_timeout(2 * SECOND)).await.unwrap_err();
    assert!(error.to_string().contains("--ack-timeout 2s"), "{error}");
    client.admin().create_keyspace(NewKeyspace::new("orders")).await.unwrap();
    for other in [new().prefix("other"), new().with_before(), NewSubscription::new("orders")] {
        assert_eq!(mailer.create(other).await.unwrap_err().kind(), ErrorKind::Conflict);
    }
    let foreign = client.keyspace("orders").subscribe("mailer");
    for error in [
        foreign.remove().await.unwrap_err(),
        foreign.seek(None).await.unwrap_err(),
        foreign.stream().next().await.unwrap().unwrap_err(),
    ] {
        assert!(error.to_string().contains("belongs to keyspace \"default\""), "{error}");
    }
    let short = NewKeyspace { history: Some(59 * SECOND), ..NewKeyspace::new("short") };
    client.admin().create_keyspace(short).await.unwrap();
    for wrong in [
        NewSubscription::new("short"),
        new().keep(8 * 24 * 3_600 * SECOND),
        new().ack_timeout(Duration::ZERO),
        new().retries(Retries { attempts: 0, ..Retries::default() }),
        new().retries(Retries { backoff_min: 60 * SECOND, backoff_max: SECOND, attempts: 1 }),
        new().after(Version(0)),
        new().after(Version(u64::MAX)),
    ] {
        let error = client.subscribe("other").create(wrong.clone()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{wrong:?}");
    }
    let error = client.subscribe("a".repeat(58)).stream().next().await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);

    let mut member = mailer.stream();
    assert_eq!(consume(&mut member, 1).await, []);
    client.close().await;
    assert_eq!(member.next().await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn an_extended_delivery_does_not_come_again() {
    let new = NewSubscription::new("default").ack_timeout(5 * SECOND);
    let (_fake, client, mailer) = start_with(new).await;
    put(&client, "a").await;
    let mut member = mailer.stream();
    let first = delivery(&mut member).await;
    for _ in 0..4 {
        assert_eq!(consume(&mut member, 3).await, []);
        assert!(first.extend(5 * SECOND));
    }
    let second = delivery(&mut member).await;
    assert!(second.attempt() == 2 && !first.extend(5 * SECOND));
}

#[tokio::test(start_paused = true)]
async fn a_running_member_follows_set_and_then_never_gives_up() {
    let (_fake, client, mailer) =
        start_with(NewSubscription::new("default").keep(600 * SECOND)).await;
    let mut member = mailer.clone().stream();
    assert_eq!(consume(&mut member, 1).await, []);
    let retries = Retries { attempts: Retries::FOREVER, backoff_min: SECOND, backoff_max: SECOND };
    let (old, new) = mailer.set(|settings| settings.retries = retries).await.unwrap();
    assert_eq!(
        (old.retries.backoff_max, new.retries, new.keep),
        (30 * SECOND, retries, 600 * SECOND)
    );
    assert_eq!(consume(&mut member, 4).await, []);
    let (version, started) = (put(&client, "a").await, Instant::now());
    for attempt in 1..=40 {
        assert_eq!(delivery(&mut member).await.attempt(), attempt);
    }
    assert!((39..60).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    assert_eq!(consume(&mut member, 3).await, [version]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_keeps_its_value_and_comes_once_for_each_redelivery() {
    let once = Retries { attempts: 1, ..Retries::default() };
    let (fake, client, mailer) = start_with(NewSubscription::new("default").retries(once)).await;
    let value = bytes::Bytes::from(vec![7; 100 << 10]);
    let failed = client.put("a", value.clone()).await.unwrap().version;
    let mut member = mailer.clone().stream();
    delivery(&mut member).await.fail();
    assert_eq!(consume(&mut member, 5).await, []);
    member.leave().await.unwrap();
    fake.advance(300 * SECOND);
    let letter = mailer.dead_letters(5).await.unwrap().remove(0);
    assert_eq!(letter.change.unwrap().entry.unwrap().value, value);

    let mut member = mailer.clone().stream();
    assert_eq!(consume(&mut member, 10).await, []);
    for is_ack in [false, true] {
        mailer.redeliver().await.unwrap();
        let again = delivery(&mut member).await;
        assert!(again.is_dead_letter() && again.change().version == failed);
        assert_eq!(again.change().entry.as_ref().unwrap().value, value);
        if is_ack {
            again.ack()
        } else {
            again.fail()
        }
        assert_eq!(consume(&mut member, 40).await, []);
        assert_eq!(mailer.dead_letters(5).await.unwrap().len(), usize::from(!is_ack));
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_has_no_last_attempt_unless_somebody_asked_for_one() {
    let retries = Retries { backoff_min: SECOND, ..Retries::default() };
    let (_fake, client, mailer) =
        start_with(NewSubscription::new("default").retries(retries)).await;
    assert_eq!(mailer.state().await.unwrap().settings.retries.attempts, Retries::FOREVER);
    // A client of 0.6.0 stores ten attempts, also if its user names only a backoff.
    let records = client.keyspace("subscriptions");
    let stored = records.get("mailer/settings").await.unwrap().unwrap().value;
    let mut record = v1::SubscriptionRecord::decode(stored).unwrap();
    (record.attempts_max, record.backoff_min_ms, record.backoff_max_ms) = (10, 1_000, 30_000);
    records.put("mailer/settings", record.encode_to_vec()).await.unwrap();
    let (version, mut member) = (put(&client, "a").await, mailer.clone().stream());
    for attempt in 1..=20 {
        assert_eq!(delivery(&mut member).await.attempt(), attempt);
    }
    assert_eq!(consume(&mut member, 40).await, [version]);
    mailer.set(|settings| settings.retries.attempts = 10).await.unwrap();
    assert_eq!(mailer.state().await.unwrap().settings.retries.attempts, 10);
}

#[tokio::test(start_paused = true)]
async fn a_redelivery_leaves_no_older_value_behind() {
    let once = Retries { attempts: 1, ..Retries::default() };
    let (_fake, client, mailer) = start_with(NewSubscription::new("default").retries(once)).await;
    let mut member = mailer.clone().stream();
    for key in ["replaced", "overtaken"] {
        client.put(key, "old").await.unwrap();
        delivery(&mut member).await.fail();
    }
    let newer = put(&client, "replaced").await;
    assert_eq!(consume(&mut member, 5).await, [newer]);
    mailer.redeliver().await.unwrap();
    let letter = delivery(&mut member).await;
    assert_eq!(letter.change().key, "overtaken");
    let newer = put(&client, "overtaken").await;
    assert_eq!(consume(&mut member, 5).await, [newer]);
    letter.ack();
    for _ in 0..3 {
        assert_eq!(delivery(&mut member).await.change().version, newer);
    }
    assert_eq!(consume(&mut member, 5).await, [newer]);
    let left = mailer.dead_letters(5).await.unwrap().into_iter().map(|letter| letter.key);
    assert_eq!(Vec::from_iter(left), ["replaced"]);
}

#[tokio::test(start_paused = true)]
async fn the_next_redelivery_brings_the_value_that_a_dead_member_owed() {
    let once = Retries { attempts: 1, ..Retries::default() };
    let (_fake, client, mailer) = start_with(NewSubscription::new("default").retries(once)).await;
    let mut member = mailer.clone().stream();
    client.put("a", "old").await.unwrap();
    delivery(&mut member).await.fail();
    assert_eq!(consume(&mut member, 5).await, []);
    mailer.redeliver().await.unwrap();
    let letter = delivery(&mut member).await;
    let newer = put(&client, "a").await;
    assert_eq!(consume(&mut member, 5).await, [newer]);
    drop((member, letter));

    let mut member = mailer.clone().stream();
    assert_eq!(consume(&mut member, 40).await, []);
    mailer.redeliver().await.unwrap();
    assert_eq!(consume(&mut member, 20).await, [newer]);
    assert_eq!(mailer.dead_letters(5).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_letter_without_its_value_comes_again_only_if_the_key_still_has_it() {
    let (_fake, client, mailer) = start().await;
    let (kept, replaced) = (put(&client, "a").await, put(&client, "b").await);
    put(&client, "b").await;
    client.queue("mailer-failed").create().await.unwrap();
    for (key, Version(version)) in [("a", kept), ("b", replaced)] {
        let keyspace = "default".to_owned();
        let failed = v1::FailedChange { keyspace, key: key.into(), version, change: None };
        client.queue("mailer-failed").push(failed.encode_to_vec()).await.unwrap();
    }
    mailer.seek(None).await.unwrap();
    mailer.redeliver().await.unwrap();
    assert_eq!(consume(&mut mailer.clone().stream(), 20).await, [kept]);
    assert_eq!(mailer.dead_letters(5).await.unwrap()[0].version, replaced);
}

#[tokio::test(start_paused = true)]
async fn existing_keys_come_once_before_their_changes_however_long_that_takes() {
    let fake = FakeCluster::start();
    let client = fake.client().await;
    let mut written = put_many(&client, 200).await;
    let mailer = client.subscribe("mailer");
    assert!(mailer.create(NewSubscription::new("default").with_snapshot()).await.unwrap());
    let (old, new) = (client.get("7").await.unwrap().unwrap().version, put(&client, "7").await);
    written.push(new);

    let (mut first, mut seen) = (mailer.clone().stream(), Vec::new());
    for _ in 0..50 {
        let delivery = delivery(&mut first).await;
        seen.push(delivery.change().version);
        delivery.ack();
    }
    first.leave().await.unwrap();
    fake.advance(3_600 * SECOND);
    assert!(mailer.state().await.unwrap().is_loading);
    seen.extend(consume(&mut mailer.clone().stream(), 20).await);
    let place = |version: Version| seen.iter().position(|it| *it == version).unwrap();
    assert!(place(old) < place(new));
    assert_eq!(sorted(seen), sorted(written));
    assert!(!mailer.state().await.unwrap().is_loading);
}

#[tokio::test(start_paused = true)]
async fn a_subscription_whose_keyspace_has_another_id_is_refused_everywhere() {
    for shift in [-1, 1] {
        let (_fake, client, mailer) = start().await;
        let records = client.keyspace("subscriptions");
        let stored = records.get("mailer/settings").await.unwrap().unwrap().value;
        let mut record = v1::SubscriptionRecord::decode(stored).unwrap();
        record.keyspace_id = record.keyspace_id.wrapping_add_signed(shift);
        records.put("mailer/settings", record.encode_to_vec()).await.unwrap();

        assert!(client.subscription_states().await.unwrap()[0].is_orphaned);
        let mut member = mailer.clone().stream();
        for error in [
            mailer.create(NewSubscription::new("default")).await.unwrap_err(),
            mailer.seek(None).await.unwrap_err(),
            timeout(20 * SECOND, member.next()).await.unwrap().unwrap().unwrap_err(),
        ] {
            assert!(error.to_string().contains("coracle subscription rm mailer"), "{error}");
        }
        assert!(mailer.remove().await.unwrap());
    }
}
