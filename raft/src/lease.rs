//! Defines the Raft timeouts and the vote embargo that make lease reads safe.
//!
//! A leader cannot simply read its own state, because it may be cut off while a successor accepts
//! writes. Asking a quorum costs each read a round trip. So a leader serves reads locally while a
//! quorum has acknowledged it within the lease, because those followers grant no vote until the
//! lease expires. Let A lead B and C, with the default lease of 500 ms:
//!
//! ```text
//!   0 ms  A sends a heartbeat, which C never gets.
//!  10 ms  B receives it, and grants no vote until 510.
//!  20 ms  A receives B's response, and is then cut off. Its lease counts from 0.
//! 375 ms  A stops reading under the lease.
//! 510 ms  B may vote for C, which may then accept writes.
//! ```
//!
//! If B restarted at 100 and voted at once, C could overwrite what A serves until 375. That is the
//! first of three hazards that need guards:
//!
//! - A restarted node has forgotten its acknowledgements. It neither votes nor campaigns for one
//!   lease (the *vote embargo*). openraft does the like only if the stored vote names an elected
//!   leader, and `LogStore::save_vote` does not wait for that record.
//! - Clock drift could make the leader's lease outlast the followers'. Reads use only three
//!   quarters of it.
//! - Nodes could use different timeouts. Each names its lease when it connects, and a leader counts
//!   an acknowledgement under the shorter one. The embargo covers the lease before the restart too.

use std::time::Duration;

use coracle_storage_env::Mutant;
use tokio::time::Instant;

/// Longest wait of a commit notice for the next entry. It spans the gaps between the entries of a
/// busy group. A follower that nobody waits for may learn of a commit three times as late.
const NOTICE_DELAY_MAX: Duration = Duration::from_millis(30);

/// Round trip up to which the windows of entries, chunks and reads suffice as they are.
const WINDOW_ROUND_TRIP: Duration = Duration::from_millis(125);

/// Round trips of a leadership transfer: the last entries, the target's consent, the request, the
/// votes and the first heartbeat, and one to spare.
pub const TRANSFER_ROUND_TRIPS: u32 = 5;

/// Round trips between voters for which the settings lengthen the lease.
const ROUND_TRIPS_PER_LEASE: u32 = 6;

/// Heartbeats within a lease, at least.
const HEARTBEATS_PER_LEASE: u32 = 5;
/// Shortest interval between heartbeats.
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);

/// Raft timeouts. [`Timing::check`] validates their relations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Interval between leader heartbeats.
    pub heartbeat: Duration,
    /// Shortest election timeout, counted after the lease.
    pub election_min: Duration,
    /// Longest election timeout; also the lease.
    pub election_max: Duration,
    /// The longest round trip between two nodes.
    pub round_trip: Duration,
    /// The longest round trip to a node with which this one votes. The heartbeat interval and the
    /// election timeouts already allow for it.
    pub voter_round_trip: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(250),
            election_max: Duration::from_millis(500),
            round_trip: Duration::ZERO,
            voter_round_trip: Duration::ZERO,
        }
    }
}

impl Timing {
    /// Returns the time after a leader's last message during which followers grant no votes.
    pub fn lease(&self) -> Duration {
        self.election_max
    }

    /// Lengthens a timeout that suits nearby nodes, for a wait that takes up to `round_trips`.
    pub fn stretch(&self, timeout: Duration, round_trips: u32) -> Duration {
        timeout + self.round_trip * round_trips
    }

    /// Lengthens a wait of an election, in which only voters take part.
    pub(crate) fn stretch_for_voters(&self, wait: Duration, round_trips: u32) -> Duration {
        wait + self.voter_round_trip * round_trips
    }

    /// Returns the lease as it would be if the most distant nodes voted. It measures the waits for
    /// requests that may involve any node, and never bounds a read under the lease.
    pub(crate) fn distant_lease(&self) -> Duration {
        self.lease() + self.round_trip.saturating_sub(self.voter_round_trip) * ROUND_TRIPS_PER_LEASE
    }

    /// Widens a window that suits nearby nodes, so that distant ones get a similar rate.
    pub fn widen(&self, window: usize) -> usize {
        window * (1 + (self.round_trip.as_millis() / WINDOW_ROUND_TRIP.as_millis()) as usize)
    }

    /// Returns the part of a lease that reads may use.
    pub(crate) fn read_share(lease: Duration) -> Duration {
        lease * 3 / 4
    }

    /// Returns the interval between heartbeats to a follower that has named `lease`.
    pub(crate) fn heartbeat_for(&self, lease: Duration) -> Duration {
        self.heartbeat.min(HEARTBEAT_MIN.max(lease / HEARTBEATS_PER_LEASE))
    }

    /// Returns how long a commit notice may wait for the next entry.
    pub(crate) fn notice_delay(&self) -> Duration {
        NOTICE_DELAY_MAX.min(self.heartbeat / 2)
    }

    /// Returns the age up to which an acknowledged append replaces a heartbeat; zero if the
    /// timeouts leave no room for that.
    ///
    /// It is below the heartbeat interval, so an idle group omits none. Together with that interval
    /// and a tick it is below `election_min`, and below half of the lease.
    pub(crate) fn heartbeat_omission(&self) -> Duration {
        // An upper bound for the interval of `runtime::Ticks`.
        let tick = self.heartbeat * 5 / 8;
        let gap = self.heartbeat + tick + Duration::from_millis(1);
        self.election_min.saturating_sub(gap).min(self.heartbeat * 4 / 5)
    }

    /// Describes an inconsistency between the timeouts; `None` if they are valid.
    pub fn check(&self) -> Option<String> {
        if self.heartbeat < HEARTBEAT_MIN {
            return Some("raft.heartbeat_interval is below 10ms".to_owned());
        }
        if self.lease() < self.heartbeat * HEARTBEATS_PER_LEASE {
            return Some(format!(
                "raft.election_timeout_max ({:?}) is also the lease and must be at least 5 × raft.heartbeat_interval ({:?})",
                self.election_max, self.heartbeat
            ));
        }
        if self.election_min >= self.election_max {
            return Some(format!(
                "raft.election_timeout_min ({:?}) must be below raft.election_timeout_max ({:?})",
                self.election_min, self.election_max
            ));
        }
        None
    }
}

/// The time until which a replica neither votes nor campaigns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VoteEmbargo(Option<Instant>);

impl VoteEmbargo {
    /// Starts the embargo of a restarted replica, which may just have acknowledged a leader.
    pub(crate) fn after_restart(lease: Duration) -> Self {
        if Mutant::NoEmbargo.enabled() {
            return Self::none();
        }
        Self(Some(Instant::now() + lease))
    }

    /// Returns no embargo, for a new replica that has acknowledged no leader.
    pub(crate) fn none() -> Self {
        Self(None)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.0.is_some_and(|end| Instant::now() < end)
    }

    pub(crate) fn end(&self) -> Option<Instant> {
        self.0
    }
}
