//! Ends the leadership of a replica whose heartbeats reach its followers but whose entries do not.
//!
//! Entries use their own connection, which a node may be unable to open, or which may lose all
//! large packets. The heartbeats alone would prevent an election for as long as that lasts.
//!
//! A leader stays while a voter catches up, however long that takes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::ReplicaId;
use tokio::time::Instant;

use super::Host;
use crate::group::CommitProgress;

/// Interval between checks of the leaders' commit indexes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Leases without a commit after which a leader resigns: by default 5 s, the timeout of an append.
const RESIGN_LEASES: u32 = 10;
/// Time for which the node then declines transfers. The controller would otherwise return the
/// leadership immediately.
const DECLINE_PERIOD: Duration = Duration::from_secs(60);

impl Host {
    /// Makes leaders resign that have long committed none of their pending entries.
    pub(super) async fn watch_commits(self: Arc<Self>) {
        // Per leader: its progress, and when that was first seen.
        let mut waiting: BTreeMap<ReplicaId, (CommitProgress, Instant)> = BTreeMap::new();
        let wait_max = self.context.timing.lease() * RESIGN_LEASES;
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            let before = std::mem::take(&mut waiting);
            for group in self.groups() {
                let Some(progress) = group.commit_progress() else { continue };
                if group.awaits_snapshot().await {
                    continue;
                }
                let since = match before.get(&group.replica()) {
                    Some((earlier, since)) if *earlier == progress => *since,
                    _ => Instant::now(),
                };
                waiting.insert(group.replica(), (progress, since));
                if since.elapsed() >= wait_max && group.resign().await {
                    tracing::warn!(shard = %group.shard(), "no entry reaches a quorum: resigning");
                    *self.context.declines_until.lock() = Some(Instant::now() + DECLINE_PERIOD);
                }
            }
        }
    }
}
