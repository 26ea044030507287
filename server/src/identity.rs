//! Persists the node's identity (`IDENTITY`) and known peers (`PEERS`), and locks the data
//! directory against other processes.

mod file;
mod peers;
mod start_history;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_raft::types::NodeId;
use coracle_storage::fs::{read_file, write_file_atomic};
use coracle_storage::{Fs, OpenMode};
use rand::{Rng, RngExt};

pub use peers::{Peer, Peers};
pub use start_history::{Fingerprint, PeerStarts, RolledBack, Start, StartHistory};

use file::{FieldReader, FieldWriter};

const IDENTITY: &str = "IDENTITY";
const LOCK: &str = "LOCK";

/// The newest format that this program reads, and the one that it writes.
pub const FORMAT: u32 = 1;

/// Files allowed in a directory without an identity: leftovers of an interrupted start, the
/// bootstrap plan and join nonce (both precede the identity), and what `mkfs` creates.
const PRE_IDENTITY_FILES: [&str; 10] = [
    LOCK,
    PROBE,
    "IDENTITY.new",
    "PEERS",
    "PEERS.new",
    "INIT",
    "INIT.new",
    "JOIN",
    "JOIN.new",
    "lost+found",
];

/// Temporary file that tests whether the directory is writable.
const PROBE: &str = "PROBE";

/// Files that only a node with an identity creates.
const MEMBER_FILES: [&str; 7] = ["log", "shards", "MAP", "SALT", "STARTS", "SEEN", "REFUSED"];

/// Unique id of a cluster: 128 random bits, formatted as a UUID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(String);

impl ClusterId {
    /// Generates a random id.
    pub fn generate(rng: &mut impl Rng) -> ClusterId {
        let mut bits: u128 = rng.random();
        // Set the version 4 and variant bits, so that tools accept it as a UUID.
        bits = bits & !(0xf << 76) | 0x4 << 76;
        bits = bits & !(0x3 << 62) | 0x2 << 62;
        let hex = format!("{bits:032x}");
        let parts = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]];
        ClusterId(parts.join("-"))
    }

    /// Parses an id; returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<ClusterId> {
        let dash = |at: usize| matches!(at, 8 | 13 | 18 | 23);
        let fits = |(at, byte): (usize, u8)| match dash(at) {
            true => byte == b'-',
            false => byte.is_ascii_digit() || matches!(byte, b'a'..=b'f'),
        };
        let whole = text.len() == 36 && text.bytes().enumerate().all(fits);
        whole.then(|| ClusterId(text.to_owned()))
    }

    /// Returns the text form.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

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
        "{} has format {found}, this program reads up to {FORMAT}: start the newer release that \
         wrote it", file.display()
    )]
    Format {
        /// The file.
        file: PathBuf,
        /// Its format.
        found: u32,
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
    fn io(path: &Path, source: io::Error) -> Error {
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

/// Whether the directory is locked against other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locking {
    /// An OS file lock, released however the process exits.
    Process,
    /// No lock: simulated files are visible to one node only.
    None,
}

/// Result of opening a data directory.
#[derive(Debug)]
pub enum OpenedDir {
    /// The directory has no identity yet.
    FreshDir(FreshDir),
    /// The directory has an identity, whose start count was just incremented.
    Existing(Identity),
}

/// A writable, locked directory without an identity.
#[derive(Debug)]
pub struct FreshDir {
    locked: LockedDir,
}

/// The node's persistent identity. Holds the directory's lock.
///
/// Invariant: the synced start count on disk is at least [`Identity::start_count`], so two runs on
/// one directory never share a count. `starts` detects copied directories.
#[derive(Debug)]
pub struct Identity {
    locked: LockedDir,
    cluster_id: ClusterId,
    node_id: NodeId,
    hash_seed: u64,
    start_count: u64,
    starts: StartHistory,
}

/// A directory and its lock.
struct LockedDir {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// Unlocked when it is dropped.
    lock: Option<std::fs::File>,
}

impl fmt::Debug for LockedDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dir.fmt(f)
    }
}

impl Identity {
    /// Opens or creates a data directory. For an existing node, first increments and syncs the
    /// start count.
    pub fn open(fs: Arc<dyn Fs>, dir: &Path, locking: Locking) -> Result<OpenedDir, Error> {
        make_dir(&*fs, dir).map_err(|error| Error::io(dir, error))?;
        let names = fs.read_dir(dir).map_err(|error| Error::io(dir, error))?;
        // Check before creating any file, to leave an unrelated directory untouched.
        let existing = names.iter().any(|name| name == IDENTITY);
        if !existing {
            refuse_foreign(dir, &names)?;
        }
        let lock = match locking {
            Locking::Process => Some(lock(dir)?),
            Locking::None => None,
        };
        let locked = LockedDir { fs, dir: dir.to_owned(), lock };
        // Check again under the lock: another process may just have written an identity.
        if !exists(&*locked.fs, &dir.join(IDENTITY))? {
            locked.probe()?;
            return Ok(OpenedDir::FreshDir(FreshDir { locked }));
        }
        locked.check_refused()?;
        let mut identity = Identity::read(locked)?;
        if identity.starts.is_copy(identity.start_count, identity.locked.origin()) {
            identity.starts.is_unverified = true;
            // Persist this first: rewriting IDENTITY erases the evidence of the copy.
            identity.starts.save(&*identity.locked.fs, dir)?;
        }
        identity.start_count = identity.start_count.max(identity.starts.own.start_count) + 1;
        identity.write()?;
        Ok(OpenedDir::Existing(identity))
    }

    fn read(locked: LockedDir) -> Result<Identity, Error> {
        let path = locked.dir.join(IDENTITY);
        let bytes = read_file(&*locked.fs, &path).map_err(|error| Error::io(&path, error))?;
        let mut reader = FieldReader::new(&path, &bytes)?;
        let cluster = reader.take("cluster")?;
        let starts = StartHistory::load(&*locked.fs, &locked.dir)?;
        let identity = Identity {
            starts,
            cluster_id: ClusterId::parse(cluster)
                .ok_or_else(|| reader.damaged(format!("{cluster:?} is not a valid cluster id")))?,
            node_id: NodeId(reader.take_number("node")?),
            hash_seed: reader.take_number("hash_seed")?,
            start_count: reader.take_number("start_count")?,
            locked,
        };
        reader.end()?;
        Ok(identity)
    }

    fn write(&self) -> Result<(), Error> {
        let mut fields = FieldWriter::new(
            "Who this node is. Written by the node at every start; never copy or edit it.",
        );
        fields.put("cluster", &self.cluster_id);
        fields.put("node", self.node_id.0);
        fields.put("hash_seed", self.hash_seed);
        fields.put("start_count", self.start_count);
        let path = self.locked.dir.join(IDENTITY);
        write_file_atomic(&*self.locked.fs, &path, &fields.finish())
            .map_err(|error| Error::io(&path, error))
    }

    /// The cluster.
    pub fn cluster_id(&self) -> &ClusterId {
        &self.cluster_id
    }

    /// The node.
    pub fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// Seed of the position hash, the same on all nodes of a cluster.
    pub fn hash_seed(&self) -> u64 {
        self.hash_seed
    }

    /// Returns the number of this start, from 1.
    pub fn start_count(&self) -> u64 {
        self.start_count
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.locked.dir
    }

    /// Checks that the directory belongs to the given cluster and node; `None` matches any.
    pub fn expect(&self, cluster: Option<&ClusterId>, node: Option<NodeId>) -> Result<(), Error> {
        let dir = &self.locked.dir;
        if let Some(wanted) = cluster.filter(|wanted| **wanted != self.cluster_id) {
            let (found, wanted) = (self.cluster_id.clone(), wanted.clone());
            return Err(Error::OtherCluster { dir: dir.clone(), found, wanted });
        }
        if let Some(wanted) = node.filter(|wanted| *wanted != self.node_id) {
            return Err(Error::OtherNode { dir: dir.clone(), found: self.node_id, wanted });
        }
        Ok(())
    }
}

impl FreshDir {
    /// Assigns an identity to the directory. Durable when it returns.
    pub fn adopt(
        self,
        cluster_id: ClusterId,
        node_id: NodeId,
        hash_seed: u64,
    ) -> Result<Identity, Error> {
        assert!(node_id.0 != 0, "node id 0 means no identity");
        let (locked, starts) = (self.locked, StartHistory::default());
        let identity = Identity { locked, cluster_id, node_id, hash_seed, start_count: 1, starts };
        identity.write()?;
        Ok(identity)
    }
}

impl LockedDir {
    /// Checks that the directory is writable before the node requests an identity.
    fn probe(&self) -> Result<(), Error> {
        let path = self.dir.join(PROBE);
        let attempt = || {
            if self.fs.exists(&path) {
                self.fs.remove_file(&path)?;
            }
            let file = self.fs.open(&path, OpenMode::CreateNew)?;
            file.write_at(&[0; 4096], 0)?;
            file.sync()?;
            self.fs.remove_file(&path)?;
            self.fs.sync_dir(&self.dir)
        };
        attempt().map_err(|error| Error::io(&self.dir, error))
    }
}

/// Creates the directory and its ancestors durably. Otherwise a power loss could drop the directory
/// entry, and the synced IDENTITY with it.
fn make_dir(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> =
        dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !fs.exists(dir)).collect();
    fs.create_dir_all(dir)?;
    for made in missing {
        let parent = made.parent().filter(|parent| !parent.as_os_str().is_empty());
        fs.sync_dir(parent.unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

/// Returns whether `path` exists. An I/O error must not count as "missing", which would
/// reinitialize state.
fn exists(fs: &dyn Fs, path: &Path) -> Result<bool, Error> {
    fs.try_exists(path).map_err(|error| Error::io(path, error))
}

fn refuse_foreign(dir: &Path, names: &[String]) -> Result<(), Error> {
    let foreign: Vec<&str> = names
        .iter()
        .map(String::as_str)
        .filter(|name| !PRE_IDENTITY_FILES.contains(name))
        .collect();
    let dir = dir.to_owned();
    if foreign.is_empty() {
        return Ok(());
    }
    let found = match foreign.len() {
        0..=3 => foreign.join(", "),
        more => format!("{} and {} more", foreign[..3].join(", "), more - 3),
    };
    match foreign.iter().all(|name| MEMBER_FILES.contains(name)) {
        true => Err(Error::MissingIdentity { dir, found }),
        false => Err(Error::NotDataDir { dir, found }),
    }
}

/// Takes the lock and records the process id for error messages.
#[allow(clippy::disallowed_methods, reason = "an OS file lock; the simulation takes none")]
fn lock(dir: &Path) -> Result<std::fs::File, Error> {
    let path = dir.join(LOCK);
    let open =
        std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let mut file = open.map_err(|error| Error::io(&path, error))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(std::fs::TryLockError::WouldBlock) => {
            let mut holder = String::new();
            // The id is only for the message, so read errors are ignored.
            let read = io::Read::read_to_string(&mut io::Read::take(&mut file, 32), &mut holder);
            let holder = read.ok().map(|_| holder.trim().to_owned());
            let holder =
                holder.filter(|pid| !pid.is_empty() && pid.bytes().all(|b| b.is_ascii_digit()));
            return Err(Error::InUse { dir: dir.to_owned(), holder });
        }
        Err(std::fs::TryLockError::Error(error)) => return Err(Error::io(&path, error)),
    }
    let note = format!("{}\n", std::process::id());
    file.set_len(0)
        .and_then(|()| std::os::unix::fs::FileExt::write_all_at(&file, note.as_bytes(), 0))
        .map_err(|error| Error::io(&path, error))?;
    Ok(file)
}
