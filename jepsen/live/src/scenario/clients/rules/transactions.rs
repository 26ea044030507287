//! Checks the rules on batches over several entities, transactions, locks and the cluster's time.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use coracle_client::{ErrorKind, Outcome};
use coracle_proto::reason::{AbortCause, Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::future::{join_all, try_join_all};
use futures_util::{FutureExt, StreamExt, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::case::{
    Case, Checked, PATIENCE_MS, QUEUE, are_random, base64, batch, ensure, fails, fault, gaps,
    merged, put, transact, until,
};
use super::relay::{Answers, Call, after, ignore, refuse};
use crate::cluster::operator::now_ms;

/// The bits of a version below its milliseconds.
const LOGICAL_BITS: u32 = 16;

pub(super) async fn room_to_commit(case: &Case) -> Checked {
    abort_slowly(case, AbortCause::Locked, ErrorKind::TransactionConflict).await?;
    let commits = case.writes().len();
    ensure!(commits == 2, "a batch and a transaction have sent {commits} commits");
    Ok(())
}

pub(super) async fn abort_cause(case: &Case) -> Checked {
    abort_slowly(case, AbortCause::Unavailable, ErrorKind::Unavailable).await
}

pub(super) async fn queue_is_home(case: &Case) -> Checked {
    let client = case.open().await?;
    let [a, b, c] = ["a", "b", "c"].map(|name| case.key(name));
    let check = |key: &str| json!({ "call": "check", "key": base64(key), "if_absent": true });
    let push = json!({ "call": "push", "queue": QUEUE, "body": base64("task") });
    let operations = [check(&a), put(&c, ""), put(&b, ""), push];
    let (a, b, c) = (a.as_str(), b.as_str(), c.as_str());
    // Each row has the home of a commit, and the entities that its response calls busy.
    let rows: [(&str, &[&str]); 6] =
        [(QUEUE, &[a, b, c]), (b, &[]), (b, &[c]), (c, &[b, QUEUE]), (QUEUE, &[a]), (QUEUE, &[])];
    for request in [batch(&operations), transact(a, &operations)] {
        for (row, (home, busy)) in rows.iter().enumerate() {
            let busy: Vec<String> = busy.iter().map(ToString::to_string).collect();
            case.relay.script(move |call| match call.id() {
                Some(_) => commit_as_busy(call, &busy),
                None => call.pass(),
            });
            client.ask(request.clone()).await?;
            let keys = committed_keys(&case.writes()[0]);
            let is_home = keys.first().is_some_and(|key| key.starts_with(home));
            ensure!(is_home, "commit {row} has the keys {keys:?}, but its home must be {home}");
        }
    }
    Ok(())
}

pub(super) async fn conflict_key(case: &Case) -> Checked {
    let (client, key) = (case.open().await?, case.key("b"));
    let message = format!("the relay has locked the entity of \"{key}\"");
    let locked = Fault::aborted(AbortCause::Locked, message).with_key(key.as_bytes());
    // After this delay, no time remains for a second commit.
    case.relay.script(move |call| match call.id() {
        Some(_) => after(Duration::from_secs(2), refuse(&locked)),
        None => call.pass(),
    });
    let puts = [put(&case.key("a"), ""), put(&key, "")];
    let requests = [batch(&puts), transact(&case.key("a"), &puts)];
    for result in join_all(requests.map(|request| client.ask_within(5_800, request))).await {
        let error = result.err();
        let is_named = error.as_ref().is_some_and(|error| error.message.contains(&key));
        ensure!(is_named, "the error does not name {key}: {error:?}");
    }
    Ok(())
}

pub(super) async fn reads_first(case: &Case) -> Checked {
    let (client, order, seat) = (case.open().await?, case.key("order"), case.key("seat"));
    // A rival writes both keys just before the first commit.
    let rival = [&order, &seat].map(|key| coracle_client::Operation::put(key.clone(), ""));
    let rival = case.direct.batch(rival).into_future().map(drop).shared();
    case.relay.script(move |call| match call.id() {
        Some(_) => {
            let commit = call.pass();
            stream::once(rival.clone().map(move |()| commit)).flatten().boxed()
        }
        None => call.pass(),
    });
    let is_free = json!({ "call": "check", "key": base64(&seat), "if_absent": true });
    let result = client.ask(transact(&order, &[put(&order, ""), is_free])).await;
    fails(result, ErrorKind::ConditionFailed, Outcome::NotApplied)?;
    ensure!(case.writes().len() > 1, "the transaction has not run again");
    Ok(())
}

pub(super) async fn commit_once(case: &Case) -> Checked {
    let client = case.open().await?;
    let mut reasons = [Reason::OutcomeUnknown, Reason::RetryWindowPassed].into_iter();
    case.relay.script(move |call| match call.id().and_then(|_| reasons.next()) {
        Some(reason) => refuse(&fault(reason)),
        None => call.pass(),
    });
    fails(client.ask(update(case, "")).await, ErrorKind::RetryWindowPassed, Outcome::Unknown)?;
    ensure!(case.writes().len() == 1, "the transaction has run again");
    Ok(())
}

pub(super) async fn transaction_deadline(case: &Case) -> Checked {
    let client = case.open_with(json!({ "timeout_ms": 1_000 })).await?;
    case.relay.script(|call| if call.id().is_some() { ignore() } else { call.pass() });
    let began = Instant::now();
    ensure!(client.ask(update(case, "")).await.is_err(), "a commit without an answer succeeds");
    let took = began.elapsed();
    ensure!((5_500..9_000).contains(&took.as_millis()), "the transaction ended after {took:?}");
    Ok(())
}

pub(super) async fn patient_reads(case: &Case) -> Checked {
    let client = case.open_with(json!({ "timeout_ms": 1_000 })).await?;
    case.relay
        .refuse_next([fault(Reason::NoQuorum).with_retry_after(Duration::from_millis(1_500))]);
    client.ask_within(PATIENCE_MS, update(case, "")).await?;
    Ok(())
}

pub(super) async fn open_read(case: &Case) -> Checked {
    let client = case.open().await?;
    case.relay.script(|call| match call.mentions("unawaited") {
        true => after(Duration::from_secs(3), call.pass()),
        false => call.pass(),
    });
    let request = merged(update(case, ""), json!({ "key": base64(&case.key("unawaited")) }));
    fails(client.ask(request).await, ErrorKind::InvalidArgument, Outcome::NotApplied)?;
    ensure!(case.writes().is_empty(), "the transaction has sent a commit");
    Ok(())
}

pub(super) async fn run_pause(case: &Case) -> Checked {
    let (client, mut commits) = (case.open().await?, 0);
    // From the fourth run on, a pause may last a second.
    case.relay.script(move |call| {
        commits += usize::from(call.id().is_some());
        match call.id().is_some() && commits <= 11 {
            true => after(Duration::from_millis(20), abort(AbortCause::Locked)),
            false => call.pass(),
        }
    });
    client.ask(update(case, "")).await?;
    are_random(&gaps(&case.writes())[3..])
}

pub(super) async fn commit_turns(case: &Case) -> Checked {
    const HELD: Duration = Duration::from_millis(300);
    let (client, rivals) = (case.open().await?, ["first", "second", "third", "fourth"]);
    abort_once(case, rivals, |call| after(HELD, call.pass()));
    try_join_all(rivals.map(|rival| client.ask(update(case, rival)))).await?;
    let mut aborted = BTreeSet::new();
    let mut repeats = case.writes();
    repeats.retain(|call| !aborted.insert(rivals.into_iter().find(|rival| call.mentions(rival))));
    let gaps = gaps(&repeats);
    ensure!(gaps.iter().all(|gap| *gap >= HELD), "the repeated commits overlap: {gaps:?}");
    Ok(())
}

pub(super) async fn turn_limit(case: &Case) -> Checked {
    let client = case.open_with(json!({ "timeout_ms": 1_000 })).await?;
    abort_once(case, ["hangs", "waits"], |call| match call.mentions("hangs") {
        true => ignore(),
        false => call.pass(),
    });
    let waiter = async {
        case.await_calls(2, |call| call.mentions("hangs")).await;
        client.ask_within(PATIENCE_MS, update(case, "waits")).await
    };
    tokio::select! {
        _ = client.ask_within(PATIENCE_MS, update(case, "hangs")) => Err("it waits in vain".into()),
        committed = waiter => Ok(committed.map(drop)?),
    }
}

pub(super) async fn waiters_read(case: &Case) -> Checked {
    for has_watch in [true, false] {
        let (client, key) = (case.open().await?, case.key(has_watch));
        case.direct.put(key.clone(), "another holder").await?;
        case.relay.script(move |call| match call.is("Watch") && !has_watch {
            true => refuse(&fault(Reason::NotAllowed)),
            false => call.pass(),
        });
        let holder = async {
            case.await_calls(1, |call| call.is("Watch")).await;
            case.await_calls(3, |call| call.is("Pipeline") && call.id().is_none()).await;
            let writes = case.writes().len();
            case.direct.delete(key.clone()).await.map(|_| writes)
        };
        let (locked, writes) = tokio::join!(client.lock(&key, PATIENCE_MS), holder);
        let (_, writes) = (locked?, writes?);
        ensure!(writes <= 1, "the waiter has written {writes} times while the lock was held");
        client.close().await?;
    }
    Ok(())
}

pub(super) async fn lock_turns(case: &Case) -> Checked {
    const WAITERS: usize = 12;
    let (client, key) = (case.open().await?, case.key("lock"));
    case.direct.put(key.clone(), "another holder").await?;
    let waiters = try_join_all((0..WAITERS).map(|_| async {
        let lock = client.lock(&key, PATIENCE_MS).await?;
        client.ask(json!({ "call": "release", "lock": lock })).await
    }));
    let holder = async {
        case.await_calls(1, |call| call.is("Watch")).await;
        sleep(Duration::from_secs(1)).await;
        let watches = case.relay.calls().iter().filter(|call| call.is("Watch")).count();
        case.direct.delete(key.clone()).await.map(|_| watches)
    };
    let (served, watches) = tokio::join!(waiters, holder);
    let (_, watches, writes) = (served?, watches?, case.writes().len());
    ensure!(watches < WAITERS / 2, "{WAITERS} waiters have opened {watches} watches");
    // Each may try at its arrival and at its turn, and then takes and releases the lock.
    ensure!(writes <= 4 * WAITERS, "{WAITERS} waiters have written {writes} times");
    Ok(())
}

pub(super) async fn log_lost_lock(case: &Case) -> Checked {
    let (client, key) = (case.open().await?, case.key("lock"));
    client.lock(&key, 10_000).await?;
    case.direct.put(key.clone(), "another holder").await?;
    let tells = |line: &str| line.contains(&key) && line.contains("lost");
    until(|| fs::read_to_string(&case.log).is_ok_and(|log| log.lines().any(tells))).await;
    Ok(())
}

pub(super) async fn lock_margin(case: &Case) -> Checked {
    let client = case.open().await?;
    case.relay.script(|call| after(Duration::from_millis(700), call.pass()));
    let is_held =
        json!({ "call": "is_held", "lock": client.lock(&case.key("lock"), 10_000).await? });
    let arrived = case.relay.script(|_| ignore()).last().ok_or("nothing was written")?.at;
    sleep_until(arrived + Duration::from_secs(5)).await;
    ensure!(client.ask(is_held.clone()).await?["held"] == true, "the lock ends early");
    sleep_until(arrived + Duration::from_millis(7_900)).await;
    ensure!(client.ask(is_held).await?["held"] == false, "the lock outlasts its margin");
    Ok(())
}

pub(super) async fn cluster_time(case: &Case) -> Checked {
    const HOUR_MS: u64 = 3_600_000;
    let is_at = |ms: u64, hours: u64| ms.abs_diff(now_ms() + hours * HOUR_MS) < HOUR_MS / 10;
    case.relay.edit_maps(|_, map| map.server_time_ms += HOUR_MS);
    let client = case.open().await?;
    // The node refuses the first id, and tells its own time.
    client.ask(put(&case.key("a"), "")).await?;
    let births: Vec<u64> = case.writes().iter().filter_map(Call::id).map(|id| id.birth).collect();
    ensure!(is_at(births[0], 1), "the ids were born at {births:?}");

    // A transaction's second read needs a version.
    case.relay.script(|call| match version_of(call) {
        0 => {
            let server_time_ms = now_ms() + HOUR_MS;
            let served = Some(v1::Served { server_time_ms, ..Default::default() });
            call.answer(match call.pipelined().operation {
                Some(Operation::Get(_)) => Answer::Get(v1::GetResponse { entry: None, served }),
                _ => Answer::BatchGet(v1::BatchGetResponse {
                    items: vec![v1::BatchGetItem { entry: None, served }],
                    versions: None,
                }),
            })
        }
        _ => refuse(&fault(Reason::NotAllowed)),
    });
    let keys = json!({ "keys": [base64(&case.key("a")), base64(&case.key("b"))] });
    let result = case.open().await?.ask(merged(transact("", &[]), keys)).await;
    fails(result, ErrorKind::NotAllowed, Outcome::NotApplied)?;
    let version = case.relay.calls().last().map_or(0, version_of);
    ensure!(is_at(version >> LOGICAL_BITS, 1), "the transaction reads at version {version}");
    Ok(())
}

/// Returns a transaction that reads a key and writes it.
fn update(case: &Case, value: &str) -> Value {
    transact(&case.key("a"), &[put(&case.key("a"), value)])
}

/// Returns the key of each item of a commit.
fn committed_keys(call: &Call) -> Vec<String> {
    let Some(Operation::Commit(commit)) = call.pipelined().operation else { return Vec::new() };
    let keys = commit.items.into_iter().map(|item| match item.kind {
        Some(v1::commit_item::Kind::Operation(it)) => it.key.escape_ascii().to_string(),
        _ => String::new(),
    });
    keys.collect()
}

/// Answers that a commit was applied, and that the keys with these prefixes are busy.
fn commit_as_busy(call: &Call, busy: &[String]) -> Answers {
    let keys = committed_keys(call);
    let items = busy.iter().filter_map(|busy| keys.iter().position(|key| key.starts_with(busy)));
    call.answer(Answer::Commit(v1::CommitResponse {
        applied: true,
        version: 1,
        results: vec![v1::OperationResult::default(); keys.len()],
        busy_items: items.map(|item| item as u32).collect(),
        ..Default::default()
    }))
}

fn abort(cause: AbortCause) -> Answers {
    refuse(&Fault::aborted(cause, "the relay says so"))
}

/// Aborts the first commit of each value, and lets `later` answer the other commits.
fn abort_once<const N: usize>(case: &Case, values: [&'static str; N], later: fn(&Call) -> Answers) {
    let mut aborted = BTreeSet::new();
    case.relay.script(move |call| match values.into_iter().find(|value| call.mentions(value)) {
        Some(value) if aborted.insert(value) => abort(AbortCause::Locked),
        Some(_) => later(call),
        None => call.pass(),
    });
}

/// Aborts a batch and a transaction so late that a repeat would fit once, but not twice. Both must
/// fail with `kind`.
async fn abort_slowly(case: &Case, cause: AbortCause, kind: ErrorKind) -> Checked {
    let client = case.open().await?;
    case.relay.script(move |call| match call.id() {
        Some(_) => after(Duration::from_secs(2), abort(cause)),
        None => call.pass(),
    });
    let both = batch(&[put(&case.key("b"), ""), put(&case.key("c"), "")]);
    let (batched, transacted) =
        tokio::join!(client.ask_within(5_800, both), client.ask_within(5_800, update(case, "")));
    fails(batched, kind, Outcome::NotApplied)?;
    fails(transacted, kind, Outcome::NotApplied)
}

/// Returns the version at which a call reads, or 0.
fn version_of(call: &Call) -> u64 {
    let read = match call.pipelined().operation {
        Some(Operation::Get(get)) => get.read,
        Some(Operation::BatchGet(get)) => get.read,
        _ => None,
    };
    read.map_or(0, |read| read.at_version)
}
