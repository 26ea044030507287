//! Holds what a node's rounds in one ring have found.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use coracle_proto::shard_map::{KeyspaceId, RingId, ShardId};
use parking_lot::Mutex;

use super::sharing::SharedRead;
use super::stalls::Stalls;

/// How far a subscription is behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionLag {
    /// The subscription.
    pub name: String,
    /// The name of its ring; empty for `default`.
    pub ring: String,
    /// The keyspace whose changes it delivers.
    pub keyspace: String,
    /// Age of its lowest cursor.
    pub lag: Duration,
    /// How long its unacknowledged changes are kept.
    pub keep: Duration,
    /// Whether history has passed its lowest cursor.
    pub has_gap: bool,
    /// Age of its oldest waiting change if it has not advanced for minutes; otherwise zero.
    pub stalled_for: Duration,
}

/// What the rounds have found. Each entry has the shard of its subscription's keys.
#[derive(Default)]
pub(super) struct Report {
    pub(super) lags: Vec<(ShardId, SubscriptionLag)>,
    /// Why a subscription holds nothing.
    pub(super) unheld: Vec<(ShardId, String)>,
    /// The rounds that have failed since, and the last one's error.
    pub(super) failed_rounds: u32,
    pub(super) error: String,
}

/// The state of a node's rounds in one ring.
pub(super) struct Rounds {
    pub(super) ring: RingId,
    pub(super) report: Mutex<Report>,
    pub(super) stalls: tokio::sync::Mutex<Stalls>,
    /// The last result of `stalls`, by subscription.
    pub(super) stalled_for: Mutex<BTreeMap<String, Duration>>,
    /// Whether the last round's map lacked the ring's keyspace of subscriptions.
    pub(super) was_absent: AtomicBool,
    /// That keyspace and the version of its last scan, if the scan found no subscription.
    pub(super) empty_at: Mutex<Option<(KeyspaceId, u64)>>,
    pub(super) shared: SharedRead,
}

impl Rounds {
    pub(super) fn new(ring: RingId) -> Rounds {
        let (report, stalls, stalled_for, was_absent, empty_at, shared) = Default::default();
        Rounds { ring, report, stalls, stalled_for, was_absent, empty_at, shared }
    }
}
