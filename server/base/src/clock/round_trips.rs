//! Bounds the delay of a peer's clock reading by a round trip, and keeps the shortest recent one.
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
/// Least time over which the shortest round trip is taken. A burst of load takes less.
const SHORTEST_WINDOW: Duration = Duration::from_secs(10);

/// The shortest round trips to one peer, in two consecutive windows.
#[derive(Debug)]
struct Shortest {
    /// Zero until the first window has ended.
    previous: Duration,
    current: Duration,
    current_since: Instant,
    measured_at: Instant,
}

impl Shortest {
    fn new(now: Instant, trip: Duration) -> Shortest {
        Shortest { previous: Duration::ZERO, current: trip, current_since: now, measured_at: now }
    }

    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.measured_at) <= ECHO_AGE_MAX
    }

    fn record(&mut self, now: Instant, trip: Duration) {
        if !self.is_recent(now) {
            *self = Shortest::new(now, trip);
        }
        (self.current, self.measured_at) = (self.current.min(trip), now);
        if now.saturating_duration_since(self.current_since) >= SHORTEST_WINDOW {
            *self = Shortest { previous: self.current, ..Shortest::new(now, trip) };
        }
    }
}

/// The stamps that one node has exchanged with its peers.
#[derive(Debug)]
pub struct RoundTrips {
    started: Instant,
    /// The latest stamp of each peer and its arrival, oldest first.
    received: VecDeque<(NodeId, u64, Instant)>,
    /// The earliest time at which each peer can have read its clock for its latest echo.
    read_after: BTreeMap<NodeId, Instant>,
    shortest: BTreeMap<NodeId, Shortest>,
}

impl RoundTrips {
    /// Starts the stamps at `started`.
    pub fn new(started: Instant) -> RoundTrips {
        RoundTrips {
            started,
            received: VecDeque::new(),
            read_after: BTreeMap::new(),
            shortest: BTreeMap::new(),
        }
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
                let trip = now - after;
                let shortest =
                    self.shortest.entry(peer).or_insert_with(|| Shortest::new(now, trip));
                shortest.record(now, trip);
                Some(trip)
            }
            None => {
                let age = now.saturating_duration_since(*self.read_after.get(&peer)?);
                (age <= ECHO_AGE_MAX).then_some(age)
            }
        }
    }

    /// Returns the peers whose shortest recent round trip took `least` or longer, each with that
    /// time. Pauses and a busy machine lengthen only some round trips.
    pub fn distant_peers(&self, now: Instant, least: Duration) -> Vec<(NodeId, Duration)> {
        let recent = self.shortest.iter().filter(|(_, shortest)| shortest.is_recent(now));
        let trips = recent.map(|(peer, shortest)| (*peer, shortest.previous.min(shortest.current)));
        trips.filter(|(_, trip)| *trip >= least).collect()
    }

    /// Returns the shortest recent round trip to a peer, also during the first window.
    pub fn shortest(&self, now: Instant, peer: NodeId) -> Option<Duration> {
        let it = self.shortest.get(&peer).filter(|it| it.is_recent(now))?;
        Some(if it.previous.is_zero() { it.current } else { it.previous.min(it.current) })
    }

    /// Drops what is known of a peer that left the cluster.
    pub fn forget(&mut self, peer: NodeId) {
        self.received.retain(|(other, ..)| *other != peer);
        self.read_after.remove(&peer);
        self.shortest.remove(&peer);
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
    fn a_peer_is_distant_only_while_all_round_trips_are_long() {
        let start = Instant::now();
        let at = |second: u32| start + MS * 1_000 * second;
        let mut one = RoundTrips::new(start);
        let mut measure = |second: u32, trip_ms: u64| {
            let stamp_ms = u64::from(second) * 1_000 - trip_ms;
            let echoes = vec![Echo { node: ONE.0, stamp_ms, held_ms: 0 }];
            one.receive(at(second), (TWO, ONE), &NodeFacts { echoes, ..NodeFacts::default() });
            assert!(one.distant_peers(at(second + 6), 150 * MS).is_empty(), "a silent peer");
            one.distant_peers(at(second), 150 * MS)
        };
        assert!((1..=10).all(|second| measure(second, 200).is_empty()));
        assert_eq!(measure(11, 900), [(TWO, 200 * MS)]);
        assert!(measure(12, 1).is_empty());
        assert!((13..=30).all(|second| measure(second, 300).is_empty()));
        assert_eq!(measure(31, 300), [(TWO, 300 * MS)]);
        assert!(measure(60, 29_000).is_empty(), "a pause");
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
