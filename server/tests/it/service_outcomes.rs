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
use coracle_server::admission::Call;
use coracle_server::delete::DeleteRange;
use futures_util::future::join_all;
use futures_util::stream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::service_kv::serve;
use crate::service_nodes::{Nodes, put, shard_of};

/// The caller's timeout; longer than the node's retries, so that the node's error arrives first.
const TIMEOUT_MS: u64 = 20_000;

#[derive(Clone, Copy, Debug)]
enum Way {
    Put,
    Delete,
    Write,
    RangeAtOnce,
    RangeInSteps,
    Pipeline,
}

const WAYS: [Way; 6] =
    [Way::Put, Way::Delete, Way::Write, Way::RangeAtOnce, Way::RangeInSteps, Way::Pipeline];

/// Returns keys of a shard that the other node leads.
fn keys(name: &str) -> Vec<String> {
    let keys = (0..).map(|number| format!("{name}-{number}"));
    keys.filter(|key| shard_of("", key) == 4).take(WAYS.len()).collect()
}

fn in_time<T>(message: T) -> Request<T> {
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
    way: Way,
    key: &str,
    token: bytes::Bytes,
) -> Result<(), (Code, Fault)> {
    let told = |status: Status| (status.code(), Fault::from_status(&status));
    match way {
        Way::Put => kv.put(in_time(put(key, "after"))).await.map(drop).map_err(told),
        Way::Delete => {
            let delete = v1::DeleteRequest { key: key.to_owned().into(), ..Default::default() };
            kv.delete(in_time(delete)).await.map(drop).map_err(told)
        }
        Way::Write => {
            let kind = v1::operation::Kind::Delete(v1::DeleteOperation {});
            let (key, kind) = (key.to_owned().into(), Some(kind));
            let operations = vec![v1::Operation { key, kind, condition: None }];
            let write = v1::WriteRequest { operations, ..Default::default() };
            kv.write(in_time(write)).await.map(drop).map_err(told)
        }
        Way::RangeAtOnce => {
            let delete = v1::DeleteRangeRequest { atomic: true, ..range(key) };
            let mut steps = kv.delete_range(in_time(delete)).await.map_err(told)?.into_inner();
            while steps.message().await.map_err(told)?.is_some() {}
            Ok(())
        }
        Way::RangeInSteps => {
            // Call it directly: it retries until the deadline, which would race with the socket's
            // timeout.
            let told = |fault: Fault| told(fault.to_status());
            let call = Call::client(Some(Duration::from_millis(500)));
            let delete = v1::DeleteRangeRequest { resume_token: token, ..range(key) };
            let begun = DeleteRange::begin(nodes.one.router.clone(), delete, call).await;
            let mut steps = begun.map_err(told)?;
            while steps.next_round().await.map_err(told)?.is_some() {}
            Ok(())
        }
        Way::Pipeline => {
            let operation = Some(Operation::Put(put(key, "after")));
            let request =
                v1::PipelineRequest { id: 1, timeout_ms: TIMEOUT_MS, needs: 0, operation };
            let requests = v1::PipelineRequests { requests: vec![request] };
            let answers = kv.pipeline(stream::iter([requests])).await.map_err(told)?;
            // A draining node ends the stream without a response.
            let Some(answers) = answers.into_inner().message().await.map_err(told)? else {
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
async fn what_others_repeat_by_themselves_was_not_applied() {
    let nodes = Nodes::start().await;
    let (channel, _) = serve(&nodes).await;
    let kv = KvServiceClient::new(channel);
    type Fail = fn(&Nodes, bool);
    // Draining comes last because it cannot be undone.
    let places: [(&str, Fail); 4] = [
        ("cut-off", |nodes, on| nodes.wires.cut.store(on, Ordering::SeqCst)),
        ("lost", |nodes, on| nodes.wires.lose.store(many(on), Ordering::SeqCst)),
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
        let changes = WAYS.into_iter().zip(&keys).zip(tokens);
        let changes =
            changes.map(|((way, key), token)| change(&nodes, kv.clone(), way, key, token));
        let told = join_all(changes).await;
        fail(&nodes, false);
        for ((way, key), told) in WAYS.into_iter().zip(&keys).zip(told) {
            let Err((code, fault)) = told else { continue };
            let is_repeated = matches!(code, Code::Unavailable | Code::Cancelled);
            let what = format!("{way:?}, {place}: {code:?}, {fault}, {}", fault.outcome);
            assert!(!is_repeated || fault.outcome == Outcome::NotApplied, "{what}");
            unknown += usize::from(fault.outcome == Outcome::Unknown);
            if fault.outcome == Outcome::NotApplied {
                assert_eq!(nodes.two.value(key).await.as_deref(), Some("before"), "{what}");
            }
        }
    }
    assert!(
        unknown >= 2 * WAYS.len(),
        "{unknown} were unknown: a cut link and lost responses must give unknown outcomes"
    );
    nodes.stop().await;
}
