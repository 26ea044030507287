//! Lists the reasons why a node cannot start on a data directory.

use std::io;
use std::path::{Path, PathBuf};

use coracle_proto::shard_map::NodeId;

use super::cluster_id::ClusterId;
use crate::release::Release;

/// The format of the metadata files. That of `IDENTITY` rises with the cluster's active version.
pub const FORMAT: u32 = 1;

/// Reason why a node cannot start on a directory. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory contains unrelated files.
    #[error(
        "{} is not a data directory of Coracle: it holds {found}, and no IDENTITY; \
         name an empty or new directory with --data-dir", dir.display()
    )]
    NotDataDir {
        /// The directory.
        dir: PathBuf,
        /// Some of the file names.
        found: String,
    },
    /// The directory contains node data but no identity.
    #[error(
        "{} holds {found} but no IDENTITY, so its node is unknown. Restore IDENTITY from the \
         original directory, or start this node empty in a new directory: its cluster \
         rebuilds its replicas", dir.display()
    )]
    MissingIdentity {
        /// The directory.
        dir: PathBuf,
        /// Names of the files found.
        found: String,
    },
    /// A file is corrupt.
    #[error(
        "{} is damaged: {why}. Start this node empty in a new directory: its cluster rebuilds its \
         replicas{aside}", file.display(),
        aside = if file.ends_with("PEERS") { "; or remove PEERS, which is rebuilt from --join" } else { "" }
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The failed check.
        why: String,
    },
    /// A newer release wrote the file.
    #[error(
        "{} has format {found}, this program reads up to {newest}: start the newer release that \
         wrote it", file.display()
    )]
    Format {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format that this program reads.
        newest: u32,
    },
    /// A release that is two or more minor versions ahead used the directory last.
    #[error(
        "{} was last used by version {last} and this program is {own}, but a node may go back \
         only one minor version at a time. Start it with {last} again, or install {step} first and \
         run it on every node", dir.display()
    )]
    DistantRelease {
        /// The directory.
        dir: PathBuf,
        /// The version that used it last.
        last: Release,
        /// This program's version.
        own: Release,
        /// The version to install first.
        step: String,
    },
    /// The directory belongs to another cluster.
    #[error(
        "{} belongs to cluster {found}, not to {wanted}: --data-dir or --join is wrong. A node \
         never changes its cluster; to join this one, start it in an empty directory", dir.display()
    )]
    OtherCluster {
        /// The directory.
        dir: PathBuf,
        /// Cluster id on disk.
        found: ClusterId,
        /// Expected cluster id.
        wanted: ClusterId,
    },
    /// The directory belongs to another node.
    #[error(
        "{} belongs to node n{}, not to n{wanted}: --data-dir is wrong, or the directory was copied. \
         A copy must never run; start n{wanted} in its own directory",
        dir.display(), found.0, wanted = wanted.0
    )]
    OtherNode {
        /// The directory.
        dir: PathBuf,
        /// Node id on disk.
        found: NodeId,
        /// Expected node id.
        wanted: NodeId,
    },
    /// The same node is running from another directory.
    #[error(
        "{} must not be started: {why}. Remove it; with an empty directory this process \
         becomes a new node. If the other process and its directory are permanently gone, \
         remove only {}: the node then starts here and the cluster rebuilds the missing data", dir.display(), dir.join("REFUSED").display()
    )]
    Refused {
        /// The directory.
        dir: PathBuf,
        /// Evidence of the other process.
        why: String,
    },
    /// Another process holds the directory's lock.
    #[error(
        "{} is in use by {}: stop it first, or give this node a directory of its own \
         with --data-dir", dir.display(),
        holder.as_deref().map_or("another process".to_owned(), |pid| format!("process {pid}"))
    )]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// Process id of the lock holder, if recorded.
        holder: Option<String>,
    },
    /// The disk is full.
    #[error("{}: the disk is full: free some space (a node needs it even to start)", path.display())]
    Full {
        /// Path that could not be written.
        path: PathBuf,
    },
    /// No write permission, or a read-only file system.
    #[error(
        "{} cannot be written ({source}): give the directory to the user that runs the node \
         (chown), or remount it writable", path.display()
    )]
    ReadOnly {
        /// Path that could not be written.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Any other I/O error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl Error {
    pub(super) fn io(path: &Path, source: io::Error) -> Error {
        use io::ErrorKind;
        let path = path.to_owned();
        match source.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Error::Full { path },
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                Error::ReadOnly { path, source }
            }
            _ => Error::Io { path, source },
        }
    }
}
