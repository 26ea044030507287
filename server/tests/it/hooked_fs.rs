//! Wraps an in-memory file system, so that a test can fail or delay the calls that [`FaultyFs`]
//! cannot.

use std::io;
use std::path::Path;
use std::sync::Arc;

use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::{File, Fs, OpenMode, Space};

/// A call that the hook sees.
pub(crate) enum FsCall {
    OpenToWrite,
    Exists,
    Space,
}

/// Returns a file system that runs `hook` before each [`FsCall`]. The hook's error fails the call.
pub(crate) fn hooked(
    disk: FaultyFs,
    hook: impl Fn(FsCall, &Path) -> io::Result<()> + Send + Sync + 'static,
) -> Arc<dyn Fs> {
    Arc::new(HookedFs { disk, hook })
}

struct HookedFs<H> {
    disk: FaultyFs,
    hook: H,
}

impl<H: Fn(FsCall, &Path) -> io::Result<()> + Send + Sync + 'static> Fs for HookedFs<H> {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        if !matches!(mode, OpenMode::Read) {
            (self.hook)(FsCall::OpenToWrite, path)?;
        }
        self.disk.open(path, mode)
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.hard_link(from, to)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)
    }
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.read_dir(path)
    }
    fn exists(&self, path: &Path) -> bool {
        self.try_exists(path).unwrap_or(false)
    }
    fn try_exists(&self, path: &Path) -> io::Result<bool> {
        (self.hook)(FsCall::Exists, path)?;
        self.disk.try_exists(path)
    }
    fn space(&self, path: &Path) -> io::Result<Space> {
        (self.hook)(FsCall::Space, path)?;
        self.disk.space(path)
    }
}
