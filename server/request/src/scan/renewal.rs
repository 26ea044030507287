//! Names the versions of a node's long scans to the shards' leaders, which hold them (see
//! `scan_holds`). A scan of one entity counts for all shards too, because a merge keeps the higher
//! GC threshold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{Keyspace, KeyspaceId, Node, ShardMap};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::{formats, v1};
use coracle_raft::apply::history::{PIN_MS_MAX, RETENTION_MS_MIN};
use coracle_raft::clock::HybridTime;
use coracle_server_base::release::Release;
use futures_util::stream::{self, StreamExt};
use tokio::time::{Instant, sleep};

use crate::context::RequestContext;
use crate::fix_version::FAN_OUT_MAX;
use crate::router::Router;
use crate::scan_holds::{KEEP, UNTIL_SCANS_END};

/// Interval for checking whether a version has become old; short relative to any history.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Age from which a version is named, unless half of the history is less. Most scans end sooner,
/// and until then the loss of this node can cost a paused scan its version.
const OLD_MS: u64 = 10_000;
/// Interval between renewals, unless a quarter of the history is less. A failed one is not repeated
/// sooner.
const RENEW_MS: u64 = 15_000;
/// Timeout of each request: longer than an election.
const TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_MS: u64 = KEEP.as_millis() as u64;
/// Age of the oldest version that can be pinned for [`KEEP`], with a margin for the clocks.
const PINNED_AGE_MS_MAX: u64 = PIN_MS_MAX - KEEP_MS - 1_000;

/// Renews the versions of this node's scans. Never returns.
pub(crate) async fn run(router: &Arc<Router>) {
    // The version that was last named in each keyspace, and the time of the next renewal.
    let mut named: BTreeMap<u32, (u64, Instant)> = BTreeMap::new();
    loop {
        let oldest = router.scans.oldest_served();
        named.retain(|keyspace, _| oldest.contains_key(keyspace));
        if oldest.is_empty() {
            router.scans.has_served.notified().await;
            continue;
        }
        for (id, version) in oldest {
            let Ok(map) = router.current_map() else { break };
            let Some(keyspace) = map.keyspace_by_id(KeyspaceId(id)) else { continue };
            let is_named =
                |(last, next): &(u64, Instant)| version >= *last && Instant::now() < *next;
            if is_due(keyspace.history_ms, age_ms(router, version))
                && !named.get(&id).is_some_and(is_named)
            {
                let interval_ms = RENEW_MS.min(keyspace.history_ms.max(RETENTION_MS_MIN) / 4);
                named.insert(id, (version, Instant::now() + Duration::from_millis(interval_ms)));
                renew(router, &map, keyspace, version).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether a scan has run for long enough to keep its version in any case.
pub(super) fn is_old(router: &Router, keyspace: KeyspaceId, version: u64) -> bool {
    let map = router.map().current();
    let history_ms = map.and_then(|map| Some(map.keyspace_by_id(keyspace)?.history_ms));
    age_ms(router, version) >= old_ms(history_ms.unwrap_or(0))
}

fn old_ms(history_ms: u64) -> u64 {
    OLD_MS.min(history_ms.max(RETENTION_MS_MIN) / 2)
}

fn age_ms(router: &Router, version: u64) -> u64 {
    router.now_ms().saturating_sub(HybridTime(version).ms())
}

/// Returns whether a version is old, and the history alone would not keep it for [`KEEP`].
fn is_due(history_ms: u64, age_ms: u64) -> bool {
    age_ms >= old_ms(history_ms) && age_ms + KEEP_MS >= history_ms
}

/// Names a version to all leaders. Also pins it where those may hold nothing for scans.
async fn renew(router: &Arc<Router>, map: &ShardMap, keyspace: &Keyspace, version: u64) {
    let is_earlier = |node: &Node| {
        Release::parse(&node.version).is_some_and(|it| Release::CURRENT.is_later_minor_than(it))
    };
    let mut wanted = vec![(version, UNTIL_SCANS_END)];
    if map.active_version() < formats::CHANGE_LOG || map.nodes().any(is_earlier) {
        let now_ms = router.now_ms();
        let oldest = HybridTime::at_ms(now_ms.saturating_sub(PINNED_AGE_MS_MAX)).0;
        wanted.push((version.max(oldest), now_ms + KEEP_MS));
    }
    let mut requests = Vec::new();
    for shard in map.shards() {
        let route = Some(v1::Route { shard: shard.id.0, shard_epoch: 0 });
        for &(version, until_ms) in &wanted {
            let keyspace = keyspace.name.clone();
            requests.push(v1::PinVersionRequest { route, keyspace, version, until_ms });
        }
    }
    let timeout = router.timing().stretch(TIMEOUT, 2);
    let send = |request| async move {
        let ctx = RequestContext::internal(timeout);
        match router.execute(Operation::PinVersion(request), &ctx).await {
            // An earlier release refuses `UNTIL_SCANS_END`.
            Err(fault) if fault.reason != Reason::InvalidArgument => {
                tracing::debug!(version, %fault, "cannot renew a scan's version");
            }
            _ => {}
        }
    };
    stream::iter(requests).for_each_concurrent(FAN_OUT_MAX, send).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_named_well_before_it_leaves_the_history() {
        let due_from = |history_ms| (0..4_000_000).find(|age_ms| is_due(history_ms, *age_ms));
        assert_eq!(due_from(60_000), Some(OLD_MS));
        assert_eq!(due_from(0), Some(RETENTION_MS_MIN / 2));
        assert_eq!(due_from(3_600_000), Some(3_600_000 - KEEP_MS));
    }
}
