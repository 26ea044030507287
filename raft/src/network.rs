//! Implements openraft's network traits on the node's transport.
//!
//! Pipelines appends to each follower. Every request has a timeout, because openraft enforces
//! none. Every failure maps to `Unreachable`, because openraft retries other errors without
//! backoff.

pub(crate) mod message;
pub mod transport;
pub(crate) mod snapshot;
pub(crate) mod outgoing;
pub(crate) mod acks;
mod heartbeats;
mod probe;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::ReplicaId;
use coracle_storage_env::Mutant;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use openraft::base::BoxFuture;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, VoteRequest, VoteResponse,
};

use crate::campaigns::Campaigns;
use crate::lease::Timing;
use crate::lease_reads::LeaseReads;
use crate::log_store::READ_BYTES_MAX;
use crate::types::{LogId, MemberNode, ShardId, TypeConfig, Vote};
use acks::Acks;
use heartbeats::Heartbeats;
use message::{PeerRequest, PeerResponse};
use outgoing::{CommitNotices, Outgoing};
use probe::Prober;
use snapshot::{SnapshotData, Snapshots};
use transport::{Address, Lane, Transport, TransportError};

/// Unacknowledged appends per follower: the leader's in-flight entries plus commit notifications.
/// At 1 MiB each, a follower that is catching up uses at most a quarter of the lane, so it does not
/// block other groups.
const APPENDS_IN_FLIGHT_MAX: usize = 8;
/// Timeout of an append from its arrival, which includes the follower's sync. Longer than an
/// ordinary stall, shorter than the hung-disk timeout.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a vote, which takes a sync and may wait for others before it.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// A factory of clients for one group's members.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    pub(crate) shard: ShardId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) snapshots: Arc<Snapshots>,
    /// Counter of append stream ids, which lets a receiver discard late messages of an old stream.
    pub(crate) sessions: Arc<AtomicU64>,
    pub(crate) timing: Timing,
    pub(crate) notices: Arc<CommitNotices>,
    pub(crate) acks: Arc<Acks>,
    pub(crate) lease_reads: Arc<LeaseReads>,
    pub(crate) campaigns: Arc<Campaigns>,
}

impl NetworkFactory {
    fn network(&self, replica: u64, member: &MemberNode, heartbeat: bool) -> Network {
        let to = Address { node: member.node, shard: self.shard, replica: ReplicaId(replica) };
        Network {
            to,
            transport: self.transport.clone(),
            snapshots: self.snapshots.clone(),
            sessions: self.sessions.clone(),
            snapshot_attempts: 0,
            notices: self.notices.clone(),
            acks: self.acks.clone(),
            lease_reads: self.lease_reads.clone(),
            campaigns: self.campaigns.clone(),
            heartbeats: heartbeat.then(|| Heartbeats::new(to, self)),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, member: &MemberNode) -> Network {
        self.network(target, member, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &MemberNode) -> Network {
        self.network(target, member, true)
    }
}

/// The client for one replica.
pub(crate) struct Network {
    to: Address,
    transport: Arc<dyn Transport>,
    snapshots: Arc<Snapshots>,
    sessions: Arc<AtomicU64>,
    notices: Arc<CommitNotices>,
    acks: Arc<Acks>,
    lease_reads: Arc<LeaseReads>,
    campaigns: Arc<Campaigns>,
    /// Present in the client that openraft uses for heartbeats.
    heartbeats: Option<Heartbeats>,
    /// Snapshot transfers that the receiver has accepted since its last complete one.
    snapshot_attempts: u32,
}

impl Network {
    async fn call(&self, lane: Lane, message: Bytes, timeout: Duration) -> RpcResult<PeerResponse> {
        decode(self.transport.ask(self.to, lane, message, timeout).await)
    }
}

/// Returns the pause after a failed snapshot transfer: none after the first, then from 1 s to 32 s.
/// Each attempt may read the whole store, and a receiver that cannot write files fails them all.
fn snapshot_backoff(attempts: u32) -> Duration {
    Duration::from_secs(attempts.checked_sub(2).map_or(0, |doublings| 1 << doublings.min(5)))
}

fn unreachable(why: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(why))
}

fn decode(response: Result<Bytes, TransportError>) -> RpcResult<PeerResponse> {
    PeerResponse::decode(response.map_err(unreachable)?).map_err(unreachable)
}

/// Returns the backoff after a follower that accepts no entries has refused `bytes`. Without it,
/// every group would resend to a full disk ten times a second for days. Requests that were never
/// sent need none.
fn refusal_backoff(response: &Result<Bytes, TransportError>, bytes: usize) -> Duration {
    match response {
        // One second for a full message, negligible for a few entries.
        Err(TransportError::Unreachable(_)) => {
            Duration::from_micros(bytes.min(READ_BYTES_MAX) as u64)
        }
        _ => Duration::ZERO,
    }
}

/// Validates an append response. A follower that acknowledges more than `sent` cannot be the
/// addressed replica, and openraft would stop the leader on such a response.
fn append_result(
    response: RpcResult<PeerResponse>,
    sent: Option<LogId>,
) -> RpcResult<AppendResult<TypeConfig>> {
    match response? {
        PeerResponse::Append(Ok(acked)) if acked > sent => Err(unreachable(format!(
            "follower acknowledged {acked:?}, but the last entry sent was {sent:?}"
        ))),
        PeerResponse::Append(result) => Ok(result),
        other => Err(unreachable(format!("unexpected response to an append: {other:?}"))),
    }
}

fn last_sent(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let heartbeats = self.heartbeats.as_mut().ok_or_else(|| unreachable("not on a stream"))?;
        self.lease_reads.note_commit(request.leader_commit);
        heartbeats.beat(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>>
            + openraft::OptionalSend
            + Unpin
            + 'static,
    {
        if self.heartbeats.is_some() {
            return openraft::network::stream_append_sequential(self, input, option);
        }
        let lease_reads = self.lease_reads.clone();
        let input = input.inspect(move |request| lease_reads.note_commit(request.leader_commit));
        let session = self.sessions.fetch_add(1, Ordering::Relaxed);
        let (transport, to) = (self.transport.clone(), self.to);
        let prober = Prober { transport: transport.clone(), to, session, timeout: APPEND_TIMEOUT };
        let mut outgoing = Outgoing::new(prober.trim(input), to, self.notices.clone());
        let (mut first, mut accepts_entries) = (true, false);
        let (snapshots, acks) = (self.snapshots.clone(), self.acks.clone());
        let in_flight = Arc::new(AtomicUsize::new(0));
        let (requested, responded) = (in_flight.clone(), in_flight.clone());
        // A full window polls no input. If that is reading the log, it holds a lock for which a purge
        // waits, and the core with it. So a waiting notice never takes the last place.
        let requests = stream::poll_fn(move |cx| {
            match in_flight.load(Ordering::Relaxed) + 1 < APPENDS_IN_FLIGHT_MAX {
                true => outgoing.poll_append(cx),
                false => outgoing.poll_input(cx),
            }
        });
        // `ask` enqueues the request when called, so wire order equals stream order. `buffered`
        // yields responses in that order.
        let responses = requests
            .map(move |request| {
                requested.fetch_add(1, Ordering::Relaxed);
                let (has_entries, acks) = (!request.entries.is_empty(), acks.clone());
                let sent = acks.sending(to, request.vote.leader_id.term);
                let last = last_sent(&request);
                let message = PeerRequest::Append { session, first, request }.encode();
                first = false;
                let bytes = message.len();
                let pending = transport.ask(to, Lane::Appends, message, APPEND_TIMEOUT);
                async move {
                    let response = pending.await;
                    let pause = refusal_backoff(&response, bytes);
                    let response = append_result(decode(response), last);
                    if matches!(response, Ok(Ok(_) | Err(AppendError::Conflict { .. }))) {
                        acks.record(sent);
                    }
                    (response, has_entries, pause)
                }
            })
            .buffered(APPENDS_IN_FLIGHT_MAX)
            .map(move |(response, has_entries, pause)| {
                responded.fetch_sub(1, Ordering::Relaxed);
                accepts_entries |= has_entries && matches!(response, Ok(Ok(_)));
                let pause = if accepts_entries { Duration::ZERO } else { pause };
                let response = match response {
                    // openraft purges nothing that the follower lacks while its stream is open.
                    Ok(Ok(matched))
                        if has_entries
                            && snapshots
                                .is_abandoned(to.replica.0, matched.map(|id| id.index())) =>
                    {
                        Err(unreachable("follower is too far behind and needs a snapshot"))
                    }
                    response => response,
                };
                (response, pause)
            });
        // Stop at the first failure, which invalidates the requests sent after it.
        let until_failure = stream::unfold(Some(responses), |responses| async move {
            let mut responses = responses?;
            let (response, pause) = responses.next().await?;
            // The input is dropped before the pause, which releases that lock.
            let rest = matches!(response, Ok(Ok(_))).then_some(responses);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            Some((response, rest))
        });
        Box::pin(async move { Ok(until_failure.boxed()) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        if request.leadership_transfer_from.is_none() {
            self.campaigns.election_began(request.vote.leader_id.term);
        }
        self.request_vote(false, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        // openraft tries again after the next election timeout.
        let term = request.vote.leader_id.term;
        if self.campaigns.must_wait() || self.campaigns.leaves_to_target(term) {
            return Err(unreachable("the campaign is postponed"));
        }
        let sent = tokio::time::Instant::now();
        let response = self.request_vote(true, request).await?;
        match response.vote_granted && self.campaigns.gives_way(sent) {
            true => Err(unreachable("another replica campaigns too, and goes first")),
            false => Ok(response),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + openraft::OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let send = async {
            let attempts = &mut self.snapshot_attempts;
            let sent = self.snapshots.send(&*self.transport, self.to, vote, snapshot, attempts);
            let sent = sent.await;
            match sent {
                Ok(_) => *attempts = 0,
                Err(_) => tokio::time::sleep(snapshot_backoff(*attempts)).await,
            }
            sent
        };
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = send => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(why) => Err(StreamingError::Unreachable(Unreachable::from_string(why))),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<Result<(), TransferLeaderError<TypeConfig>>> {
        let vote = *request.from_leader();
        self.lease_reads.note_term(vote.leader_id.term + 1);
        let message = PeerRequest::Transfer(request).encode();
        match self.call(Lane::Control, message, VOTE_TIMEOUT).await? {
            PeerResponse::Transfer(true) => Ok(Ok(())),
            PeerResponse::Transfer(false) => {
                Ok(Err(TransferLeaderError::VoteChanged { expected: vote, actual: vote }))
            }
            other => {
                Err(unreachable(format!("unexpected response to a leadership transfer: {other:?}")))
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        // A returning peer is noticed within 100 ms. An offline one costs ten fast-failing attempts
        // a second.
        let steps = [10, 20, 40, 80].into_iter().chain(std::iter::repeat(100));
        Some(Backoff::new(steps.map(Duration::from_millis)))
    }
}

impl Network {
    async fn request_vote(
        &self,
        pre: bool,
        request: VoteRequest<TypeConfig>,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let is_transfer = request.leadership_transfer_from.is_some();
        let message = PeerRequest::Vote { pre, is_transfer, request }.encode();
        let drops = Mutant::DropsLateResponses.enabled();
        let timeout = if drops { Timing::default().election_min } else { VOTE_TIMEOUT };
        match self.call(Lane::Control, message, timeout).await? {
            PeerResponse::Vote(response) => Ok(response),
            other => Err(unreachable(format!("unexpected response to a vote request: {other:?}"))),
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
mod tests;
