//! Starts automatic splits and merges.
//!
//! [`AutoSplit`] and [`AutoMerge`] choose the shards. The work then runs as an ordinary operation.

use tokio::time::Instant;

use crate::control::controller::Controller;
use crate::control::decide::auto_merge::{self, AutoMerge};
use crate::control::decide::auto_split::{self, AutoSplit};
use crate::control::decide::reshape_records::{self, SplitSpec};
use crate::control::failpoints::Failpoint;
use crate::control::records::RecordSet;

/// The controller's in-memory state for automatic splits and merges.
#[derive(Default)]
pub(super) struct AutoReshape {
    splits: AutoSplit,
    merges: AutoMerge,
}

impl Controller {
    pub(super) async fn auto_reshape(&self, snapshot: &RecordSet, memory: &mut AutoReshape) {
        self.auto_split(snapshot, &mut memory.splits).await;
        self.auto_merge(snapshot, &mut memory.merges).await;
    }

    /// Starts a split of a large or hot shard, if one is due.
    async fn auto_split(&self, snapshot: &RecordSet, splits: &mut AutoSplit) {
        let (known, now) = (self.observed.lock().clone(), Instant::now());
        let Some((shard, by)) = splits.next(snapshot, &known, now) else { return };
        let points = self.split_points(snapshot, shard.id).await;
        let at = points.and_then(|points| auto_split::position(&shard, &points, by));
        let begun = match at {
            Err(why) => Err(why),
            Ok(at) => {
                let work = SplitSpec { shard: shard.id, at, by, automatic: true, undoes: 0 };
                let now_ms = self.records.now_ms();
                let begun = self.records.change_all(|snapshot| {
                    reshape_records::begin_split(snapshot, work, now_ms).map(|_| true)
                });
                begun.await.map(drop).map_err(|error| error.to_string())
            }
        };
        if begun.is_ok() {
            self.failpoints.at(Failpoint::OperationRecorded, shard.id, 0).await;
        }
        match begun {
            Ok(()) => tracing::info!(shard = shard.id, ?by, "automatic split started"),
            Err(why) => {
                tracing::info!(shard = shard.id, ?by, why, "automatic split not started");
                splits.refused(shard.id, why, now);
            }
        }
        self.observed.lock().unsplit = splits.reasons();
    }

    /// Starts a merge of small, idle shards in excess of the requested count, if one is due.
    async fn auto_merge(&self, snapshot: &RecordSet, merges: &mut AutoMerge) {
        let (known, now) = (self.observed.lock().clone(), Instant::now());
        let now_ms = self.records.now_ms();
        let Some(pair) = merges.next(snapshot, &known, (now, now_ms)) else { return };
        let begun = self
            .records
            .change_all(|snapshot| auto_merge::begin(snapshot, pair, now_ms).map(|_| true));
        let (left, right) = pair;
        match begun.await {
            Ok(_) => {
                self.failpoints.at(Failpoint::OperationRecorded, left, 0).await;
                tracing::info!(left, right, "automatic merge started");
            }
            Err(why) => {
                tracing::info!(left, right, %why, "automatic merge not started");
                merges.refused(pair, now);
            }
        }
    }
}
