//! Provides a disk whose syncs can be made slow. Its image lies on a second file system, which is
//! frozen most of the time: writes then reach the page cache at once, and only syncs wait.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::disk::Disk;

const NAME: &str = "backing";
/// Length of a freeze. A sync needs several writes in turn, and stays below the second after which
/// a disk counts as stalled if the pause between freezes suffices for all of them.
const FROZEN: Duration = Duration::from_millis(400);
const THAWED: Duration = Duration::from_millis(50);

/// The file system below a node's disk. Drop that disk first.
pub(crate) struct Backing(Arc<Disk>);

/// The thread that keeps a disk slow. Dropping it ends the fault after the current freeze.
pub(crate) struct Slowness {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

/// Returns the mount point of the backing file system under `dir`, which a guard must thaw.
pub(crate) fn folder(dir: &Path) -> PathBuf {
    dir.join(NAME)
}

impl Backing {
    /// Creates a file system with room for an image of `bytes`.
    pub(crate) fn make(dir: &Path, bytes: u64) -> Result<Backing, String> {
        let disk = Disk::make(dir, NAME, 2 * bytes)?;
        disk.check_supported()?;
        Ok(Backing(Arc::new(disk)))
    }

    /// Starts delaying syncs.
    pub(crate) fn slow_down(&self) -> Slowness {
        self.freeze(FROZEN, usize::MAX)
    }

    /// Starts blocking all syncs for `lasts`.
    pub(crate) fn stall(&self, lasts: Duration) -> Slowness {
        self.freeze(lasts, 1)
    }

    fn freeze(&self, lasts: Duration, times: usize) -> Slowness {
        let (disk, (stop, stopped)) = (self.0.clone(), mpsc::channel());
        let thread = std::thread::spawn(move || {
            for _ in 0..times {
                // The disk then stays fast, so the case fails.
                if disk.freeze(true).is_err() {
                    return;
                }
                std::thread::sleep(lasts);
                disk.thaw();
                if stopped.recv_timeout(THAWED) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        Slowness { stop, thread: Some(thread) }
    }
}

impl Drop for Slowness {
    fn drop(&mut self) {
        // Fails if the thread has already ended.
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
