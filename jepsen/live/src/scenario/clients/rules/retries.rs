//! Checks the rules on request ids, retries and deadlines.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_client::{ErrorKind, Outcome};
use coracle_proto::reason::{AbortCause, Fault, Reason, metadata};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::json;
use tokio::time::Instant;

use super::attempts::refuse_with_window;
use super::case::{
    Case, Checked, KEYSPACE, PATIENCE_MS, are_random, base64, batch, ensure, fails, fault, gaps,
    get, put,
};
use super::relay::{after, ignore, refuse};

pub(super) async fn one_id(case: &Case) -> Checked {
    let (client, key) = (case.open().await?, case.key("counter"));
    let increment = json!({ "call": "increment", "key": base64(&key), "by": 1 });
    case.relay.script(|call| match call.number {
        0 => call.lose(),
        1 => call.lose().chain(refuse(&fault(Reason::OutcomeUnknown))).boxed(),
        _ => call.pass(),
    });
    let counted = client.ask(increment).await?;
    let stored = case.direct.get(key).await?.map(|entry| entry.value).unwrap_or_default();
    ensure!(
        counted["counter"] == 1 && stored == "1",
        "it answers {counted}, and stores {stored:?}"
    );
    ensure!(case.writes().len() == 1, "an increment has several ids");

    case.relay.script(|call| match call.number {
        0 => call.lose().chain(refuse(&fault(Reason::OutcomeUnknown))).boxed(),
        _ => call.pass(),
    });
    client.ask(batch(&[put(&case.key("a"), ""), put(&case.key("b"), "")])).await?;
    let [first, second] = [0, 1].map(|at| case.relay.calls()[at].id().unwrap_or_default());
    ensure!(first == second, "a batch has the ids {first:?} and {second:?}");
    Ok(())
}

pub(super) async fn id_per_shard(case: &Case) -> Checked {
    let (client, (near, far)) = (case.open().await?, case.keys_of_two_shards().await?);
    case.relay.script(|call| if call.mentions("is stuck") { ignore() } else { call.pass() });
    let others = async {
        case.await_calls(1, |_| true).await;
        for key in [&near, &far, &far] {
            client.ask(put(key, "")).await?;
        }
        Checked::Ok(())
    };
    tokio::select! {
        ended = client.ask(put(&near, "is stuck")) => return Err(format!("got {ended:?}").into()),
        written = others => written?,
    }
    let ids: Vec<_> = case.writes().iter().filter_map(|call| call.id()).collect();
    let [stuck, near, _, far] = ids[..] else { return Err(format!("the ids are {ids:?}").into()) };
    let is_kept = near.client != stuck.client || near.lowest_unanswered <= stuck.sequence;
    ensure!(is_kept, "{near:?} lets the shard forget {stuck:?}");
    let is_free = far.client != stuck.client && far.lowest_unanswered == far.sequence;
    ensure!(is_free, "{stuck:?} holds back {far:?} on another shard");
    Ok(())
}

pub(super) async fn doubt_stays(case: &Case) -> Checked {
    let client = case.open().await?;
    let stored = |reason| fault(reason).with(metadata::INDEX, 1);
    for (last, kind, outcome) in [
        (fault(Reason::NotAllowed), ErrorKind::NotAllowed, Outcome::Unknown),
        (fault(Reason::TooLarge), ErrorKind::TooLarge, Outcome::Unknown),
        (fault(Reason::RetryWindowPassed), ErrorKind::RetryWindowPassed, Outcome::Unknown),
        (stored(Reason::TooLarge), ErrorKind::TooLarge, Outcome::NotApplied),
        (stored(Reason::InvalidArgument), ErrorKind::InvalidArgument, Outcome::NotApplied),
    ] {
        case.relay.refuse_next([fault(Reason::OutcomeUnknown), last]);
        fails(client.ask(put(&case.key("a"), "")).await, kind, outcome)?;
    }
    let aborted = Fault::aborted(AbortCause::Locked, "locked");
    case.relay.refuse_next([fault(Reason::OutcomeUnknown), aborted, fault(Reason::NotAllowed)]);
    let result = client.ask(batch(&[put(&case.key("a"), ""), put(&case.key("b"), "")])).await;
    fails(result, ErrorKind::NotAllowed, Outcome::NotApplied)
}

pub(super) async fn fresh_id(case: &Case) -> Checked {
    let client = case.open().await?;
    for (reasons, expected) in [
        (&[Reason::RetryWindowPassed][..], 2),
        (&[Reason::ClockOutOfBound], 2),
        (&[Reason::OutcomeUnknown, Reason::ClockOutOfBound], 1),
    ] {
        case.relay.refuse_next(reasons.iter().copied().map(fault));
        client.ask(put(&case.key("a"), "")).await?;
        let ids = case.writes().len();
        ensure!(ids == expected, "a write has {ids} ids after {reasons:?}");
    }
    Ok(())
}

pub(super) async fn other_node(case: &Case) -> Checked {
    case.pin_leader();
    for is_silent in [false, true] {
        case.relay.script(move |call| match call.number {
            0 if is_silent => ignore(),
            0 => refuse(&fault(Reason::NoQuorum)),
            _ => refuse(&fault(Reason::NotAllowed)),
        });
        let result = case.open().await?.ask(get(&case.key("a"))).await;
        fails(result, ErrorKind::NotAllowed, Outcome::NotApplied)?;
        let calls = case.relay.calls();
        ensure!(calls[0].node != calls[1].node, "the retry went to the same node");
    }
    Ok(())
}

pub(super) async fn backoff(case: &Case) -> Checked {
    let client = case.open().await?;
    case.relay.refuse_next([Reason::NoQuorum; 17].map(fault));
    client.ask(get(&case.key("a"))).await?;
    let pauses = gaps(&case.relay.calls());
    ensure!(pauses.iter().all(|pause| pause.as_secs() < 2), "the pauses are {pauses:?}");
    are_random(&pauses[7..17])
}

pub(super) async fn named_delay(case: &Case) -> Checked {
    let (client, delay) = (case.open().await?, Duration::from_millis(400));
    let reasons = [Reason::Overloaded, Reason::RateLimited, Reason::NoQuorum];
    case.relay.refuse_next(reasons.map(|reason| fault(reason).with_retry_after(delay)));
    client.ask(put(&case.key("a"), "")).await?;
    let pauses = gaps(&case.relay.calls());
    ensure!(pauses[..3].iter().all(|pause| *pause >= delay), "the pauses are {pauses:?}");
    Ok(())
}

pub(super) async fn stay_with_leader(case: &Case) -> Checked {
    case.pin_leader();
    let client = case.open().await?;
    let reasons = [Reason::Overloaded, Reason::RateLimited, Reason::KeyLocked, Reason::NotAllowed];
    case.relay.refuse_next(reasons.map(fault));
    fails(client.ask(put(&case.key("a"), "")).await, ErrorKind::NotAllowed, Outcome::NotApplied)?;
    let nodes: Vec<usize> = case.relay.calls().iter().map(|call| call.node).collect();
    ensure!(nodes == [0; 4], "the attempts went to the nodes {nodes:?}");
    case.relay.script(|call| match call.number {
        0 => refuse_with_window(call, Reason::OutcomeUnknown, 1),
        _ => call.pass(),
    });
    client.ask_within(PATIENCE_MS, put(&case.key("a"), "")).await?;
    let node = case.relay.calls()[1].node;
    ensure!(node == 0, "a late write has left its overloaded leader for node {node}");
    Ok(())
}

pub(super) async fn retry_budget(case: &Case) -> Checked {
    const READS: usize = 100;
    let (client, began) = (case.open().await?, Instant::now());
    // Each call has a first attempt, earns a fifth of a token, and may race for the last one.
    let allowed = move || 500 + READS * 11 / 5 + began.elapsed().as_millis() as usize / 100;
    let is_over = Arc::new(AtomicBool::new(false));
    let (has_recovered, mut is_in_doubt) = (is_over.clone(), false);
    case.relay.script(move |call| match call.id() {
        Some(_) if !std::mem::replace(&mut is_in_doubt, true) => {
            refuse(&fault(Reason::OutcomeUnknown))
        }
        _ if has_recovered.load(Ordering::Relaxed) => call.pass(),
        None if call.number > allowed() => call.pass(),
        _ => refuse(&fault(Reason::Overloaded)),
    });
    let reads = async {
        case.await_calls(1, |_| true).await;
        let reads: FuturesUnordered<_> =
            (0..READS).map(|at| client.ask(get(&case.key(at)))).collect();
        // The last few reads could live on what the budget earns.
        let results: Vec<_> = reads.take(READS / 2).collect().await;
        is_over.store(true, Ordering::Relaxed);
        (results, case.relay.calls().len())
    };
    let (written, (results, attempts)) =
        tokio::join!(client.ask_within(80_000, put(&case.key("a"), "")), reads);
    written?;
    ensure!(results.iter().all(Result::is_err), "the reads went on for {attempts} attempts");
    ensure!(attempts > 500, "the reads ended after {attempts} attempts");
    Ok(())
}

pub(super) async fn second_opinion(case: &Case) -> Checked {
    let client = case.open().await?;
    case.relay.refuse_next([fault(Reason::UnknownKeyspace)]);
    client.ask(get(&case.key("a"))).await?;
    client.close().await?;

    // The keyspace is new to the client, and to the first node that the client then asks.
    let (is_created, behind) = (Arc::new(AtomicBool::new(false)), Arc::new(OnceLock::new()));
    let (has_it, first) = (is_created.clone(), behind.clone());
    case.relay.edit_maps(move |node, map| {
        if !has_it.load(Ordering::Relaxed) || *first.get_or_init(|| node) == node {
            map.keyspaces.retain(|keyspace| keyspace.name != KEYSPACE);
            map.epoch = 1;
        }
    });
    case.relay.script(move |call| match *behind.get_or_init(|| call.node) == call.node {
        true => refuse(&fault(Reason::UnknownKeyspace)),
        false => call.pass(),
    });
    let client = case.open().await?;
    is_created.store(true, Ordering::Relaxed);
    client.ask(get(&case.key("a"))).await?;
    Ok(())
}

pub(super) async fn call_deadline(case: &Case) -> Checked {
    case.shorten_timeouts();
    let client = case.open().await?;
    case.relay.script(|_| ignore());
    let began = Instant::now();
    ensure!(client.ask(get(&case.key("a"))).await.is_err(), "a call without an answer succeeds");
    let took = began.elapsed();
    ensure!((4_500..8_000).contains(&took.as_millis()), "the call ended after {took:?}");

    // The first client now avoids the nodes.
    let client = case.open().await?;
    case.relay.refuse_next([fault(Reason::NotAllowed)]);
    let result = client.ask_within(900, get(&case.key("a"))).await;
    fails(result, ErrorKind::NotAllowed, Outcome::NotApplied)?;
    let limits = limits_ms(case);
    ensure!(limits.iter().all(|ms| (1..=901).contains(ms)), "the attempts have {limits:?} ms");
    Ok(())
}

pub(super) async fn slow_is_not_dead(case: &Case) -> Checked {
    case.shorten_timeouts();
    let client = case.open().await?;
    // A node that needs 3 s says so just before the attempt's time is over.
    case.relay.script(|call| match call.pipelined().timeout_ms {
        3_000.. => call.pass(),
        ms => after(Duration::from_millis(ms * 4 / 5), refuse(&fault(Reason::DeadlineNotApplied))),
    });
    client.ask_within(PATIENCE_MS, put(&case.key("a"), "")).await?;
    let limits = limits_ms(case);
    let is_bounded = limits[0] <= 1_001 && limits.iter().all(|ms| *ms <= 8_001);
    ensure!(is_bounded, "the attempts have {limits:?} ms");
    Ok(())
}

pub(super) async fn distance(case: &Case) -> Checked {
    let client = case.open().await?;
    case.relay.refuse_next([fault(Reason::RateLimited).with_retry_after(Duration::from_secs(5))]);
    client.ask(get(&case.key("a"))).await?;
    let limits = limits_ms(case);
    ensure!(limits.iter().all(|ms| *ms > 2_000), "the attempts have {limits:?} ms");
    Ok(())
}

pub(super) async fn last_cause(case: &Case) -> Checked {
    let client = case.open().await?;
    case.relay.script(|call| match call.number {
        0 => refuse(&fault(Reason::Overloaded)),
        _ => ignore(),
    });
    let result = client.ask_within(3_000, put(&case.key("a"), "")).await;
    fails(result, ErrorKind::Overloaded, Outcome::Unknown)
}

/// Returns the timeout that each attempt has sent to its node. A client may round it up.
fn limits_ms(case: &Case) -> Vec<u64> {
    case.relay.calls().iter().map(|call| call.pipelined().timeout_ms).collect()
}
