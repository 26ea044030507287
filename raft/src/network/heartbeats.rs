//! Sends a leader's heartbeats to one follower, without waiting for late responses.
//!
//! openraft sends a heartbeat only after the previous one has ended, and accepts no writes unless a
//! quorum has acknowledged one that was sent within the lease. A round trip of half a lease would
//! thus stop a group. So a heartbeat ends after one interval and stays in flight, and its response
//! counts for the one that is due when it arrives. Reads use the true times, from `acks`.
//!
//! Idle groups send heartbeats too, because their leases would otherwise need another mechanism.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage_env::Mutant;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::acks::Acks;
use super::message::{PeerRequest, PeerResponse};
use super::transport::{Address, Lane, Transport};
use super::{NetworkFactory, RpcResult, unreachable};
use crate::campaigns::Campaigns;
use crate::lease::Timing;
use crate::types::{LogId, TypeConfig};

/// Timeout of a heartbeat. Divided by the interval, it limits the heartbeats in flight.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

type Response = AppendResult<TypeConfig>;

/// A heartbeat that has ended.
struct Ended {
    number: u64,
    sent_at: Instant,
    previous: Option<LogId>,
    response: Option<Response>,
}

/// The heartbeats to one follower.
pub(super) struct Heartbeats {
    to: Address,
    timing: Timing,
    transport: Arc<dyn Transport>,
    acks: Arc<Acks>,
    campaigns: Arc<Campaigns>,
    sent: u64,
    /// Never contended: openraft's clients must be `Sync`.
    in_flight: Mutex<FuturesUnordered<BoxFuture<'static, Ended>>>,
}

impl Heartbeats {
    pub(super) fn new(to: Address, factory: &NetworkFactory) -> Self {
        Self {
            to,
            timing: factory.timing,
            transport: factory.transport.clone(),
            acks: factory.acks.clone(),
            campaigns: factory.campaigns.clone(),
            sent: 0,
            in_flight: Mutex::default(),
        }
    }

    /// Sends a heartbeat, and returns its response or else that to an earlier one.
    pub(super) async fn beat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<Response> {
        let (previous, mut latest) = (request.prev_log_id, None);
        if Mutant::DropsLateResponses.enabled() {
            self.in_flight.get_mut().clear();
        }
        while let Some(Some(ended)) = self.in_flight.get_mut().next().now_or_never() {
            latest = ended.response_for(previous).or(latest);
        }
        let (term, backoff) = (request.vote.leader_id.term, self.campaigns.backoff());
        if self.acks.allows_heartbeat(self.to, term, backoff) {
            // A late response must not hold back the next heartbeat to a follower with a shorter
            // lease. No follower is expected to respond faster than by default.
            let lease = self.transport.lease_of(self.to.node).max(Timing::default().lease());
            let deadline = Instant::now() + self.timing.heartbeat_for(lease);
            self.send(request);
            let in_flight = self.in_flight.get_mut();
            while let Ok(Some(ended)) = tokio::time::timeout_at(deadline, in_flight.next()).await {
                let is_own = ended.number == self.sent;
                latest = ended.response_for(previous).or(latest);
                if is_own {
                    break;
                }
            }
        }
        latest.ok_or_else(|| unreachable("no response to a heartbeat"))
    }

    fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) {
        self.sent += 1;
        let (number, previous, acks) = (self.sent, request.prev_log_id, self.acks.clone());
        let sent = acks.sending(self.to, request.vote.leader_id.term);
        let message = PeerRequest::Heartbeat(request).encode();
        let pending = self.transport.ask(self.to, Lane::Heartbeat, message, HEARTBEAT_TIMEOUT);
        self.in_flight.get_mut().push(Box::pin(async move {
            let response = pending.await.ok().and_then(|bytes| PeerResponse::decode(bytes).ok());
            let response = match response {
                Some(PeerResponse::Append(Ok(acked))) if acked > previous => None,
                Some(PeerResponse::Append(result)) => Some(result),
                _ => None,
            };
            if matches!(response, Some(Ok(_) | Err(AppendError::Conflict { .. }))) {
                acks.record(sent);
            }
            Ended { number, sent_at: sent.at, previous, response }
        }));
    }
}

impl Ended {
    /// Returns the response as one to a heartbeat that names the entry `previous`.
    fn response_for(self, previous: Option<LogId>) -> Option<Response> {
        // While no heartbeat is due, a response can wait here for any time.
        match self.response.filter(|_| self.sent_at.elapsed() < HEARTBEAT_TIMEOUT)? {
            Ok(_) => Some(Ok(previous)),
            // The follower lacks another entry. It has still accepted the leader.
            Err(AppendError::Conflict { .. }) if self.previous != previous => Some(Ok(previous)),
            response => Some(response),
        }
    }
}
