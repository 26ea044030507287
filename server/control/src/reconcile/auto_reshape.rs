//! Starts automatic splits and merges.
//!
//! [`AutoSplit`] and [`AutoMerge`] choose the shards. The work then runs as an ordinary operation.

use coracle_proto::v1::{Shard, SplitBy};
use coracle_server_planner::decide::auto_merge::{self, AutoMerge};
use coracle_server_planner::decide::auto_split::{self, AutoSplit};
use coracle_server_planner::decide::reshape_records::{self, SplitSpec};
use coracle_server_planner::decide::shard_count;
use coracle_server_planner::obstacle::Obstacle;
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use tokio::time::Instant;

use crate::controller::Controller;
use crate::failpoints::Failpoint;

/// The controller's in-memory state for automatic splits and merges.
#[derive(Default)]
pub(super) struct AutoReshape {
    splits: AutoSplit,
    merges: AutoMerge,
}

impl Controller {
    pub(super) async fn auto_reshape(&self, records: &RecordSet, state: &mut AutoReshape) {
        let due = state.splits.next(records, &self.observed.lock(), Instant::now());
        for split in due {
            self.auto_split(records, split, &mut state.splits).await;
        }
        self.observed.lock().split_refusals = state.splits.reasons();
        self.auto_merge(records, &mut state.merges).await;
    }

    /// Starts a split of a large or hot shard, or one for new nodes.
    async fn auto_split(
        &self,
        records: &RecordSet,
        (shard, by): (Shard, SplitBy),
        splits: &mut AutoSplit,
    ) {
        let now = Instant::now();
        let at = if by == SplitBy::Unspecified {
            Ok(shard_count::middle(&shard))
        } else {
            let points = match self.split_points(records, shard.id).await {
                Ok(points) => points,
                Err(why) => return splits.not_sampled(shard.id, &why, Instant::now()),
            };
            let mut observed = self.observed.lock();
            if by == SplitBy::Size
                && !auto_split::confirm_size(records, &mut observed, (shard.id, &points), now)
            {
                return;
            }
            auto_split::automatic_point(records, &observed, (&shard, &points), by)
        };
        let started = match at {
            Err(why) => Err(why),
            Ok(at) => {
                let spec = SplitSpec { shard: shard.id, at, by, automatic: true, undoes: 0 };
                let now_ms = self.records.now_ms();
                let started = self.records.change_all(|records| {
                    reshape_records::begin_split(records, spec, now_ms).map(|_| true)
                });
                match started.await {
                    Ok(_) => Ok(()),
                    Err(RecordsError::Refused(why) | RecordsError::Invalid(why)) => {
                        Err(Obstacle::other(why))
                    }
                    // The shard is not at fault, so the next check tries again.
                    Err(why) => {
                        tracing::info!(shard = shard.id, %why, "automatic split not recorded");
                        return;
                    }
                }
            }
        };
        if started.is_ok() {
            self.failpoints.at(Failpoint::OperationRecorded, shard.id, 0).await;
        }
        match started {
            Ok(()) => tracing::info!(shard = shard.id, ?by, "automatic split started"),
            Err(why) => {
                tracing::info!(
                    shard = shard.id,
                    ?by,
                    why = why.text,
                    "automatic split not started"
                );
                splits.refused(shard.id, why, now);
            }
        }
    }

    /// Starts a merge of small, idle shards in excess of the requested count, if one is due.
    async fn auto_merge(&self, records: &RecordSet, merges: &mut AutoMerge) {
        let (now, now_ms) = (Instant::now(), self.records.now_ms());
        let due = merges.next(records, &self.observed.lock(), (now, now_ms));
        let Some(pair) = due else { return };
        let started = self
            .records
            .change_all(|records| auto_merge::begin(records, pair, now_ms).map(|_| true));
        let (left, right) = pair;
        match started.await {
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
