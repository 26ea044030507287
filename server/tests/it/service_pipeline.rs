//! Tests pipelines whose callers do not read responses or send too much: their memory is counted,
//! bounded and released.

use std::sync::atomic::Ordering;

use coracle_proto::limits::{DEADLINE_MAX, MESSAGE_BYTES_MAX, PIPELINE_IN_FLIGHT_MAX};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::stream::{self, BoxStream, StreamExt};
use tonic::transport::Channel;

use crate::service_harness::{Nodes, advance_time, get, key_on, put, shard_of, until};
use crate::service_kv::serve;

const ALL: u64 = PIPELINE_IN_FLIGHT_MAX as u64;

/// Batches operations, with ids starting at `first`.
fn batch(first: u64, operations: impl Iterator<Item = Operation>) -> v1::PipelineRequests {
    let request = |(id, operation)| v1::PipelineRequest {
        id,
        timeout_ms: 5_000,
        needs: 0,
        keyspace_id: 0,
        trace_context: Default::default(),
        operation: Some(operation),
    };
    v1::PipelineRequests { requests: (first..).zip(operations).map(request).collect() }
}

/// Returns `count` reads of a key whose value has `value` bytes.
async fn reads(
    nodes: &Nodes,
    count: usize,
    value: usize,
) -> impl Iterator<Item = Operation> + use<> {
    let key = key_on(1);
    nodes.one.put(put(&key, &"v".repeat(value))).await.unwrap();
    std::iter::repeat_n(Operation::Get(get(&key)), count)
}

async fn client(nodes: &Nodes) -> KvServiceClient<Channel> {
    let (channel, _) = serve(nodes).await;
    KvServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns a request stream that either ends or stays open.
fn request_stream(
    messages: Vec<v1::PipelineRequests>,
    ends: bool,
) -> BoxStream<'static, v1::PipelineRequests> {
    let messages = stream::iter(messages);
    if ends { messages.boxed() } else { messages.chain(stream::pending()).boxed() }
}

#[tokio::test]
async fn stalled_caller_loses_its_stream_and_memory_is_released() {
    for ends in [true, false] {
        let nodes = Nodes::start_real().await;
        let mut kv = client(&nodes).await;
        let (count, value) = (120, 100 << 10);
        let messages = vec![batch(1, reads(&nodes, count, value).await)];
        let mut answers = kv.pipeline(request_stream(messages, ends)).await.unwrap().into_inner();
        let mut taken = answers.message().await.unwrap().unwrap().responses.len();
        let admission = nodes.one.router.admission().clone();
        let served = format!("method=\"Get\",code=\"OK\",reason=\"\"}} {count}");
        until(|| nodes.one.metrics.render().contains(&served)).await;
        until(|| admission.in_flight().0 == 0).await;
        let held = admission.in_flight().1;
        assert!(held > (count as u64 - 20) * value as u64, "{held} bytes wait for their caller");
        // The idle timer may have started before the last response was read.
        for _ in 0..3 {
            advance_time(DEADLINE_MAX).await;
        }
        // Only the connection's buffer remains.
        until(|| admission.in_flight().1 < held / 4).await;
        let got = loop {
            match answers.message().await {
                Ok(Some(some)) => taken += some.responses.len(),
                Ok(None) => panic!("the stream ended without an error"),
                Err(status) => break Fault::from_status(&status),
            }
        };
        assert_eq!(got.reason, Reason::OutcomeUnknown, "{got}");
        assert!(taken < count, "all {count} responses were received");
        until(|| admission.in_flight() == (0, 0)).await;
        nodes.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_operations_count_against_the_budget() {
    let nodes = Nodes::start_real().await;
    let mut kv = client(&nodes).await;
    let written = "w".repeat(3 << 10);
    let write = Operation::Put(put(&key_on(2), &written));
    let messages = vec![
        batch(0, reads(&nodes, PIPELINE_IN_FLIGHT_MAX, 1 << 10).await),
        batch(ALL, std::iter::repeat_n(write, PIPELINE_IN_FLIGHT_MAX)),
    ];
    let mut answers = kv.pipeline(request_stream(messages, true)).await.unwrap().into_inner();
    let mut ids: Vec<u64> = Vec::new();
    let admission = nodes.one.router.admission().clone();
    // The responses to the reads are unread, so most writes must wait.
    let answered = ALL * (2 << 10);
    until(|| admission.in_flight().0 == 0 && admission.in_flight().1 > answered).await;
    while let Some(batch) = answers.message().await.unwrap() {
        assert!(
            batch
                .responses
                .iter()
                .all(|answer| { matches!(answer.result, Some(Answer::Get(_) | Answer::Put(_))) })
        );
        ids.extend(batch.responses.iter().map(|answer| answer.id));
    }
    ids.sort_unstable();
    assert!(ids.into_iter().eq(0..2 * ALL));
    until(|| admission.in_flight() == (0, 0)).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_over_the_byte_budget_are_refused_on_arrival() {
    let nodes = Nodes::start_real().await;
    let mut kv = client(&nodes).await;
    let write = Operation::Put(put(&key_on(2), &"w".repeat(3 << 10)));
    let first = batch(0, reads(&nodes, PIPELINE_IN_FLIGHT_MAX, 1 << 10).await);
    let second = batch(ALL, std::iter::repeat_n(write, PIPELINE_IN_FLIGHT_MAX));
    let admission = nodes.one.router.admission().clone();
    let (go, gone) = tokio::sync::oneshot::channel();
    let then = stream::once(async move {
        gone.await.expect("the signal is sent");
        second
    });
    let mut answers = kv.pipeline(stream::iter([first]).chain(then)).await.unwrap().into_inner();
    let counted = |what: &str, count| {
        let line = format!("{what}\"}} {count}");
        nodes.one.metrics.render().contains(&line)
    };
    until(|| counted("method=\"Get\",code=\"OK\",reason=\"", ALL)).await;
    let full = admission.force_reserve(64 << 20);
    go.send(()).expect("the stream is waiting");
    let refused = "method=\"Upload\",code=\"RESOURCE_EXHAUSTED\",reason=\"OVERLOADED";
    until(|| counted(refused, ALL)).await;
    drop(full);
    let (mut found, mut overloaded) = (0, 0);
    while let Some(batch) = answers.message().await.unwrap() {
        for answer in batch.responses {
            match answer.result {
                Some(Answer::Get(_)) => found += 1,
                Some(Answer::Error(error)) if error.reason == "OVERLOADED" => overloaded += 1,
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!((found, overloaded), (ALL, ALL));
    until(|| admission.in_flight() == (0, 0)).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_message_ends_the_stream_after_earlier_responses() {
    let nodes = Nodes::start_real().await;
    let mut kv = client(&nodes).await;
    let few = batch(0, reads(&nodes, 3, 1).await);
    let many = batch(3, reads(&nodes, PIPELINE_IN_FLIGHT_MAX + 1, 1).await);
    let after = batch(9_999, reads(&nodes, 1, 1).await);
    let messages = vec![few, many, after];
    let mut answers = kv.pipeline(request_stream(messages, true)).await.unwrap().into_inner();
    let mut taken = 0;
    let got = loop {
        match answers.message().await {
            Ok(Some(batch)) => taken += batch.responses.len(),
            Ok(None) => panic!("the stream ended without an error"),
            Err(status) => break Fault::from_status(&status),
        }
    };
    assert_eq!((taken, got.reason), (3, Reason::InvalidArgument), "{got}");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_gets_match_single_gets() {
    let nodes = Nodes::start_real().await;
    let mut kv = client(&nodes).await;
    let keys: Vec<String> = (0..90).map(|number| format!("key-{number}")).collect();
    for key in keys.iter().step_by(2) {
        nodes.one.put(put(key, key)).await.unwrap();
    }
    // Append gets that a local shard cannot serve as part of its batch.
    let misrouted = v1::Route { shard: 2, shard_epoch: 1 };
    let any = v1::ReadOptions { consistency: v1::Consistency::Any.into(), ..Default::default() };
    let others = [
        get(""),
        v1::GetRequest { route: Some(misrouted), ..get(&key_on(1)) },
        v1::GetRequest { read: Some(any), ..get(&key_on(1)) },
        v1::GetRequest { keyspace: "nowhere".to_owned(), ..get("key") },
    ];
    let gets: Vec<v1::GetRequest> = keys.iter().map(|key| get(key)).chain(others).collect();
    let asked_for = batch(0, gets.iter().cloned().map(Operation::Get));
    let mut answers =
        kv.pipeline(request_stream(vec![asked_for], true)).await.unwrap().into_inner();
    let mut got = vec![None; gets.len()];
    while let Some(batch) = answers.message().await.unwrap() {
        for answer in batch.responses {
            let before = got[answer.id as usize].replace(answer.result.expect("a response"));
            assert!(before.is_none(), "{} is answered twice", answer.id);
        }
    }
    let page = nodes.one.metrics.render();
    let counted = "method=\"Get\",code=\"OK\",reason=\"\"} 91";
    assert!(page.contains(counted), "each get counts, batched or not: {page}");
    // Shard 1's gets ran as one batch. Shard 2's ran singly, because one of them is misrouted.
    let on = |shard| keys.iter().filter(|key| shard_of("", key) == shard).count();
    let batches =
        format!("coracle_stage_duration_seconds_count{{stage=\"read\"}} {}\n", 1 + on(2) + 1);
    assert!(page.contains(&batches), "{batches}{page}");
    for (get, got) in gets.into_iter().zip(got) {
        let alone = nodes.one.execute(Operation::Get(get.clone())).await;
        match (got.expect("all are answered"), alone) {
            (Answer::Get(got), Ok(Answer::Get(alone))) => {
                assert_eq!(got.entry, alone.entry, "{get:?}");
                let shard = |answer: &v1::GetResponse| answer.served.map(|served| served.shard);
                assert_eq!(shard(&got), shard(&alone), "{get:?}");
            }
            (Answer::Error(got), Err(alone)) => assert_eq!(got.reason, alone.reason.as_str()),
            (got, alone) => panic!("{get:?}: {got:?}, alone {alone:?}"),
        }
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_puts_keep_their_own_id_and_response() {
    let nodes = Nodes::start_real().await;
    let mut kv = client(&nodes).await;
    let keys = (0..).map(|number| format!("key-{number}")).filter(|key| shard_of("", key) == 1);
    let (birth, route) = (nodes.one.router.now_ms(), v1::Route { shard: 1, shard_epoch: 1 });
    let numbered = |(sequence, key): (u64, String)| v1::PutRequest {
        request_id: Some(v1::RequestId { client: 7, sequence, birth, lowest_unanswered: 1 }),
        route: Some(route),
        ..put(&key, &key)
    };
    let mut puts: Vec<_> = (1..=20).zip(keys).map(numbered).collect();
    // One put fails before the batch, one in it, and one has a false condition.
    puts[3].key.clear();
    puts[5].route = Some(v1::Route { shard_epoch: 99, ..route });
    let kind = Some(v1::condition::Kind::IfValue("another".into()));
    puts[7].condition = Some(v1::Condition { kind });
    let message = batch(0, puts.iter().cloned().map(Operation::Put));
    let mut answers = kv.pipeline(request_stream(vec![message], true)).await.unwrap().into_inner();
    let mut got = vec![None; puts.len()];
    while let Some(batch) = answers.message().await.unwrap() {
        for answer in batch.responses {
            let before = got[answer.id as usize].replace(answer.result.expect("a response"));
            assert!(before.is_none(), "{} is answered twice", answer.id);
        }
    }
    let page = nodes.one.metrics.render();
    assert!(page.contains("method=\"Put\",code=\"OK\",reason=\"\"} 18\n"), "{page}");
    assert!(page.contains("_count{stage=\"admission\"} 1\n"), "the puts are one unit: {page}");
    for (index, (put, got)) in puts.into_iter().zip(got).enumerate() {
        // A repeated id returns the first result.
        match (got.expect("all are answered"), nodes.one.put(put).await) {
            (Answer::Put(got), Ok(again)) => {
                assert_eq!((got.applied, got.version), (index != 7, again.version), "{index}");
            }
            (Answer::Error(got), Err(again)) if [3, 5].contains(&index) => {
                assert_eq!(got.reason, again.reason.as_str(), "{index}");
            }
            (got, again) => panic!("{index}: {got:?}, repeated {again:?}"),
        }
    }
    let admission = nodes.one.router.admission().clone();
    until(|| admission.in_flight() == (0, 0)).await;
    nodes.stop().await;
}

#[tokio::test]
async fn batched_puts_keep_their_own_deadline() {
    const SHORT_MS: u64 = 50;
    const TIMEOUTS_MS: [u64; 4] = [SHORT_MS, 20_000, SHORT_MS, 20_000];
    let nodes = Nodes::start_real().await;
    let mut kv = client(&nodes).await;
    let keys = (0..).map(|number| format!("key-{number}")).filter(|key| shard_of("", key) == 1);
    let keys: Vec<String> = keys.take(TIMEOUTS_MS.len()).collect();
    let birth = nodes.one.router.now_ms();
    let numbered = |(sequence, key): (u64, &String)| {
        let id = v1::RequestId { client: 7, sequence, birth, lowest_unanswered: 1 };
        Operation::Put(v1::PutRequest { request_id: Some(id), ..put(key, "v") })
    };
    let mut message = batch(0, (1..).zip(&keys).map(numbered));
    for (request, timeout_ms) in message.requests.iter_mut().zip(TIMEOUTS_MS) {
        request.timeout_ms = timeout_ms;
    }
    nodes.one.apply_delay_ms.store(10 * SHORT_MS, Ordering::SeqCst);
    let mut answers = kv.pipeline(request_stream(vec![message], true)).await.unwrap().into_inner();
    let mut got = Vec::new();
    while let Some(batch) = answers.message().await.unwrap() {
        got.extend(batch.responses);
    }
    nodes.one.apply_delay_ms.store(0, Ordering::SeqCst);
    let page = nodes.one.metrics.render();
    assert!(page.contains("_count{stage=\"admission\"} 2\n"), "one batch per timeout: {page}");
    let order: Vec<u64> = got.iter().map(|answer| TIMEOUTS_MS[answer.id as usize]).collect();
    assert!(order.len() == keys.len() && order.is_sorted(), "{got:?}");
    for (answer, timeout_ms) in got.into_iter().zip(order) {
        let is_written = nodes.one.value(&keys[answer.id as usize]).await.is_some();
        match answer.result.expect("a response") {
            Answer::Put(_) if timeout_ms > SHORT_MS => assert!(is_written),
            Answer::Error(error) if timeout_ms == SHORT_MS => {
                let is_unproposed = error.reason == "DEADLINE_NOT_APPLIED" && !is_written;
                assert!(error.reason == "OUTCOME_UNKNOWN" || is_unproposed, "{error:?}");
            }
            other => panic!("a put with a timeout of {timeout_ms} ms got {other:?}"),
        }
    }
    nodes.stop().await;
}
