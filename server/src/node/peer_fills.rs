//! Shares the fetches of a peer's replicas among the calls that list indexes. Every process of an
//! application polls that list while an index is filled, and each fetch is a node's whole status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::NodeId;
use coracle_proto::v1;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Least time between the starts of two fetches from one peer.
const INTERVAL: Duration = Duration::from_millis(50);

/// The latest fetch from each peer.
#[derive(Default)]
pub(super) struct PeerFills(Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<Latest>>>>);

#[derive(Default)]
struct Latest {
    /// It is set even if the fetch is abandoned.
    began: Option<Instant>,
    /// The arrival of the last call that `replicas` may answer.
    serves_until: Option<Instant>,
    replicas: Arc<[v1::GroupStatus]>,
}

impl PeerFills {
    /// Returns a peer's replicas from a fetch that began at `called_at` or later, since a restore
    /// makes a filled index begin again. A failed fetch yields none, to all who waited for it.
    pub(super) async fn get(
        &self,
        node: NodeId,
        called_at: Instant,
        fetch: impl Future<Output = Option<Vec<v1::GroupStatus>>>,
    ) -> Arc<[v1::GroupStatus]> {
        let latest = self.0.lock().entry(node).or_default().clone();
        let mut latest = latest.lock().await;
        if latest.serves_until.is_none_or(|until| until < called_at) {
            if let Some(began) = latest.began {
                sleep_until(began + INTERVAL).await;
            }
            let began = Instant::now();
            latest.began = Some(began);
            let fetched = fetch.await;
            latest.serves_until = Some(if fetched.is_some() { began } else { Instant::now() });
            latest.replicas = fetched.unwrap_or_default().into();
        }
        latest.replicas.clone()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_share_a_fetch_that_is_no_older_than_they_are() {
        let (fills, fetches) = (PeerFills::default(), Cell::new(0));
        let call = async |delay_ms: u64| {
            sleep(Duration::from_millis(delay_ms)).await;
            let fetch = async {
                fetches.set(fetches.get() + 1);
                sleep(Duration::from_millis(10)).await;
                Some(vec![v1::GroupStatus { shard: fetches.get(), ..Default::default() }])
            };
            fills.get(NodeId(2), Instant::now(), fetch).await[0].shard
        };
        assert_eq!(join_all([0, 5, 20, 40, 200].map(call)).await, [1, 2, 2, 2, 3]);
    }
}
