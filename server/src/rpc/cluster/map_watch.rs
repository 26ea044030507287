//! Sends changes of the shard map to the clients that watch it: as deltas to those that take them,
//! and at a pace that leaves the node time for requests.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::{MarkedMap, ShardMap};
use coracle_proto::v1;
use coracle_server_request::router::Router;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Changes that a node sends to its watchers in a second: a few percent of a core. Further watchers
/// wait for their turn, and are redirected meanwhile.
const MESSAGES_PER_SECOND_MAX: u32 = 2_000;
/// The same limit in bytes, for whole maps: less than half of a link of 1 Gbit/s.
const BYTES_PER_SECOND_MAX: u64 = 50_000_000;
/// A node that has been quiet sends the allowance of this time at once. It is short, because the
/// first new leader of a failover is announced while other shards still elect theirs.
const BURST: Duration = Duration::from_millis(100);

/// Gives all watchers of a node their turns, in the order in which they ask.
///
/// It is no queue: a stream whose client does not read is not polled, and would hold up the others.
#[derive(Default)]
pub(super) struct Pacer {
    /// The time up to which the allowance is spent.
    spent_until: Mutex<Option<Instant>>,
}

impl Pacer {
    /// Books a message, and returns how long it must wait.
    fn book(&self, bytes: usize, now: Instant) -> Duration {
        let by_size = Duration::from_nanos(bytes as u64 * (1_000_000_000 / BYTES_PER_SECOND_MAX));
        let cost = by_size.max(Duration::from_secs(1) / MESSAGES_PER_SECOND_MAX);
        let mut spent_until = self.spent_until.lock();
        let until = spent_until.map_or(now, |until| until.max(now)) + cost;
        *spent_until = Some(until);
        (until - now).saturating_sub(BURST)
    }
}

/// One subscriber to the shard map.
pub(super) struct MapWatcher {
    router: Arc<Router>,
    pacer: Arc<Pacer>,
    changes: watch::Receiver<u64>,
    from_epoch: u64,
    takes_deltas: bool,
    /// The [`MarkedMap::change`] that the subscriber has.
    sent: Option<u64>,
}

impl MapWatcher {
    pub(super) fn new(
        router: Arc<Router>,
        pacer: Arc<Pacer>,
        from_epoch: u64,
        takes_deltas: bool,
    ) -> MapWatcher {
        let changes = router.map().watch();
        MapWatcher { router, pacer, changes, from_epoch, takes_deltas, sent: None }
    }

    /// Returns the first map after `from_epoch`, then each change. Changes between two calls, and
    /// while the subscriber waits for its turn, are coalesced.
    pub(super) async fn next(&mut self) -> Option<v1::WatchMapResponse> {
        loop {
            self.changes.borrow_and_update();
            if let Some(marked) = self.router.map().marked() {
                match self.sent.replace(marked.change()) {
                    // The first map is not paced: a client gives up on a node that delays it.
                    None if self.from_epoch == 0 || marked.map().epoch().0 > self.from_epoch => {
                        return Some(map_or_delta(&self.router, marked.map(), None));
                    }
                    Some(sent) if sent != marked.change() => {
                        return self.change_in_turn(sent, marked).await;
                    }
                    // From now on, leader changes within the subscriber's epoch are sent too.
                    _ => {}
                }
            }
            self.changes.changed().await.ok()?;
        }
    }

    /// Waits for the subscriber's turn, and returns what has changed by then since `sent`.
    async fn change_in_turn(
        &mut self,
        sent: u64,
        mut marked: Arc<MarkedMap>,
    ) -> Option<v1::WatchMapResponse> {
        let mut delta = self.delta(sent, &marked);
        let bytes = delta.as_ref().map_or(marked.whole_bytes(), Message::encoded_len);
        let wait = self.pacer.book(bytes, Instant::now());
        if !wait.is_zero() {
            // Otherwise each waiting subscriber could keep another map alive.
            drop((marked, delta));
            sleep(wait).await;
            marked = self.router.map().marked()?;
            delta = self.delta(sent, &marked);
            self.sent = Some(marked.change());
        }
        Some(map_or_delta(&self.router, marked.map(), delta))
    }

    fn delta(&self, sent: u64, marked: &MarkedMap) -> Option<v1::MapDelta> {
        if self.takes_deltas { marked.since_change(sent) } else { None }
    }
}

/// Names every known leader in a delta. A caller's epoch does not tell which it has heard of: it
/// may have its map from a node that was cut off before an election.
pub(super) fn with_all_leaders(delta: v1::MapDelta, map: &ShardMap) -> v1::MapDelta {
    let leaders = map.all_shards().filter_map(|it| {
        Some(v1::LeaderHint { shard: it.id.0, node: it.leader?.0, term: it.leader_term })
    });
    v1::MapDelta { leaders: leaders.collect(), ..delta }
}

/// Returns the delta if there is one, else the whole map. Adds cluster time, which a client needs
/// for its first request ids, and the round trip.
pub(super) fn map_or_delta(
    router: &Router,
    map: &ShardMap,
    mut delta: Option<v1::MapDelta>,
) -> v1::WatchMapResponse {
    let mut whole = delta.is_none().then(|| map.to_proto());
    let changed = delta.as_mut().and_then(|delta| delta.changed.as_mut());
    if let Some(sent) = whole.as_mut().or(changed) {
        sent.server_time_ms = router.now_ms();
        sent.round_trip_ms = router.timing().round_trip.as_millis() as u32;
    }
    v1::WatchMapResponse { map: whole, delta }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_watchers_get_their_turns_within_both_limits() {
        let now = Instant::now();
        for (bytes, at_once) in [(200, 200), (500_000, 10)] {
            let pacer = Pacer::default();
            let waits: Vec<_> = (0..3 * at_once).map(|_| pacer.book(bytes, now)).collect();
            assert_eq!(waits.iter().filter(|wait| wait.is_zero()).count(), at_once);
            assert!(waits.is_sorted());
            assert_eq!(waits.last(), Some(&Duration::from_millis(200)));
            assert_eq!(pacer.book(bytes, now + Duration::from_millis(300)), Duration::ZERO);
        }
    }
}
