//! Lets the rounds of all nodes share one read of a ring's subscriptions, which visits its shards.
//!
//! Rounds begin at the same times of the cluster's clock, and ask the leader of its first shard.
//! It reads for the first that asks. A node that gets no answer reads for itself.

use std::time::Duration;

use coracle_proto::feed_keys::{Progress, SUBSCRIPTIONS_MAX};
use coracle_proto::shard_map::Keyspace;
use coracle_proto::{peer, v1};
use tokio::time::Instant;

use crate::feed::peers::FeedPeers;
use crate::feed::subscriptions::Subscriptions;

/// Time from the start of a read for which it serves further nodes: more than clocks differ.
const AGE_MAX: Duration = Duration::from_secs(2);
/// Names in an answer. More arise only from foreign keys, and every node then reads for itself.
const NAMES_MAX: usize = 4 * SUBSCRIPTIONS_MAX;

/// The last read that this node made for all.
#[derive(Default)]
pub(super) struct SharedRead(tokio::sync::Mutex<Option<Read>>);

struct Read {
    began: Instant,
    request: peer::SubscriptionsRequest,
    /// `None` if it failed.
    answer: Option<peer::Subscriptions>,
}

impl SharedRead {
    /// Returns the last answer if it serves the request, and otherwise runs `read`.
    pub(super) async fn serve(
        &self,
        request: peer::SubscriptionsRequest,
        read: impl Future<Output = Option<Subscriptions>>,
    ) -> Option<peer::Subscriptions> {
        let asked_at = Instant::now();
        let mut last = self.0.lock().await;
        let serves = |it: &&Read| {
            asked_at < it.began + AGE_MAX
                && it.request.keyspace == request.keyspace
                && it.answer.as_ref().is_none_or(|found| found.version >= request.version_min)
        };
        if let Some(last) = last.as_ref().filter(serves) {
            return last.answer.clone();
        }
        let began = Instant::now();
        let answer = read.await.and_then(to_wire);
        *last = Some(Read { began, request, answer: answer.clone() });
        answer
    }
}

/// Asks for the shared read. Returns `None` if it fails.
pub(super) async fn ask(
    peers: &FeedPeers,
    records: &Keyspace,
    version_min: u64,
) -> Option<Subscriptions> {
    let first = peers.router().map().current()?.ring(records.ring).shards().first()?.id;
    let subscriptions = Some(peer::SubscriptionsRequest { keyspace: records.id.0, version_min });
    let request = peer::PollRequest { subscriptions, ..Default::default() };
    let answer = peers.poll(peers.leader_of(first, None)?, request).await.ok()?;
    answer.subscriptions.map(from_wire)
}

/// Returns the time from `now_ms` to the next multiple of `interval`. It exceeds [`AGE_MAX`], so
/// that a round gets no read from before the previous one.
pub(super) fn until_next_round(now_ms: u64, interval: Duration) -> Duration {
    let earliest_ms = now_ms + AGE_MAX.as_millis() as u64 + 1;
    Duration::from_millis(earliest_ms.next_multiple_of(interval.as_millis() as u64) - now_ms)
}

fn to_wire(found: Subscriptions) -> Option<peer::Subscriptions> {
    let Subscriptions { version, all, oversized } = found;
    let cursor = |Progress { name, settings, lowest, .. }| {
        let v1::SubscriptionRecord { keyspace, keyspace_id, keep_ms, .. } = settings;
        peer::SubscriptionCursor { name, keyspace, keyspace_id, keep_ms, lowest }
    };
    let fits = all.len() + oversized.len() <= NAMES_MAX;
    let cursors = fits.then(|| all.into_iter().map(cursor).collect())?;
    Some(peer::Subscriptions { version, cursors, oversized })
}

fn from_wire(found: peer::Subscriptions) -> Subscriptions {
    let peer::Subscriptions { version, cursors, oversized } = found;
    let progress = |peer::SubscriptionCursor { name, keyspace, keyspace_id, keep_ms, lowest }| {
        let settings =
            v1::SubscriptionRecord { keyspace, keyspace_id, keep_ms, ..Default::default() };
        Progress { name, settings, lowest, members: 0 }
    };
    Subscriptions { version, all: cursors.into_iter().map(progress).collect(), oversized }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    #[test]
    fn rounds_begin_together_and_never_in_quick_succession() {
        let wait_ms = |now_ms| until_next_round(now_ms, Duration::from_secs(10)).as_millis();
        assert_eq!([10_030, 17_999, 18_000, 19_999].map(wait_ms), [9_970, 2_001, 12_000, 10_001]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_is_repeated_once_it_is_old_or_below_the_holds_of_a_shard() {
        let shared = SharedRead::default();
        let serve = async |keyspace, version_min, version| {
            let read = async move { Some(Subscriptions { version, ..Default::default() }) };
            let request = peer::SubscriptionsRequest { keyspace, version_min };
            shared.serve(request, read).await.unwrap().version
        };
        assert_eq!([serve(3, 0, 10).await, serve(3, 10, 11).await], [10, 10]);
        assert_eq!([serve(3, 11, 12).await, serve(4, 0, 13).await], [12, 13]);
        tokio::time::advance(AGE_MAX).await;
        assert_eq!(serve(4, 0, 14).await, 14);
    }
}
