//! Defines the faults that a test can inject into a fake cluster's next requests: delays, errors,
//! and lost requests or responses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason, metadata};
use tokio::sync::Notify;

use super::addresses::address;
use crate::topology::{NodeId, ShardId};

/// A node's scripted reaction to one request. See
/// [`FakeCluster::script`](super::FakeCluster::script).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Act {
    /// Serves the request normally.
    Serve,
    /// Serves the request after a delay.
    Delay(Duration),
    /// Serves the request once the test releases it.
    Hold(Hold),
    /// Rejects the request.
    Refuse(Refusal),
    /// Drops the request.
    LoseRequest,
    /// Executes the request and drops the response.
    LoseAnswer,
    /// Breaks the node's connections without executing the request.
    Cut,
    /// Executes the request, then breaks the node's connections.
    ApplyAndCut,
    /// Breaks the node's connections after this many scan pages or delete-range progress reports.
    CutAfterPages(usize),
    /// Fails the stream after this many pages or progress reports.
    RefuseAfterPages(usize, Refusal),
}

/// A gate that blocks one request until the test releases it. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Hold(Arc<Notify>);

impl Hold {
    /// Creates a closed gate.
    pub fn new() -> Hold {
        Hold::default()
    }

    /// Releases the waiting request, or else the next one to arrive.
    pub fn release(&self) {
        self.0.notify_one();
    }

    pub(super) async fn released(&self) {
        self.0.notified().await;
    }
}

/// An error response of a server.
#[derive(Clone, Debug)]
pub struct Refusal(pub(super) Fault);

impl Refusal {
    /// Creates an error from a reason's name, such as `DISK_FULL`.
    ///
    /// # Panics
    /// If the reason is unknown.
    pub fn new(reason: &str) -> Refusal {
        let parsed = Reason::parse(reason);
        let reason = parsed.unwrap_or_else(|| panic!("unknown reason {reason:?}"));
        Refusal(Fault::new(reason, "injected by the test"))
    }

    /// Creates a `NOT_LEADER` error with an optional leader hint.
    pub fn not_leader(hint: Option<NodeId>) -> Refusal {
        let refusal = Refusal::new(Reason::NotLeader.as_str());
        match hint {
            Some(node) => {
                refusal.fact(metadata::LEADER_NODE, node).fact(metadata::LEADER_ADDR, address(node))
            }
            None => refusal,
        }
    }

    /// Creates an `OVERLOADED` error with a retry delay.
    pub fn overloaded(retry_after: Duration) -> Refusal {
        Refusal(Refusal::new(Reason::Overloaded.as_str()).0.with_retry_after(retry_after))
    }

    /// Creates a `RATE_LIMITED` error with a retry delay.
    pub fn rate_limited(retry_after: Duration) -> Refusal {
        Refusal(Refusal::new(Reason::RateLimited.as_str()).0.with_retry_after(retry_after))
    }

    /// Adds an entry to the error's metadata.
    #[must_use]
    pub fn fact(self, name: &str, value: impl ToString) -> Refusal {
        Refusal(self.0.with(name, value))
    }
}

/// The pending injected faults.
#[derive(Default)]
pub(super) struct Faults {
    scripts: BTreeMap<NodeId, VecDeque<Act>>,
    pub(super) answers_to_lose: u64,
    pub(super) requests_to_lose: u64,
    /// Number of requests to reject, and the error to return.
    pub(super) refusals: Option<(u64, Refusal)>,
    /// The error for every new watch.
    pub(super) watch_refusal: Option<Refusal>,
    pub(super) silent_shards: BTreeSet<ShardId>,
    /// The window of pipelines; 0 means none.
    pub(super) window: u32,
    pub(super) delay: Duration,
    pub(super) node_delays: BTreeMap<NodeId, Duration>,
    /// Period and length of a periodic delay.
    pub(super) nth_delay: Option<(u64, Duration)>,
    calls: u64,
}

impl Faults {
    pub(super) fn script(&mut self, node: NodeId, acts: impl IntoIterator<Item = Act>) {
        self.scripts.entry(node).or_default().extend(acts);
    }

    /// Takes the node's next scripted action.
    pub(super) fn scripted(&mut self, node: NodeId) -> Option<Act> {
        self.scripts.get_mut(&node)?.pop_front()
    }

    /// Returns the delay and the action for a new request.
    pub(super) fn next_action(&mut self, node: NodeId, is_write: bool) -> (Duration, Act) {
        self.calls += 1;
        let nth = self.nth_delay.filter(|(every, _)| self.calls.is_multiple_of(*every));
        let nth = nth.map_or(Duration::ZERO, |(_, delay)| delay);
        let node_delay = self.node_delays.get(&node).copied().unwrap_or_default();
        let delay = self.delay + node_delay + nth;
        if let Some(act) = self.scripted(node) {
            return (delay, act);
        }
        if take_one(&mut self.requests_to_lose) {
            return (delay, Act::LoseRequest);
        }
        if let Some((remaining, refusal)) = &mut self.refusals
            && take_one(remaining)
        {
            return (delay, Act::Refuse(refusal.clone()));
        }
        if is_write && take_one(&mut self.answers_to_lose) {
            return (delay, Act::LoseAnswer);
        }
        (delay, Act::Serve)
    }
}

fn take_one(remaining: &mut u64) -> bool {
    let taken = *remaining > 0;
    *remaining = remaining.saturating_sub(1);
    taken
}
