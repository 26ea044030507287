//! Scripts a proxy in front of each node to drop responses and duplicate writes at random, and
//! counts both. That covers pipelines and plain calls.
//!
//! A proxy drops only responses to applied writes. It sends a duplicate immediately or after a
//! delay, to the same node or another, and counts it only if a node responds.

use std::collections::BTreeMap;
use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::PIPELINE_WINDOW_HEADER;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use futures_util::{StreamExt, TryFutureExt, stream};
use parking_lot::Mutex;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{Answering, Head, Proxy, dial};

const PIPELINE: &str = "Pipeline";

/// The methods that write outside a pipeline.
const PLAIN_WRITES: [&str; 9] =
    ["Put", "Delete", "Write", "Commit", "Push", "Take", "Extend", "Finish", "Fail"];

/// Those of them that have no condition, so that every response reports an applied write.
const UNCONDITIONAL: [&str; 2] = ["Push", "Take"];

/// The starts of the paths of the services that serve keys.
const DATA_SERVICES: [&str; 3] =
    ["/coracle.v1.KvService/", "/coracle.v1.FeedService/", "/coracle.v1.QueueService/"];

/// Maximum delay of a duplicate, so that some arrive long after the original was answered.
const COPY_DELAY_MAX: Duration = Duration::from_millis(500);

/// Timeout after which an unanswered duplicate is not counted.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Probabilities of the proxy's faults.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FaultRates {
    /// Fraction of write responses that are dropped.
    pub drop: f64,
    /// Fraction of writes that are sent twice.
    pub duplicate: f64,
}

/// Counts of injected faults.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct FaultCounts {
    /// Dropped responses to applied writes.
    pub dropped: u64,
    /// Duplicated writes that a node answered.
    pub duplicated: u64,
    /// Duplicates answered as applied, from the stored result or because they arrived first.
    pub duplicates_applied: u64,
    /// Duplicates refused by a non-leader, or because the client had finished the write.
    pub duplicates_refused: u64,
}

/// The proxies of a cluster. Dropping this stops them.
pub struct Proxies {
    table: BTreeMap<String, String>,
    shared: Arc<ProxyState>,
    proxies: Vec<Proxy>,
}

struct ProxyState {
    rates: Mutex<FaultRates>,
    random: Mutex<StdRng>,
    nodes: Vec<Channel>,
    is_used: AtomicBool,
    dropped: AtomicU64,
    duplicates_applied: AtomicU64,
    duplicates_refused: AtomicU64,
    counts_follower_reads: AtomicBool,
    follower_reads: AtomicU64,
}

/// The first field of the response of each of the [`PLAIN_WRITES`] that has a condition.
#[derive(Clone, PartialEq, Message)]
struct PlainResponse {
    #[prost(bool, tag = "1")]
    applied: bool,
}

impl Proxies {
    /// Starts one proxy for each address.
    pub async fn start(
        addresses: &[String],
        rates: FaultRates,
        seed: u64,
    ) -> Result<Proxies, String> {
        let nodes = addresses.iter().map(|address| dial(address)).collect::<Result<_, _>>()?;
        let shared = Arc::new(ProxyState::new(nodes, rates, seed));
        let (mut table, mut proxies) = (BTreeMap::new(), Vec::new());
        for (address, node) in addresses.iter().zip(&shared.nodes) {
            let (state, any_port) = (shared.clone(), SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
            let script = move |head, messages| state.clone().answer(head, messages);
            let proxy = Proxy::start(any_port, node.clone(), script).await;
            let proxy = proxy.map_err(|error| format!("proxy for {address}: {error}"))?;
            table.insert(address.clone(), proxy.address().to_string());
            proxies.push(proxy);
        }
        Ok(Proxies { table, shared, proxies })
    }

    /// Returns the proxy of the address with this index.
    pub fn of_node(&self, at: usize) -> &Proxy {
        &self.proxies[at]
    }

    /// Replaces the rates, also for open streams.
    pub fn set_rates(&self, rates: FaultRates) {
        *self.shared.rates.lock() = rates;
    }

    /// Returns whether any client has read, written or watched a key through a proxy.
    pub fn is_used(&self) -> bool {
        self.shared.is_used.load(Ordering::Relaxed)
    }

    /// Returns the map from node address to proxy address.
    pub fn table(&self) -> BTreeMap<String, String> {
        self.table.clone()
    }

    /// Starts to count the gets that followers serve, at the cost of decoding every response.
    pub fn count_follower_reads(&self) {
        self.shared.counts_follower_reads.store(true, Ordering::Relaxed);
    }

    /// Returns the count since [`Proxies::count_follower_reads`].
    pub fn follower_reads(&self) -> u64 {
        self.shared.follower_reads.load(Ordering::Relaxed)
    }

    /// Returns the counts of faults so far.
    pub fn counts(&self) -> FaultCounts {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let applied = load(&self.shared.duplicates_applied);
        let refused = load(&self.shared.duplicates_refused);
        FaultCounts {
            dropped: load(&self.shared.dropped),
            duplicated: applied + refused,
            duplicates_applied: applied,
            duplicates_refused: refused,
        }
    }
}

impl ProxyState {
    fn new(nodes: Vec<Channel>, rates: FaultRates, seed: u64) -> ProxyState {
        ProxyState {
            rates: Mutex::new(rates),
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            nodes,
            is_used: AtomicBool::new(false),
            dropped: AtomicU64::new(0),
            duplicates_applied: AtomicU64::new(0),
            duplicates_refused: AtomicU64::new(0),
            counts_follower_reads: AtomicBool::new(false),
            follower_reads: AtomicU64::new(0),
        }
    }

    /// Passes a call on whole, so that a pipeline keeps its batches.
    fn answer(self: Arc<Self>, head: Head, messages: Streaming<Bytes>) -> Answering {
        let (state, original, method) = (self.clone(), head.clone(), head.method().to_owned());
        let is_data = DATA_SERVICES.iter().any(|service| head.path.path().starts_with(service));
        // Treat a client error as the end of its stream.
        let asked = messages.take_while(|message| ready(message.is_ok()));
        let asked = asked.filter_map(|message| ready(message.ok())).inspect(move |message| {
            state.is_used.fetch_or(is_data, Ordering::Relaxed);
            state.maybe_duplicate(&original, message);
        });
        let pass = move |answer: Result<Bytes, Status>| match answer {
            Ok(message) => ready(self.pass_answer(&method, message)),
            Err(status) => ready(Some(Err(status))),
        };
        let answering = head.forward(asked);
        Box::pin(answering.map_ok(|response| response.map(|all| all.filter_map(pass).boxed())))
    }

    /// Returns what the client gets of a node's message.
    fn pass_answer(&self, method: &str, message: Bytes) -> Option<Result<Bytes, Status>> {
        if method == PIPELINE {
            self.note_follower_reads(&message);
            return self.drop_responses(message).map(Ok);
        }
        let share = self.rates.lock().drop;
        if reports_applied(method, message.clone()) == Some(true) && self.chance(share) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return Some(Err(Status::unavailable("the fault harness has lost this answer")));
        }
        Some(Ok(message))
    }

    fn chance(&self, share: f64) -> bool {
        share > 0.0 && self.random.lock().random::<f64>() < share
    }

    fn note_follower_reads(&self, message: &Bytes) {
        if !self.counts_follower_reads.load(Ordering::Relaxed) {
            return;
        }
        for answer in v1::PipelineResponses::decode(message.clone()).unwrap_or_default().responses {
            if let Some(Answer::Get(get)) = answer.result
                && get.served.is_some_and(|served| !served.leader)
            {
                self.follower_reads.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Randomly drops responses from a message of a pipeline; `None` if none remain.
    fn drop_responses(&self, message: Bytes) -> Option<Bytes> {
        let share = self.rates.lock().drop;
        if share <= 0.0 {
            return Some(message);
        }
        let Ok(mut answers) = v1::PipelineResponses::decode(message.clone()) else {
            return Some(message);
        };
        let before = answers.responses.len();
        answers
            .responses
            .retain(|answer| !(is_applied(answer) == Some(true) && self.chance(share)));
        let dropped = before - answers.responses.len();
        self.dropped.fetch_add(dropped as u64, Ordering::Relaxed);
        match (dropped, answers.responses.is_empty()) {
            (0, _) => Some(message),
            (_, true) => None,
            (_, false) => Some(answers.encode_to_vec().into()),
        }
    }

    /// Randomly resends writes of a message, to the same node or another.
    fn maybe_duplicate(self: &Arc<Self>, head: &Head, message: &Bytes) {
        let share = self.rates.lock().duplicate;
        if PLAIN_WRITES.contains(&head.method()) && self.chance(share) {
            self.spawn_duplicate(head.clone(), message.clone());
        }
        if share <= 0.0 || head.method() != PIPELINE {
            return;
        }
        let requests = v1::PipelineRequests::decode(message.clone()).unwrap_or_default().requests;
        for request in requests {
            if is_write(&request) && self.chance(share) {
                let alone = v1::PipelineRequests { requests: vec![request] };
                self.spawn_duplicate(head.clone(), alone.encode_to_vec().into());
            }
        }
    }

    fn spawn_duplicate(self: &Arc<Self>, mut head: Head, request: Bytes) {
        let (delay, elsewhere) = {
            let mut random = self.random.lock();
            let delay = match random.random::<bool>() {
                true => COPY_DELAY_MAX.mul_f64(random.random::<f64>()),
                false => Duration::ZERO,
            };
            (delay, random.random_range(0..4 * self.nodes.len()))
        };
        // A quarter of the duplicates go to a random node, the rest to the original one.
        if let Some(node) = self.nodes.get(elsewhere) {
            head.upstream = node.clone();
        }
        // The first message of the node must be the response.
        head.headers.remove(PIPELINE_WINDOW_HEADER);
        let shared = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let copy = send_duplicate(head, request);
            let counter = match tokio::time::timeout(COPY_TIMEOUT, copy).await {
                Ok(Some(true)) => &shared.duplicates_applied,
                Ok(Some(false)) => &shared.duplicates_refused,
                // The duplicate may not have arrived.
                Ok(None) | Err(_) => return,
            };
            counter.fetch_add(1, Ordering::Relaxed);
        });
    }
}

/// Sends a duplicate and returns whether it is reported as applied; `None` without a response.
async fn send_duplicate(head: Head, request: Bytes) -> Option<bool> {
    let method = head.method().to_owned();
    let mut answers = head.forward(stream::iter([request])).await.ok()?.into_inner();
    let message = answers.next().await?.ok()?;
    reports_applied(&method, message)
}

/// Returns whether a message's first response reports an applied write; `None` if it does not
/// answer a write.
fn reports_applied(method: &str, message: Bytes) -> Option<bool> {
    if method == PIPELINE {
        return v1::PipelineResponses::decode(message).ok()?.responses.first().and_then(is_applied);
    }
    if UNCONDITIONAL.contains(&method) {
        return Some(true);
    }
    let response = PLAIN_WRITES.contains(&method).then(|| PlainResponse::decode(message))?;
    response.ok().map(|response| response.applied)
}

fn is_write(request: &v1::PipelineRequest) -> bool {
    use Operation::{Commit, Delete, Put, Queue, Write};
    matches!(request.operation, Some(Put(_) | Delete(_) | Write(_) | Commit(_) | Queue(_)))
}

/// Returns whether a response reports an applied write; `None` if it does not answer a write.
fn is_applied(answer: &v1::PipelineResponse) -> Option<bool> {
    match answer.result.as_ref()? {
        Answer::Put(put) => Some(put.applied),
        Answer::Delete(delete) => Some(delete.applied),
        Answer::Write(write) => Some(write.applied),
        Answer::Commit(commit) => Some(commit.applied),
        Answer::Queue(call) => Some(call.applied),
        Answer::Error(_) => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(rates: FaultRates) -> ProxyState {
        ProxyState::new(Vec::new(), rates, 1)
    }

    #[test]
    fn only_responses_to_applied_writes_are_dropped() {
        let write = |applied| v1::WriteResponse { applied, ..Default::default() };
        let results = [
            Answer::Write(write(true)),
            Answer::Write(write(false)),
            Answer::Error(Default::default()),
            Answer::Get(Default::default()),
            Answer::Queue(v1::QueueResponse { applied: true, ..Default::default() }),
        ];
        let answers = results.into_iter().zip(1..);
        let answers = answers.map(|(result, id)| v1::PipelineResponse { id, result: Some(result) });
        let message = v1::PipelineResponses { responses: answers.collect(), window: 0 };
        let message = Bytes::from(message.encode_to_vec());
        let none = shared(FaultRates::default());
        assert_eq!(none.drop_responses(message.clone()), Some(message.clone()));
        let all = shared(FaultRates { drop: 1.0, ..FaultRates::default() });
        let left = all.drop_responses(message.clone()).expect("some responses remain");
        let left = v1::PipelineResponses::decode(left).expect("a message").responses;
        assert_eq!(left.iter().map(|answer| answer.id).collect::<Vec<_>>(), [2, 3, 4]);
        assert_eq!(all.dropped.load(Ordering::Relaxed), 2);
        let applied = v1::PipelineResponses {
            responses: vec![v1::PipelineResponse {
                id: 1,
                result: Some(Answer::Write(write(true))),
            }],
            window: 0,
        };
        assert_eq!(all.drop_responses(applied.encode_to_vec().into()), None, "nothing is left");
    }

    #[test]
    fn a_plain_call_fails_only_after_its_write_was_applied() {
        let all = shared(FaultRates { drop: 1.0, ..FaultRates::default() });
        let code = |method: &str, applied: bool| {
            let message = v1::PutResponse { applied, ..Default::default() }.encode_to_vec();
            let passed = all.pass_answer(method, message.into()).expect("a plain call ends");
            passed.err().map(|status| status.code())
        };
        for method in PLAIN_WRITES {
            assert_eq!(code(method, true), Some(tonic::Code::Unavailable), "{method}");
            assert_eq!(code(method, false).is_some(), UNCONDITIONAL.contains(&method), "{method}");
        }
        assert_eq!([code("Get", true), code("Wait", true)], [None, None]);
        assert_eq!(all.dropped.load(Ordering::Relaxed), 11);
    }

    #[test]
    fn only_writes_are_duplicated() {
        let request = |operation| v1::PipelineRequest {
            id: 1,
            timeout_ms: 1,
            needs: 0,
            keyspace_id: 0,
            trace_context: Default::default(),
            operation: Some(operation),
        };
        assert!(is_write(&request(Operation::Write(Default::default()))));
        assert!(is_write(&request(Operation::Queue(Default::default()))));
        assert!(!is_write(&request(Operation::Get(Default::default()))));
    }
}
