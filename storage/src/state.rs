//! Stores replica state, one ordered store per replica: encoding, flushes, checkpoints, compaction
//! and swaps. It knows nothing of shards, Raft, hashing or requests.
//!
//! **Durability.** Stores have no write-ahead log; the node's shared Raft log serves as one. A
//! [`Batch`] is atomic, and durable only after [`Engine::flush`]; a crash leaves a prefix of whole
//! batches. The state machine therefore writes the applied position in the same batch as the data,
//! reads it at open ([`ReplicaState::applied_bytes`]) and replays from there.
//!
//! **Two engines, one contract.** Real nodes use [`RocksEngines`], on disk or in memory. Simulation
//! uses [`MapEngines`], a deterministic ordered map that does all I/O through [`coracle_storage_env::Fs`]. One
//! conformance suite covers both.
//!
//! Higher layers validate reads and writes (apply), schedule flushes (the host) and transfer
//! checkpoints (snapshots).

mod physical;
mod batch;
mod write_attempt;
pub mod key;
pub mod value;
mod versioned;
pub mod filter;
mod dead_runs;
mod row_cache;
mod read_speed;
pub mod checkpoint;
mod staged;
mod engine;
mod changes;
mod result_queues;
mod deferred;
mod image;
mod map_engine;
mod write_throttle;
mod encrypted_env;
mod rocks_options;
mod garbage;
mod rocks_view;
mod rocks_manifest;
mod rocks_checkpoint;
mod rocks_filter;
mod disk_space;
mod rocks;
mod rocks_version;
mod read;
mod export;
mod prefetch;
mod indexed_batch;
mod change_record;
mod cached_reads;
mod sample;
mod deletes;
mod old_versions;
mod replica_state;

pub use batch::{Batch, BatchOp, ResultOp};
pub use cached_reads::CachedReads;
pub use change_record::{ChangeRecord, ChangeWriter, change_records, mark_change_log_format};
pub use checkpoint::{CHUNK_BYTES, FileEntry, IncomingCheckpoint, Manifest};
pub use dead_runs::{DeadRunSkipper, SkippedRun};
pub use deletes::Deletes;
#[doc(hidden)]
pub use encrypted_env::EncryptedEnv;
pub use engine::{
    Cursor, DataFile, Engine, EngineMemory, Engines, Entry, FileRange, OpenState, SweepMode, View,
    WriteWaits,
};
pub use export::{LiveKey, Slice, SliceRequest, read_slice};
pub use filter::{ArcFilter, Filter, FilterState};
pub use indexed_batch::IndexedBatch;
pub use key::{Key, Kind, MetaName};
pub use map_engine::MapEngines;
pub use old_versions::OldVersions;
pub use physical::PhysicalKey;
pub use prefetch::{Lookup, PREFETCH_WINDOW, Prefetch, Prefetcher, Wanted};
pub use read::{KeyRange, Reader, Scan, ScanItem};
pub use read_speed::ReadSpeed;
pub use replica_state::{ReplicaState, is_locks_format, mark_locks_format};
pub use rocks::RocksEngines;
pub use rocks_options::StateOptions;
pub use rocks_version::ROCKSDB_VERSION;
pub use row_cache::RowCache;
pub use sample::Sample;
pub use staged::{ListedFile, StagedFiles};
pub use versioned::Versioned;
pub use write_attempt::WriteAttempt;
