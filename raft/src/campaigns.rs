//! Postpones a replica's campaigns where elections take longer than the election timeout.
//!
//! A new campaign ends the election before it. With slow disks or starved processors none would
//! ever be won, or its leader would be deposed at once. So a replica waits longer after a slow sync
//! of its vote, and after several elections in a short time. A leader whose connection closes is
//! dead rather than slow, and is replaced without that wait.
//!
//! Over long links, two replicas often campaign within one round trip and split the vote. Their
//! pre-votes cross then, so the one with the higher id notices it and gives way.
//!
//! A leader that has begun a transfer does not campaign before it has stepped down. openraft would
//! after an election timeout, against a slow target or after the leader has resigned.

use std::time::Duration;

use coracle_storage_env::Mutant;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Recent elections that cause no backoff: one after a failure, and one after a split vote.
const ELECTIONS_FREE: u32 = 2;
/// Doublings of the lease in the longest backoff, which is 4 s by default.
const DOUBLINGS_MAX: u32 = 3;
/// Leases after which one election is forgotten.
const FORGET_LEASES: u32 = 20;
/// Longest wait after the sync of a vote. A disk that takes longer counts as stalled, and an
/// election need not wait for it.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(2);

/// The recent elections of one replica.
#[derive(Debug)]
pub(crate) struct Campaigns {
    lease: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The term of the latest election, and the time when it began.
    latest: (u64, Instant),
    /// The recent elections at that time.
    elections: u32,
    /// The last sign of a leader or of an election; `None` if the leader is known to be dead.
    heard_at: Option<Instant>,
    /// The time by which the other voters will have synced their votes, if their disks are alike.
    synced_at: Option<Instant>,
    /// The latest term with a granted pre-vote of a lower id, and the time of its first one. Later
    /// ones do not count, so a rival that cannot win holds this replica back only once.
    rival: (u64, Option<Instant>),
    /// The latest term in which this replica began a leadership transfer.
    transferred: Option<u64>,
}

impl Campaigns {
    pub(crate) fn new(lease: Duration) -> Self {
        let (latest, rival) = ((0, Instant::now()), (0, None));
        let (heard_at, synced_at, transferred) = (None, None, None);
        let state = State { latest, elections: 0, heard_at, synced_at, rival, transferred };
        Self { lease, state: Mutex::new(state) }
    }

    /// Notes an election that no leader has requested.
    pub(crate) fn election_began(&self, term: u64) {
        let mut state = self.state.lock();
        if term > state.latest.0 {
            state.elections = (self.recent(&state) + 1).min(ELECTIONS_FREE + DOUBLINGS_MAX);
            state.latest = (term, Instant::now());
            state.heard_at = Some(Instant::now());
        }
    }

    /// Notes a pre-vote that this replica has granted to one with a lower id.
    pub(crate) fn granted_to_rival(&self, term: u64) {
        let mut state = self.state.lock();
        if term > state.rival.0 {
            state.rival = (term, Some(Instant::now()));
        }
    }

    /// Returns whether a rival's pre-vote has crossed this replica's, which was sent at `sent`.
    pub(crate) fn gives_way(&self, sent: Instant) -> bool {
        self.state.lock().rival.1.is_some_and(|at| at >= sent)
    }

    /// Notes that this replica, as the leader of `term`, begins a transfer.
    pub(crate) fn transfer_began(&self, term: u64) {
        self.state.lock().transferred = Some(term);
    }

    /// Returns whether this replica has left the election of `term` to the target of a transfer.
    pub(crate) fn leaves_to_target(&self, term: u64) -> bool {
        self.state.lock().transferred.is_some_and(|led| led + 1 == term)
    }

    /// Notes a request from a leader.
    pub(crate) fn heard_leader(&self) {
        self.state.lock().heard_at = Some(Instant::now());
    }

    /// Returns the time since the last request from a leader, or since the last new vote.
    pub(crate) fn silence(&self) -> Duration {
        self.state.lock().heard_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Notes how long the sync of a vote took.
    pub(crate) fn vote_synced(&self, took: Duration) {
        self.state.lock().synced_at = Some(Instant::now() + SYNC_WAIT_MAX.min(took * 2));
    }

    /// Ends the current wait.
    pub(crate) fn allow(&self) {
        let mut state = self.state.lock();
        (state.heard_at, state.synced_at) = (None, None);
    }

    /// Returns for how long the replica must have heard nothing before it campaigns.
    pub(crate) fn backoff(&self) -> Duration {
        self.backoff_of(&self.state.lock())
    }

    /// Returns whether a campaign must wait.
    pub(crate) fn must_wait(&self) -> bool {
        let (state, now) = (self.state.lock(), Instant::now());
        let backs_off = state.heard_at.is_some_and(|at| now < at + self.backoff_of(&state));
        let syncs = state.synced_at.is_some_and(|at| now < at);
        (backs_off || syncs) && !Mutant::CampaignsAtOnce.enabled()
    }

    fn backoff_of(&self, state: &State) -> Duration {
        match self.recent(state).saturating_sub(ELECTIONS_FREE) {
            0 => Duration::ZERO,
            doublings => self.lease * (1 << doublings),
        }
    }

    fn recent(&self, state: &State) -> u32 {
        let forgotten = state.latest.1.elapsed().div_duration_f64(self.lease * FORGET_LEASES);
        state.elections.saturating_sub(forgotten as u32)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
mod tests {
    use tokio::time::advance;

    use super::*;

    const LEASE: Duration = Duration::from_millis(500);

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_with_elections_and_ends_with_time() {
        let campaigns = Campaigns::new(LEASE);
        for (term, leases) in [(1, 0), (2, 0), (2, 0), (3, 2), (4, 4), (5, 8), (6, 8)] {
            campaigns.election_began(term);
            assert_eq!(campaigns.backoff(), LEASE * leases, "term {term}");
        }
        advance(LEASE * 7).await;
        campaigns.heard_leader();
        advance(LEASE * 7).await;
        assert!(campaigns.must_wait());
        advance(LEASE).await;
        assert!(!campaigns.must_wait());
        advance(LEASE * FORGET_LEASES * DOUBLINGS_MAX).await;
        assert_eq!(campaigns.backoff(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_gives_way_to_a_rival_once_per_term() {
        let campaigns = Campaigns::new(LEASE);
        for (term, gives_way) in [(2, true), (2, false), (3, true)] {
            advance(LEASE).await;
            let sent = Instant::now();
            assert!(!campaigns.gives_way(sent));
            campaigns.granted_to_rival(term);
            assert_eq!(campaigns.gives_way(sent), gives_way, "term {term}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_sync_postpones_campaigns_unless_the_leader_is_dead() {
        let campaigns = Campaigns::new(LEASE);
        campaigns.vote_synced(Duration::from_millis(900));
        advance(Duration::from_millis(1_799)).await;
        assert!(campaigns.must_wait());
        campaigns.allow();
        assert!(!campaigns.must_wait());
        campaigns.vote_synced(Duration::from_secs(15));
        advance(SYNC_WAIT_MAX).await;
        assert!(!campaigns.must_wait());
    }
}
