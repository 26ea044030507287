//! Tracks the directory entries of the faulty file system, their unsynced changes, and which
//! survive a crash.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::content::Inode;
use super::loss::Loss;
use super::rng::SeededRng;

/// Target of a directory entry.
#[derive(Clone)]
pub(super) enum DirEntry {
    Dir,
    File(Arc<Mutex<Inode>>),
}

pub(super) type Names = BTreeMap<PathBuf, DirEntry>;

/// An unsynced directory change.
#[derive(Clone)]
pub(super) enum NameChange {
    Put(PathBuf, DirEntry),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

impl NameChange {
    /// Updates the change's paths after its directory is renamed. The change follows the directory,
    /// not the old name.
    pub(super) fn rebase(&mut self, from: &Path, to: &Path) {
        match self {
            NameChange::Put(path, _) | NameChange::Remove(path) => *path = rebased(path, from, to),
            NameChange::Rename(old, new) => {
                (*old, *new) = (rebased(old, from, to), rebased(new, from, to));
            }
        }
    }
}

/// Returns the new location of `path` after `from` is renamed to `to`.
pub(super) fn rebased(path: &Path, from: &Path, to: &Path) -> PathBuf {
    match path.strip_prefix(from) {
        Ok(rest) if rest.as_os_str().is_empty() => to.to_path_buf(),
        Ok(rest) => to.join(rest),
        Err(_) => path.to_path_buf(),
    }
}

/// Inode copier that preserves hard links.
#[derive(Default)]
pub(super) struct InodeCopier(Vec<Copied>);

struct Copied {
    old: Arc<Mutex<Inode>>,
    new: Arc<Mutex<Inode>>,
}

impl InodeCopier {
    pub(super) fn copy_names(
        &mut self,
        names: &Names,
        copy: &mut impl FnMut(&Inode) -> Inode,
    ) -> Names {
        names.iter().map(|(name, entry)| (name.clone(), self.copy_entry(entry, copy))).collect()
    }

    pub(super) fn copy_entry(
        &mut self,
        entry: &DirEntry,
        copy: &mut impl FnMut(&Inode) -> Inode,
    ) -> DirEntry {
        let DirEntry::File(old) = entry else {
            return DirEntry::Dir;
        };
        let existing = self.0.iter().find(|copied| Arc::ptr_eq(&copied.old, old));
        let new = existing.map(|copied| copied.new.clone()).unwrap_or_else(|| {
            let new = Arc::new(Mutex::new(copy(&old.lock())));
            self.0.push(Copied { old: old.clone(), new: new.clone() });
            new
        });
        DirEntry::File(new)
    }
}

/// Returns the directory entries that survive a machine crash.
pub(super) fn after_crash(
    durable: &Names,
    changes: Vec<(PathBuf, NameChange)>,
    loss: Loss,
    rng: &mut SeededRng,
) -> Names {
    let mut names = durable.clone();
    let mut cut_off: Vec<PathBuf> = Vec::new();
    for (dir, change) in changes {
        // Directories are journalled, so a prefix of each one's changes survives.
        let survives = loss == Loss::Subset && !cut_off.contains(&dir) && !rng.one_in(3);
        if survives {
            apply_change(&mut names, &change);
        } else {
            cut_off.push(dir);
        }
    }
    // An entry whose directory did not survive is unreachable.
    let is_dir = |path: &Path| matches!(names.get(path), Some(DirEntry::Dir));
    let lost: Vec<PathBuf> =
        names.keys().filter(|name| !name.ancestors().skip(1).all(is_dir)).cloned().collect();
    names.retain(|name, _| !lost.contains(name));
    names
}

/// Applies a change to the visible or the durable entries.
pub(super) fn apply_change(names: &mut Names, change: &NameChange) {
    match change {
        NameChange::Put(path, entry) => {
            names.insert(path.clone(), entry.clone());
        }
        NameChange::Remove(path) => names.retain(|name, _| !name.starts_with(path)),
        NameChange::Rename(from, to) => {
            let renamed: Vec<PathBuf> =
                names.keys().filter(|name| name.starts_with(from)).cloned().collect();
            if !renamed.is_empty() {
                names.retain(|name, _| !name.starts_with(to));
            }
            for name in renamed {
                let entry = names.remove(&name).expect("the name was just listed");
                names.insert(rebased(&name, from, to), entry);
            }
        }
    }
}
