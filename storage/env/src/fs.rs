//! Defines the file system env, its production implementation, and helpers on top of it.

pub mod faulty;

use std::fs as real;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// How a file is opened.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    ReadWrite,
    /// A file that must not exist yet, for reading and writing.
    CreateNew,
}

/// Free and total space of a file system.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct Space {
    /// Bytes available to an unprivileged process.
    pub free_bytes: u64,
    /// Size of the file system.
    pub total_bytes: u64,
}

/// File system interface. A file's content and length are durable only after [`File::sync`]; a
/// create, rename, link or remove only after [`Fs::sync_dir`] of its directory.
pub trait Fs: Send + Sync + 'static {
    /// Opens or creates a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Creates a directory and its missing parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Unlinks a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory recursively.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Renames a file or directory, replacing a file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Makes a directory's entries durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Lists a directory, sorted by name.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Returns whether the path exists; an I/O error counts as false. Use it only for cleanup.
    fn exists(&self, path: &Path) -> bool;
    /// Returns whether the path exists, or the I/O error. Use it where correctness depends on the
    /// answer.
    fn try_exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.exists(path))
    }
    /// Returns the free and total space of the file system.
    fn space(&self, path: &Path) -> io::Result<Space>;
}

/// An open file. All I/O is positional, so threads can share a handle.
pub trait File: Send + Sync {
    /// Reads up to `buf.len()` bytes. Short reads are possible before the end of the file too.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `data`, growing the file where needed. Not durable before a sync.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all earlier writes and the length durable.
    fn sync(&self) -> io::Result<()>;
    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the length is 0.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates or zero-extends the file to `len`.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Zero-extends the file to at least `len` and preallocates the space, so that later writes do
    /// not hit a full disk. A failed call uses no space and keeps the length.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Returns whether this file is known to be unlinked, with another one at `path`.
    fn is_replaced(&self, _path: &Path) -> bool {
        false
    }
}

/// Returns whether the error is a full disk or an exceeded quota.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Fails with `StorageFull` if using `bytes` would leave less than `headroom` free. Call it before a
/// large preallocation: one that fails briefly takes all free space, which fails concurrent writes.
pub fn check_space(fs: &dyn Fs, path: &Path, bytes: u64, headroom: u64) -> io::Result<()> {
    let free = fs.space(path)?.free_bytes;
    if free >= bytes.saturating_add(headroom) {
        return Ok(());
    }
    let why = format!("{free} bytes are free, {bytes} are needed, and {headroom} must stay free");
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// Fills `buf`, or fails with `UnexpectedEof`.
pub fn read_exact_at(file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<()> {
    let read = read_full_at(file, buf, offset)?;
    if read < buf.len() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "unexpected end of file"));
    }
    Ok(())
}

/// Reads until `buf` is full or the file ends. Returns the number of bytes read.
pub fn read_full_at(file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut read = 0;
    while read < buf.len() {
        match file.read_at(&mut buf[read..], offset + read as u64) {
            Ok(0) => break,
            Ok(n) => read += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(read)
}

/// Reads a whole file.
pub fn read_file(fs: &dyn Fs, path: &Path) -> io::Result<Vec<u8>> {
    let file = fs.open(path, OpenMode::Read)?;
    let mut content = vec![0; file.len()? as usize];
    read_exact_at(&*file, &mut content, 0)?;
    Ok(content)
}

/// Durably creates a directory and its missing parents. Syncs the entry of an existing directory
/// again, because its creator may have crashed before the sync.
pub fn create_dir_durable(fs: &dyn Fs, path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|dir| !fs.exists(dir)).count();
    fs.create_dir_all(path)?;
    for dir in path.ancestors().take(missing.max(1)) {
        match dir.parent() {
            None => {}
            // The parent of a bare name is the current directory.
            Some(parent) if parent.as_os_str().is_empty() && !fs.exists(parent) => {
                fs.sync_dir(Path::new("."))?;
            }
            Some(parent) => fs.sync_dir(parent)?,
        }
    }
    Ok(())
}

/// Replaces a file atomically: a crash leaves either the old content or the new. Durable when it
/// returns.
pub fn write_file_atomic(fs: &dyn Fs, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let no_name = || io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name");
    let dir = path.parent().ok_or_else(no_name)?;
    let mut temporary_name = path.file_name().ok_or_else(no_name)?.to_os_string();
    temporary_name.push(".new");
    let temporary = dir.join(temporary_name);
    if fs.exists(&temporary) {
        // Left over from a crash before the rename.
        fs.remove_file(&temporary)?;
    }
    let file = fs.open(&temporary, OpenMode::CreateNew)?;
    file.write_at(bytes, 0)?;
    file.sync()?;
    fs.rename(&temporary, path)?;
    fs.sync_dir(dir)
}

/// The operating system's file system. What it creates is private to the process's user.
#[derive(Copy, Clone, Debug, Default)]
pub struct RealFs;

struct RealFile(real::File);

/// Size of each write of zeros where `fallocate` is unsupported.
const ZEROS_BYTES: u64 = 1 << 20;

/// Returns the mode of a new file. The group's bits limit an ACL that it inherits from its directory,
/// such as that of an audit log's shipper.
fn mode_of_new(path: &Path) -> u32 {
    #[cfg(target_os = "linux")]
    if rustix::fs::getxattr(path.with_file_name("."), "system.posix_acl_default", &mut [0_u8; 0])
        .is_ok()
    {
        return 0o660;
    }
    0o600
}

#[allow(clippy::disallowed_methods, reason = "this implements the env")]
impl Fs for RealFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut options = real::OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => {}
            OpenMode::ReadWrite => {
                options.write(true);
            }
            OpenMode::CreateNew => {
                options.write(true).create_new(true).mode(mode_of_new(path));
            }
        }
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        real::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        real::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        real::remove_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        real::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        real::hard_link(from, to)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        real::File::open(path)?.sync_all()
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in real::read_dir(path)? {
            let name = entry?.file_name();
            names.push(name.into_string().map_err(|name| {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("file name is not valid UTF-8: {name:?}"),
                )
            })?);
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn try_exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Space {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }
}

impl File for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(&self.0, buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // fdatasync covers the length too; it skips only the timestamps.
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let old_len = self.0.metadata()?.len();
        let reserved =
            match rustix::fs::fallocate(&self.0, rustix::fs::FallocateFlags::empty(), 0, len) {
                // Some network file systems lack `fallocate`; only writing reserves space there.
                Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                    self.write_zeros(old_len, len)
                }
                reserved => reserved.map_err(io::Error::from),
            };
        if reserved.is_err() {
            // ext4 keeps a partial allocation, up to the last free block.
            self.0.set_len(old_len)?;
        }
        reserved
    }

    /// Needs both signs, because some network file systems report one of them for an intact file.
    #[allow(clippy::disallowed_methods, reason = "this implements the env")]
    fn is_replaced(&self, path: &Path) -> bool {
        self.0.metadata().is_ok_and(|own| {
            own.nlink() == 0 && path.metadata().is_ok_and(|other| other.ino() != own.ino())
        })
    }
}

impl RealFile {
    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        let zeros = vec![0; ZEROS_BYTES.min(to.saturating_sub(from)) as usize];
        let mut at = from;
        while at < to {
            let len = ZEROS_BYTES.min(to - at) as usize;
            self.0.write_all_at(&zeros[..len], at)?;
            at += len as u64;
        }
        Ok(())
    }
}
