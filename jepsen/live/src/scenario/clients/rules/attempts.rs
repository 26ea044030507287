//! Checks the rules on when an attempt ends, and on a node's window.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_client::{ErrorKind, Outcome};
use coracle_proto::limits::{PIPELINE_PROGRESS_INTERVAL, PIPELINE_WINDOW_HEADER};
use coracle_proto::reason::Reason;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::case::{Case, Checked, PATIENCE_MS, ensure, fails, fault, get, put};
use super::relay::{Answers, Call, after, ignore, reply};
use crate::cluster::relay::Relay as Link;

pub(super) async fn moving_work(case: &Case) -> Checked {
    const VALUE_BYTES: usize = 300_000;
    case.shorten_timeouts();
    let (mut links, mut address_map) = (Vec::new(), BTreeMap::new());
    for (node, relay) in &case.relay.address_map {
        let link = Link::start(relay.parse()?).await?;
        // The value takes three attempts' time.
        link.limit_replies(VALUE_BYTES as u64 / 3);
        address_map.insert(node, link.address().to_string());
        links.push(link);
    }
    let (client, key) =
        (case.open_with(json!({ "address_map": address_map })).await?, case.key("a"));
    // So does the request, by what the node reports.
    case.relay.script(|call| {
        let report =
            |_| after(PIPELINE_PROGRESS_INTERVAL, reply(&v1::PipelineResponses::default()));
        stream::iter(0..12).flat_map(report).chain(call.pass()).boxed()
    });
    client.ask_within(PATIENCE_MS, put(&key, &"v".repeat(VALUE_BYTES))).await?;
    let puts = case.relay.script(Call::pass).len();
    client.ask_within(PATIENCE_MS, get(&key)).await?;
    let gets = case.relay.calls().len();
    ensure!((puts, gets) == (1, 1), "the put has {puts} attempts, and the get {gets}");
    Ok(())
}

pub(super) async fn silent_stream(case: &Case) -> Checked {
    case.shorten_timeouts();
    let client = case.open().await?;
    // The retries give the client a stream to every node, so that it must replace one.
    case.relay.refuse_next([Reason::NoQuorum; 6].map(fault));
    client.ask_within(PATIENCE_MS, get(&case.key("a"))).await?;
    let hung: BTreeSet<usize> = case.relay.calls().iter().map(|call| call.stream).collect();
    case.relay.script(move |call| if hung.contains(&call.stream) { ignore() } else { call.pass() });
    client.ask_within(10_000, get(&case.key("a"))).await?;
    Ok(())
}

pub(super) async fn skipped_answer(case: &Case) -> Checked {
    case.shorten_timeouts();
    let (client, key) = (case.open().await?, case.key("a"));
    case.relay.script(|call| if call.number == 0 { ignore() } else { call.pass() });
    let reads = async {
        case.await_calls(1, |_| true).await;
        while client.ask(get(&key)).await.is_ok() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        written = client.ask_within(10_000, put(&key, "")) => Ok(written.map(drop)?),
        () = reads => Err("a read fails beside a write without an answer".into()),
    }
}

pub(super) async fn node_window(case: &Case) -> Checked {
    const DELAY: Duration = Duration::from_millis(100);
    case.pin_leader();
    let client = case.open().await?;
    case.relay.script(|call| after(DELAY, refuse_with_window(call, Reason::NotAllowed, 2)));
    let read = async || {
        fails(client.ask(get(&case.key("a"))).await, ErrorKind::NotAllowed, Outcome::NotApplied)
    };
    read().await?;
    join_all((0..12).map(|_| read())).await.into_iter().collect::<Checked>()?;
    let calls = case.relay.calls();
    ensure!(calls[0].header(PIPELINE_WINDOW_HEADER) == "1", "the pipeline lacks its header");
    let is_kept = calls.windows(3).all(|three| three[2].at - three[0].at >= DELAY);
    ensure!(is_kept, "three operations were in flight in a window of two");
    Ok(())
}

pub(super) async fn stalled_shard(case: &Case) -> Checked {
    const STALL: Duration = Duration::from_millis(800);
    case.pin_leader();
    let (client, (near, far)) = (case.open().await?, case.keys_of_two_shards().await?);
    case.relay.script(|call| match call.id() {
        Some(_) => after(STALL, refuse_with_window(call, Reason::OutcomeUnknown, 1)),
        None => refuse_with_window(call, Reason::NotAllowed, 1),
    });
    let read =
        async || fails(client.ask(get(&far)).await, ErrorKind::NotAllowed, Outcome::NotApplied);
    read().await?;
    let reads = async {
        case.await_calls(2, |call| call.node == 0 && call.id().is_some()).await;
        let began = Instant::now();
        for _ in 0..10 {
            read().await?;
        }
        let took = began.elapsed();
        ensure!(took < STALL * 4, "ten reads of another shard took {took:?}");
        Checked::Ok(())
    };
    let writes = join_all((0..20).map(|_| client.ask_within(PATIENCE_MS, put(&near, ""))));
    tokio::select! {
        _ = writes => Err("the writes have ended before the reads".into()),
        checked = reads => checked,
    }
}

/// Answers an operation with an error, in a message that names a window.
pub(super) fn refuse_with_window(call: &Call, reason: Reason, window: u32) -> Answers {
    let (id, result) = (call.pipelined().id, Some(Answer::Error(fault(reason).to_pipeline())));
    reply(&v1::PipelineResponses { responses: vec![v1::PipelineResponse { id, result }], window })
}
