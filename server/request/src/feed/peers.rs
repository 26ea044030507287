//! Carries the feed's requests to a shard's leader, on this node or another, and serves those of
//! other nodes. They travel on the forward lane. The receiver never forwards them again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::peer;
use coracle_proto::peer::feed_request::Kind;
use coracle_proto::peer::feed_response::Result as Answer;
use coracle_proto::reason::{Fault, Outcome, Reason, Retry, metadata};
use coracle_proto::shard_map::{KeyspaceId, NodeId, ShardId};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, timeout, timeout_at};

use super::attached::AttachedPage;
use super::leader::{Leader, cursor_of, encode_error};
use super::poll;
use crate::call::error::{self, mismatched};
use crate::call::response::decode_error;
use crate::holds::Holds;
use crate::route::target::{AttemptHistory, RouteTarget, choose_target};
use crate::route::{ForwardError, Router};

/// Time for a node to answer, beyond a poll's wait. It then counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after an attempt that revealed no new leader, doubling up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Reads the subscriptions for a node's round; `None` if that fails.
pub(super) type ReadSubscriptions = Arc<
    dyn Fn(peer::SubscriptionsRequest) -> BoxFuture<'static, Option<peer::Subscriptions>>
        + Send
        + Sync,
>;

/// A node's access to the change logs of all shards.
pub struct FeedPeers {
    pub(super) leader: Leader,
    /// Set once `retention` runs.
    pub(super) read_subscriptions: Mutex<Option<ReadSubscriptions>>,
    /// Counts failed guesses, so that the voters of a shard without a known leader take turns.
    failures: AtomicU32,
}

impl FeedPeers {
    /// Creates it. Without `starts_logs`, this node starts no change log and refuses watches.
    /// Versions of quiet shards are fixed only while `upkeep::run` runs.
    pub(crate) fn new(router: Arc<Router>, holds: Arc<Holds>, starts_logs: bool) -> Arc<FeedPeers> {
        let leader = Leader::new(router, holds, starts_logs);
        Arc::new(FeedPeers {
            leader,
            read_subscriptions: Mutex::default(),
            failures: AtomicU32::new(0),
        })
    }

    /// Returns the node's router.
    pub fn router(&self) -> &Arc<Router> {
        &self.leader.router
    }

    /// Returns whether this node starts change logs: the setting `test.change_log`.
    pub fn starts_logs(&self) -> bool {
        self.leader.starts_logs
    }

    /// Fails with `UNSUPPORTED` before the upgrade is finalized, and without `starts_logs`.
    pub fn check_enabled(&self) -> Result<(), Fault> {
        self.leader.check_enabled()
    }

    /// Returns whether a forwarded message is a `FeedRequest`: its first field is 100 or 101.
    pub fn is_feed_request(body: &[u8]) -> bool {
        matches!(body, [0xa2 | 0xaa, 0x06, ..])
    }

    /// Serves an encoded `FeedRequest` from another node.
    pub fn serve_forwarded(
        self: &Arc<Self>,
        from: NodeId,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let peers = self.clone();
        Box::pin(async move {
            let peer::FeedRequest { kind, selections } =
                peer::FeedRequest::decode(body).unwrap_or_default();
            let kind = kind.ok_or_else(|| format!("invalid feed request from node {from}"))?;
            let served = peers.serve(from, kind, selections).await;
            let (answer, pages) =
                served.unwrap_or_else(|fault| (Answer::Error(encode_error(&fault)), Vec::new()));
            let pages = pages.into_iter().map(page_to_wire).collect();
            Ok(peer::FeedResponse { result: Some(answer), pages }.encode_to_vec().into())
        })
    }

    /// Returns the best guess of a shard's leader, which may be this node. `failed` is the node
    /// whose answer for this shard was just an error.
    pub fn leader_of(&self, shard: ShardId, failed: Option<NodeId>) -> Option<NodeId> {
        let (router, local) = (self.router(), self.router().node());
        let group = router.parts.host.group(shard).filter(|group| !group.leads_without_quorum());
        if group.as_ref().is_some_and(|group| group.leads()) {
            return Some(local);
        }
        let (map, status) = (router.map().current()?, group.map(|group| group.status()));
        let history = AttemptHistory { avoid: failed, ..AttemptHistory::default() };
        let attempt = self.failures.fetch_add(u32::from(failed.is_some()), Ordering::Relaxed);
        match choose_target(map.shard(shard)?, local, status.as_ref(), &history, attempt) {
            RouteTarget::Local => Some(local),
            RouteTarget::Node(node) => Some(node),
            RouteTarget::Unknown => None,
        }
    }

    /// Reads a page of changes from the shard's leader, and follows changes of the leader until
    /// `deadline`. `STALE_ROUTE` and `VERSION_GONE` are left to the caller.
    pub async fn changes(
        &self,
        request: peer::ChangesRequest,
        deadline: Instant,
    ) -> Result<peer::ChangesResponse, Fault> {
        self.changes_in(request, &[], deadline).await
    }

    /// Like [`FeedPeers::changes`]. With `ranges`, the page may lack the changes that none of them
    /// has after its cursor.
    pub(super) async fn changes_in(
        &self,
        request: peer::ChangesRequest,
        ranges: &[peer::ChangesRequest],
        deadline: Instant,
    ) -> Result<peer::ChangesResponse, Fault> {
        self.check_enabled()?;
        let shard = ShardId(cursor_of(&request)?.shard);
        match self.ask_leader(shard, Kind::Changes(request), ranges, deadline).await? {
            Answer::Changes(page) => Ok(page),
            _ => Err(mismatched()),
        }
    }

    /// Polls one node, which may be this one, once. Gives up 5 s after `wait_ms`.
    pub async fn poll(
        &self,
        node: NodeId,
        request: peer::PollRequest,
    ) -> Result<peer::PollResponse, Fault> {
        self.poll_with_pages(node, request, Vec::new()).await.map(|(response, _)| response)
    }

    /// Like [`FeedPeers::poll`], and asks for the pages of `selections`, whose cursors are ignored.
    pub async fn poll_with_pages(
        &self,
        node: NodeId,
        request: peer::PollRequest,
        selections: Vec<peer::ChangesRequest>,
    ) -> Result<(peer::PollResponse, Vec<AttachedPage>), Fault> {
        self.check_enabled()?;
        let wait = Duration::from_millis(request.wait_ms).min(DEADLINE_MAX);
        let cursors = request.cursors.len();
        match self.ask(node, Kind::Poll(request), selections, wait + RESPONSE_TIMEOUT).await? {
            (Answer::Poll(response), pages) if response.shards.len() == cursors => {
                for shard in response.shards.iter().filter(|shard| !shard.error.is_empty()) {
                    self.learn_leader(&decode_error(&shard.error));
                }
                Ok((response, pages))
            }
            _ => Err(mismatched()),
        }
    }

    /// Makes a shard's leader start its change log, unless it has. Fails with `STALE_ROUTE` unless
    /// the shard holds the cursor's whole arc.
    pub(super) async fn start_log(
        &self,
        cursor: peer::ShardCursor,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let shard = ShardId(cursor.shard);
        let request = peer::PollRequest { cursors: vec![cursor], ..Default::default() };
        match self.ask_leader(shard, Kind::Poll(request), &[], deadline).await? {
            Answer::Poll(response) if response.shards.iter().any(|it| it.end == cursor.end) => {
                Ok(())
            }
            _ => Err(error::stale_route(self.router().map().current().as_deref(), shard, None)),
        }
    }

    /// Sends a request that concerns one shard to its leader, with retries.
    async fn ask_leader(
        &self,
        shard: ShardId,
        kind: Kind,
        selections: &[peer::ChangesRequest],
        deadline: Instant,
    ) -> Result<Answer, Fault> {
        let (mut failed, mut backoff) = (None, BACKOFF_MIN);
        loop {
            let node = self.leader_of(shard, failed);
            let fault = match self.attempt(shard, node, kind.clone(), selections, deadline).await {
                Ok(answer) => return Ok(answer),
                Err(fault) if is_transient(&fault) => fault,
                Err(fault) => return Err(fault),
            };
            failed = node;
            if Instant::now() + backoff >= deadline {
                return Err(self.final_error(shard, fault));
            }
            if !self.learn_leader(&fault) {
                self.router().back_off(Some(shard), backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }

    async fn attempt(
        &self,
        shard: ShardId,
        node: Option<NodeId>,
        mut kind: Kind,
        selections: &[peer::ChangesRequest],
        deadline: Instant,
    ) -> Result<Answer, Fault> {
        let map = self.router().current_map()?;
        let time = deadline.saturating_duration_since(Instant::now()).min(RESPONSE_TIMEOUT);
        if let Kind::Changes(request) = &mut kind {
            let keyspace = map.keyspace_by_id(KeyspaceId(request.keyspace));
            if keyspace.is_none_or(|keyspace| keyspace.is_deleted()) {
                return Err(Fault::new(Reason::UnknownKeyspace, "the keyspace was deleted"));
            }
            request.timeout_ms = time.as_millis() as u64;
        }
        let Some(node) = node else {
            return Err(match map.shard(shard) {
                Some(_) => error::not_leader(Some(&map), shard, None),
                None => error::stale_route(Some(&map), shard, None),
            });
        };
        let answer = tokio::select! {
            biased;
            answer = self.ask(node, kind, selections.to_vec(), time) => answer?.0,
            () = self.router().leader_changed(shard, node) => {
                return Err(unreachable(node, "the shard has a new leader"));
            }
        };
        if let Answer::Poll(response) = &answer
            && let Some(failed) = response.shards.iter().find(|shard| !shard.error.is_empty())
        {
            return Err(decode_error(&failed.error));
        }
        Ok(answer)
    }

    /// Sends a request to one node. Never returns `Answer::Error`.
    fn ask(
        &self,
        node: NodeId,
        kind: Kind,
        selections: Vec<peer::ChangesRequest>,
        time: Duration,
    ) -> BoxFuture<'_, Result<(Answer, Vec<AttachedPage>), Fault>> {
        Box::pin(self.ask_unboxed(node, kind, selections, time))
    }

    async fn ask_unboxed(
        &self,
        node: NodeId,
        kind: Kind,
        selections: Vec<peer::ChangesRequest>,
        time: Duration,
    ) -> Result<(Answer, Vec<AttachedPage>), Fault> {
        if node == self.router().node() {
            let served = timeout(time, self.serve(node, kind, selections)).await;
            return served.unwrap_or_else(|_| Err(error::expired()));
        }
        let until = Instant::now() + time;
        let body = Bytes::from(peer::FeedRequest { kind: Some(kind), selections }.encode_to_vec());
        let sent = self.router().parts.forwarder.forward(node, body, time);
        let body = match timeout_at(until, sent).await {
            Ok(Ok(body)) => body,
            Ok(Err(ForwardError::NotSent(why) | ForwardError::Lost(why))) => {
                return Err(unreachable(node, &why));
            }
            Err(_) => return Err(unreachable(node, "the request timed out")),
        };
        let peer::FeedResponse { result, pages } =
            peer::FeedResponse::decode(body).unwrap_or_default();
        match result {
            Some(Answer::Error(error)) => Err(decode_error(&error)),
            Some(answer) => Ok((answer, pages.into_iter().filter_map(page_from_wire).collect())),
            None => Err(mismatched()),
        }
    }

    async fn serve(
        &self,
        from: NodeId,
        kind: Kind,
        selections: Vec<peer::ChangesRequest>,
    ) -> Result<(Answer, Vec<AttachedPage>), Fault> {
        match kind {
            Kind::Changes(request) => {
                Ok((Answer::Changes(self.leader.changes(request, selections).await?), Vec::new()))
            }
            Kind::Poll(peer::PollRequest { subscriptions: Some(request), .. }) => {
                let read = self.read_subscriptions.lock().clone();
                let subscriptions = match read {
                    Some(read) => read(request).await,
                    None => None,
                };
                let response = peer::PollResponse { subscriptions, ..Default::default() };
                Ok((Answer::Poll(response), Vec::new()))
            }
            Kind::Poll(request) => {
                let (response, pages) =
                    poll::serve(&self.leader, from, &request, selections).await?;
                Ok((Answer::Poll(response), pages))
            }
        }
    }

    /// Records the leader that an error names. Returns whether it was new.
    fn learn_leader(&self, fault: &Fault) -> bool {
        let hint = fault.number(metadata::SHARD).zip(error::leader_of(fault));
        hint.is_some_and(|(shard, leader)| {
            self.router().map().observe_leader(ShardId(shard), leader.term, leader.node)
        })
    }

    /// Turns the last failure to find a leader into `NO_QUORUM`.
    fn final_error(&self, shard: ShardId, fault: Fault) -> Fault {
        match fault.reason {
            Reason::Overloaded | Reason::ClockOutOfBound => fault,
            _ => error::no_quorum(self.router().map().current().as_deref(), shard),
        }
    }
}

fn page_to_wire(attached: AttachedPage) -> peer::PolledPage {
    let AttachedPage { cursor, selection, after, page } = attached;
    peer::PolledPage { cursor: cursor as u32, selection: selection as u32, after, page: Some(page) }
}

/// Copies the changes. As slices they would keep the whole response in memory, and uncounted.
fn page_from_wire(polled: peer::PolledPage) -> Option<AttachedPage> {
    let mut page = polled.page?;
    page.changes.iter_mut().for_each(|change| *change = Bytes::copy_from_slice(&change[..]));
    let (cursor, selection) = (polled.cursor as usize, polled.selection as usize);
    Some(AttachedPage { cursor, selection, after: polled.after, page })
}

/// Returns whether the same request may succeed later, or on another node.
fn is_transient(fault: &Fault) -> bool {
    // The deadline was only that of one attempt.
    fault.reason == Reason::DeadlineNotApplied
        || matches!(fault.reason.retry(), Retry::Redirect | Retry::BackOff | Retry::SameRequestId)
}

fn unreachable(node: NodeId, why: &str) -> Fault {
    Fault::new(Reason::Unreachable, format!("no response from node {node}: {why}"))
        .with(metadata::NODE, node)
        .with_outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;
    use crate::call::response::to_pipeline;

    #[test]
    fn a_polled_page_does_not_keep_its_response_in_memory() {
        let response = Bytes::from(vec![7; 100]);
        let page =
            peer::ChangesResponse { changes: vec![response.slice(..1)], ..Default::default() };
        let kept = page_from_wire(peer::PolledPage { page: Some(page), ..Default::default() });
        assert!(response.is_unique());
        assert_eq!(kept.unwrap().page.changes, [response.slice(..1)]);
    }

    #[test]
    fn feed_requests_differ_from_pipeline_requests_and_share_their_errors() {
        for kind in [Kind::Changes(Default::default()), Kind::Poll(Default::default())] {
            let selections = vec![Default::default()];
            let body = peer::FeedRequest { kind: Some(kind), selections }.encode_to_vec();
            assert!(FeedPeers::is_feed_request(&body));
            assert_eq!(v1::PipelineRequest::decode(&body[..]).unwrap().operation, None);
        }
        let operation = Some(v1::pipeline_request::Operation::Get(v1::GetRequest::default()));
        let get = v1::PipelineRequest { operation, ..Default::default() };
        assert!(!FeedPeers::is_feed_request(&get.encode_to_vec()));

        let refusal = to_pipeline(0, Err(Fault::new(Reason::NotLeader, "starting")));
        let response = peer::FeedResponse::decode(&refusal.encode_to_vec()[..]).unwrap();
        let Some(Answer::Error(error)) = response.result else { panic!("expected an error") };
        assert_eq!(decode_error(&error).reason, Reason::NotLeader);
    }
}
