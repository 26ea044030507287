//! Bounds the delay of a peer's clock reading by a round trip.
//!
//! Each status carries a stamp of its sender's monotonic clock, and returns the latest stamps that
//! the sender received. A peer that returns a stamp read its clock after that stamp was made. No
//! wall clock takes part, so the bound holds however wrong the clocks are.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_proto::peer::{Echo, NodeFacts};
use coracle_proto::shard_map::NodeId;
use tokio::time::Instant;

use super::cluster_time::millis;

/// Stamps that a status returns, which keeps it small in a large cluster. The latest ones stay, so
/// the response to a heartbeat has the stamp of its request.
const ECHOES_MAX: usize = 16;
/// Time for which an echo also bounds the peer's later readings that come without one.
const ECHO_AGE_MAX: Duration = Duration::from_secs(5);

/// The stamps that one node has exchanged with its peers.
#[derive(Debug)]
pub struct RoundTrips {
    started: Instant,
    /// The latest stamp of each peer and its arrival, oldest first.
    received: VecDeque<(NodeId, u64, Instant)>,
    /// The earliest time at which each peer can have read its clock for its latest echo.
    read_after: BTreeMap<NodeId, Instant>,
}

impl RoundTrips {
    /// Starts the stamps at `started`.
    pub fn new(started: Instant) -> RoundTrips {
        RoundTrips { started, received: VecDeque::new(), read_after: BTreeMap::new() }
    }

    /// Returns a status with only the stamp and the echoes. Read the wall clock for it afterwards.
    pub fn stamp(&self, now: Instant) -> NodeFacts {
        let since = |then| millis(now.saturating_duration_since(then));
        let echo = |&(peer, stamp_ms, at): &(NodeId, u64, Instant)| Echo {
            node: peer.0,
            stamp_ms,
            held_ms: since(at),
        };
        let echoes = self.received.iter().map(echo).collect();
        NodeFacts { stamp_ms: Some(since(self.started)), echoes, ..NodeFacts::default() }
    }

    /// Records a status from `peer` to the node `local`, and returns the greatest possible age of
    /// its clock reading. `None` if that is unknown, as with peers up to release 0.2.
    pub fn receive(
        &mut self,
        now: Instant,
        (peer, local): (NodeId, NodeId),
        facts: &NodeFacts,
    ) -> Option<Duration> {
        self.received.retain(|(other, ..)| *other != peer);
        self.received.extend(facts.stamp_ms.map(|stamp_ms| (peer, stamp_ms, now)));
        if self.received.len() > ECHOES_MAX {
            self.received.pop_front();
        }
        let echo = facts.echoes.iter().find(|echo| echo.node == local.0);
        let sum =
            echo.map(|echo| Duration::from_millis(echo.stamp_ms.saturating_add(echo.held_ms)));
        // The echo of a stamp from before a restart lies in the future. So can one that the peer
        // has held for long by a faster clock.
        match sum.and_then(|sum| self.started.checked_add(sum)).filter(|after| *after <= now) {
            Some(after) => {
                self.read_after.insert(peer, after);
                Some(now - after)
            }
            None => {
                let age = now.saturating_duration_since(*self.read_after.get(&peer)?);
                (age <= ECHO_AGE_MAX).then_some(age)
            }
        }
    }

    /// Drops what is known of a peer that left the cluster.
    pub fn forget(&mut self, peer: NodeId) {
        self.received.retain(|(other, ..)| *other != peer);
        self.read_after.remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);

    #[test]
    fn a_round_trip_excludes_the_time_at_the_peer() {
        let start = Instant::now();
        let at = |ms: u32| start + MS * ms;
        let (mut one, mut two) = (RoundTrips::new(at(0)), RoundTrips::new(at(700)));
        assert_eq!(two.receive(at(1_225), (ONE, TWO), &one.stamp(at(1_000))), None);
        let response = two.stamp(at(2_000));
        assert_eq!(one.receive(at(2_225), (TWO, ONE), &response), Some(450 * MS));
        let without_echo = NodeFacts::default();
        assert_eq!(one.receive(at(2_325), (TWO, ONE), &without_echo), Some(550 * MS));
        assert_eq!(one.receive(at(9_000), (TWO, ONE), &without_echo), None);
        let mut restarted = RoundTrips::new(at(1_900));
        assert_eq!(restarted.receive(at(2_225), (TWO, ONE), &response), None);
    }

    #[test]
    fn only_the_latest_stamps_return() {
        let now = Instant::now();
        let mut trips = RoundTrips::new(now);
        let facts = trips.stamp(now);
        for peer in (2..100).chain([99]) {
            trips.receive(now, (NodeId(peer), ONE), &facts);
        }
        let echoes = trips.stamp(now).echoes;
        assert!(echoes.iter().map(|echo| echo.node).eq(84..100), "{echoes:?}");
    }
}
