//! Gives each node a small disk, a file system in a sparse file, and injects disk faults. Without
//! loop devices, a node gets a plain directory that supports no such faults.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use coracle_storage_env::fs::faulty::SeededRng;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use super::shell::run;

/// Name of the file that fills a disk.
const FILLER: &str = "filler";
/// Free space below which a disk counts as full.
const FULL_BELOW: u64 = 64 << 10;
/// Maximum attempts to fill a disk, because the node may free space concurrently.
const FILLS_MAX: usize = 10;
/// Name of an unsynced file that a power cut must lose.
const CANARY: &str = "unsynced";
const CANARY_DATA: &[u8] = b"lost";

/// A node's disk.
pub(crate) struct Disk {
    image: PathBuf,
    folder: PathBuf,
    /// The mount error, if this is a plain directory.
    mount_error: Option<String>,
}

impl Disk {
    /// Creates the image `NAME.img` of the given size and mounts it at `NAME`.
    pub(crate) fn make(dir: &Path, name: &str, bytes: u64) -> Result<Disk, String> {
        let (image, folder) = (dir.join(name).with_extension("img"), dir.join(name));
        let failed = |error: io::Error| format!("{}: {error}", folder.display());
        fs::create_dir_all(&folder).map_err(failed)?;
        File::create(&image).and_then(|file| file.set_len(bytes)).map_err(failed)?;
        run(&["mkfs.ext4", "-q", "-F", "-m", "0", &image.display().to_string()])?;
        let mut disk = Disk { image, folder, mount_error: None };
        disk.mount_error = disk.mount().err();
        Ok(disk)
    }

    /// Returns the mount point.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Fails if this is a plain directory.
    pub(crate) fn check_supported(&self) -> Result<(), String> {
        self.mount_error.clone().map_or(Ok(()), |why| Err(format!("no loop devices: {why}")))
    }

    fn mount(&self) -> Result<(), String> {
        let (image, folder) = (self.image.display(), self.folder.display());
        run(&["mount", "-o", "loop", &image.to_string(), &folder.to_string()]).map(drop)
    }

    /// Unmounts the disk. No process may be using it.
    pub(crate) fn unmount(&self) -> Result<(), String> {
        run(&["umount", &self.folder.display().to_string()]).map(drop)
    }

    /// Blocks or unblocks all writes.
    pub(crate) fn freeze(&self, frozen: bool) -> Result<(), String> {
        let how = if frozen { "--freeze" } else { "--unfreeze" };
        run(&["fsfreeze", how, &self.folder.display().to_string()]).map(drop)
    }

    /// Unblocks writes if the disk is frozen.
    pub(crate) fn thaw(&self) {
        // Fails if the disk is not frozen.
        let _ = self.freeze(false);
    }

    /// Consumes all free space; fails if some remains.
    pub(crate) fn fill(&self) -> Result<(), String> {
        for _ in 0..FILLS_MAX {
            self.consume(u64::MAX)?;
            if self.free()? < FULL_BELOW {
                return Ok(());
            }
        }
        Err(format!("{} bytes are still free", self.free()?))
    }

    /// Consumes space until at most `bytes` are free.
    pub(crate) fn leave_free(&self, bytes: u64) -> Result<(), String> {
        self.consume(self.free()?.saturating_sub(bytes))
    }

    /// Grows the filler file by `bytes`, or by all free space.
    fn consume(&self, bytes: u64) -> Result<(), String> {
        let filler = self.folder.join(FILLER);
        let failed = |error: io::Error| format!("{}: {error}", filler.display());
        let file = OpenOptions::new().create(true).append(true).open(&filler).map_err(failed)?;
        let began = file.metadata().map_err(failed)?.len();
        // Use ever smaller pieces, because an allocation that does not fit fails entirely.
        let (mut taken, mut piece) = (0, 64 << 20);
        while piece >= 4_096 && taken < bytes {
            let next = bytes.saturating_sub(taken).clamp(4_096, piece);
            match fallocate(&file, FallocateFlags::empty(), began + taken, next) {
                Ok(()) => taken += next,
                Err(Errno::NOSPC) => piece /= 2,
                Err(error) => return Err(failed(error.into())),
            }
        }
        Ok(())
    }

    /// Returns the size of the file system.
    pub(crate) fn bytes(&self) -> Result<u64, String> {
        let space = statvfs(&self.folder).map_err(|error| error.to_string())?;
        Ok(space.f_blocks * space.f_frsize)
    }

    /// Returns the free space in bytes.
    pub(crate) fn free(&self) -> Result<u64, String> {
        let space = statvfs(&self.folder).map_err(|error| error.to_string())?;
        Ok(space.f_bavail * space.f_frsize)
    }

    /// Undoes [`Disk::fill`] durably: without a sync, a power cut would bring the filler back.
    pub(crate) fn remove_filler(&self) -> Result<(), String> {
        let removed = fs::remove_file(self.folder.join(FILLER))
            .and_then(|()| File::open(&self.folder)?.sync_all());
        removed.map_err(|error| error.to_string())
    }

    /// Copies the disk to a file, like a volume snapshot. The caller must pause the node first.
    pub(crate) fn snapshot(&self, to: &Path) -> Result<(), String> {
        run(&["sync", "--file-system", &self.folder.display().to_string()])?;
        copy(&self.image, to)
    }

    /// Reverts the disk to a snapshot. No process may be using it.
    pub(crate) fn revert(&self, from: &Path) -> Result<(), String> {
        self.unmount()?;
        copy(from, &self.image)?;
        self.mount()
    }

    /// Simulates a power cut: discards unsynced data and rejects further writes.
    pub(crate) fn cut_power(&self) -> Result<(), String> {
        let failed = |error: io::Error| format!("{}: {error}", self.folder.display());
        fs::write(self.folder.join(CANARY), CANARY_DATA).map_err(failed)?;
        let folder = File::open(&self.folder).map_err(failed)?;
        shut_down(&folder).map_err(|error| failed(error.into()))
    }

    /// Remounts after a power cut. No process may be using the disk. Fails if unsynced data
    /// survived.
    pub(crate) fn restore_power(&self) -> Result<(), String> {
        self.unmount()?;
        self.mount()?;
        // The file may exist: syncing another file persists its name, but not its data.
        match fs::read(self.folder.join(CANARY)) {
            Ok(bytes) if bytes == CANARY_DATA => {
                Err("the power cut had no effect: unsynced data survived".to_owned())
            }
            _ => Ok(()),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The mount may have failed; any remaining mount vanishes with the namespace.
        let _ = self.unmount();
    }
}

/// Copies a file sparsely, so that the copy does not occupy the full disk size.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let (from, to) = (from.display().to_string(), to.display().to_string());
    run(&["cp", "--sparse=always", &from, &to]).map(drop)
}

/// Shuts down an ext4 file system as a power cut would, without flushing its journal.
#[allow(unsafe_code, reason = "this ioctl has no safe wrapper")]
fn shut_down(folder: &File) -> Result<(), Errno> {
    use rustix::ioctl::{Setter, ioctl, opcode};
    const EXT4_IOC_SHUTDOWN: rustix::ioctl::Opcode = opcode::read::<u32>(b'X', 125);
    const WITHOUT_LOG_FLUSH: u32 = 2;
    // SAFETY: the ioctl reads one `u32` through its pointer, and `Setter` passes one.
    unsafe { ioctl(folder, Setter::<EXT4_IOC_SHUTDOWN, u32>::new(WITHOUT_LOG_FLUSH)) }
}

/// Flips `bits` bits in nonzero bytes of a file, unnoticed by the file system, and returns the
/// lowest offset changed. Leaves the last `spared` bytes of data intact.
pub(crate) fn flip(
    path: &Path,
    bits: usize,
    spared: usize,
    rng: &mut SeededRng,
) -> Result<u64, String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let file = OpenOptions::new().read(true).write(true).open(path).map_err(failed)?;
    let bytes = fs::read(path).map_err(failed)?;
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let full: Vec<usize> = (0..end.saturating_sub(spared)).filter(|at| bytes[*at] != 0).collect();
    if full.is_empty() {
        return Err(format!("{} has too little data", path.display()));
    }
    let mut first = u64::MAX;
    for _ in 0..bits {
        let at = full[rng.below(full.len() as u64) as usize];
        let flipped = bytes[at] ^ 1 << rng.below(8);
        file.write_all_at(&[flipped], at as u64).map_err(failed)?;
        first = first.min(at as u64);
    }
    file.sync_all().map_err(failed)?;
    Ok(first)
}

/// Lists all files with the given extension under a directory, recursively.
pub(crate) fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            match path.is_dir() {
                true => folders.push(path),
                false if path.extension().is_some_and(|it| it == ending) => found.push(path),
                false => {}
            }
        }
    }
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_are_flipped_only_in_data() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("a/b.sst");
        fs::create_dir(dir.path().join("a")).expect("a folder");
        let before = [vec![0; 500], vec![7; 20], vec![0; 500]].concat();
        fs::write(&path, &before).expect("a file");
        assert_eq!(files(dir.path(), "sst"), std::slice::from_ref(&path));
        let first = flip(&path, 1, 10, &mut SeededRng::new(1)).expect("the file has data") as usize;
        let after = fs::read(&path).expect("a file");
        let changed: Vec<usize> = (0..1_020).filter(|at| before[*at] != after[*at]).collect();
        assert_eq!(changed, [first]);
        assert!((500..510).contains(&first));
        fs::write(&path, [0; 9]).expect("a file");
        assert!(flip(&path, 1, 0, &mut SeededRng::new(1)).is_err());
    }
}
