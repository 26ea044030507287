//! Names the versions of a node's long scans to the shards' leaders, which hold them (see
//! `scans`). A scan of one entity counts for all shards of its ring too, because a merge keeps
//! the higher GC threshold.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::shard_map::{KeyspaceId, Ring, RingId};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::apply::history::RETENTION_MS_MIN;
use coracle_raft::clock::HybridTime;
use futures_util::stream::{self, StreamExt};
use tokio::time::{Instant, sleep};

use super::Holds;
use super::scans::{KEEP, UNTIL_SCANS_END};
use crate::call::context::RequestContext;
use crate::route::{FAN_OUT_MAX, Router, rings};

/// Interval for checking whether a version has become old; short relative to any history.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Age from which a version is named, unless half of the history is less. Most scans end sooner,
/// and until then the loss of this node can cost a paused scan its version.
const OLD_MS: u64 = 10_000;
/// Interval between renewals, unless a quarter of the history is less. A failed one is not repeated
/// sooner.
const RENEW_MS: u64 = 15_000;
/// Timeout of each request: longer than an election.
const TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_MS: u64 = KEEP.as_millis() as u64;

/// What this node has last named in a keyspace.
struct Named {
    version: u64,
    /// The time of the next renewal.
    next: Instant,
}

/// Renews the versions of this node's scans, and withdraws those of scans that have ended. Never
/// returns.
pub(crate) async fn run(router: &Router, holds: &Holds) {
    // A restarted node must not withdraw what the tokens of its last run need.
    let holder = HybridTime::at_ms(router.now_ms()).0 | u64::from(router.node().0 as u16);
    rings::run_for_each(router.map(), |ring| run_in(router, holds, ring, holder)).await;
}

async fn run_in(router: &Router, holds: &Holds, ring: RingId, holder: u64) {
    let mut named: BTreeMap<u32, Named> = BTreeMap::new();
    loop {
        let has_served = holds.scans.has_served.notified();
        let needs = holds.scans.served();
        if needs.is_empty() && named.is_empty() {
            has_served.await;
            continue;
        }
        let ids: BTreeSet<u32> = needs.keys().chain(named.keys()).copied().collect();
        for id in ids {
            let Ok(map) = router.current_map() else { break };
            let keyspace = map.keyspace_by_id(KeyspaceId(id));
            let Some(keyspace) = keyspace.filter(|it| it.ring == ring) else {
                named.remove(&id);
                continue;
            };
            let request = |version, keep: Duration| v1::PinVersionRequest {
                route: None,
                keyspace: keyspace.name.clone(),
                version,
                until_ms: UNTIL_SCANS_END,
                holder,
                keep_ms: keep.as_millis() as u64,
            };
            let need = needs.get(&id).copied();
            let need = need.filter(|it| is_due(keyspace.history_ms, age_ms(router, it.0)));
            let Some((version, until)) = need else {
                // A leader that misses this keeps the version as long as it was told to.
                if let Some(last) = named.remove(&id) {
                    send_to_all(
                        router,
                        holds,
                        map.ring(ring),
                        request(last.version, Duration::ZERO),
                    )
                    .await;
                }
                continue;
            };
            let now = Instant::now();
            let last = named.entry(id).or_insert(Named { version, next: now });
            if version < last.version || now >= last.next {
                let interval_ms = RENEW_MS.min(keyspace.history_ms.max(RETENTION_MS_MIN) / 4);
                (last.version, last.next) = (version, now + Duration::from_millis(interval_ms));
                let keep = until.saturating_duration_since(now);
                send_to_all(router, holds, map.ring(ring), request(version, keep)).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether a scan has run for long enough to keep its version in any case.
pub(crate) fn is_old(router: &Router, keyspace: KeyspaceId, version: u64) -> bool {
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

/// Sends a `PinVersionRequest` to all leaders of a ring.
async fn send_to_all(
    router: &Router,
    holds: &Holds,
    ring: Ring<'_>,
    request: v1::PinVersionRequest,
) {
    let (version, mut requests) = (request.version, Vec::new());
    for shard in ring.shards() {
        let route = Some(v1::Route { shard: shard.id.0, shard_epoch: 0 });
        requests.push(v1::PinVersionRequest { route, ..request.clone() });
    }
    let timeout = router.timing().stretch(TIMEOUT, 2);
    let send = |request| async move {
        let ctx = RequestContext::internal(timeout);
        if let Err(fault) = router.execute(holds, Operation::PinVersion(request), &ctx).await {
            tracing::debug!(version, %fault, "cannot renew a scan's version");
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
