//! Delivers copies of the clients' writes, of every outcome and age, like a proxy that repeats
//! requests. They go to any node, so most are forwarded. The observer checks results and answers.
//!
//! A run is far shorter than the retention of results, and its clients soon give theirs up. So this
//! fault also sends writes of its own, which change no key, under ids that are never given up. Half
//! of those are so old that their results are evicted during the run. One more client gives up
//! its results only several writes later, so that cleanups and merges meet open ones.
//!
//! Each message also has plain gets, which followers forward and the Rust client never sends.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::{self, PipelineRequest, PipelineRequests};
use coracle_server_base::clock::Clock;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::{Fault, Injector};
use crate::observer::{Fate, RESULT_AGE_MS, for_any_node};

/// Timeout of one message of requests.
pub(super) const TIMEOUT: Duration = Duration::from_millis(400);
/// Copies and first writes of new clients per message, at most.
const REQUESTS_MAX: u64 = 4;
/// Plain gets per message, so that some share a shard.
const GETS: usize = 3;
/// The newest requests of a fate, which their clients may not have given up yet.
const RECENT: u64 = 8;
/// The longest time that an old id has left until its result may be evicted.
const REMAINING_MS_MAX: u64 = 6_000;
/// Earlier writes that the lagging client has not given up.
const OPEN_WRITES: u64 = 8;
/// Distance between its sequences: as many as make a shard delete the results that are given up.
pub(super) const SEQUENCE_STEP: u64 = 64;

const FATES: [(Fate, &str); 4] = [
    (Fate::Applied, "copy of an applied write"),
    (Fate::Failed, "copy of a failed condition"),
    (Fate::Refused, "copy of a refused write"),
    (Fate::Unknown, "copy of an unknown write"),
];

impl Injector<'_> {
    /// Delivers copies until `end`.
    pub(super) async fn duplicate_requests(&self, end: Instant) {
        if !self.mix.has(Fault::Duplicates) {
            return;
        }
        let channels: Vec<Channel> =
            (0..self.cluster.len()).map(|at| self.cluster.channel(at)).collect();
        let mut own: Vec<PipelineRequest> = Vec::new();
        let (lagging_client, mut lagging_writes) = (1 + self.below(u64::MAX - 1), 0);
        while self.pause(20, 300, end).await {
            lagging_writes += 1;
            let mut requests = vec![self.lagging_write(lagging_client, lagging_writes)];
            for _ in 0..=self.below(REQUESTS_MAX) {
                let request = match self.below(8) {
                    0 => {
                        own.push(self.own_write());
                        own.last().cloned()
                    }
                    1..=2 => own.get(self.below(own.len().max(1) as u64) as usize).cloned(),
                    _ => self.copy(),
                };
                requests.extend(request);
            }
            requests.extend((lagging_writes..).take(GETS).map(plain_get));
            for (id, request) in (1..).zip(&mut requests) {
                (request.id, request.timeout_ms) = (id, TIMEOUT.as_millis() as u64);
            }
            // Nodes may be down or refuse; the observer sees the answers that there are.
            let _ = timeout(TIMEOUT, self.send(channels[self.any_node()].clone(), requests)).await;
        }
    }

    fn copy(&self) -> Option<PipelineRequest> {
        let map = self.cluster.node(self.any_node())?.map()?;
        let (fate, name) = FATES[self.below(FATES.len() as u64) as usize];
        let mut request = self.cluster.observer.pick_request(fate, &map, |count| {
            let among = if self.one_in(2) { RECENT.min(count as u64) } else { count as u64 };
            count - 1 - self.below(among) as usize
        })?;
        if !self.one_in(4) {
            for_any_node(&mut request);
        }
        self.count(name);
        Some(request)
    }

    /// Returns the true time.
    pub(super) fn now_ms(&self) -> u64 {
        let clock = self.cluster.clock(0);
        clock.now_ms().saturating_add_signed(-clock.error_ms())
    }

    /// Returns the write with this `number` of the lagging client.
    fn lagging_write(&self, client: u64, number: u64) -> PipelineRequest {
        let sequence = number * SEQUENCE_STEP;
        let lowest_unanswered = number.saturating_sub(OPEN_WRITES).max(1) * SEQUENCE_STEP;
        self.check_write(v1::RequestId {
            client,
            sequence,
            birth: self.now_ms(),
            lowest_unanswered,
        })
    }

    /// Returns a new client's write.
    fn own_write(&self) -> PipelineRequest {
        let mut birth = self.now_ms();
        if self.one_in(2) {
            self.count("write near the end of its retention");
            birth -= RESULT_AGE_MS - self.below(REMAINING_MS_MAX);
        }
        let client = 1 + self.below(u64::MAX - 1);
        self.check_write(v1::RequestId { client, sequence: 1, birth, lowest_unanswered: 1 })
    }

    /// Returns a write that only checks a key which never exists.
    fn check_write(&self, id: v1::RequestId) -> PipelineRequest {
        let condition = match self.one_in(2) {
            true => v1::condition::Kind::IfAbsent(true),
            false => v1::condition::Kind::IfVersion(1),
        };
        let write = v1::WriteRequest {
            operations: vec![v1::Operation {
                key: format!("absent-{}-{}", id.client, id.sequence).into(),
                condition: Some(v1::Condition { kind: Some(condition) }),
                kind: Some(v1::operation::Kind::Check(v1::CheckOperation {})),
            }],
            request_id: Some(id),
            ..Default::default()
        };
        let operation = Some(v1::pipeline_request::Operation::Write(write));
        PipelineRequest { operation, ..Default::default() }
    }

    /// Sends one message on a new pipeline, waits for its answers, and checks those to gets.
    async fn send(&self, channel: Channel, requests: Vec<PipelineRequest>) -> Option<()> {
        let observer = &self.cluster.observer;
        let map = (0..self.cluster.len()).find_map(|at| self.cluster.node(at)?.map());
        let shards = map.iter().flat_map(|map| map.default_ring().shards()).map(|shard| shard.id.0);
        let starts: BTreeMap<_, _> =
            shards.filter_map(|shard| Some((shard, observer.begin_read(shard)?))).collect();
        let mut unanswered = requests.len();
        let messages = stream::iter([PipelineRequests { requests }]);
        let mut answers = KvServiceClient::new(channel).pipeline(messages).await.ok()?.into_inner();
        while unanswered > 0 {
            for response in answers.next().await?.ok()?.responses {
                unanswered -= 1;
                if let Some(Answer::Get(v1::GetResponse { served: Some(served), .. })) =
                    response.result
                    && let Some(start) = starts.get(&served.shard)
                {
                    self.count("plain get");
                    // A response names no replica, so a violation shows the node's id.
                    observer.check_read_index(*start, served.node, served.index);
                }
            }
        }
        Some(())
    }
}

fn plain_get(number: u64) -> PipelineRequest {
    let get = v1::GetRequest { key: format!("absent-{number}").into(), ..Default::default() };
    let operation = Some(v1::pipeline_request::Operation::Get(get));
    PipelineRequest { operation, ..Default::default() }
}
