//! Tests one node's limits through its accounts, in virtual time.
#![allow(clippy::disallowed_methods, reason = "the tests own their runtime and its tasks")]

mod cluster;

use std::time::Duration;

use coracle_proto::reason::{Reason, metadata};
use tokio::time::{advance, sleep};

use super::*;

const SHOP: u32 = 7;
const OTHER: u32 = 8;
const SECOND: Duration = Duration::from_secs(1);

fn limit(name: &str, principal: &str, keyspace: u32, operations: u64, bytes: u64) -> v1::Limit {
    v1::Limit {
        name: name.into(),
        principal: principal.into(),
        keyspace: Some(v1::KeyspaceRef { name: "shop".into(), id: keyspace }),
        operations_per_second: operations,
        bytes_per_second: bytes,
        stored_bytes: 0,
    }
}

fn node(limits: &[v1::Limit], nodes: usize) -> (Arc<Limits>, Account) {
    let node = Limits::new();
    node.configure(limits, nodes);
    let account = node.account(|_| true);
    (node, account)
}

/// Returns how many operations pass immediately, up to 10,000.
fn burst(account: &Account, keyspace: u32) -> usize {
    (0..10_000).take_while(|_| account.charge(keyspace, 1, 0, false).is_ok()).count()
}

#[tokio::test(start_paused = true)]
async fn a_limit_applies_to_its_principal_and_keyspace() {
    let (node, _) = node(&[limit("a", "cert:a", SHOP, 100, 0), limit("b", "", 9, 200, 0)], 1);
    let (named, other) = (node.account(|pattern| pattern == "cert:a"), node.account(|_| false));
    assert_eq!([burst(&other, SHOP), burst(&named, OTHER)], [10_000, 10_000]);
    assert_eq!(burst(&named, SHOP), 81);
    assert_eq!([burst(&other, 9), burst(&named, 9)], [161, 0], "matching callers share a limit");
    let fault = named.charge(SHOP, 1, 0, false).unwrap_err();
    assert_eq!((fault.reason, fault.text(metadata::LIMIT)), (Reason::RateLimited, Some("a")));
    assert!(fault.message.contains("limit a allows 100 operations per second"), "{fault:?}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_request_is_charged_to_no_limit() {
    let (_node, account) = node(&[limit("a", "", 0, 1_000, 0), limit("b", "", SHOP, 100, 0)], 1);
    assert_eq!(burst(&account, SHOP), 81);
    assert!((0..1_000).all(|_| account.charge(SHOP, 1, 0, false).is_err()));
    assert_eq!(burst(&account, OTHER), 801 - 81);
}

#[tokio::test(start_paused = true)]
async fn large_requests_and_responses_make_debt() {
    let (_node, account) = node(&[limit("a", "", 0, 0, 1_000)], 1);
    assert_eq!(account.debt(SHOP), Duration::ZERO);
    account.charge(SHOP, 1, 3_800, false).unwrap();
    account.charge_response(SHOP, 0, 2_000);
    assert_eq!(account.debt(SHOP), 5 * SECOND);
    advance(4 * SECOND).await;
    let fault = account.charge(SHOP, 1, 0, false).unwrap_err();
    assert!(fault.message.contains("1000 bytes per second"), "{fault:?}");
    advance(SECOND).await;
    account.charge(SHOP, u64::MAX, u64::MAX, false).unwrap();
    assert_eq!(account.debt(SHOP), 3_600 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn refused_callers_are_spread_at_the_pace_of_the_share() {
    let (_node, account) = node(&[limit("a", "", 0, 64, 0)], 1);
    account.charge(SHOP, 52, 0, false).unwrap();
    let refuse = || account.charge(SHOP, 1, 0, false).unwrap_err().retry_after_ms;
    let delays: Vec<u64> = (0..1_000).map(|_| refuse()).collect();
    let at_tick = |tick: u64| delays.iter().filter(|delay| **delay == tick * 100).count();
    let counts: Vec<usize> = (1..=10).map(at_tick).collect();
    assert_eq!(counts.iter().sum::<usize>(), 1_000, "{delays:?}");
    assert!(counts.iter().all(|count| (6..=200).contains(count)), "{counts:?}");
    // No caller is exactly on time, where rounding would decide.
    advance(Duration::from_micros(1)).await;
    let mut waited = 0;
    for delay in &delays[..60] {
        advance(Duration::from_millis(delay - waited)).await;
        waited = *delay;
        account.charge(SHOP, 1, 0, false).expect("its time has come");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_changed_limit_loses_its_state() {
    let mut limits = [limit("a", "", SHOP, 1_000, 0), limit("b", "", OTHER, 1_000, 0)];
    let (node, account) = node(&limits, 5);
    let share = |operations| peer::LimitRate { name: "a".into(), operations, bytes: 0.0 };
    node.set_shares(&[share(500.0), share(f64::NAN), share(0.0)]);
    assert_eq!([burst(&account, SHOP), burst(&account, OTHER)], [401, 161]);
    limits[1].operations_per_second = 400;
    node.configure(&limits, 4);
    let account = node.account(|_| true);
    assert_eq!([burst(&account, SHOP), burst(&account, OTHER)], [0, 81]);
    advance(60 * SECOND).await;
    assert_eq!(burst(&account, SHOP), 401, "the last share holds");
    node.configure(&[], 4);
    assert_eq!(burst(&node.account(|_| true), SHOP), 10_000);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_advises_the_whole_command() {
    let (_, account) = node(&[limit("batch", "cert:*", SHOP, 5, 900)], 1);
    account.charge(SHOP, 100, 0, false).unwrap();
    let fault = account.charge(SHOP, 1, 0, false).unwrap_err();
    let advice = "`coracle limit set batch --to 'cert:*' --keyspace shop --ops 5 --bytes 900` \
                  with a higher --ops";
    assert!(fault.message.ends_with(advice), "{fault:?}");
}

#[tokio::test(start_paused = true)]
async fn a_quota_refuses_only_what_grows_its_keyspace() {
    let quota = |name, stored_bytes| v1::Limit { stored_bytes, ..limit(name, "", SHOP, 0, 0) };
    let node = Limits::new();
    node.set_over_quota(&[SHOP, OTHER]);
    node.configure(&[quota("a", 900), quota("b", 500)], 1);
    let account = node.account(|_| false);
    let fault = account.charge(SHOP, 1, 1, true).unwrap_err();
    assert_eq!((fault.reason, fault.text(metadata::LIMIT)), (Reason::QuotaExceeded, Some("b")));
    assert!(fault.message.contains("coracle limit set b --keyspace shop"), "{fault:?}");
    account.charge(SHOP, 1, 1, false).unwrap();
    account.charge(OTHER, 1, 1, true).unwrap();
    node.set_over_quota(&[]);
    account.charge(SHOP, 1, 1, true).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_stays_above_its_quota_only_while_that_is_reported() {
    let node = Limits::new();
    node.configure(&[v1::Limit { stored_bytes: 9, ..limit("a", "", SHOP, 0, 0) }], 1);
    let account = node.account(|_| false);
    for (silence, passes) in [(OVER_QUOTA_LIFETIME * 2 / 3, false); 2]
        .into_iter()
        .chain([(OVER_QUOTA_LIFETIME, true), (Duration::ZERO, false)])
    {
        node.set_over_quota(&[SHOP]);
        tokio::time::advance(silence).await;
        node.expire_over_quota();
        assert_eq!(account.charge(SHOP, 1, 1, true).is_ok(), passes, "{silence:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn demand_and_use_are_recent_at_any_interval() {
    let (node, account) = node(&[limit("a", "", 0, 1_000, 0)], 1);
    let demand = || node.take_demands().first().map_or(0, |demand| demand.operations as u64);
    for (seconds, rate) in [(1, 100), (120, 500), (5, 200)] {
        for _ in 0..10 * seconds {
            account.charge(SHOP, rate / 10, 0, false).unwrap();
            advance(SECOND / 10).await;
        }
        assert!(demand().abs_diff(rate) <= 1);
        advance(Duration::from_millis(2)).await;
        assert!(demand().abs_diff(rate) <= 1, "a second report repeats the first");
    }
    let used = node.used();
    assert_eq!((used.len(), used[0].0.as_str(), used[0].1), (1, "a", "operations"));
    assert!((used[0].2 - 0.2).abs() < 0.01, "{used:?}");
    account.charge(SHOP, 700, 0, false).unwrap();
    advance(120 * SECOND).await;
    assert!(node.take_demands().is_empty());
    assert!(node.used()[0].2 < 0.01);
}

#[tokio::test(start_paused = true)]
async fn callers_queue_by_their_most_specific_limit_else_by_keyspace() {
    let limits = ["", "anyone", "cert:*", "cert:a"].map(|to| limit(&format!("l{to}"), to, 0, 9, 0));
    let (node, a) = node(&limits, 1);
    let b = node.account(|pattern| pattern != "cert:a");
    let token = node.account(|pattern| pattern == "anyone");
    let stop = CancellationToken::new();
    let watch = tokio::spawn(node.clone().watch_load(stop.clone()));
    drop((a.try_turn(SHOP), b.try_turn(SHOP)));
    sleep(Duration::from_millis(1)).await;
    advance(Duration::from_millis(20)).await;
    sleep(Duration::from_millis(1)).await;
    let mut running = Vec::new();
    let mut fill = |account: &Account, keyspace| {
        let before = running.len();
        running.extend(std::iter::from_fn(|| account.try_turn(keyspace)).take(1_000));
        running.len() - before
    };
    assert_eq!([fill(&a, SHOP), fill(&a, OTHER), fill(&b, SHOP)], [256, 0, 256]);
    assert_eq!([fill(&token, SHOP), fill(&token, OTHER)], [256, 256]);
    let waiter = tokio::spawn(async move { a.turn(SHOP, Instant::now() + SECOND).await });
    stop.cancel();
    watch.await.unwrap();
    assert!(waiter.await.unwrap().is_ok());
}
