//! Defines the log's settings and their defaults.

use std::fmt;
use std::sync::Arc;

use coracle_storage_env::mutant::Mutant;

use crate::encryption::DataKey;
use crate::error::Error;

/// Callback invoked once after a failed write or sync; the node then exits.
pub type OnFatal = Arc<dyn Fn(&Error) + Send + Sync>;

/// Callback that receives the duration of a sync. Must not block.
pub type OnSync = Arc<dyn Fn(std::time::Duration) + Send + Sync>;

/// The settings of a node's [`crate::Log`].
#[derive(Clone)]
pub struct LogOptions {
    /// Preallocated size of a segment file. 64 MiB is large enough that creating one (two extra
    /// syncs) is rare, and small enough for the log cleaner to keep up. A larger batch gets a
    /// larger segment.
    pub segment_bytes: u64,
    /// Log size above which the cleaner copies lagging replicas' live records forward to free the
    /// oldest segment. The log still accepts writes above it: the host flushes and purges (see
    /// `Log::pins_by_age`), and higher layers handle full disks.
    pub log_bytes_target: u64,
    /// Live bytes up to which the oldest segment is copied forward regardless of the log's size.
    pub rewrite_small_bytes: u64,
    /// Maximum bytes copied forward per writer step; limits the delay for other operations.
    pub rewrite_step_bytes: u64,
    /// Entry cache size, shared by all replicas. Older entries are read from disk.
    pub cache_bytes: u64,
    /// Limit of the writer's queue: half a second at 128 MiB/s. Above it appenders wait; at a
    /// multiple of it callers get `Overloaded` (see `log`).
    pub queue_bytes: u64,
    /// Maximum size of a batch (one write and one sync). The rest waits for the next batch.
    pub batch_bytes: u64,
    /// Maximum size of an entry payload, vote or committed record. Larger ones are `Invalid`.
    pub entry_bytes: u64,
    /// Per-node number unknown to clients (0 is fine in tests). It is part of every segment and
    /// checksum, so client data can never be mistaken for log records.
    pub salt: u64,
    /// The key that seals the payloads of entries. A log has one for all its life, or never.
    pub key: Option<Arc<DataKey>>,
    /// Called once after a failed write or sync.
    pub on_fatal: OnFatal,
    /// Called after each sync with its duration.
    pub on_sync: OnSync,
    /// A mutant for this log only, to prove that the crash tests can fail.
    #[doc(hidden)]
    pub mutant: Option<Mutant>,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 20,
            log_bytes_target: 1 << 30,
            rewrite_small_bytes: 1 << 20,
            rewrite_step_bytes: 4 << 20,
            cache_bytes: 128 << 20,
            queue_bytes: 64 << 20,
            batch_bytes: 8 << 20,
            entry_bytes: 8 << 20,
            salt: 0,
            key: None,
            on_fatal: Arc::new(|error| tracing::error!(%error, "the log has stopped")),
            on_sync: Arc::new(|_| {}),
            mutant: None,
        }
    }
}

impl LogOptions {
    /// Returns minimal sizes, for tests that need segments to be created and freed.
    pub fn test_min() -> LogOptions {
        LogOptions {
            segment_bytes: 32 << 10,
            log_bytes_target: 128 << 10,
            rewrite_small_bytes: 256,
            rewrite_step_bytes: 8 << 10,
            cache_bytes: 2 << 10,
            queue_bytes: 256 << 10,
            batch_bytes: 8 << 10,
            entry_bytes: 16 << 10,
            ..LogOptions::default()
        }
    }
}

impl fmt::Debug for LogOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogOptions")
            .field("segment_bytes", &self.segment_bytes)
            .field("log_bytes_target", &self.log_bytes_target)
            .field("rewrite_small_bytes", &self.rewrite_small_bytes)
            .field("rewrite_step_bytes", &self.rewrite_step_bytes)
            .field("cache_bytes", &self.cache_bytes)
            .field("queue_bytes", &self.queue_bytes)
            .field("batch_bytes", &self.batch_bytes)
            .field("entry_bytes", &self.entry_bytes)
            .field("mutant", &self.mutant)
            .finish_non_exhaustive()
    }
}
