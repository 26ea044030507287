//! Splits and merges shards during other faults. This is work for faults to interrupt, not a fault.
//! In a run with transactions, `retries` times half of them between the attempts of batches.

use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::{BalancingChange, Control, SplitAt};
use coracle_client::topology::{ClusterMap, Shard};
use coracle_proto::ring::{Arc, Position};
use coracle_storage_env::Failpoint;
use coracle_storage_env::failpoint::FailAction;
use tokio::time::{Instant, timeout_at};

use super::retries::{ADMIN_TIMEOUT, FREEZE_WAIT, Reshape};
use super::{Fault, Injector};
use crate::cluster::failpoints::Trigger;

/// Shard count at which only merges are requested, to bound the cost of a run.
const SHARDS_MAX: usize = 8;

/// Arcs smaller than this fraction of the ring are not split, so that the final probe keys reach
/// every shard.
const ARC_PARTS_MAX: u64 = 16;

impl Injector<'_> {
    /// Requests splits and merges at random intervals until `end`.
    pub(super) async fn reshape(&self, end: Instant) {
        if !self.mix.has(Fault::Reshapes) {
            return;
        }
        let client = match self.cluster.client("shaper").connect_lazy() {
            Ok(client) => client,
            Err(error) => {
                self.unexplained.borrow_mut().push(format!("the shaper's client: {error}"));
                return;
            }
        };
        // Usually back to back, so that a short run has many splits; otherwise a realistic pause.
        let seconds = [0, 0, 1, 5][self.below(4) as usize];
        let split_pause = Some(Duration::from_secs(seconds));
        let change = BalancingChange { split_pause, ..BalancingChange::default() };
        let set = tokio::time::timeout(ADMIN_TIMEOUT, client.admin().set_balancing(change)).await;
        self.trace
            .event(format_args!("splits are {split_pause:?} apart: {}", matches!(set, Ok(Ok(_)))));
        while self.pause(100, 3_000, end).await {
            let admin = client.admin();
            let Ok(Ok(map)) = tokio::time::timeout(ADMIN_TIMEOUT, admin.map()).await else {
                continue;
            };
            let ring = data_shards(&map);
            // Within a single shard, no batch would take two phases.
            let shards_min = if self.has_transactions { 2 } else { 1 };
            let splits = ring.len() < SHARDS_MAX && (ring.len() <= shards_min || self.one_in(2));
            // A slow run promises progress, so nothing may hold its batches.
            if self.has_transactions && self.slowness.is_none() && self.one_in(2) {
                let Some((reshape, sides)) = self.draw_reshape(&ring, splits) else { continue };
                // Hardly any merge would finish within a short run.
                let end = if splits { end } else { end + FREEZE_WAIT };
                let timed = self.reshape_between_attempts(&client, reshape, sides, end);
                // The run may end first.
                let _ = timeout_at(end, timed).await;
            } else if splits {
                self.split_one(&client, &ring).await;
            } else {
                self.merge_two(&client, &ring).await;
            }
        }
        client.close().await;
    }

    /// Draws a split or a merge, and returns it with the arcs on both sides of its boundary.
    fn draw_reshape(&self, ring: &[&Shard], splits: bool) -> Option<(Reshape, [Arc; 2])> {
        let neighbours = usize::from(!splits);
        let at = self.below((ring.len() - neighbours) as u64) as usize;
        let (left, right) = (ring[at], ring[at + neighbours]);
        let arc = Arc::new(left.start, right.end)?;
        let (reshape, boundary) = match splits {
            true if arc.length() < u128::from(u64::MAX / ARC_PARTS_MAX) => return None,
            true => (Reshape::Split(left.id, arc.middle()?.0), arc.middle()?),
            false => (Reshape::Merge(left.id, right.id), Position(right.start)),
        };
        Some((reshape, arc.split(boundary)?.into()))
    }

    async fn split_one(&self, client: &Client, ring: &[&Shard]) {
        let shard = ring[self.below(ring.len() as u64) as usize];
        let size = shard.end.wrapping_sub(shard.start);
        // The size of the whole ring, 2^64, wraps to 0.
        if size != 0 && size < u64::MAX / ARC_PARTS_MAX {
            return;
        }
        let (begin, quarter) = (shard.start, if size == 0 { 1 << 62 } else { size / 4 });
        let at = match self.below(4) {
            0 => SplitAt::Size,
            1 => SplitAt::Load,
            _ => SplitAt::Position(begin + quarter + self.below(2 * quarter)),
        };
        self.trace.event(format_args!("{} is split at {at:?}", shard.id));
        let is_cancelled = self.one_in(4);
        if is_cancelled && self.mix.has(Fault::Points) {
            // Kill the controller just before the split command, so that its successor sees the
            // cancellation first.
            let failpoints = [Failpoint::Split].into();
            self.cluster.failpoints.arm(Trigger {
                failpoints,
                node: None,
                skips: 0,
                action: FailAction::End,
            });
        }
        let admin = client.admin();
        let result =
            tokio::time::timeout(ADMIN_TIMEOUT, admin.split_shard(shard.id, at, false)).await;
        let Ok(Ok(started)) = result else { return };
        self.count("shard split");
        if let Some(operation) = started.operation.filter(|_| is_cancelled) {
            tokio::time::sleep(Duration::from_millis(self.below(300))).await;
            let cancelled = admin.control(Some(operation.id), Control::Cancel);
            if let Ok(Ok(_)) = tokio::time::timeout(ADMIN_TIMEOUT, cancelled).await {
                self.count("split cancelled");
            }
        }
    }

    async fn merge_two(&self, client: &Client, ring: &[&Shard]) {
        let at = self.below(ring.len() as u64 - 1) as usize;
        let (left, right) = (ring[at].id, ring[at + 1].id);
        self.trace.event(format_args!("{left} and {right} are merged"));
        let admin = client.admin();
        let result =
            tokio::time::timeout(ADMIN_TIMEOUT, admin.merge_shards(left, right, false)).await;
        if matches!(result, Ok(Ok(_))) {
            self.count("shards merged");
        }
    }
}

/// Returns the shards in ring order, without the meta group, which has no arc.
fn data_shards(map: &ClusterMap) -> Vec<&Shard> {
    map.shards.iter().filter(|shard| shard.id.0 != 0).collect()
}
