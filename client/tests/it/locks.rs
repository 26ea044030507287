//! Tests named locks and elections: renewal, waiting, loss and lost answers.

use std::pin::pin;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::{Act, FakeCluster};
use coracle_client::{Client, ErrorKind, Lock, NamedLock, Operation, Outcome};
use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{N1, start};

const TTL: Duration = Duration::from_secs(10);

/// How long a holder relies on a write: 99 % of the TTL, less 2 s.
const VALIDITY: Duration = Duration::from_millis(7_900);

const SECOND: Duration = Duration::from_secs(1);
const MOMENT: Duration = Duration::from_millis(50);

async fn setup() -> (FakeCluster, Client, NamedLock) {
    let fake = start(3, 1);
    let kv = fake.client().await;
    let named = kv.lock("job", TTL);
    (fake, kv, named)
}

async fn take(named: &NamedLock) -> Lock {
    named.try_acquire().await.expect("a healthy cluster").expect("the lock is free")
}

async fn passes_guard(kv: &Client, lock: &Lock) -> bool {
    kv.batch([lock.guard()]).await.expect("a healthy cluster").applied.is_some()
}

/// Releases a lock between two polls of a waiter, and returns how long the waiter took to get it.
async fn hand_over(named: &NamedLock) -> Duration {
    let first = take(named).await;
    let release = async {
        sleep(Duration::from_millis(1_100)).await;
        assert!(first.release().await.expect("a healthy cluster"));
        Instant::now()
    };
    let (second, released) = tokio::join!(named.acquire_within(TTL), release);
    assert!(
        second.expect("a healthy cluster").expect("the waiter gets the lock").token()
            > first.token()
    );
    released.elapsed()
}

#[tokio::test(start_paused = true)]
async fn renewals_keep_the_lock_and_its_guard() {
    let (_fake, kv, named) = setup().await;
    let lock = take(&named).await;
    let began = Instant::now();
    assert!(named.acquire_within(TTL * 5).await.unwrap().is_none());
    assert!((TTL * 5..TTL * 5 + MOMENT).contains(&began.elapsed()));
    assert!(lock.is_held() && passes_guard(&kv, &lock).await);
    assert!(kv.get("job").await.unwrap().unwrap().version > lock.token());

    assert!(lock.release().await.unwrap());
    lock.lost().await;
    let next = take(&named).await;
    assert!(!lock.is_held() && !passes_guard(&kv, &lock).await);
    assert!(!lock.release().await.unwrap() && passes_guard(&kv, &next).await);
}

#[tokio::test(start_paused = true)]
async fn a_release_wakes_a_waiter() {
    let (_fake, _kv, named) = setup().await;
    let took = hand_over(&named).await;
    assert!(took < Duration::from_millis(140), "a poll would take 150 ms or more: {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_polls_without_a_change_log() {
    let (_fake, kv, _) = setup().await;
    kv.admin().create_keyspace_without_change_log(NewKeyspace::new("plain")).await.unwrap();
    let took = hand_over(&kv.keyspace("plain").lock("job", TTL)).await;
    assert!(took < SECOND / 2, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_wakes_when_a_dead_holder_expires() {
    let (fake, _kv, named) = setup().await;
    let dying = fake.client().await;
    let lock = take(&dying.lock("job", TTL)).await;
    let began = Instant::now();
    dying.close().await;
    assert!(!lock.is_held());
    sleep(SECOND).await;
    assert!(named.acquire_within(TTL * 2).await.unwrap().is_some());
    assert!((TTL - MOMENT..TTL + MOMENT * 2).contains(&began.elapsed()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_holder_gives_up_before_the_expiry_and_a_waiter_outlasts_the_outage() {
    let (fake, _kv, named) = setup().await;
    let began = Instant::now();
    let lock = take(&named).await;
    let shard = fake.shards()[0];
    fake.silence(shard);
    let outage = async {
        timeout(TTL, lock.lost()).await.expect("the lock is lost");
        assert!((VALIDITY..VALIDITY + MOMENT).contains(&began.elapsed()), "{:?}", began.elapsed());
        sleep(TTL).await;
        fake.unsilence(shard);
    };
    let (next, ()) = tokio::join!(named.acquire_within(TTL * 10), outage);
    assert!(next.unwrap().is_some() && !lock.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_refused_renewal_loses_the_lock() {
    let (fake, kv, named) = setup().await;
    let old = take(&named).await;
    // The cluster's clock jumps, so only the guard protects the new holder.
    fake.advance(TTL * 2);
    let new = take(&named).await;
    assert!(new.token() > old.token() && !passes_guard(&kv, &old).await);
    timeout(VALIDITY / 2, old.lost()).await.expect("the next renewal is refused");
    drop(old);
    sleep(SECOND).await;
    assert!(passes_guard(&kv, &new).await);
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_fails_its_writes_and_its_release() {
    let (fake, kv, named) = setup().await;
    let old = take(&named).await;
    old.put("balance", "100").await.unwrap();
    let unmet = old.batch([Operation::put("balance", "0").if_absent()]).await.unwrap();
    assert_eq!((unmet.applied, unmet.results.len()), (None, 1));

    fake.advance(TTL * 2);
    let new = take(&named).await;
    new.put("balance", "150").await.unwrap();
    let results = [old.put("balance", "110").await, old.delete("balance").await];
    for result in results.into_iter().chain([old.release().await.map(drop)]) {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ConditionFailed);
    }
    assert_eq!(kv.get("balance").await.unwrap().unwrap().value, "150");
    assert!(new.release().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn lost_answers_change_nothing() {
    let (fake, kv, named) = setup().await;
    fake.lose_answers(1);
    let lock = take(&named).await;
    assert_eq!(kv.get("job").await.unwrap().unwrap().version, lock.token());
    fake.lose_answers(1);
    sleep(TTL * 2).await;
    assert!(lock.is_held());
    fake.lose_answers(1);
    assert!(lock.release().await.unwrap());
    assert_eq!(fake.counts().lost_answers, 3);
}

#[tokio::test(start_paused = true)]
async fn a_late_acquisition_renews_before_it_returns() {
    let fake = start(3, 1);
    let builder = fake.client_builder().attempt_timeout(TTL).operation_timeout(TTL * 2);
    let kv = builder.connect().await.unwrap();
    fake.script(N1, [Act::Delay(VALIDITY + SECOND)]);
    let lock = take(&kv.lock("job", TTL)).await;
    assert!(lock.is_held());
    assert!(kv.get("job").await.unwrap().unwrap().version > lock.token());
}

#[tokio::test(start_paused = true)]
async fn a_dropped_lock_or_acquisition_is_released() {
    let (fake, kv, named) = setup().await;
    drop(take(&named).await);
    sleep(MOMENT).await;
    assert_eq!(kv.get("job").await.unwrap(), None);

    fake.script(N1, [Act::Delay(MOMENT * 2)]);
    assert!(timeout(MOMENT, named.acquire()).await.is_err());
    sleep(SECOND).await;
    assert_eq!(kv.get("job").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn an_acquisition_of_unknown_outcome_is_released() {
    let fake = start(3, 1);
    let kv = fake.client_builder().operation_timeout(SECOND / 4).connect().await.unwrap();
    fake.lose_answers(1);
    let error = kv.lock("job", TTL).try_acquire().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    sleep(SECOND * 2).await;
    assert_eq!(kv.get("job").await.unwrap(), None);
}

#[test]
fn a_lock_is_lost_with_the_runtime_that_renews_it() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let lock = runtime.block_on(async {
        let (_fake, _kv, named) = setup().await;
        take(&named).await
    });
    drop(runtime);
    assert!(lock.lost().now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn lasting_errors_end_the_wait() {
    let (_fake, kv, _) = setup().await;
    let short = kv.lock("job", SECOND).acquire().await.unwrap_err();
    assert_eq!(short.kind(), ErrorKind::InvalidArgument, "{short}");
    let missing = kv.keyspace("missing").lock("job", TTL).acquire().await.unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::NotFound, "{missing}");
}

#[tokio::test(start_paused = true)]
async fn an_observer_sees_leaders_but_no_renewals() {
    let (fake, kv, _) = setup().await;
    let election = kv.election("chief").ttl(TTL);
    let mut leaders = election.observe();
    assert_eq!(leaders.try_next().await.unwrap(), Some(None));
    let ada = election.campaign("ada").await.unwrap();
    assert_eq!(leaders.try_next().await.unwrap().flatten().unwrap(), "ada");
    assert!(timeout(TTL * 3, leaders.try_next()).await.is_err());

    let dying = fake.client().await;
    let rival = dying.election("chief").ttl(TTL);
    let (grace, resigned) = tokio::join!(rival.campaign("grace"), ada.resign());
    let grace = grace.unwrap();
    assert!(resigned.unwrap() && grace.token() > ada.token());
    assert_eq!(election.leader().await.unwrap().unwrap(), "grace");
    dying.close().await;
    // The stream may have read the key between the two leaders.
    while leaders.try_next().await.unwrap().flatten().is_none() {}
    let expired = timeout(TTL + SECOND, leaders.try_next()).await.expect("the leader expires");
    assert_eq!(expired.unwrap(), Some(None));
}

#[tokio::test(start_paused = true)]
async fn the_waiters_of_one_client_take_turns() {
    const WAITERS: u64 = 100;
    let (fake, _kv, named) = setup().await;
    fake.delay(Duration::from_millis(1));
    let named = &named;
    let tokens = join_all((0..WAITERS).map(|_| async move {
        let lock = named.acquire().await.unwrap();
        sleep(Duration::from_millis(5)).await;
        assert!(lock.release().await.unwrap());
        lock.token()
    }));
    assert!(tokens.await.is_sorted());
    assert!(fake.counts().requests < WAITERS * 10, "{:?}", fake.counts());
}

#[tokio::test(start_paused = true)]
async fn a_release_wakes_only_the_client_that_has_waited_longest() {
    const WAITERS: u32 = 30;
    let (fake, _kv, named) = setup().await;
    let clients = join_all((0..WAITERS).map(|_| fake.client())).await;
    let first = take(&named).await;
    let tokens = join_all(clients.iter().zip(0..).map(|(kv, number)| async move {
        sleep(Duration::from_millis(10) * number).await;
        let lock = kv.lock("job", TTL).acquire().await.unwrap();
        sleep(Duration::from_millis(5)).await;
        assert!(lock.release().await.unwrap());
        lock.token()
    }));
    let release = async {
        sleep(SECOND).await;
        assert!(first.release().await.unwrap());
        fake.counts().requests
    };
    let (tokens, before) = tokio::join!(tokens, release);
    assert!(tokens.is_sorted());
    assert!(fake.counts().requests - before < u64::from(WAITERS) * 7, "{:?}", fake.counts());
}

#[tokio::test(start_paused = true)]
async fn a_frozen_first_waiter_delays_a_release_once_and_an_expiry_for_seconds() {
    for expires in [false, true] {
        let (fake, kv, named) = setup().await;
        let (holder, rival) = (fake.client().await, fake.client().await);
        let (began, lock) = (Instant::now(), take(&holder.lock("job", TTL)).await);
        let mut frozen = pin!(named.acquire());
        assert!(timeout(SECOND / 2, &mut frozen).await.is_err());
        let named = rival.lock("job", TTL);
        let free = async {
            sleep(SECOND / 2).await;
            if expires {
                holder.close().await;
                return began + TTL;
            }
            assert!(lock.release().await.unwrap());
            Instant::now()
        };
        let (next, freed) = tokio::join!(named.acquire_within(TTL * 2), free);
        let limit = if expires { SECOND * 3 } else { SECOND / 2 };
        assert!(freed.elapsed() < limit + MOMENT, "{:?}", freed.elapsed());
        let next = next.unwrap().expect("the second waiter gets the lock");
        assert!(passes_guard(&kv, &next).await && next.release().await.unwrap());
        assert!(expires || hand_over(&named).await < SECOND / 4);
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_is_no_longer_polled_blocks_nobody_for_good() {
    let (fake, _kv, named) = setup().await;
    let lock = take(&named).await;
    let mut stalled = pin!(named.acquire());
    assert!(timeout(SECOND, &mut stalled).await.is_err());
    assert!(named.acquire_within(SECOND).await.unwrap().is_none());
    assert!(lock.release().await.unwrap());
    let lock = named.acquire_within(Duration::ZERO).await.unwrap().expect("one attempt is made");
    let release = async {
        sleep(TTL * 33).await;
        assert!(lock.release().await.unwrap());
    };
    let (next, ()) = tokio::join!(named.acquire_within(TTL * 35), release);
    assert!(next.unwrap().expect("a read out of turn finds the lock free").is_held());

    // An outage does not lengthen the wait of one who has no turn.
    fake.silence(fake.shards()[0]);
    let began = Instant::now();
    assert!(named.acquire_within(TTL).await.is_err());
    assert!(began.elapsed() < TTL + MOMENT, "{:?}", began.elapsed());
}
