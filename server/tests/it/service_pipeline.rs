//! Tests pipelines whose callers do not read responses or send too much: their memory is counted,
//! bounded and released.

use coracle_proto::limits::{DEADLINE_MAX, MESSAGE_BYTES_MAX, PIPELINE_IN_FLIGHT_MAX};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::stream::{self, BoxStream, StreamExt};
use tonic::transport::Channel;

use crate::service_kv::serve;
use crate::service_nodes::{Nodes, get, key_on, pass, put, shard_of, until};

const ALL: u64 = PIPELINE_IN_FLIGHT_MAX as u64;

/// Batches operations, with ids starting at `first`.
fn together(first: u64, operations: impl Iterator<Item = Operation>) -> v1::PipelineRequests {
    let request = |(id, operation)| v1::PipelineRequest {
        id,
        timeout_ms: 5_000,
        needs: 0,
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
fn asked(
    messages: Vec<v1::PipelineRequests>,
    ends: bool,
) -> BoxStream<'static, v1::PipelineRequests> {
    let messages = stream::iter(messages);
    if ends { messages.boxed() } else { messages.chain(stream::pending()).boxed() }
}

#[tokio::test]
async fn caller_that_takes_nothing_loses_its_stream_and_what_waits_for_it_is_given_back() {
    for ends in [true, false] {
        let nodes = Nodes::start().await;
        let mut kv = client(&nodes).await;
        let (count, value) = (120, 100 << 10);
        let messages = vec![together(1, reads(&nodes, count, value).await)];
        let mut answers = kv.pipeline(asked(messages, ends)).await.unwrap().into_inner();
        let mut taken = answers.message().await.unwrap().unwrap().responses.len();
        let admission = nodes.one.router.admission().clone();
        let served = format!("method=\"Get\",code=\"OK\",reason=\"\"}} {count}");
        until(|| nodes.one.metrics.render().contains(&served)).await;
        until(|| admission.in_flight().0 == 0).await;
        let held = admission.in_flight().1;
        assert!(held > (count as u64 - 20) * value as u64, "{held} bytes wait for their caller");
        // The idle timer may have started before the last response was read.
        for _ in 0..3 {
            pass(DEADLINE_MAX).await;
        }
        // Only the connection's buffer remains.
        until(|| admission.in_flight().1 < held / 4).await;
        let told = loop {
            match answers.message().await {
                Ok(Some(some)) => taken += some.responses.len(),
                Ok(None) => panic!("the stream ended without an error"),
                Err(status) => break Fault::from_status(&status),
            }
        };
        assert_eq!(told.reason, Reason::OutcomeUnknown, "{told}");
        assert!(taken < count, "all {count} responses were received");
        until(|| admission.in_flight() == (0, 0)).await;
        nodes.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_that_wait_for_their_turn_count() {
    let nodes = Nodes::start().await;
    let mut kv = client(&nodes).await;
    let written = "w".repeat(3 << 10);
    let write = Operation::Put(put(&key_on(2), &written));
    let messages = vec![
        together(0, reads(&nodes, PIPELINE_IN_FLIGHT_MAX, 1 << 10).await),
        together(ALL, std::iter::repeat_n(write, PIPELINE_IN_FLIGHT_MAX)),
    ];
    let mut answers = kv.pipeline(asked(messages, true)).await.unwrap().into_inner();
    let mut ids: Vec<u64> = Vec::new();
    let admission = nodes.one.router.admission().clone();
    // The responses to the reads are unread, so most writes must wait.
    let answered = ALL * (2 << 10);
    until(|| admission.in_flight().0 == 0 && admission.in_flight().1 > answered).await;
    while let Some(together) = answers.message().await.unwrap() {
        assert!(
            together
                .responses
                .iter()
                .all(|answer| { matches!(answer.result, Some(Answer::Get(_) | Answer::Put(_))) })
        );
        ids.extend(together.responses.iter().map(|answer| answer.id));
    }
    ids.sort_unstable();
    assert!(ids.into_iter().eq(0..2 * ALL));
    until(|| admission.in_flight() == (0, 0)).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_beyond_the_nodes_bytes_are_refused_before_their_turn() {
    let nodes = Nodes::start().await;
    let mut kv = client(&nodes).await;
    let write = Operation::Put(put(&key_on(2), &"w".repeat(3 << 10)));
    let first = together(0, reads(&nodes, PIPELINE_IN_FLIGHT_MAX, 1 << 10).await);
    let second = together(ALL, std::iter::repeat_n(write, PIPELINE_IN_FLIGHT_MAX));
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
    let full = admission.hold(64 << 20);
    go.send(()).expect("the stream is waiting");
    let refused = "method=\"Put\",code=\"RESOURCE_EXHAUSTED\",reason=\"OVERLOADED";
    until(|| counted(refused, ALL)).await;
    drop(full);
    let (mut found, mut overloaded) = (0, 0);
    while let Some(together) = answers.message().await.unwrap() {
        for answer in together.responses {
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
async fn message_of_too_many_operations_ends_the_stream_behind_the_answers_to_others() {
    let nodes = Nodes::start().await;
    let mut kv = client(&nodes).await;
    let few = together(0, reads(&nodes, 3, 1).await);
    let many = together(3, reads(&nodes, PIPELINE_IN_FLIGHT_MAX + 1, 1).await);
    let after = together(9_999, reads(&nodes, 1, 1).await);
    let messages = vec![few, many, after];
    let mut answers = kv.pipeline(asked(messages, true)).await.unwrap().into_inner();
    let mut taken = 0;
    let told = loop {
        match answers.message().await {
            Ok(Some(together)) => taken += together.responses.len(),
            Ok(None) => panic!("the stream ended without an error"),
            Err(status) => break Fault::from_status(&status),
        }
    };
    assert_eq!((taken, told.reason), (3, Reason::InvalidArgument), "{told}");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gets_that_come_together_are_answered_as_each_alone() {
    let nodes = Nodes::start().await;
    let mut kv = client(&nodes).await;
    let keys: Vec<String> = (0..90).map(|number| format!("key-{number}")).collect();
    for key in keys.iter().step_by(2) {
        nodes.one.put(put(key, key)).await.unwrap();
    }
    // Append gets that a local shard cannot serve as part of its batch.
    let astray = v1::Route { shard: 2, shard_epoch: 1 };
    let any = v1::ReadOptions { consistency: v1::Consistency::Any.into(), ..Default::default() };
    let others = [
        get(""),
        v1::GetRequest { route: Some(astray), ..get(&key_on(1)) },
        v1::GetRequest { read: Some(any), ..get(&key_on(1)) },
        v1::GetRequest { keyspace: "nowhere".to_owned(), ..get("key") },
    ];
    let gets: Vec<v1::GetRequest> = keys.iter().map(|key| get(key)).chain(others).collect();
    let asked_for = together(0, gets.iter().cloned().map(Operation::Get));
    let mut answers = kv.pipeline(asked(vec![asked_for], true)).await.unwrap().into_inner();
    let mut told = vec![None; gets.len()];
    while let Some(together) = answers.message().await.unwrap() {
        for answer in together.responses {
            let before = told[answer.id as usize].replace(answer.result.expect("a response"));
            assert!(before.is_none(), "{} is answered twice", answer.id);
        }
    }
    let page = nodes.one.metrics.render();
    let counted = "method=\"Get\",code=\"OK\",reason=\"\"} 91";
    assert!(page.contains(counted), "each get counts, batched or not: {page}");
    // Shard 1's gets ran as one batch. Shard 2's ran singly, because one of them is misrouted.
    let on = |shard| keys.iter().filter(|key| shard_of("", key) == shard).count();
    let looks =
        format!("coracle_stage_duration_seconds_count{{stage=\"read\"}} {}\n", 1 + on(2) + 1);
    assert!(page.contains(&looks), "{looks}{page}");
    for (get, told) in gets.into_iter().zip(told) {
        let alone = nodes.one.ask(Operation::Get(get.clone())).await;
        match (told.expect("all are answered"), alone) {
            (Answer::Get(told), Ok(Answer::Get(alone))) => {
                assert_eq!(told.entry, alone.entry, "{get:?}");
                let shard = |answer: &v1::GetResponse| answer.served.map(|served| served.shard);
                assert_eq!(shard(&told), shard(&alone), "{get:?}");
            }
            (Answer::Error(told), Err(alone)) => assert_eq!(told.reason, alone.reason.as_str()),
            (told, alone) => panic!("{get:?}: {told:?}, alone {alone:?}"),
        }
    }
    nodes.stop().await;
}
