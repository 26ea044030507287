//! Runs the parts of one delta, on the nodes of its ring, and collects their files.
//!
//! A part that fails, or that another node does not finish in time, is repeated once under a new
//! tag. Only the answer of one attempt counts, so a late writer merely leaves files behind.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_backup::Bucket;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{self, PartArc, WritePart};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::NodeId;
use coracle_server_planner::record_set::RecordsError;
use coracle_storage_env::Mutant;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::part::{NODE_PARTS_MAX, PartWriter, Written, discard, unusable};
use super::record::Entry;
use super::ring;
use super::span::Sizes;
use super::state::BackupControl;
use super::writers::{Part, Writers};

/// Shortest time for another node's part. Beyond its time, a part is repeated. The controller's own
/// parts have no limit, so they outwait an outage of the bucket.
const PART_TIMEOUT_MIN: Duration = Duration::from_secs(20);
/// Bytes per second at which another node's part has time for the whole delta.
const PART_RATE_MIN: u64 = 1 << 20;
/// Time for which a node gets no parts after one has failed there.
const AVOID_TIME: Duration = Duration::from_secs(60);

/// When a part last failed on each node.
pub(super) type Failures = Mutex<BTreeMap<NodeId, Instant>>;

/// The parts of one delta.
pub(super) struct Parts<'a> {
    pub(super) control: &'a BackupControl,
    pub(super) entry: &'a Entry,
    pub(super) bucket: &'a dyn Bucket,
    pub(super) failures: &'a Failures,
    pub(super) sizes: Sizes,
}

impl Parts<'_> {
    /// Writes `whole`, which has all arcs, in as many parts as its expected size calls for. Unless
    /// the result is too large, it has every change, apart from those of keyspaces that are gone.
    pub(super) async fn write(
        &self,
        mut whole: WritePart,
        expected_bytes: u64,
    ) -> Result<Written, Fault> {
        let map = self.control.map.current().ok_or(RecordsError::NoMap)?;
        let writers = self.writers()?;
        let own = ring::named(&map, &self.entry.settings.ring)?;
        let with_leader = |arc: PartArc| (own.locate(Position(arc.start)).leader, arc);
        let arcs = std::mem::take(&mut whole.arcs).into_iter().map(with_leader).collect();
        let parts = writers.divide(arcs, expected_bytes.div_ceil(self.sizes.part));
        let is_sole = parts.len() == 1;
        if !is_sole {
            whole.search_upto = 0;
        }
        whole.timeout_ms = part_timeout(expected_bytes, &self.sizes).as_millis() as u64;
        let (cores, mut running) = (Semaphore::new(NODE_PARTS_MAX), FuturesUnordered::new());
        for Part { node, arcs } in parts {
            let part = WritePart { arcs, ..whole.clone() };
            running.push(self.write_part(part, (node, &writers), is_sole, &cores));
        }
        let mut all = Written::default();
        while let Some(result) = running.next().await {
            match result {
                Ok(written) => all.add(written),
                Err(fault) => {
                    drop(running);
                    discard(self.bucket, &all.files).await;
                    return Err(fault);
                }
            }
            let skips_last = running.len() == 1 && Mutant::DeltaPrecedesLastPart.enabled();
            if all.tally.is_too_large() || skips_last {
                break;
            }
        }
        Ok(all)
    }

    fn writers(&self) -> Result<Writers, Fault> {
        let (_, controller) = self.control.identity_store.identity().ok_or(RecordsError::NoMap)?;
        let ring = &self.entry.settings.ring;
        let is_inside = self.control.is_inside(ring) || Mutant::InlinesForeignDelta.enabled();
        let reachable = self.control.reachable_in(ring)?;
        let mut failures = self.failures.lock();
        failures.retain(|_, failed_at| failed_at.elapsed() < AVOID_TIME);
        let mut healthy = reachable.clone();
        healthy.retain(|node| !failures.contains_key(node));
        if is_inside {
            return Ok(Writers::choose(controller, &healthy));
        }
        // An outage of the bucket fails them all, and the deltas must go on as soon as it ends.
        let mut oldest_first = reachable;
        oldest_first.sort_by_key(|node| failures.get(node).copied());
        Writers::among(healthy).or_else(|| Writers::among(oldest_first)).ok_or_else(|| {
            let message = "the controller reaches no node of the ring: coracle doctor";
            Fault::new(Reason::NoQuorum, message)
        })
    }

    /// Writes a part on `node`, or else on its substitute.
    async fn write_part(
        &self,
        part: WritePart,
        (node, writers): (NodeId, &Writers),
        is_sole: bool,
        cores: &Semaphore,
    ) -> Result<Written, Fault> {
        if is_sole && writers.may_inline {
            // If it fails, the next round repeats it.
            return self.write_here(&part, Some(self.sizes.inline_max)).await;
        }
        let fault = match self.write_on(node, &part, cores).await {
            Ok(written) => return Ok(written),
            Err(fault) => fault,
        };
        if self.failures.lock().insert(node, Instant::now()).is_none() {
            let (backup, why) = (&self.entry.settings.name, fault.message);
            tracing::warn!(backup, node = node.0, why, "a part of a delta failed, and is repeated");
        }
        self.write_on(writers.substitute(node), &part, cores).await
    }

    async fn write_on(
        &self,
        node: NodeId,
        part: &WritePart,
        cores: &Semaphore,
    ) -> Result<Written, Fault> {
        if self.control.identity_store.is_local(node) {
            let _core = cores.acquire().await.expect("the semaphore is never closed");
            return self.write_here(part, None).await;
        }
        let written = self.write_there(node, part).await;
        written.map_err(|why| unusable(format!("n{} did not write its part: {why}", node.0)))
    }

    async fn write_here(
        &self,
        part: &WritePart,
        inline_bytes_max: Option<u64>,
    ) -> Result<Written, Fault> {
        let writer = PartWriter {
            part: &WritePart { timeout_ms: 0, ..part.clone() },
            inline_bytes_max,
            feed: &**self.control.started_feed()?,
            bucket: self.bucket,
            uploader: &self.control.uploader,
            exec: &*self.control.exec,
            name: "the controller",
            on_wait: &|why| self.control.note_delta_error(self.entry, why),
        };
        writer.write().await
    }

    async fn write_there(&self, node: NodeId, part: &WritePart) -> Result<Written, String> {
        let within = Duration::from_millis(part.timeout_ms);
        let answer: peer::PartWritten =
            self.control.nodes.ask(node, Kind::WritePart(part.clone()), within).await?;
        let written = Written::from_proto(answer).map_err(|error| error.to_string())?;
        if !self.bucket.url().is_folder() {
            return Ok(written);
        }
        // The node's folder may be a copy.
        for file in &written.files {
            let (name, size) = (&file.object.name, file.object.size);
            if self.bucket.size(name).await.map_err(|error| error.to_string())? != Some(size) {
                return Err(format!(
                    "the controller does not see {}: mount one shared file system there on all \
                     nodes",
                    self.bucket.url().object(name)
                ));
            }
        }
        Ok(written)
    }
}

/// Returns the time for another node's part. Parts are divided by arcs, so the one with a busy shard
/// may have nearly all of the delta.
fn part_timeout(expected_bytes: u64, sizes: &Sizes) -> Duration {
    Duration::from_secs(expected_bytes.min(sizes.delta) / PART_RATE_MIN).max(PART_TIMEOUT_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_has_time_for_a_whole_delta_of_a_backlog() {
        let sizes = Sizes::of(false);
        let seconds = [0, 17, 200, 9_000].map(|mib| part_timeout(mib << 20, &sizes).as_secs());
        assert_eq!(seconds, [20, 20, 200, 256]);
    }
}
