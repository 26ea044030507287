//! Persists the node's identity (`IDENTITY`) and known peers (`PEERS`), and locks the data
//! directory against other processes.
//!
//! | file | content |
//! |---|---|
//! | `IDENTITY` | `cluster` (UUID), `node`, `hash_seed`, `start_count` |
//! | `PEERS` | per node: `peer = NODE start_count=N peer=ADDR client=ADDR http=ADDR zone=ZONE` |
//! | `VERSION` | `version` of the release that ran last, and its `start_count` |
//! | `LOCK` | id of the process that holds the OS lock on it |
//! | `TRUST` | see [`TRUST`] |
//!
//! The first three are checksummed text (see `file`) and are replaced atomically. A start raises and
//! syncs the start count before anything else. Peers remember it, so a copied or rolled-back
//! directory shows an old or repeated count (see `start_history`).
//!
//! The `format` of `IDENTITY` is the directory's *marked version*. Every release refuses a format
//! that it does not know, so raising it keeps older programs off the data. A start raises it to
//! [`formats::FLOOR`], before the log is replayed.

mod cluster_id;
mod error;
mod file;
mod last_release;
mod peers;
mod start_history;
mod trust;

use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_proto::formats;
use coracle_proto::shard_map::NodeId;
use coracle_storage_env::ReplicaId;
use coracle_storage_env::fs::{read_file, write_file_atomic};
use coracle_storage_env::{Fs, OpenMode};

use crate::release::Release;
use file::{FieldReader, FieldWriter, exists};
use last_release::LastRelease;

pub use cluster_id::ClusterId;
pub use error::{Error, FORMAT};
pub use peers::{Peer, Peers};
pub use start_history::{Fingerprint, PeerStarts, RolledBack, Start, StartHistory};
pub use trust::trust;

/// The file that a directory has once its node belongs to a cluster.
pub const IDENTITY: &str = "IDENTITY";
/// The file that [`trust()`] leaves. The next start removes it. If it applies, that start also removes
/// the start history, and so accepts the data on disk.
pub const TRUST: &str = "TRUST";
const LOCK: &str = "LOCK";
/// Marker file that blocks startup and contains the reason.
const REFUSED: &str = "REFUSED";

/// Files allowed in a directory without an identity: leftovers of an interrupted start, the data
/// key, bootstrap plan, join nonce and version (all precede the identity), and what `mkfs` creates.
const PRE_IDENTITY_FILES: [&str; 14] = [
    LOCK,
    PROBE,
    "ENCRYPTION",
    "ENCRYPTION.new",
    "IDENTITY.new",
    "PEERS",
    "PEERS.new",
    "INIT",
    "INIT.new",
    "JOIN",
    "JOIN.new",
    "VERSION",
    "VERSION.new",
    "lost+found",
];

/// Temporary file that tests whether the directory is writable.
const PROBE: &str = "PROBE";

/// Files that only a node with an identity creates.
const MEMBER_FILES: [&str; 11] = [
    "log",
    "shards",
    "backups",
    "MAP",
    "ACCESS",
    "FORGOTTEN",
    "LEASE",
    "SALT",
    "STARTS",
    "SEEN",
    "REFUSED",
];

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
    Fresh(FreshDir),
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
    marked_version: u32,
    starts: StartHistory,
}

/// A directory and its lock.
struct LockedDir {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// Unlocked when it is dropped.
    lock: Option<std::fs::File>,
    /// The version of the program that holds the lock.
    release: Release,
}

/// The content of `IDENTITY`.
struct IdentityFile {
    cluster_id: ClusterId,
    node_id: NodeId,
    hash_seed: u64,
    start_count: u64,
    marked_version: u32,
}

impl IdentityFile {
    /// Refuses a marked version above `newest`.
    fn read(fs: &dyn Fs, dir: &Path, newest: u32) -> Result<IdentityFile, Error> {
        let path = dir.join(IDENTITY);
        let bytes = read_file(fs, &path).map_err(|error| Error::io(&path, error))?;
        let (mut reader, marked_version) = FieldReader::with_format(&path, &bytes, newest)?;
        let cluster = reader.take("cluster")?;
        let file = IdentityFile {
            cluster_id: ClusterId::parse(cluster)
                .ok_or_else(|| reader.damaged(format!("{cluster:?} is not a valid cluster id")))?,
            node_id: NodeId(reader.take_number("node")?),
            hash_seed: reader.take_number("hash_seed")?,
            start_count: reader.take_number("start_count")?,
            marked_version,
        };
        reader.end()?;
        Ok(file)
    }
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
        Identity::open_as(fs, dir, locking, Release::CURRENT)
    }

    /// Opens a data directory as a program of version `release` would. Changes nothing if a release
    /// that is two or more minor versions ahead used it last.
    pub fn open_as(
        fs: Arc<dyn Fs>,
        dir: &Path,
        locking: Locking,
        release: Release,
    ) -> Result<OpenedDir, Error> {
        make_dir(&*fs, dir).map_err(|error| Error::io(dir, error))?;
        let names = fs.read_dir(dir).map_err(|error| Error::io(dir, error))?;
        // Check before creating any file, to leave an unrelated directory untouched.
        let existing = names.iter().any(|name| name == IDENTITY);
        if existing {
            check_release(&*fs, dir, release)?;
        } else {
            check_empty(dir, &names)?;
        }
        let lock = match locking {
            Locking::Process => Some(lock(dir)?),
            Locking::None => None,
        };
        let locked = LockedDir { fs, dir: dir.to_owned(), lock, release };
        // Check again under the lock: another process may just have written an identity.
        if !exists(&*locked.fs, &dir.join(IDENTITY))? {
            locked.check_writable()?;
            return Ok(OpenedDir::Fresh(FreshDir { locked }));
        }
        check_release(&*locked.fs, dir, release)?;
        locked.check_refused()?;
        trust::consume(&*locked.fs, dir)?;
        let mut identity = Identity::read(locked)?;
        if identity.starts.is_copy(identity.start_count, identity.locked.fingerprint()) {
            identity.starts.is_unverified = true;
            // Persist this first: rewriting IDENTITY erases the evidence of the copy.
            identity.starts.save(&*identity.locked.fs, dir)?;
        }
        if identity.starts.current.start_count == 0 {
            // Persist this first too: a start that fails would otherwise raise the count below
            // which the peers' records are ignored.
            identity.starts = StartHistory::beginning_after(identity.start_count);
            identity.starts.save(&*identity.locked.fs, dir)?;
        }
        identity.start_count = identity.start_count.max(identity.starts.current.start_count) + 1;
        identity.marked_version = formats::from_wire(identity.marked_version);
        identity.write()?;
        Ok(OpenedDir::Existing(identity))
    }

    /// Reads the cluster of a directory and the release that used it last, without locking or
    /// changing it; `None` if it has no identity.
    pub fn last_use(fs: &dyn Fs, dir: &Path) -> Result<Option<(ClusterId, Release)>, Error> {
        if !exists(fs, &dir.join(IDENTITY))? {
            return Ok(None);
        }
        let file = IdentityFile::read(fs, dir, formats::NEWEST)?;
        Ok(Some((file.cluster_id, read_release(fs, dir)?)))
    }

    /// Returns whether the next start raises the directory's mark to the floor. Changes nothing.
    pub fn is_below_floor(fs: &dyn Fs, dir: &Path) -> bool {
        IdentityFile::read(fs, dir, formats::NEWEST)
            .is_ok_and(|file| file.marked_version < formats::FLOOR)
    }

    fn read(locked: LockedDir) -> Result<Identity, Error> {
        let IdentityFile { cluster_id, node_id, hash_seed, start_count, marked_version } =
            IdentityFile::read(&*locked.fs, &locked.dir, locked.release.newest_version())?;
        let starts = StartHistory::load(&*locked.fs, &locked.dir)?;
        Ok(Identity { locked, cluster_id, node_id, hash_seed, start_count, marked_version, starts })
    }

    fn write(&self) -> Result<(), Error> {
        let mut fields = FieldWriter::with_format(
            "Who this node is. Written by the node at every start; never copy or edit it.",
            self.marked_version,
        );
        fields.put("cluster", &self.cluster_id);
        fields.put("node", self.node_id.0);
        fields.put("hash_seed", self.hash_seed);
        fields.put("start_count", self.start_count);
        // The version comes first: a start count without it would be attributed to 0.1.0.
        let record = LastRelease { release: self.locked.release, start_count: self.start_count };
        record.save(&*self.locked.fs, &self.locked.dir)?;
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

    /// Returns the version of formats that a program must know to open the directory.
    pub fn marked_version(&self) -> u32 {
        self.marked_version
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.locked.dir
    }

    /// Checks that the directory belongs to the given cluster and node; `None` matches any.
    pub fn check_matches(
        &self,
        cluster: Option<&ClusterId>,
        node: Option<NodeId>,
    ) -> Result<(), Error> {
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

/// Updates of the start history.
impl Identity {
    /// Returns the node's start history.
    pub fn starts(&self) -> &StartHistory {
        &self.starts
    }

    /// Records that this start opened a log ending at `log_end`. Must be called before contacting
    /// any peer.
    pub fn record_start(&mut self, incarnation: u64, log_end: u64) -> Result<(), Error> {
        self.starts.record_start(self.start_count, incarnation, log_end);
        self.starts.fingerprint = self.locked.fingerprint();
        match self.save_starts() {
            // A node must start even on a full disk. The next start treats this one like a run of
            // an older release: only peers can detect a copy made meanwhile.
            Err(Error::Full { path }) => {
                tracing::warn!(path = %path.display(), "disk full: failed to record this start");
                Ok(())
            }
            saved => saved,
        }
    }

    /// Records a clean shutdown.
    pub fn record_stop(&mut self) -> Result<(), Error> {
        self.starts.clean_shutdown = true;
        self.save_starts()
    }

    /// Records that the copied directory is complete.
    pub fn mark_verified(&mut self) -> Result<(), Error> {
        if !self.starts.is_unverified {
            return Ok(());
        }
        self.starts.is_unverified = false;
        self.save_starts()
    }

    /// Records a rollback: `replicas` never run again, and the start count moves past `highest_start`, the
    /// highest that peers know. `map_epoch` is the epoch of the shard map found at startup.
    pub fn record_rollback(
        &mut self,
        highest_start: u64,
        replicas: &[ReplicaId],
        map_epoch: u64,
    ) -> Result<(), Error> {
        self.start_count = self.start_count.max(highest_start + 1);
        self.starts.record_rollback(self.start_count, replicas);
        self.starts.lost_epoch = map_epoch;
        self.rewrite()
    }

    /// Raises the marked version to `version`, which this program must know. Durable when it
    /// returns.
    pub fn mark_version(&mut self, version: u32) -> Result<(), Error> {
        let before = self.marked_version;
        if version <= before {
            return Ok(());
        }
        self.marked_version = version;
        // After a failure either version may be on the disk, so a retry must write again.
        self.rewrite().inspect_err(|_| self.marked_version = before)
    }

    /// Replaces `STARTS` and `IDENTITY` while the node runs.
    fn rewrite(&mut self) -> Result<(), Error> {
        // Write STARTS before IDENTITY, so that a crash in between cannot hide a rollback. Omit
        // the fingerprint, or after a crash the new IDENTITY would look like a copy.
        self.starts.fingerprint = None;
        self.save_starts()?;
        self.write()?;
        self.starts.fingerprint = self.locked.fingerprint();
        self.save_starts()
    }

    /// Blocks startup from this directory until an operator removes the marker file, because
    /// another process has this identity.
    pub fn mark_duplicate(&self, why: &str) -> Result<(), Error> {
        let path = self.locked.dir.join(REFUSED);
        write_file_atomic(&*self.locked.fs, &path, why.as_bytes())
            .map_err(|error| Error::io(&path, error))
    }

    fn save_starts(&self) -> Result<(), Error> {
        self.starts.save(&*self.locked.fs, &self.locked.dir)
    }
}

impl FreshDir {
    /// Assigns an identity to the directory, in a cluster at the first version. Durable when it
    /// returns.
    pub fn adopt(
        self,
        cluster_id: ClusterId,
        node_id: NodeId,
        hash_seed: u64,
    ) -> Result<Identity, Error> {
        self.adopt_marked(cluster_id, node_id, hash_seed, 1)
    }

    /// Assigns an identity and marks the directory with a version, in one write.
    pub fn adopt_marked(
        self,
        cluster_id: ClusterId,
        node_id: NodeId,
        hash_seed: u64,
        marked_version: u32,
    ) -> Result<Identity, Error> {
        assert!(node_id.0 != 0, "node id 0 means no identity");
        let (locked, start_count, starts) = (self.locked, 1, StartHistory::default());
        let identity = Identity {
            locked,
            cluster_id,
            node_id,
            hash_seed,
            start_count,
            marked_version,
            starts,
        };
        identity.write()?;
        Ok(identity)
    }
}

impl LockedDir {
    /// Refuses a directory whose node runs elsewhere.
    fn check_refused(&self) -> Result<(), Error> {
        let path = self.dir.join(REFUSED);
        if !exists(&*self.fs, &path)? {
            return Ok(());
        }
        let why = read_file(&*self.fs, &path).map_err(|error| Error::io(&path, error))?;
        let why = String::from_utf8_lossy(&why).into_owned();
        Err(Error::Refused { dir: self.dir.clone(), why })
    }

    /// Returns the fingerprint of IDENTITY; `None` in simulation, where files are never copied.
    fn fingerprint(&self) -> Option<Fingerprint> {
        self.lock.as_ref()?;
        fingerprint(&self.dir).ok()
    }

    /// Checks that the directory is writable before the node requests an identity.
    fn check_writable(&self) -> Result<(), Error> {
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
    for created in missing {
        let parent = created.parent().filter(|parent| !parent.as_os_str().is_empty());
        fs.sync_dir(parent.unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

/// Returns the fingerprint of a real directory's IDENTITY.
#[allow(clippy::disallowed_methods, reason = "only the OS knows a file's creation time")]
fn fingerprint(dir: &Path) -> io::Result<Fingerprint> {
    let file = std::fs::metadata(dir.join(IDENTITY))?;
    let created = file.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
    let changed_ns = file.ctime().wrapping_mul(1_000_000_000).wrapping_add(file.ctime_nsec());
    Ok(Fingerprint {
        created_ns: created.map_or(0, |created| created.as_nanos() as u64),
        inode: file.ino(),
        changed_ns: changed_ns as u64,
    })
}

/// Returns the release that last used a directory with an identity.
fn read_release(fs: &dyn Fs, dir: &Path) -> Result<Release, Error> {
    match (IdentityFile::read(fs, dir, formats::NEWEST), LastRelease::load(fs, dir)?) {
        (Ok(file), Some(record)) if file.start_count <= record.start_count => Ok(record.release),
        (Ok(_), _) => Ok(Release::FIRST),
        // A distant release may have written an identity that this one cannot read.
        (Err(_), Some(record)) => Ok(record.release),
        (Err(error), None) => Err(error),
    }
}

/// Refuses a directory with an identity if its last release is far ahead of `own`. A release reads
/// the files of all earlier ones, but keeps its own readable only for the previous one.
fn check_release(fs: &dyn Fs, dir: &Path, own: Release) -> Result<(), Error> {
    let last = read_release(fs, dir)?;
    match last.step_towards(own).filter(|_| last > own) {
        Some(step) => Err(Error::DistantRelease { dir: dir.to_owned(), last, own, step }),
        None => Ok(()),
    }
}

fn check_empty(dir: &Path, names: &[String]) -> Result<(), Error> {
    let unexpected: Vec<&str> = names
        .iter()
        .map(String::as_str)
        .filter(|name| !PRE_IDENTITY_FILES.contains(name))
        .collect();
    let dir = dir.to_owned();
    if unexpected.is_empty() {
        return Ok(());
    }
    let found = match unexpected.len() {
        0..=3 => unexpected.join(", "),
        more => format!("{} and {} more", unexpected[..3].join(", "), more - 3),
    };
    match unexpected.iter().all(|name| MEMBER_FILES.contains(name)) {
        true => Err(Error::MissingIdentity { dir, found }),
        false => Err(Error::NotDataDir { dir, found }),
    }
}

/// Takes the lock and records the process id for error messages.
#[allow(clippy::disallowed_methods, reason = "an OS file lock; the simulation takes none")]
fn lock(dir: &Path) -> Result<std::fs::File, Error> {
    let path = dir.join(LOCK);
    let mut options = std::fs::OpenOptions::new();
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let open = options.read(true).write(true).create(true).truncate(false).open(&path);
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
    let pid_line = format!("{}\n", std::process::id());
    file.set_len(0)
        .and_then(|()| std::os::unix::fs::FileExt::write_all_at(&file, pid_line.as_bytes(), 0))
        .map_err(|error| Error::io(&path, error))?;
    Ok(file)
}
