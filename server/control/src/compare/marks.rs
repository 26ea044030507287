//! Repeats the recorded verdicts and rebuilds to their replicas, which forget them in a restart.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::peer::MarkReplica;
use coracle_proto::peer::compare::Kind as Step;
use coracle_proto::v1::{self, ReplicaVerdict};
use futures_util::future::join_all;
use tokio::time::timeout;

use super::record::{self, Record, is_difference};
use crate::controller::Controller;

/// Interval between repetitions, and so the time for which a restarted replica lacks its mark.
const MARK_INTERVAL: Duration = Duration::from_secs(10);
/// Marks in flight; further ones wait. A new controller sends one to every compared replica.
const IN_FLIGHT_MAX: usize = 32;

impl Controller {
    /// Sends the marks after each change of the record, and after each interval.
    pub(crate) async fn repeat_marks(&self) {
        // Replicas that may have a mark, until they confirm that they have none.
        let mut marked = BTreeSet::new();
        // Results up to this sequence number are in `marked`.
        let mut seen = 0;
        // The previous controller may have recorded a mark that it never sent.
        self.comparisons.has_marks.notify_one();
        loop {
            let _ = timeout(MARK_INTERVAL, self.comparisons.has_marks.notified()).await;
            let Ok((record, map)) = record::load(&self.records).await else { continue };
            // Any result may withdraw a mark that another controller has set.
            for result in record.results.iter().filter(|result| result.sequence > seen) {
                marked.extend(result.replicas.iter().map(|replica| replica.replica));
            }
            seen = record.sequence;
            let marks = marks(&record, &map, &std::mem::take(&mut marked));
            for some in marks.chunks(IN_FLIGHT_MAX) {
                let mut sends = Vec::new();
                for (node, mark) in some {
                    sends.push(self.send_mark(*node, *mark));
                }
                let unclear = join_all(sends).await;
                marked.extend(unclear.into_iter().flatten());
            }
        }
    }

    /// Returns the replica unless it has confirmed that it has no mark.
    async fn send_mark(&self, node: u64, mark: MarkReplica) -> Option<u64> {
        let is_answered = self.ask_step(node, Step::Mark(mark)).await.is_ok();
        let is_clear = is_answered && mark.verdict == i32::from(ReplicaVerdict::Equal);
        (!is_clear).then_some(mark.replica)
    }
}

/// Lists the marks to send, each with its node.
fn marks(record: &Record, map: &v1::ShardMap, marked: &BTreeSet<u64>) -> Vec<(u64, MarkReplica)> {
    let mut marks = Vec::new();
    for shard in &map.shards {
        for replica in &shard.replicas {
            let verdict = record.verdict(shard.id, replica.id);
            let rebuild = record.rebuilds.contains(&replica.id);
            if is_difference(verdict) || rebuild || marked.contains(&replica.id) {
                let verdict = if is_difference(verdict) { verdict } else { ReplicaVerdict::Equal };
                let (shard, verdict) = (shard.id, verdict.into());
                marks.push((
                    replica.node,
                    MarkReplica { shard, replica: replica.id, verdict, rebuild },
                ));
            }
        }
    }
    marks
}
