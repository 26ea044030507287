//! Tests the status of failed writes for every entry point and failure. Proxies and libraries retry
//! `UNAVAILABLE` automatically, and some also `CANCELLED`, so a write that may have been applied
//! must never get these codes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome};
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::delete_range::DeleteRange;
use futures_util::future::join_all;
use futures_util::stream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::service_harness::{Nodes, put, shard_of};
use crate::service_kv::serve;

/// The caller's timeout; longer than the node's retries, so that the node's error arrives first.
const TIMEOUT_MS: u64 = 20_000;

#[derive(Clone, Copy, Debug)]
enum EntryPoint {
    Put,
    Delete,
    Write,
    RangeAtOnce,
    RangeInSteps,
    Pipeline,
}

const ENTRY_POINTS: [EntryPoint; 6] = [
    EntryPoint::Put,
    EntryPoint::Delete,
    EntryPoint::Write,
    EntryPoint::RangeAtOnce,
    EntryPoint::RangeInSteps,
    EntryPoint::Pipeline,
];

/// Returns keys of a shard that the other node leads.
fn keys(name: &str) -> Vec<String> {
    let keys = (0..).map(|number| format!("{name}-{number}"));
    keys.filter(|key| shard_of("", key) == 4).take(ENTRY_POINTS.len()).collect()
}

fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let timeout = format!("{TIMEOUT_MS}m").parse().expect("ASCII");
    request.metadata_mut().insert("grpc-timeout", timeout);
    request
}

/// Returns a delete-range for exactly this key.
fn range(key: &str) -> v1::DeleteRangeRequest {
    let (start, end) = (key.to_owned().into(), format!("{key}\0").into());
    v1::DeleteRangeRequest { start, end, ..Default::default() }
}

/// Changes a key through one entry point. `token` resumes a delete-range in steps.
async fn change(
    nodes: &Nodes,
    mut kv: KvServiceClient<Channel>,
    entry: EntryPoint,
    key: &str,
    token: bytes::Bytes,
) -> Result<(), (Code, Fault)> {
    let report = |status: Status| (status.code(), Fault::from_status(&status));
    match entry {
        EntryPoint::Put => kv.put(with_timeout(put(key, "after"))).await.map(drop).map_err(report),
        EntryPoint::Delete => {
            let delete = v1::DeleteRequest { key: key.to_owned().into(), ..Default::default() };
            kv.delete(with_timeout(delete)).await.map(drop).map_err(report)
        }
        EntryPoint::Write => {
            let kind = v1::operation::Kind::Delete(v1::DeleteOperation {});
            let (key, kind) = (key.to_owned().into(), Some(kind));
            let operations = vec![v1::Operation { key, kind, condition: None }];
            let write = v1::WriteRequest { operations, ..Default::default() };
            kv.write(with_timeout(write)).await.map(drop).map_err(report)
        }
        EntryPoint::RangeAtOnce => {
            let delete = v1::DeleteRangeRequest { atomic: true, ..range(key) };
            let mut steps =
                kv.delete_range(with_timeout(delete)).await.map_err(report)?.into_inner();
            while steps.message().await.map_err(report)?.is_some() {}
            Ok(())
        }
        EntryPoint::RangeInSteps => {
            // Call it directly: it retries until the deadline, which would race with the socket's
            // timeout.
            let report = |fault: Fault| report(fault.to_status());
            let call = RequestContext::client(Some(Duration::from_millis(500)));
            let delete = v1::DeleteRangeRequest { resume_token: token, ..range(key) };
            let begun = DeleteRange::begin(nodes.one.router.clone(), delete, call).await;
            let mut steps = begun.map_err(report)?;
            while steps.next_round().await.map_err(report)?.is_some() {}
            Ok(())
        }
        EntryPoint::Pipeline => {
            let operation = Some(Operation::Put(put(key, "after")));
            let request = v1::PipelineRequest {
                id: 1,
                timeout_ms: TIMEOUT_MS,
                needs: 0,
                keyspace_id: 0,
                trace_context: Default::default(),
                operation,
            };
            let requests = v1::PipelineRequests { requests: vec![request] };
            let answers = kv.pipeline(stream::iter([requests])).await.map_err(report)?;
            // A draining node ends the stream without a response.
            let Some(answers) = answers.into_inner().message().await.map_err(report)? else {
                return Ok(());
            };
            match answers.responses[0].result.as_ref().expect("a result") {
                Answer::Error(error) => {
                    Err((Code::from_i32(error.code), Fault::from_pipeline(error)))
                }
                _ => Ok(()),
            }
        }
    }
}

/// Returns an unlimited count, or zero.
fn many(on: bool) -> usize {
    if on { usize::MAX } else { 0 }
}

#[tokio::test(flavor = "multi_thread")]
async fn retryable_status_implies_not_applied() {
    let nodes = Nodes::start_real().await;
    let (channel, _) = serve(&nodes).await;
    let kv = KvServiceClient::new(channel);
    type Fail = fn(&Nodes, bool);
    // Draining comes last because it cannot be undone.
    let places: [(&str, Fail); 4] = [
        ("cut-off", |nodes, on| nodes.net.cut.store(on, Ordering::SeqCst)),
        ("lost", |nodes, on| nodes.net.lose.store(many(on), Ordering::SeqCst)),
        ("full", |nodes, on| nodes.two.gate.0.store(on, Ordering::SeqCst)),
        ("drains", |nodes, on| {
            if on {
                nodes.one.draining.cancel()
            }
        }),
    ];
    let mut unknown = 0;
    for (place, fail) in places {
        let keys = keys(place);
        let mut tokens = Vec::new();
        for key in &keys {
            nodes.two.put(put(key, "before")).await.expect("a put");
            let mut first =
                kv.clone().delete_range(range(key)).await.expect("accepted").into_inner();
            tokens.push(first.message().await.expect("a token").expect("a response").resume_token);
        }
        fail(&nodes, true);
        let changes = ENTRY_POINTS.into_iter().zip(&keys).zip(tokens);
        let changes =
            changes.map(|((entry, key), token)| change(&nodes, kv.clone(), entry, key, token));
        let report = join_all(changes).await;
        fail(&nodes, false);
        for ((entry, key), report) in ENTRY_POINTS.into_iter().zip(&keys).zip(report) {
            let Err((code, fault)) = report else { continue };
            let is_repeated = matches!(code, Code::Unavailable | Code::Cancelled);
            let what = format!("{entry:?}, {place}: {code:?}, {fault}, {}", fault.outcome);
            assert!(!is_repeated || fault.outcome == Outcome::NotApplied, "{what}");
            unknown += usize::from(fault.outcome == Outcome::Unknown);
            if fault.outcome == Outcome::NotApplied {
                assert_eq!(nodes.two.value(key).await.as_deref(), Some("before"), "{what}");
            }
        }
    }
    assert!(
        unknown >= 2 * ENTRY_POINTS.len(),
        "{unknown} were unknown: a cut link and lost responses must give unknown outcomes"
    );
    nodes.stop().await;
}
