//! Defines the crate's error type. Variants are named by what the caller must do; `server` maps
//! them to gRPC.

use std::io;
use std::path::{Path, PathBuf};

use coracle_storage_env::ReplicaId;
use coracle_storage_env::fs::is_full;

/// A storage error. Broken invariants panic instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Data on disk differs from what was written. Discard the replica and rebuild it from its
    /// group.
    #[error("{}: damaged at byte {offset}: {why}", file.display())]
    Corruption {
        /// The damaged file.
        file: PathBuf,
        /// Byte offset in the file.
        offset: u64,
        /// The check that failed.
        why: String,
    },
    /// The file has an unknown format version. Use a newer release.
    #[error(
        "{}: unknown format version {found} (newest supported: {known}); start the node with \
         the newer release that wrote it", file.display()
    )]
    Format {
        /// The file with the unknown format.
        file: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest version that this program reads.
        known: u32,
    },
    /// The replica has no `create` record, or was destroyed. Create it first.
    #[error("replica {0} is unknown to this node's log")]
    UnknownReplica(ReplicaId),
    /// The replica lost acknowledged data and accepts only `destroy`. Rebuild it under a fresh id.
    #[error("replica {replica} is recovering: {why}; rebuild it from its group under a fresh id")]
    Recovering {
        /// The replica that must not serve.
        replica: ReplicaId,
        /// File, offset and reason of the damage.
        why: String,
    },
    /// The call violated a precondition (an index gap, a limit, a name). Nothing was changed.
    #[error("{why}")]
    Invalid {
        /// The violated precondition.
        why: String,
    },
    /// The queue is full. Nothing was changed; retry later.
    #[error("overloaded: {why}")]
    Overloaded {
        /// The limit that was reached.
        why: String,
    },
    /// The disk is full.
    #[error("{}: no space left on the device", path.display())]
    Full {
        /// The file or directory that could not grow.
        path: PathBuf,
    },
    /// An I/O operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The storage engine failed. The replica stops.
    #[error("state store: {why}")]
    Engine {
        /// The engine's error message.
        why: String,
    },
    /// Storage was closed, or stopped after a failed write. Whether the operation took effect is
    /// unknown.
    #[error("storage is stopped: {why}")]
    Stopped {
        /// Reason for the stop.
        why: String,
    },
}

impl Error {
    /// Wraps an I/O error; a full disk becomes [`Error::Full`].
    pub fn io(path: &Path, source: io::Error) -> Error {
        let path = path.to_path_buf();
        if is_full(&source) { Error::Full { path } } else { Error::Io { path, source } }
    }

    /// Reports corruption at an offset of a file.
    pub fn corruption(file: &Path, offset: u64, why: impl Into<String>) -> Error {
        Error::Corruption { file: file.to_path_buf(), offset, why: why.into() }
    }

    /// Reports a violated precondition.
    pub fn invalid(why: impl Into<String>) -> Error {
        Error::Invalid { why: why.into() }
    }
}
