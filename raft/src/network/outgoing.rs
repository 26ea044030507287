//! Decides when the appends of a stream leave, so that a commit index travels with the next entry.
//!
//! openraft follows each commit with an empty append, a *commit notice*. The next append carries
//! the commit index too, so a notice waits briefly and is dropped if another append follows. That
//! halves the messages of a busy group, and only delays when a follower applies.
//!
//! For a short time, the entries of a busy group also repeat an older commit index. The follower
//! then applies many of them in one batch. A notice waits with the index that was held back.
//!
//! Nothing waits if someone may wait for the follower to apply:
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
use crate::entry::entry_bytes;
use crate::types::{Entry, LogId, NodeId, TypeConfig, position};

/// Time after a follower's request for a read index or fixed version in which no notice to it
/// waits. A follower that reads less often gets the waiting notice along with its read index.
pub(crate) const READER_PERIOD: Duration = Duration::from_secs(2);

/// Longest time for which entries hold back a commit index, in waits of a notice.
const HOLD_DELAYS: u32 = 2;
/// Bytes of entries after which they hold it back no further: some 1,500 small puts. Larger batches
/// are no cheaper to apply, and a new leader must apply them before it serves.
const HOLD_BYTES_MAX: usize = 512 << 10;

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

impl Follower {
    fn serves_reads(&self) -> bool {
        self.read_at.is_some_and(|at| at.elapsed() < READER_PERIOD)
    }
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

    fn serves_reads(&self, node: NodeId) -> bool {
        self.followers.lock().get(&node).is_some_and(Follower::serves_reads)
    }

    /// Returns whether a node's replica serves reads. If not, wakes the task once it does.
    fn poll_release(&self, node: NodeId, cx: &Context<'_>) -> bool {
        let mut followers = self.followers.lock();
        let follower = followers.entry(node).or_default();
        let reads = follower.serves_reads();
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
    /// Since when a notice has been waiting, and the bytes of the entries sent meanwhile.
    held: Option<(Instant, usize)>,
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
            held: None,
            has_sent: false,
            urgent: None,
            committed: None,
        }
    }

    /// Returns the next append to send; `None` at the end of the stream.
    pub(super) fn poll_append(&mut self, cx: &mut Context<'_>) -> Poll<Option<Append>> {
        if let Poll::Ready(next) = self.poll_input(cx) {
            return Poll::Ready(next);
        }
        let is_due = self.waiting.is_some()
            && (self.notices.poll_release(self.to.node, cx)
                || (self.timer.poll_unpin(cx).is_ready() && !Mutant::KeepsNotices.enabled()));
        if is_due { Poll::Ready(self.send_waiting()) } else { Poll::Pending }
    }

    /// Like [`Outgoing::poll_append`], but a notice keeps waiting while the input is pending.
    pub(super) fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Option<Append>> {
        while let Poll::Ready(next) = self.input.poll_next_unpin(cx) {
            let Some(append) = next else { return Poll::Ready(self.send_waiting()) };
            if !self.may_delay() || (!append.entries.is_empty() && !self.may_hold(&append)) {
                return Poll::Ready(Some(self.send(append)));
            }
            if !append.entries.is_empty() {
                return Poll::Ready(Some(self.hold(append)));
            }
            let now = Instant::now();
            self.held.get_or_insert((now, 0));
            // A notice that replaces another never postpones its deadline.
            let deadline = now + self.notices.delay;
            if self.waiting.replace(append).is_none() || deadline < self.timer.deadline() {
                self.timer.as_mut().reset(deadline);
            }
        }
        Poll::Pending
    }

    fn may_delay(&self) -> bool {
        self.has_sent && self.committed >= self.urgent && self.notices.may_delay(self.to.replica)
    }

    /// Returns whether an append with entries may leave without its commit index.
    fn may_hold(&self, append: &Append) -> bool {
        let hold_max = self.notices.delay * HOLD_DELAYS;
        let term = self.committed.as_ref().map(|committed| position(committed).term);
        append.leader_commit > self.committed
            // A follower with a full disk makes room for a leader that has committed nothing yet.
            && term == Some(append.vote.leader_id.term)
            && self.held.is_none_or(|(at, bytes)| at.elapsed() < hold_max && bytes < HOLD_BYTES_MAX)
            && !append.entries.iter().any(is_urgent)
            && !self.notices.serves_reads(self.to.node)
    }

    /// Gives the append the last commit index sent, and lets a notice wait with its own.
    fn hold(&mut self, mut append: Append) -> Append {
        let (since, bytes) = self.held.get_or_insert_with(|| (Instant::now(), 0));
        *bytes += append.entries.iter().map(entry_bytes).sum::<usize>();
        self.timer.as_mut().reset(*since + self.notices.delay * (HOLD_DELAYS + 1));
        self.waiting = Some(Append {
            vote: append.vote,
            prev_log_id: append.entries.last().map(|entry| entry.log_id),
            entries: Vec::new(),
            leader_commit: std::mem::replace(&mut append.leader_commit, self.committed),
        });
        append
    }

    fn send_waiting(&mut self) -> Option<Append> {
        let notice = self.waiting.take()?;
        Some(self.send(notice))
    }

    /// Sends an append with its own commit index, which replaces the waiting notice.
    fn send(&mut self, append: Append) -> Append {
        if !self.has_sent {
            // Earlier streams may have sent entries of any kind.
            self.urgent = append.prev_log_id;
        }
        if let Some(entry) = append.entries.iter().rfind(|entry| is_urgent(entry)) {
            self.urgent = Some(entry.log_id);
        }
        (self.committed, self.has_sent) = (append.leader_commit, true);
        (self.waiting, self.held) = (None, None);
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
    async fn entries_hold_the_commit_index_back_and_then_replace_the_notice() {
        let mut stream = Fixture::new(VOTER);
        assert!(stream.offer(writes(5, 4)).is_some());
        for (last, sent) in [(5, 4), (6, 4), (7, 7)] {
            assert!(stream.offer(notice(last, last)).is_none());
            tokio::time::advance(DELAY * 3 / 4).await;
            assert_eq!(stream.offer(writes(last + 1, last)).unwrap().leader_commit, Some(id(sent)));
        }
        let next = poll_fn(|cx| stream.outgoing.poll_append(cx));
        assert!(tokio::time::timeout(DELAY * 10, next).await.is_err(), "the notice is dropped");
    }

    #[tokio::test(start_paused = true)]
    async fn held_index_leaves_although_nothing_more_is_committed() {
        let (mut stream, start) = (Fixture::new(VOTER), Instant::now());
        stream.offer(writes(5, 4));
        assert_eq!(stream.offer(writes(6, 5)).unwrap().leader_commit, Some(id(4)));
        let sent = stream.sent().await;
        assert_eq!((sent.prev_log_id, sent.leader_commit), (Some(id(6)), Some(id(5))));
        assert!((DELAY * 3..DELAY * 13 / 4).contains(&start.elapsed()), "{:?}", start.elapsed());

        assert_eq!(stream.offer(writes(7, 6)).unwrap().leader_commit, Some(id(5)));
        stream.notices.release(VOTER.node);
        assert_eq!(stream.sent().now_or_never().unwrap().leader_commit, Some(id(6)));
        assert_eq!(stream.offer(writes(8, 7)).unwrap().leader_commit, Some(id(7)));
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
