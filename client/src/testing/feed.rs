//! Implements a fake node's `FeedService`: decides when a watch responds, and waits until then.

use std::future::pending;
use std::time::Duration;

use coracle_proto::feed::{LINE_PATIENCE, RESOLVED_INTERVAL};
use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_proto::v1::feed_service_server::FeedService;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::services::FakeNode;
use super::watch::WatchCursor;
use super::{FakeCluster, FakeState};
use crate::turns::{Turn, Turns};

/// An open watch.
struct FakeWatch {
    cluster: FakeCluster,
    cursor: WatchCursor,
    /// The numbers of the client's checks. Never ends.
    checks: BoxStream<'static, u64>,
    /// The last resolved version that was sent.
    resolved: u64,
    /// The highest version of a change that was sent.
    newest: u64,
    standing: Standing,
}

/// The place of a watch in a line.
enum Standing {
    /// It is in none, or was passed.
    Outside,
    Queued(BoxFuture<'static, Turn>),
    /// `pass_at` is set while its last change was a deletion.
    First {
        _turn: Turn,
        pass_at: Option<Instant>,
    },
}

impl Standing {
    fn join(lines: Turns, request: &v1::WatchRequest) -> Standing {
        if !request.in_line {
            return Standing::Outside;
        }
        let place = (request.keyspace.as_str().into(), request.start.clone());
        let mut queued = async move { lines.take(vec![place]).await }.boxed();
        match (&mut queued).now_or_never() {
            Some(turn) => Standing::First { _turn: turn, pass_at: None },
            None => Standing::Queued(queued),
        }
    }

    /// Waits until the watch becomes the first, or is passed.
    async fn advance(&mut self) {
        *self = match self {
            Standing::Queued(queued) => Standing::First { _turn: queued.await, pass_at: None },
            Standing::First { pass_at: Some(at), .. } => {
                sleep_until(*at).await;
                Standing::Outside
            }
            _ => pending().await,
        };
    }

    /// Takes the changes from the response of a queued watch, and notes those of the first.
    fn apply(&mut self, response: &mut v1::WatchResponse) {
        match (self, response.changes.last()) {
            (Standing::Queued(_), _) => (response.is_queued, response.changes) = (true, Vec::new()),
            (Standing::First { pass_at, .. }, Some(last)) => {
                *pass_at = last.entry.is_none().then(|| Instant::now() + LINE_PATIENCE);
            }
            _ => {}
        }
    }
}

#[async_trait]
impl FeedService for FakeNode {
    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<v1::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut requests = request.into_inner();
        let missing = || Fault::invalid("keyspace", "the stream ended before its first request");
        let request = requests.message().await?.ok_or_else(missing)?;
        let (mut standing, (cursor, mut first)) = {
            let FakeState { model, faults, .. } = &mut *self.cluster.state.lock();
            if let Some(refusal) = &faults.watch_refusal {
                return Err(refusal.0.to_status());
            }
            let standing = Standing::join(model.changes.lines.clone(), &request);
            (standing, model.begin_watch(request, &faults.silent_shards)?)
        };
        standing.apply(&mut first);
        let checks = stream::unfold(requests, |mut requests| async move {
            Some((requests.message().await.ok()??.check, requests))
        });
        let watch = FakeWatch {
            cluster: self.cluster.clone(),
            cursor,
            checks: checks.chain(stream::pending()).boxed(),
            resolved: first.resolved_version,
            newest: 0,
            standing,
        };
        let later = stream::try_unfold(watch, FakeWatch::step).map_err(Status::from);
        Ok(Response::new(stream::iter([Ok(first)]).chain(later).boxed()))
    }

    async fn snapshot(
        &self,
        request: Request<v1::SnapshotRequest>,
    ) -> Result<Response<v1::SnapshotResponse>, Status> {
        let FakeState { model, faults, .. } = &mut *self.cluster.state.lock();
        let version = model.snapshot(&request.get_ref().rings, &faults.silent_shards)?;
        Ok(Response::new(v1::SnapshotResponse { version }))
    }
}

impl FakeWatch {
    /// Waits for changes, a check, a resolved version that reaches earlier changes, or the time of
    /// the next regular response.
    async fn step(mut self) -> Result<Option<(v1::WatchResponse, FakeWatch)>, Fault> {
        let mut due = Instant::now() + self.interval();
        loop {
            let (mut response, mut woken) = {
                let FakeState { model, faults, .. } = &mut *self.cluster.state.lock();
                let response = model.next_changes(&mut self.cursor, &faults.silent_shards)?;
                (response, model.changes.subscribe())
            };
            self.standing.apply(&mut response);
            let catches_up = self.resolved < self.newest.min(response.resolved_version);
            let has_news = !response.changes.is_empty() || response.checked != 0 || catches_up;
            if has_news || Instant::now() >= due {
                let versions = response.changes.iter().map(|change| change.version);
                self.newest = versions.fold(self.newest, u64::max);
                self.resolved = response.resolved_version;
                return Ok(Some((response, self)));
            }
            let unanswered = self.cursor.check;
            tokio::select! {
                biased;
                Some(check) = self.checks.next() => self.cursor.check = check.max(unanswered),
                () = self.standing.advance() => due = Instant::now(),
                _ = woken.changed() => {}
                () = sleep_until(due) => {}
            }
        }
    }

    /// Returns the time between regular responses: at most half the keyspace's history.
    fn interval(&self) -> Duration {
        let history_ms = self.cluster.state.lock().model.history_ms(self.cursor.keyspace);
        RESOLVED_INTERVAL.min(Duration::from_millis(history_ms / 2))
    }
}
