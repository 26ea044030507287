//! Delays a follower's acknowledgements while its apply is behind. A new leader must apply all its
//! entries before it serves, so an unlimited backlog would make a failover take as long.
//!
//! Once a voter has been behind, it acknowledges new entries only when it has applied those that
//! were committed before them, or else more bytes than the new ones have. The leader commits with
//! any majority, so writers wait only if too few other voters keep up. The entries are stored as
//! usual, and heartbeats do not wait.
//!
//! The limit cannot stop a shard. A delay ends once *committed* entries are applied, which needs no
//! acknowledgement, and after [`DELAY_MAX`] at the latest. There is none in these cases:
//!
//! - The entries are committed already. A returning follower thus gets the log at full speed.
//! - The leader has committed nothing in its term, and so cannot serve yet.
//! - The leader is transferring its leadership, and the target may need the rest of the log.
//! - Apply waits for a split or merge, or has stalled. Slower writers would not help then.
//!
//! Nor can it stop other shards. Until its response, an append counts against the bytes that all
//! groups may have in flight to this node. So only one large append waits at a time. The leader
//! reads the responses in order, so that one holds back those behind it.
//!
//! A follower that refused entries would lack them when the next leader needs it for a majority.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::entry::entry_bytes;
use crate::raft_status::RaftStatus;
use crate::state_machine::{AppliedState, STALLED_AFTER};
use crate::types::{Entry, Role, TypeConfig, position};

/// Wait of the oldest committed entry from which a follower is behind.
const BEHIND_FROM: Duration = Duration::from_millis(400);
/// Time for which the limit lasts after that. It takes half a second to notice a backlog, in which a
/// leader with warm caches can commit several seconds of a follower's work.
const LIMIT_PERIOD: Duration = Duration::from_secs(10);
/// Delay that begins the period anew, because the writers are still faster than apply.
const RENEWING_DELAY: Duration = Duration::from_millis(100);
/// Longest delay. It is just above the latency at which the proposer limits its bytes in flight,
/// and below those at which it refuses writes and an append times out.
const DELAY_MAX: Duration = Duration::from_millis(2_600);
/// Bytes above which an append is large. The transport keeps room for smaller ones.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// Time without delays after a request to transfer the leadership, which is over by then.
const TRANSFER_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which a delayed acknowledgement checks for these other ends of its delay.
const POLL: Duration = Duration::from_millis(20);

/// The limit of one replica.
pub(super) struct ApplyLimit {
    state: AppliedState,
    status: RaftStatus,
    pace: Mutex<Pace>,
    /// The permit of the large append that waits.
    large: Arc<Semaphore>,
}

#[derive(Default)]
struct Pace {
    /// The end of the limit.
    until: Option<Instant>,
    /// The value of [`AppliedState::applied_bytes`] that the last delayed append waits for. `None`
    /// if the next one counts from the present value.
    due: Option<u64>,
    paused_until: Option<Instant>,
}

impl ApplyLimit {
    pub(super) fn new(state: AppliedState, status: RaftStatus) -> Arc<ApplyLimit> {
        let large = Arc::new(Semaphore::new(1));
        Arc::new(ApplyLimit { state, status, pace: Mutex::default(), large })
    }

    /// Ends the current delays, and begins no others for a moment.
    pub(super) fn pause_for_transfer(&self) {
        self.pace.lock().paused_until = Some(Instant::now() + TRANSFER_PAUSE);
    }

    /// Returns what the response to an append that has just arrived must wait for, if anything.
    pub(super) fn delay(
        self: &Arc<Self>,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let committed = position(request.leader_commit.as_ref()?);
        let is_new = |entry: &&Entry| entry.log_id.index() > committed.index;
        request.entries.last().filter(is_new)?;
        if committed.term < request.vote.leader_id.term {
            return None;
        }
        let mut pace = self.pace.lock();
        if self.state.behind_for() >= BEHIND_FROM && self.is_voter() {
            pace.until = Some(Instant::now() + LIMIT_PERIOD);
        }
        if pace.until.take_if(|until| *until <= Instant::now()).is_some() {
            pace.due = None;
        }
        pace.until?;
        // Half as much again, so that a backlog shrinks.
        let bytes = request.entries.iter().filter(is_new).map(entry_bytes).sum::<usize>() * 3 / 2;
        // Bytes that were applied beyond the last `due` must not let a later burst through.
        let due = pace.due.unwrap_or(0).max(self.state.applied_bytes()) + bytes as u64;
        pace.due = Some(due);
        let is_large = request.entries.iter().map(entry_bytes).sum::<usize>() > SMALL_BYTES_MAX;
        // Without the permit, the next append that waits pays for this one too.
        let permit = is_large.then(|| self.large.clone().try_acquire_owned()).transpose().ok()?;
        let wait = self.clone().wait(committed.index, due, Instant::now());
        Some(async move {
            wait.await;
            drop(permit);
        })
    }

    /// Waits until the entry `committed` is applied, or until `due` bytes are.
    async fn wait(self: Arc<Self>, committed: u64, due: u64, arrived: Instant) {
        // This runs once the entries are synced. A slow sync must not keep the limit in force.
        let synced = Instant::now();
        let is_paid = loop {
            let applied = self.state.applied().index;
            let is_paid = self.state.applied_bytes() >= due;
            if is_paid || applied >= committed || arrived.elapsed() >= DELAY_MAX || self.is_lifted()
            {
                break is_paid;
            }
            tokio::select! {
                biased;
                () = self.state.wait_for_index(applied + 1) => {}
                () = sleep(POLL) => {}
            }
        };
        let mut pace = self.pace.lock();
        if !is_paid {
            // Otherwise a debt would grow, and slow the writers once this voter is needed.
            pace.due = None;
        }
        if synced.elapsed() >= RENEWING_DELAY {
            pace.until = Some(Instant::now() + LIMIT_PERIOD);
        }
    }

    fn is_lifted(&self) -> bool {
        let is_paused = self.pace.lock().paused_until.is_some_and(|until| Instant::now() < until);
        is_paused || self.state.is_busy() || self.state.stalled_for() >= STALLED_AFTER
    }

    /// A learner's acknowledgements slow no writer, but would keep it from being promoted.
    fn is_voter(&self) -> bool {
        let members = self.status.status().members;
        members.get(&self.status.replica_id()).is_some_and(|member| member.role == Role::Voter)
    }
}
