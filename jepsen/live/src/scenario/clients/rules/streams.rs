//! Checks the rules on scans, delete-ranges and watches.

use std::time::Duration;

use coracle_client::{ErrorKind, Outcome};
use coracle_proto::limits::PIPELINE_IN_FLIGHT_MAX;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::{cluster, v1};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::case::{
    Case, Checked, are_random, base64, ensure, fails, fault, gaps, get, on_range, until,
};
use super::relay::{Answers, Call, after, ignore, refuse, reply};

pub(super) async fn stream_room(case: &Case) -> Checked {
    case.pin_leader();
    let (client, prefix) = (case.open().await?, case.key("a/"));
    // Only one node serves. It would spend more on these watches than the whole suite does.
    case.relay.script(|call| match call.node {
        0 if call.is("Watch") => resolved(1, &[]).chain(ignore()).boxed(),
        0 => refuse(&fault(Reason::NotAllowed)),
        _ => refuse(&fault(Reason::NoQuorum)),
    });
    let watches = (0..PIPELINE_IN_FLIGHT_MAX + 10).map(|_| client.ask(client.watch(&prefix)));
    stream::iter(watches).buffer_unordered(8).try_collect::<Vec<_>>().await?;
    for request in [get(&prefix), on_range("scan", &prefix)] {
        fails(client.ask(request).await, ErrorKind::NotAllowed, Outcome::NotApplied)?;
    }
    Ok(())
}

pub(super) async fn scan_resumes(case: &Case) -> Checked {
    let (client, prefix) = (case.open().await?, case.key(""));
    let keys = fill(case).await?;
    case.relay.script(first_part);
    let scanned = client.ask(on_range("scan", &prefix)).await?;
    let pairs = scanned["pairs"].as_array().into_iter().flatten();
    let found: Vec<&Value> = pairs.map(|pair| &pair[0]).collect();
    ensure!(json!(found) == json!(keys), "the scan has {found:?}");
    ensure!(case.relay.script(first_part).iter().any(has_token), "the scan has not resumed");
    client.ask(on_range("delete_range", &prefix)).await?;
    let left: Vec<_> = case.direct.scan(..).prefix(prefix).stream().try_collect().await?;
    ensure!(left.is_empty(), "the delete-range has left {left:?}");
    ensure!(case.relay.calls().last().is_some_and(has_token), "the delete-range has not resumed");
    Ok(())
}

pub(super) async fn watch_opens(case: &Case) -> Checked {
    let client = case.open_with(json!({ "timeout_ms": 2_000 })).await?;
    case.relay.script(|_| refuse(&full_of_watches()));
    let first = client.ask(client.watch(&case.key("a"))).await;
    fails(first, ErrorKind::Overloaded, Outcome::NotApplied)
}

pub(super) async fn watch_waits(case: &Case) -> Checked {
    let (client, key) = (case.open_with(json!({ "timeout_ms": 2_000 })).await?, case.key("a"));
    let (watch, start) = (client.watch(&key), write_twice(case, &key).await?);
    case.relay.script(move |_| resolved(start, &[]).chain(broken()).boxed());
    client.ask(watch.clone()).await?;
    let outage = async {
        for fault in [fault(Reason::NoQuorum), full_of_watches()] {
            case.relay.script(move |_| refuse(&fault));
            sleep(Duration::from_secs(3)).await;
        }
        case.relay.script(Call::pass);
    };
    tokio::join!(client.await_change(&watch, &key), outage).0
}

pub(super) async fn watch_resumes(case: &Case) -> Checked {
    const BREAKS: usize = 17;
    let (client, key) = (case.open().await?, case.key("a"));
    let start = write_twice(case, &key).await?;
    // Half of the ring is further than the resolved version.
    let ahead = v1::ArcVersion { start: 0, end: 1 << 63, version: start };
    let arcs = [ahead, v1::ArcVersion { start: 1 << 63, end: 0, version: start - 1 }];
    case.relay.script(move |call| match call.number {
        0..BREAKS => resolved(start - 1, &arcs).chain(broken()).boxed(),
        _ => refuse(&fault(Reason::NotAllowed)),
    });
    let watch = client.watch(&key);
    while client.ask(watch.clone()).await.is_ok() {}
    let calls = case.relay.calls();
    ensure!(calls.len() > BREAKS, "the watch has ended after {} streams", calls.len());
    let last: v1::WatchRequest = calls[BREAKS].request("Watch");
    let continues = last.after_version == start - 1 && last.arcs.contains(&ahead);
    ensure!(continues, "the watch has resumed with {last:?}");
    are_random(&gaps(&calls)[7..BREAKS])
}

pub(super) async fn watch_moves(case: &Case) -> Checked {
    let (client, key) = (case.open().await?, case.key("a"));
    let start = write_twice(case, &key).await?;
    // A node that is cut off from the others repeats one resolved version.
    case.relay.script(move |call| {
        let repeat = move |_| after(Duration::from_secs(1), resolved(start, &[]));
        match call.number {
            0 => resolved(start, &[]).chain(stream::repeat(()).flat_map(repeat)).boxed(),
            _ => call.pass(),
        }
    });
    client.await_change(&client.watch(&key), &key).await?;
    let calls = case.relay.calls();
    let waited = gaps(&calls)[0];
    ensure!(waited.as_secs() >= 29, "the watch has moved after {waited:?}");
    ensure!(calls[0].node != calls[1].node, "the watch has stayed on its node");
    Ok(())
}

pub(super) async fn switch_ends_streams(case: &Case) -> Checked {
    let (client, key) = (case.open().await?, case.key("watched"));
    fill(case).await?;
    let mut old = case.cluster_id.clone();
    for (new, is_switchover) in [("promoted", true), ("restored", false)] {
        let (watch, start) = (client.watch(&key), write_twice(case, &key).await?);
        case.relay.script(move |call| match call.header(cluster::HEADER) == new {
            true => call.pass(),
            false if call.is("Watch") => resolved(start, &[]).chain(ignore()).boxed(),
            // The token shows that the client has taken the first part.
            false if has_token(call) => ignore(),
            false => first_part(call),
        });
        client.ask(watch.clone()).await?;
        let continued = std::mem::replace(&mut old, new.to_owned());
        let switch = async {
            let has_resumed =
                |method| case.relay.calls().iter().any(|it| it.is(method) && has_token(it));
            until(|| has_resumed("Scan") && has_resumed("DeleteRange")).await;
            case.relay.become_cluster(new, move |map| {
                map.continues.clone_from(&continued);
                map.standby_of = if is_switchover { continued.clone() } else { String::new() };
            });
        };
        let scan = client.ask(on_range("scan", &case.key("")));
        let delete = client.ask(on_range("delete_range", &case.key("other")));
        let (scanned, deleted, ()) = tokio::join!(scan, delete, switch);
        for (name, error) in [("scan", scanned.err()), ("delete-range", deleted.err())] {
            let is_gone = error.as_ref().is_some_and(|it| it.is(ErrorKind::VersionGone));
            ensure!(is_gone, "the {name} has ended with the error {error:?}");
        }
        match is_switchover {
            true => client.await_change(&watch, &key).await?,
            false => fails(client.ask(watch).await, ErrorKind::VersionGone, Outcome::NotApplied)?,
        }
    }
    Ok(())
}

/// Writes the keys of three pages, and returns them as a driver does.
async fn fill(case: &Case) -> Checked<Vec<String>> {
    let keys = (0..5).map(|at| case.key(at));
    for key in keys.clone() {
        case.direct.put(key, "").await?;
    }
    Ok(keys.map(|key| base64(&key)).collect())
}

/// Writes a key twice. Returns the first version, after which a watch has one change.
async fn write_twice(case: &Case, key: &str) -> Checked<u64> {
    let first = case.direct.put(key.to_owned(), "").await?;
    case.direct.put(key.to_owned(), "").await?;
    Ok(first.version.0)
}

/// Passes a scan with small pages or a delete-range, and breaks its stream after one part.
fn first_part(call: &Call) -> Answers {
    let small = v1::ScanRequest { page_entries: 2, ..call.request("Scan") };
    let parts = if call.is("Scan") { call.with_request(&small).pass() } else { call.pass() };
    parts.take(1).chain(broken()).boxed()
}

fn has_token(call: &Call) -> bool {
    !call.request::<v1::ScanRequest>("Scan").resume_token.is_empty()
        || !call.request::<v1::DeleteRangeRequest>("DeleteRange").resume_token.is_empty()
}

/// Answers a watch with a response that has no change.
fn resolved(version: u64, arcs: &[v1::ArcVersion]) -> Answers {
    let arcs = arcs.to_vec();
    reply(&v1::WatchResponse { resolved_version: version, arcs, ..Default::default() })
}

fn broken() -> Answers {
    refuse(&fault(Reason::Draining))
}

/// Returns a node's refusal, which the name of its limit tells from other overload.
fn full_of_watches() -> Fault {
    Fault::new(Reason::Overloaded, "in any words").with(metadata::LIMIT, "WATCHES_MAX")
}
