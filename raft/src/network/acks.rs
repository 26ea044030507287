//! Records which of a leader's requests its followers have acknowledged, for reads.
//!
//! A follower that acknowledges a request has received it after it was sent, and grants no vote for
//! its lease from then on. So an acknowledgement counts from the time when its own request was
//! sent, however late it arrives, and under the shorter of the two nodes' leases.
//!
//! openraft keeps such a record too, but it knows only its own lease, and `heartbeats` gives it late
//! responses as those to later requests. That suffices to tell whether a quorum is alive, and
//! nothing else may rely on it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_storage::ReplicaId;
use coracle_storage_env::Mutant;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::transport::{Address, Transport};
use crate::lease::Timing;

/// Tells whether the leader and the replicas for which a predicate holds are a quorum.
type IsQuorum = Box<dyn Fn(&dyn Fn(ReplicaId) -> bool) -> bool + Send + Sync>;

/// A request to a follower, noted just before it is sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    to: Address,
    term: u64,
    /// Orders requests and reads where the clock has not moved between them.
    number: u64,
    pub(super) at: Instant,
    lease: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
struct Follower {
    /// The latest request that it has acknowledged.
    acked: Option<Sent>,
    /// The time of the first heartbeat since its last response.
    silent_since: Option<Instant>,
}

#[derive(Debug, Default)]
struct Term {
    term: u64,
    followers: BTreeMap<ReplicaId, Follower>,
    /// The time when the leader found that no quorum responds.
    cut_off_at: Option<Instant>,
    /// The longest lease of a follower.
    lease_max: Duration,
}

/// The acknowledgements of a replica's latest term as the leader.
pub(crate) struct Acks {
    timing: Timing,
    transport: Arc<dyn Transport>,
    is_quorum: OnceLock<IsQuorum>,
    requests: AtomicU64,
    latest: Mutex<Term>,
    changed: Notify,
}

impl Acks {
    pub(crate) fn new(timing: Timing, transport: Arc<dyn Transport>) -> Self {
        Self {
            timing,
            transport,
            is_quorum: OnceLock::new(),
            requests: AtomicU64::new(0),
            latest: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Supplies the membership, which exists only once openraft runs. It may lag by one change,
    /// because the quorums of consecutive memberships overlap.
    pub(crate) fn set_quorum(
        &self,
        is_quorum: impl Fn(&dyn Fn(ReplicaId) -> bool) -> bool + Send + Sync + 'static,
    ) {
        self.is_quorum.get_or_init(|| Box::new(is_quorum));
    }

    /// Notes a request that the leader of `term` is about to send.
    pub(super) fn sending(&self, to: Address, term: u64) -> Sent {
        let number = self.requests.fetch_add(1, Ordering::SeqCst) + 1;
        Sent { to, term, number, at: Instant::now(), lease: self.lease_of(to) }
    }

    /// Records that a follower has accepted the leader of a request.
    pub(super) fn record(&self, mut sent: Sent) {
        // The follower may have restarted with another lease meanwhile.
        sent.lease = sent.lease.min(self.lease_of(sent.to));
        if Mutant::CountsFromResponse.enabled() {
            sent = Sent { lease: sent.lease, ..self.sending(sent.to, sent.term) };
        }
        self.update(sent.term, |term| {
            let follower = term.followers.entry(sent.to.replica).or_default();
            follower.silent_since = None;
            if follower.acked.is_none_or(|acked| acked.number < sent.number) {
                follower.acked = Some(sent);
            }
        });
        self.changed.notify_waiters();
    }

    /// Notes that a heartbeat is due, and returns whether it may be sent. A leader that gets no
    /// responses must not keep a healthy quorum from electing another. So it alternates between
    /// keeping quiet until they have campaigned, which `backoff` delays, and trying again.
    pub(super) fn allows_heartbeat(&self, to: Address, term: u64, backoff: Duration) -> bool {
        let (now, lease) = (Instant::now(), self.timing.lease());
        let patience = lease - self.timing.heartbeat + backoff;
        let responds =
            |follower: Follower| follower.silent_since.is_none_or(|since| now - since < patience);
        let named = self.transport.lease_of(to.node);
        let keeps_quiet = self.update(term, |term| {
            term.followers.entry(to.replica).or_default().silent_since.get_or_insert(now);
            term.lease_max = term.lease_max.max(named);
            let is_cut_off = !self.has_quorum(term, responds);
            term.cut_off_at = is_cut_off.then(|| term.cut_off_at.unwrap_or(now));
            let period = term.lease_max * 2 + backoff;
            let periods = |since: Instant| (now - since).as_nanos() / period.as_nanos();
            term.cut_off_at.is_some_and(|since| periods(since).is_multiple_of(2))
        });
        keeps_quiet == Some(false)
    }

    /// Returns a mark that precedes every request sent from now on.
    pub(crate) fn mark(&self) -> u64 {
        self.requests.load(Ordering::SeqCst)
    }

    /// Returns whether a quorum has acknowledged requests that were sent after `mark`. No other
    /// leader existed at the time of the mark then.
    pub(crate) fn confirms(&self, term: u64, mark: u64) -> bool {
        self.has_acked(term, |sent| sent.number > mark)
    }

    /// Returns whether a quorum is bound to grant no vote now.
    pub(crate) fn holds_lease(&self, term: u64) -> bool {
        let leases = if Mutant::LeaseTooLong.enabled() { 20 } else { 1 };
        let now = Instant::now();
        self.has_acked(term, |sent| now < sent.at + Timing::read_share(sent.lease) * leases)
    }

    /// Returns whether a quorum has acknowledged requests that are younger than `age`.
    pub(crate) fn is_fresher_than(&self, term: u64, age: Duration) -> bool {
        self.has_acked(term, |sent| sent.at.elapsed() < age)
    }

    /// Returns a future that the next acknowledgement completes, even before it is polled.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    fn lease_of(&self, follower: Address) -> Duration {
        match Mutant::TrustsOwnLease.enabled() {
            true => self.timing.lease(),
            false => self.timing.lease().min(self.transport.lease_of(follower.node)),
        }
    }

    fn has_acked(&self, term: u64, counts: impl Fn(Sent) -> bool) -> bool {
        let counts = |follower: Follower| follower.acked.is_some_and(&counts);
        self.update(term, |term| self.has_quorum(term, counts)).unwrap_or(false)
    }

    fn has_quorum(&self, term: &Term, counts: impl Fn(Follower) -> bool) -> bool {
        let counts = |replica| counts(term.followers.get(&replica).copied().unwrap_or_default());
        self.is_quorum.get().is_some_and(|is_quorum| is_quorum(&counts))
    }

    /// Runs `update` on the record of `term`; `None` if the replica has led a later one.
    fn update<T>(&self, term: u64, update: impl FnOnce(&mut Term) -> T) -> Option<T> {
        let mut latest = self.latest.lock();
        if latest.term < term {
            *latest = Term { term, ..Term::default() };
        }
        (latest.term == term).then(|| update(&mut latest))
    }
}
