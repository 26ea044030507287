//! Implements an in-memory file system that injects faults and tracks what would survive a crash.
//! File contents are in `content`, directory entries in `names`.

mod rng;
mod loss;
mod content;
mod names;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{File, Fs, OpenMode, Space};
use content::Inode;
use names::{DirEntry, InodeCopier, NameChange, Names, apply_change};

pub use loss::Loss;
pub use rng::SeededRng;

/// An operation, as a hook sees it.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum FsOp {
    /// A read of a file.
    Read,
    /// A write, length change or preallocation.
    Write,
    /// A sync of a file or a directory.
    Sync,
    /// A create, rename, link or remove.
    Name,
}

/// Callback before each operation. It runs outside all locks and may block to simulate a stall.
pub type Hook = Arc<dyn Fn(FsOp, &Path) + Send + Sync>;

/// In-memory file system with fault injection. Cheap to clone; clones share the disk.
///
/// It keeps a visible and a durable state. A sync copies from the first to the second.
/// [`FaultyFs::crash`] builds a new disk from the durable state plus the unsynced changes that
/// [`Loss`] keeps. Handles opened before the crash stay on the old disk. Without faults it is a
/// plain in-memory file system.
#[derive(Clone)]
pub struct FaultyFs(Arc<Mutex<DiskState>>);

struct DiskState {
    rng: SeededRng,
    names: Names,
    durable_names: Names,
    /// Unsynced directory changes in order, each with the directory whose sync makes it durable.
    changes: Vec<(PathBuf, NameChange)>,
    capacity: u64,
    ops: u64,
    written_bytes: u64,
    crash_at: Option<u64>,
    crashed: bool,
    lie_about_sync: bool,
    fail_write_in: Option<u64>,
    fail_sync_in: Option<u64>,
    full_writes_left: u64,
    dir_sync_error: Option<io::ErrorKind>,
    fail_reads: Vec<(PathBuf, Range<u64>)>,
    hook: Option<Hook>,
}

struct FaultyFile {
    disk: FaultyFs,
    path: PathBuf,
    inode: Arc<Mutex<Inode>>,
    writable: bool,
}

/// Default disk capacity: 1 TiB.
const CAPACITY_DEFAULT: u64 = 1 << 40;

/// Fault injection.
impl FaultyFs {
    /// Creates an empty disk without faults. The seed decides what [`Loss::Subset`] keeps.
    pub fn new(seed: u64) -> FaultyFs {
        let root: Names =
            [(PathBuf::from("/"), DirEntry::Dir), (PathBuf::new(), DirEntry::Dir)].into();
        FaultyFs(Arc::new(Mutex::new(DiskState {
            rng: SeededRng::new(seed),
            durable_names: root.clone(),
            names: root,
            changes: Vec::new(),
            capacity: CAPACITY_DEFAULT,
            ops: 0,
            written_bytes: 0,
            crash_at: None,
            crashed: false,
            lie_about_sync: false,
            fail_write_in: None,
            fail_sync_in: None,
            full_writes_left: 0,
            dir_sync_error: None,
            fail_reads: Vec::new(),
            hook: None,
        })))
    }

    /// Crashes this disk and returns the disk that a restart finds. Later calls on this one fail.
    pub fn crash(&self, loss: Loss) -> FaultyFs {
        let mut disk = self.0.lock();
        disk.crashed = true;
        let after = FaultyFs::new(disk.rng.next_u64());
        let mut after_disk = after.0.lock();
        after_disk.capacity = disk.capacity;
        if loss == Loss::Nothing {
            // The inodes can be shared, because the crashed disk no longer changes them. Unsynced
            // data stays unsynced.
            after_disk.names = disk.names.clone();
            after_disk.durable_names = disk.durable_names.clone();
            after_disk.changes = disk.changes.clone();
        } else {
            let disk = &mut *disk;
            let changes = std::mem::take(&mut disk.changes);
            let surviving = names::after_crash(&disk.durable_names, changes, loss, &mut disk.rng);
            let mut crash = |inode: &Inode| inode.after_crash(loss, &mut disk.rng);
            let names = InodeCopier::default().copy_names(&surviving, &mut crash);
            after_disk.durable_names = names.clone();
            after_disk.names = names;
        }
        drop(after_disk);
        after
    }

    /// Copies the disk's visible and durable state, without scheduled faults.
    pub fn fork(&self) -> FaultyFs {
        let mut disk = self.0.lock();
        let fork = FaultyFs::new(disk.rng.next_u64());
        let mut copier = InodeCopier::default();
        let mut copy = |inode: &Inode| inode.clone();
        let names = copier.copy_names(&disk.names, &mut copy);
        let durable_names = copier.copy_names(&disk.durable_names, &mut copy);
        let changes = disk.changes.iter().map(|(dir, change)| {
            let change = match change {
                NameChange::Put(name, entry) => {
                    NameChange::Put(name.clone(), copier.copy_entry(entry, &mut copy))
                }
                other => other.clone(),
            };
            (dir.clone(), change)
        });
        let changes = changes.collect();
        let mut fork_disk = fork.0.lock();
        fork_disk.capacity = disk.capacity;
        fork_disk.names = names;
        fork_disk.durable_names = durable_names;
        fork_disk.changes = changes;
        drop(fork_disk);
        fork
    }

    /// Returns the number of mutating operations so far (writes, syncs, directory changes).
    pub fn ops(&self) -> u64 {
        self.0.lock().ops
    }

    /// Returns the bytes that writes were given so far.
    pub fn written_bytes(&self) -> u64 {
        self.0.lock().written_bytes
    }

    /// Schedules a crash during operation number `op`, counted from 1. All later operations fail;
    /// [`FaultyFs::crash`] returns the surviving state.
    pub fn crash_at(&self, op: u64) {
        self.0.lock().crash_at = Some(op);
    }

    /// Crashes the machine now.
    pub fn halt(&self) {
        self.0.lock().crashed = true;
    }

    /// Returns whether the machine has crashed.
    pub fn crashed(&self) -> bool {
        self.0.lock().crashed
    }

    /// Makes syncs succeed without making anything durable.
    pub fn lie_about_sync(&self, lie: bool) {
        self.0.lock().lie_about_sync = lie;
    }

    /// Fails the `n`-th write from now, n ≥ 1, without writing anything.
    pub fn fail_write(&self, n: u64) {
        self.0.lock().fail_write_in = Some(n);
    }

    /// Fails the `n`-th sync from now, n ≥ 1. As on Linux, the data stays visible and is marked
    /// clean, so a later successful sync does not make it durable.
    pub fn fail_sync(&self, n: u64) {
        self.0.lock().fail_sync_in = Some(n);
    }

    /// Fails the next directory sync with `kind`.
    pub fn fail_dir_sync(&self, kind: io::ErrorKind) {
        self.0.lock().dir_sync_error = Some(kind);
    }

    /// Fails the next `n` writes with `StorageFull` after their first half, even in preallocated
    /// space, as a full copy-on-write file system does.
    pub fn fail_writes_as_full(&self, n: u64) {
        self.0.lock().full_writes_left = n;
    }

    /// Fails reads that overlap this range of the file, until [`FaultyFs::heal_reads`].
    pub fn fail_reads(&self, path: &Path, range: Range<u64>) {
        self.0.lock().fail_reads.push((path.to_path_buf(), range));
    }

    /// Clears all injected read errors.
    pub fn heal_reads(&self) {
        self.0.lock().fail_reads.clear();
    }

    /// Returns the disk's capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.0.lock().capacity
    }

    /// Sets the disk's capacity. Growth beyond it fails with `StorageFull`.
    pub fn set_capacity(&self, bytes: u64) {
        self.0.lock().capacity = bytes;
    }

    /// Calls `hook` before each operation.
    pub fn set_hook(&self, hook: Option<Hook>) {
        self.0.lock().hook = hook;
    }

    /// Flips one bit in both the visible and the durable content.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) {
        let inode = self.0.lock().inode(path).expect("the file to corrupt exists");
        inode.lock().flip_bit(offset, bit);
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used_bytes()
    }
}

impl DiskState {
    fn inode(&self, path: &Path) -> io::Result<Arc<Mutex<Inode>>> {
        match self.names.get(path) {
            Some(DirEntry::File(inode)) => Ok(inode.clone()),
            Some(DirEntry::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(not_found(path)),
        }
    }

    fn used_bytes(&self) -> u64 {
        let mut seen: Vec<*const Mutex<Inode>> = Vec::new();
        let mut used = 0;
        for entry in self.names.values() {
            if let DirEntry::File(inode) = entry
                && !seen.contains(&Arc::as_ptr(inode))
            {
                seen.push(Arc::as_ptr(inode));
                used += inode.lock().len();
            }
        }
        used
    }

    /// Counts a mutating operation. Returns true if the machine crashes during it.
    fn count_op(&mut self) -> io::Result<bool> {
        self.check_alive()?;
        self.ops += 1;
        if self.crash_at.is_some_and(|at| self.ops >= at) {
            self.crashed = true;
            return Ok(true);
        }
        Ok(false)
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.crashed { Err(crashed_error()) } else { Ok(()) }
    }

    fn change(&mut self, dir: &Path, change: NameChange) -> io::Result<()> {
        let crashes = self.count_op()?;
        apply_change(&mut self.names, &change);
        self.changes.push((dir.to_path_buf(), change));
        if crashes { Err(crashed_error()) } else { Ok(()) }
    }

    fn existing_parent(&self, path: &Path) -> io::Result<PathBuf> {
        let parent = path.parent().unwrap_or(Path::new(""));
        match self.names.get(parent) {
            Some(DirEntry::Dir) => Ok(parent.to_path_buf()),
            _ => Err(not_found(parent)),
        }
    }
}

fn crashed_error() -> io::Error {
    io::Error::other("the machine is down (injected crash)")
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

fn injected(what: &str) -> io::Error {
    io::Error::other(format!("{what} (injected)"))
}

/// Counts down to a scheduled failure. Returns true when it is due.
fn count_down(countdown: &mut Option<u64>) -> bool {
    match countdown {
        Some(1) => {
            *countdown = None;
            true
        }
        Some(n) => {
            *n -= 1;
            false
        }
        None => false,
    }
}

impl FaultyFs {
    fn run_hook(&self, op: FsOp, path: &Path) {
        let hook = self.0.lock().hook.clone();
        if let Some(hook) = hook {
            hook(op, path);
        }
    }
}

impl Fs for FaultyFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.run_hook(if mode == OpenMode::CreateNew { FsOp::Name } else { FsOp::Read }, path);
        let mut disk = self.0.lock();
        disk.check_alive()?;
        let inode = if mode == OpenMode::CreateNew {
            let dir = disk.existing_parent(path)?;
            if disk.names.contains_key(path) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            let inode = Arc::new(Mutex::new(Inode::default()));
            disk.change(&dir, NameChange::Put(path.to_path_buf(), DirEntry::File(inode.clone())))?;
            inode
        } else {
            disk.inode(path)?
        };
        drop(disk);
        let writable = mode != OpenMode::Read;
        Ok(Arc::new(FaultyFile { disk: self.clone(), path: path.to_path_buf(), inode, writable }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.run_hook(FsOp::Name, path);
        let mut disk = self.0.lock();
        disk.check_alive()?;
        let mut missing: Vec<&Path> =
            path.ancestors().take_while(|dir| !disk.names.contains_key(*dir)).collect();
        missing.reverse();
        for dir in missing {
            let parent = dir.parent().unwrap_or(Path::new("")).to_path_buf();
            disk.change(&parent, NameChange::Put(dir.to_path_buf(), DirEntry::Dir))?;
        }
        match disk.names.get(path) {
            Some(DirEntry::Dir) => Ok(()),
            _ => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.run_hook(FsOp::Name, path);
        let mut disk = self.0.lock();
        disk.check_alive()?;
        disk.inode(path)?;
        let dir = disk.existing_parent(path)?;
        disk.change(&dir, NameChange::Remove(path.to_path_buf()))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.run_hook(FsOp::Name, path);
        let mut disk = self.0.lock();
        disk.check_alive()?;
        if !matches!(disk.names.get(path), Some(DirEntry::Dir)) {
            return Err(not_found(path));
        }
        let dir = disk.existing_parent(path)?;
        // Drop its unsynced changes, so that they cannot appear in a later directory of the same
        // name.
        disk.changes.retain(|(dir, _)| !dir.starts_with(path));
        disk.change(&dir, NameChange::Remove(path.to_path_buf()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_hook(FsOp::Name, from);
        let mut disk = self.0.lock();
        disk.check_alive()?;
        let Some(entry) = disk.names.get(from).cloned() else {
            return Err(not_found(from));
        };
        let replaces_dir = matches!(disk.names.get(to), Some(DirEntry::Dir));
        let occupied = disk.names.keys().any(|name| name != to && name.starts_with(to));
        match (entry, replaces_dir) {
            (DirEntry::File(_), true) => return Err(io::ErrorKind::IsADirectory.into()),
            (DirEntry::Dir, true) if occupied => {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
            (DirEntry::Dir, false) if disk.names.contains_key(to) => {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            _ => {}
        }
        let dir = disk.existing_parent(to)?;
        for (dir, change) in disk.changes.iter_mut().filter(|(dir, _)| dir.starts_with(from)) {
            *dir = names::rebased(dir, from, to);
            change.rebase(from, to);
        }
        disk.change(&dir, NameChange::Rename(from.to_path_buf(), to.to_path_buf()))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_hook(FsOp::Name, to);
        let mut disk = self.0.lock();
        disk.check_alive()?;
        let inode = disk.inode(from)?;
        if disk.names.contains_key(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let dir = disk.existing_parent(to)?;
        disk.change(&dir, NameChange::Put(to.to_path_buf(), DirEntry::File(inode)))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.run_hook(FsOp::Sync, path);
        let mut disk = self.0.lock();
        if disk.count_op()? {
            return Err(crashed_error());
        }
        if !matches!(disk.names.get(path), Some(DirEntry::Dir)) {
            return Err(not_found(path));
        }
        if count_down(&mut disk.fail_sync_in) {
            return Err(injected("sync of a directory failed"));
        }
        if let Some(kind) = disk.dir_sync_error.take() {
            return Err(kind.into());
        }
        if disk.lie_about_sync {
            return Ok(());
        }
        let disk = &mut *disk;
        disk.changes.retain(|(dir, change)| {
            if dir == path {
                apply_change(&mut disk.durable_names, change);
            }
            dir != path
        });
        Ok(())
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.run_hook(FsOp::Read, path);
        let disk = self.0.lock();
        disk.check_alive()?;
        if !matches!(disk.names.get(path), Some(DirEntry::Dir)) {
            return Err(not_found(path));
        }
        let children = disk.names.keys().filter(|name| name.parent() == Some(path));
        let mut names: Vec<String> = children
            .filter_map(|name| name.file_name().map(|name| name.to_string_lossy().into_owned()))
            .collect();
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> bool {
        self.0.lock().names.contains_key(path)
    }

    fn space(&self, _path: &Path) -> io::Result<Space> {
        let disk = self.0.lock();
        disk.check_alive()?;
        let used = disk.used_bytes();
        Ok(Space { free_bytes: disk.capacity.saturating_sub(used), total_bytes: disk.capacity })
    }
}

impl FaultyFile {
    /// Counts a change to the file, then fails it or applies it as unsynced.
    fn write(&self, new_len: u64, change: impl FnOnce(&mut Inode)) -> io::Result<()> {
        self.disk.run_hook(FsOp::Write, &self.path);
        let mut disk = self.disk.0.lock();
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let crashes = disk.count_op()?;
        if count_down(&mut disk.fail_write_in) {
            return Err(injected("write failed"));
        }
        let growth = new_len.saturating_sub(self.inode.lock().len());
        if growth > 0 && disk.used_bytes() + growth > disk.capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        change(&mut self.inode.lock());
        if crashes { Err(crashed_error()) } else { Ok(()) }
    }
}

impl File for FaultyFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.disk.run_hook(FsOp::Read, &self.path);
        let disk = self.disk.0.lock();
        disk.check_alive()?;
        let end = offset + buf.len() as u64;
        let overlaps = |(path, range): &(PathBuf, Range<u64>)| {
            *path == self.path && range.start < end && offset < range.end
        };
        if disk.fail_reads.iter().any(overlaps) {
            return Err(injected("read failed"));
        }
        Ok(self.inode.lock().read(buf, offset))
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let has_space = {
            let mut disk = self.disk.0.lock();
            disk.written_bytes += data.len() as u64;
            let refused = disk.full_writes_left > 0;
            disk.full_writes_left = disk.full_writes_left.saturating_sub(1);
            !refused
        };
        let data = if has_space { data } else { &data[..data.len() / 2] };
        self.write(offset + data.len() as u64, |inode| inode.write(offset, data))?;
        if has_space { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.run_hook(FsOp::Sync, &self.path);
        let mut disk = self.disk.0.lock();
        if disk.count_op()? {
            return Err(crashed_error());
        }
        if count_down(&mut disk.fail_sync_in) {
            self.inode.lock().drop_unsynced();
            return Err(injected("sync failed"));
        }
        if !disk.lie_about_sync {
            self.inode.lock().sync();
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.disk.0.lock().check_alive()?;
        Ok(self.inode.lock().len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.write(len, |inode| inode.set_len(len))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.write(len, |inode| {
            let len = len.max(inode.len());
            inode.set_len(len);
        })
    }
}
