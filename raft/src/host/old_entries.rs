//! Removes old entries from the log's files, however small or idle the log is.
//!
//! A round starts a new segment and notes each replica's applied index. After a grace period for
//! lagging followers it purges up to these indexes, and has the log cleaner remove the older
//! segments. An entry that the cleaner copied forward in between leaves with the next round.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::{Error, ReplicaId};
use coracle_storage_env::fs::{read_file, write_file_atomic};
use tokio::sync::oneshot;

use super::{Host, log_callback, log_result};
use crate::group::{Keep, Purge, WaitsFor};
use crate::job::blocking;

/// Checks per tick while a round waits for purges or for the log cleaner. Each wait ends after one
/// tick.
const POLLS_PER_TICK: u32 = 16;

impl Host {
    /// Runs a round per `interval`, checking at each `tick`. `record` holds the start time of the
    /// last complete round, so that restarts neither postpone nor repeat one.
    pub(super) async fn remove_old_entries(
        self: Arc<Self>,
        interval: Duration,
        tick: Duration,
        record: PathBuf,
    ) {
        loop {
            tokio::time::sleep(tick).await;
            let now_ms = self.context.clock.now_ms();
            // The record may be far ahead, if a wrong clock wrote it.
            let is_recent = |last_ms| Duration::from_millis(now_ms.abs_diff(last_ms)) < interval;
            if self.read_last_round(&record).await.is_some_and(is_recent) {
                continue;
            }
            let done = match self.run_round(tick).await {
                Ok(()) => self.write_last_round(&record, now_ms).await,
                failed => failed,
            };
            if let Err(error) = done {
                tracing::warn!(%error, retry_in = ?tick, "deleted values may stay in the log");
            }
        }
    }

    async fn run_round(&self, tick: Duration) -> Result<(), Error> {
        let log = &self.context.log;
        let applied: BTreeMap<ReplicaId, u64> = self
            .groups()
            .iter()
            .filter_map(|group| Some((group.replica(), group.status().applied?.index)))
            .collect();
        let (done, rolled) = oneshot::channel();
        let segment = log.roll(log_callback(done));
        log_result(rolled.await)?;
        // A follower that is offline for less than this never needs a snapshot because of a round.
        tokio::time::sleep(tick).await;
        let mut remaining = self.purge_through(&applied).await;
        for _ in 0..POLLS_PER_TICK {
            if remaining == 0 {
                break;
            }
            tokio::time::sleep(tick / POLLS_PER_TICK).await;
            remaining = self.purge_through(&applied).await;
        }
        if remaining > 0 {
            // The cleaner copies their entries forward, so they hold back no other replica's.
            tracing::warn!(replicas = remaining, "old log entries could not be purged this round");
        }
        let (done, begun) = oneshot::channel();
        log.free_before(segment, log_callback(done));
        log_result(begun.await)?;
        for _ in 0..POLLS_PER_TICK {
            tokio::time::sleep(tick / POLLS_PER_TICK).await;
            if log.stats().oldest_segment >= segment {
                return Ok(());
            }
        }
        let why = format!("log segments before {segment} remain: check the free disk space");
        Err(Error::Overloaded { why })
    }

    /// Flushes and purges each running replica that still has entries up to its index in `upto`.
    /// Returns their number; openraft purges later, so only the next call sees the effect.
    async fn purge_through(&self, upto: &BTreeMap<ReplicaId, u64>) -> usize {
        let mut remaining = 0;
        for group in self.groups() {
            let Some(&index) = upto.get(&group.replica()) else { continue };
            let status = group.status();
            if status.failed.is_some() || status.purged.map_or(0, |it| it.index) >= index {
                continue;
            }
            remaining += 1;
            if !self.has_space(group.unflushed_bytes()).await || group.is_busy() {
                continue;
            }
            let purge = Purge { keep: Keep::After(index), flushes: true, waits_for: WaitsFor::All };
            if let Err(error) = group.purge_log(purge).await {
                tracing::debug!(shard = %group.shard(), %error, "failed to purge old entries");
            }
        }
        remaining
    }

    /// Returns the recorded time; `None` if it is missing or unreadable, which makes a round due.
    async fn read_last_round(&self, record: &Path) -> Option<u64> {
        let (fs, path) = (self.context.engines.fs(), record.to_owned());
        let bytes = blocking(&*self.context.exec, move || read_file(&*fs, &path)).await;
        String::from_utf8(bytes.ok()?.ok()?).ok()?.trim().parse().ok()
    }

    async fn write_last_round(&self, record: &Path, ms: u64) -> Result<(), Error> {
        let (fs, path) = (self.context.engines.fs(), record.to_owned());
        let write = move || write_file_atomic(&*fs, &path, format!("{ms}\n").as_bytes());
        let written = blocking(&*self.context.exec, write).await.map_err(Error::invalid)?;
        written.map_err(|error| Error::io(record, error))
    }
}
