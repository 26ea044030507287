//! Decides when the appends of a stream leave, so that a commit index travels with the next entry.
//!
//! openraft follows each commit with an empty append, a *commit notice*. The next append carries
//! the commit index too, so a notice waits briefly and is dropped if another append follows. That
//! halves the messages of a busy group, and only delays when a follower applies.
//!
//! A notice leaves at once if someone may wait for the follower to apply:
//!
//! - The follower is a learner, or has recently asked for a read index or a fixed version.
//! - It has yet to learn that an entry other than writes is committed, such as a split.
//! - The notice begins or ends its stream, as a probe does.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use coracle_storage::ReplicaId;
use coracle_storage_env::Mutant;
use futures_util::stream::Fuse;
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use super::transport::Address;
use crate::command::is_writes;
use crate::types::{Entry, LogId, NodeId, TypeConfig};

/// Time after a follower's request for a read index or fixed version in which no notice to it
/// waits. A follower that reads less often gets the waiting notice along with its read index.
pub(crate) const READER_PERIOD: Duration = Duration::from_secs(2);

type Append = AppendEntriesRequest<TypeConfig>;
type IsVoter = Box<dyn Fn(ReplicaId) -> bool + Send + Sync>;

/// The state that decides whether a group's commit notices may wait.
pub(crate) struct CommitNotices {
    /// Longest wait; zero for none.
    delay: Duration,
    is_voter: OnceLock<IsVoter>,
    followers: Mutex<BTreeMap<NodeId, Follower>>,
}

#[derive(Default)]
struct Follower {
    /// Time of its last request for a read index or fixed version.
    read_at: Option<Instant>,
    /// The task of its stream, if a notice has waited there.
    stream: Option<Waker>,
}

impl CommitNotices {
    pub(crate) fn new(delay: Duration) -> Self {
        Self { delay, is_voter: OnceLock::new(), followers: Mutex::default() }
    }

    /// Supplies the membership, which exists only once openraft runs. No notice waits before.
    pub(crate) fn set_voters(&self, is_voter: impl Fn(ReplicaId) -> bool + Send + Sync + 'static) {
        self.is_voter.get_or_init(|| Box::new(is_voter));
    }

    /// Sends the notice that waits for a node's replica, and delays none for [`READER_PERIOD`].
    pub(crate) fn release(&self, node: NodeId) {
        if Mutant::DelaysReaders.enabled() {
            return;
        }
        let reader = Follower { read_at: Some(Instant::now()), stream: None };
        let before = self.followers.lock().insert(node, reader);
        if let Some(stream) = before.and_then(|follower| follower.stream) {
            stream.wake();
        }
    }

    fn may_delay(&self, replica: ReplicaId) -> bool {
        !self.delay.is_zero() && self.is_voter.get().is_some_and(|is_voter| is_voter(replica))
    }

    /// Returns whether a node's replica serves reads. If not, wakes the task once it does.
    fn poll_release(&self, node: NodeId, cx: &Context<'_>) -> bool {
        let mut followers = self.followers.lock();
        let follower = followers.entry(node).or_default();
        let reads = follower.read_at.is_some_and(|at| at.elapsed() < READER_PERIOD);
        if !reads && !follower.stream.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            follower.stream = Some(cx.waker().clone());
        }
        reads
    }
}

/// One stream's appends, between openraft and the transport.
pub(super) struct Outgoing<S> {
    input: Fuse<S>,
    to: Address,
    notices: Arc<CommitNotices>,
    waiting: Option<Append>,
    /// End of the wait. One timer serves all notices, because postponing it is cheap.
    timer: Pin<Box<Sleep>>,
    has_sent: bool,
    /// The last entry sent that may be other than writes.
    urgent: Option<LogId>,
    /// The last commit index sent.
    committed: Option<LogId>,
}

impl<S: Stream<Item = Append> + Unpin> Outgoing<S> {
    pub(super) fn new(input: S, to: Address, notices: Arc<CommitNotices>) -> Self {
        Self {
            input: input.fuse(),
            to,
            notices,
            waiting: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            has_sent: false,
            urgent: None,
            committed: None,
        }
    }

    /// Returns the next append to send; `None` at the end of the stream.
    pub(super) fn poll_append(&mut self, cx: &mut Context<'_>) -> Poll<Option<Append>> {
        while let Poll::Ready(next) = self.input.poll_next_unpin(cx) {
            let Some(append) = next else { return Poll::Ready(self.send_waiting()) };
            if !append.entries.is_empty() || !self.may_delay() {
                self.waiting = None;
                return Poll::Ready(Some(self.send(append)));
            }
            // A notice that replaces another keeps its deadline.
            if self.waiting.replace(append).is_none() {
                self.timer.as_mut().reset(Instant::now() + self.notices.delay);
            }
        }
        let is_due = self.waiting.is_some()
            && (self.notices.poll_release(self.to.node, cx)
                || (self.timer.poll_unpin(cx).is_ready() && !Mutant::KeepsNotices.enabled()));
        if is_due { Poll::Ready(self.send_waiting()) } else { Poll::Pending }
    }

    fn may_delay(&self) -> bool {
        self.has_sent && self.committed >= self.urgent && self.notices.may_delay(self.to.replica)
    }

    fn send_waiting(&mut self) -> Option<Append> {
        let notice = self.waiting.take()?;
        Some(self.send(notice))
    }

    fn send(&mut self, append: Append) -> Append {
        if !self.has_sent {
            // Earlier streams may have sent entries of any kind.
            self.urgent = append.prev_log_id;
        }
        if let Some(entry) = append.entries.iter().rfind(|entry| is_urgent(entry)) {
            self.urgent = Some(entry.log_id);
        }
        (self.committed, self.has_sent) = (append.leader_commit, true);
        append
    }
}

fn is_urgent(entry: &Entry) -> bool {
    !matches!(&entry.payload, EntryPayload::Normal(command) if is_writes(&command.0))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
pub(super) mod tests {
    use futures_util::future::poll_fn;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::command::{Command, TimestampedCommand};
    use crate::types::{EncodedCommand, Position, ShardId, Vote, log_id};

    pub(crate) const DELAY: Duration = Duration::from_millis(30);
    pub(crate) const VOTER: Address =
        Address { node: NodeId(2), shard: ShardId(1), replica: ReplicaId(12) };
    const LEARNER: Address = Address { node: NodeId(4), shard: ShardId(1), replica: ReplicaId(14) };

    fn id(index: u64) -> LogId {
        log_id(Position { term: 1, index })
    }

    pub(crate) fn notice(last: u64, committed: u64) -> Append {
        Append {
            vote: Vote::new_committed(1, 11),
            prev_log_id: Some(id(last)),
            entries: Vec::new(),
            leader_commit: Some(id(committed)),
        }
    }

    fn entry(index: u64, committed: u64, command: Command) -> Append {
        let bytes = TimestampedCommand { timestamp: 1, ceiling: 1, command }.encode();
        let payload = EntryPayload::Normal(EncodedCommand(bytes));
        let entries = vec![Entry { log_id: id(index), payload }];
        Append { entries, ..notice(index - 1, committed) }
    }

    pub(crate) fn writes(index: u64, committed: u64) -> Append {
        entry(index, committed, Command::Writes(Vec::new()))
    }

    struct Fixture {
        input: mpsc::Sender<Append>,
        outgoing: Outgoing<ReceiverStream<Append>>,
        notices: Arc<CommitNotices>,
    }

    impl Fixture {
        fn new(to: Address) -> Self {
            let notices = Arc::new(CommitNotices::new(DELAY));
            notices.set_voters(|replica| replica == VOTER.replica);
            let (input, receiver) = mpsc::channel(8);
            let outgoing = Outgoing::new(ReceiverStream::new(receiver), to, notices.clone());
            Self { input, outgoing, notices }
        }

        /// Returns the append that leaves at once, if any.
        fn offer(&mut self, append: Append) -> Option<Append> {
            self.input.try_send(append).unwrap();
            poll_fn(|cx| self.outgoing.poll_append(cx)).now_or_never().flatten()
        }

        async fn sent(&mut self) -> Append {
            let next = poll_fn(|cx| self.outgoing.poll_append(cx));
            tokio::time::timeout(DELAY * 10, next).await.unwrap().unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn next_entry_replaces_a_waiting_notice() {
        let mut stream = Fixture::new(VOTER);
        assert!(stream.offer(writes(5, 4)).is_some());
        assert!(stream.offer(notice(5, 5)).is_none());
        assert_eq!(stream.offer(writes(6, 5)).unwrap().entries.len(), 1);
        let next = poll_fn(|cx| stream.outgoing.poll_append(cx));
        assert!(tokio::time::timeout(DELAY * 10, next).await.is_err(), "the notice is dropped");
    }

    #[tokio::test(start_paused = true)]
    async fn newest_notice_leaves_at_the_deadline_of_the_oldest() {
        let (mut stream, start) = (Fixture::new(VOTER), Instant::now());
        stream.offer(writes(5, 4));
        stream.offer(writes(6, 4));
        assert!(stream.offer(notice(6, 5)).is_none());
        tokio::time::advance(DELAY / 2).await;
        assert!(stream.offer(notice(6, 6)).is_none());
        assert_eq!(stream.sent().await.leader_commit, Some(id(6)));
        assert!((DELAY..DELAY * 5 / 4).contains(&start.elapsed()), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn notices_at_both_ends_of_a_stream_leave_at_once() {
        let mut stream = Fixture::new(VOTER);
        assert!(stream.offer(notice(4, 4)).is_some());
        stream.offer(writes(5, 4));
        assert!(stream.offer(notice(5, 5)).is_none());
        let Fixture { input, mut outgoing, .. } = stream;
        drop(input);
        let mut next = || poll_fn(|cx| outgoing.poll_append(cx)).now_or_never().unwrap();
        assert!(next().is_some());
        assert!(next().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn only_commits_of_writes_to_voters_wait() {
        let mut stream = Fixture::new(VOTER);
        stream.offer(writes(5, 3));
        assert!(stream.offer(notice(5, 4)).is_some(), "an earlier stream sent entry 4");
        stream.offer(entry(6, 4, Command::StartLog));
        stream.offer(writes(7, 5));
        assert!(stream.offer(notice(7, 6)).is_some());
        assert!(stream.offer(notice(7, 7)).is_none());

        let mut stream = Fixture::new(LEARNER);
        stream.offer(writes(5, 4));
        assert!(stream.offer(notice(5, 5)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn follower_that_reads_gets_notices_at_once() {
        let (mut stream, start) = (Fixture::new(VOTER), Instant::now());
        stream.offer(writes(5, 4));
        stream.notices.release(LEARNER.node);
        assert!(stream.offer(notice(5, 5)).is_none(), "another node reads");
        let notices = stream.notices.clone();
        // Unlike `join!`, this polls a future again only if its own waker is called.
        let mut sent = futures_util::stream::FuturesUnordered::new();
        sent.push(stream.sent());
        assert!(sent.next().now_or_never().is_none());
        notices.release(VOTER.node);
        assert!(sent.next().await.is_some());
        drop(sent);
        assert_eq!(start.elapsed(), Duration::ZERO);
        stream.offer(writes(6, 5));
        assert!(stream.offer(notice(6, 6)).is_some());
        tokio::time::advance(READER_PERIOD).await;
        stream.offer(writes(7, 6));
        assert!(stream.offer(notice(7, 7)).is_none());
    }
}
