//! Sends changes of the shard map to the clients that watch it: as deltas to those that take them,
//! and at a pace that leaves the node time for requests.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::{MarkedMap, ShardMap};
use coracle_proto::v1;
use coracle_server_request::route::Router;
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
struct Pacer {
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

/// The form in which a caller gets a map.
enum Form {
    Whole(Arc<ShardMap>),
    Delta(Box<v1::MapDelta>),
}

impl Form {
    fn of(marked: &MarkedMap, delta: Option<v1::MapDelta>) -> Form {
        match delta {
            Some(delta) => Form::Delta(Box::new(delta)),
            None => Form::Whole(marked.map().clone()),
        }
    }
}

/// State shared by all calls for the shard map.
pub(super) struct MapSender {
    router: Arc<Router>,
    pacer: Pacer,
}

impl MapSender {
    pub(super) fn new(router: Arc<Router>) -> MapSender {
        MapSender { router, pacer: Pacer::default() }
    }

    /// Answers a single call. `have_epoch` is the epoch of the caller's map, if it takes deltas.
    pub(super) fn answer(
        &self,
        marked: &MarkedMap,
        have_epoch: Option<u64>,
    ) -> v1::WatchMapResponse {
        let delta = have_epoch.and_then(|have| marked.since_epoch(have));
        self.response(Form::of(marked, delta.map(|it| with_all_leaders(it, marked.map()))))
    }

    /// Adds cluster time, which a client needs for its first request ids, and the round trip.
    fn response(&self, form: Form) -> v1::WatchMapResponse {
        let (mut map, mut delta) = match form {
            Form::Whole(map) => (Some(map.to_proto()), None),
            Form::Delta(delta) => (None, Some(*delta)),
        };
        let changed = delta.as_mut().and_then(|delta| delta.changed.as_mut());
        if let Some(sent) = map.as_mut().or(changed) {
            sent.server_time_ms = self.router.now_ms();
            sent.round_trip_ms = self.router.timing().round_trip.as_millis() as u32;
        }
        v1::WatchMapResponse { map, delta }
    }
}

/// One subscriber to the shard map.
pub(super) struct MapWatcher {
    sender: Arc<MapSender>,
    changes: watch::Receiver<u64>,
    from_epoch: u64,
    takes_deltas: bool,
    /// The [`MarkedMap::change`] that the subscriber has.
    sent: Option<u64>,
}

impl MapWatcher {
    pub(super) fn new(
        sender: Arc<MapSender>,
        from_epoch: u64,
        have_epoch: Option<u64>,
    ) -> MapWatcher {
        let changes = sender.router.map().watch();
        MapWatcher { sender, changes, from_epoch, takes_deltas: have_epoch.is_some(), sent: None }
    }

    /// Returns the first map after `from_epoch`, then each change. Changes between two calls, and
    /// while the subscriber waits for its turn, are coalesced.
    pub(super) async fn next(&mut self) -> Option<v1::WatchMapResponse> {
        loop {
            self.changes.borrow_and_update();
            if let Some(marked) = self.sender.router.map().marked() {
                match self.sent.replace(marked.change()) {
                    // The first map is not paced: a client gives up on a node that delays it.
                    None if self.from_epoch == 0 || marked.map().epoch().0 > self.from_epoch => {
                        let form = Form::of(&marked, None);
                        return Some(self.sender.response(form));
                    }
                    Some(sent) if sent != marked.change() => {
                        let form = self.form(sent, &marked);
                        return self.change_in_turn(sent, marked, form).await;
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
        marked: Arc<MarkedMap>,
        mut form: Form,
    ) -> Option<v1::WatchMapResponse> {
        let bytes = match &form {
            Form::Whole(_) => marked.whole_bytes(),
            Form::Delta(delta) => delta.encoded_len(),
        };
        let wait = self.sender.pacer.book(bytes, Instant::now());
        if !wait.is_zero() {
            // Otherwise each waiting subscriber could keep another map alive.
            drop((marked, form));
            sleep(wait).await;
            let marked = self.sender.router.map().marked()?;
            form = self.form(sent, &marked);
            self.sent = Some(marked.change());
        }
        Some(self.sender.response(form))
    }

    fn form(&self, sent: u64, marked: &MarkedMap) -> Form {
        Form::of(marked, self.takes_deltas.then(|| marked.since_change(sent)).flatten())
    }
}

/// Names every known leader in a delta. A caller's epoch does not tell which it has heard of: it
/// may have its map from a node that was cut off before an election.
fn with_all_leaders(delta: v1::MapDelta, map: &ShardMap) -> v1::MapDelta {
    let leaders = map.all_shards().filter_map(|it| {
        Some(v1::LeaderHint { shard: it.id.0, node: it.leader?.0, term: it.leader_term })
    });
    v1::MapDelta { leaders: leaders.collect(), ..delta }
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
