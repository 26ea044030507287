//! Stores objects as files below a folder, usually a network mount.
//!
//! Each call runs on a detached thread. A call into a hung mount cannot be interrupted, and on
//! tokio's blocking pool it would starve other work and delay the process's exit for ever.

mod ownership;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, oneshot};

use self::ownership::Ownership;
use crate::bucket::{
    Bucket, CALL_TIMEOUT, LIST_TIMEOUT, Listing, check_size, folder_name, transfer_timeout, within,
};
use crate::error::Error;
use crate::url::BucketUrl;

/// Threads that work in one folder. Further calls wait, at most until their deadline.
pub(crate) const FOLDER_THREADS_MAX: usize = 8;

/// Threads of all folders. Up to three hung folders leave room for the others.
pub(crate) const THREADS_MAX: usize = 4 * FOLDER_THREADS_MAX;

/// Attempts of a put whose directory another writer removes or still creates. Then the put fails.
const PUT_ATTEMPTS_MAX: u32 = 16;

/// Wait for another user to set the permissions of a directory that it has just created.
const PERMISSIONS_WAIT: Duration = Duration::from_millis(50);

/// Age at which a temporary file counts as abandoned: twice the deadline of a full data file.
const TEMPORARY_AGE_MAX: Duration = Duration::from_secs(600);

const TEMPORARY_PREFIX: &str = ".coracle-tmp-";

/// Permits to start a thread. A thread holds one of each until it ends, even after its deadline.
pub(crate) struct Threads {
    /// Shared by all buckets with the same URL.
    pub(crate) of_folder: Arc<Semaphore>,
    /// Shared by all folders.
    pub(crate) of_all: Arc<Semaphore>,
}

/// A folder as a bucket.
pub(crate) struct Folder {
    url: BucketUrl,
    root: Arc<Root>,
    threads: Threads,
}

impl Folder {
    pub(crate) fn new(url: BucketUrl, path: PathBuf, threads: Threads) -> Self {
        Self { url, root: Arc::new(Root { path, is_durable: AtomicBool::new(false) }), threads }
    }

    /// Runs `work` with the path of `name` on a thread of its own.
    async fn call<T: Send + 'static>(
        &self,
        name: &str,
        timeout: Duration,
        work: impl FnOnce(&Root, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let (root, path) = (Arc::clone(&self.root), self.root.path.join(name));
        let object = self.url.object(name);
        let run = async {
            let own = Arc::clone(&self.threads.of_folder).acquire_owned().await;
            let shared = Arc::clone(&self.threads.of_all).acquire_owned().await;
            let permits = (own.expect("never closed"), shared.expect("never closed"));
            let (answer, answered) = oneshot::channel();
            let thread = std::thread::Builder::new().name("backup-folder".into());
            let spawned = thread.spawn(move || {
                let result = work(&root, &path);
                drop(permits);
                // The caller may have timed out.
                let _ = answer.send(result);
            });
            let result = match spawned {
                Ok(_) => {
                    answered.await.unwrap_or_else(|_| Err(io::Error::other("thread panicked")))
                }
                Err(error) => Err(error),
            };
            result.map_err(|error| classify(object.clone(), &error))
        };
        within(timeout, &object, run).await
    }
}

impl Bucket for Folder {
    fn url(&self) -> &BucketUrl {
        &self.url
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            self.url.check_name(name)?;
            let timeout = transfer_timeout(bytes.len() as u64);
            self.call(name, timeout, move |root, path| root.put(path, &bytes)).await
        })
    }

    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let missing = || Error::Missing { object: self.url.object(name) };
            let size = self.size(name).await?.ok_or_else(missing)?;
            check_size(&self.url.object(name), size, bytes_max)?;
            let bytes = self.call(name, transfer_timeout(size), move |_, path| read(path, size));
            bytes.await?.ok_or_else(missing)
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>> {
        Box::pin(async move {
            self.call(folder_name(&self.url, folder)?, LIST_TIMEOUT, |_, path| list(path)).await
        })
    }

    fn size<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        Box::pin(async move {
            self.url.check_name(name)?;
            let found = self.call(name, CALL_TIMEOUT, |_, path| if_present(fs::metadata(path)));
            Ok(found.await?.filter(fs::Metadata::is_file).map(|file| file.len()))
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            self.url.check_name(name)?;
            self.call(name, CALL_TIMEOUT, Root::delete).await
        })
    }
}

/// The bucket's own directory, which a put creates and no delete removes.
struct Root {
    path: PathBuf,
    /// Whether the directories above it were synced.
    is_durable: AtomicBool,
}

impl Root {
    fn put(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        for _ in 1..PUT_ATTEMPTS_MAX {
            let Err(error) = self.try_put(path, bytes) else { return Ok(()) };
            match error.kind() {
                // A directory that came and went shows as `AlreadyExists`.
                ErrorKind::NotFound | ErrorKind::AlreadyExists => {}
                ErrorKind::PermissionDenied => std::thread::sleep(PERMISSIONS_WAIT),
                _ => return Err(error),
            }
        }
        self.try_put(path, bytes)
    }

    fn try_put(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let directory = path.parent().expect("an object lies below the root");
        let is_durable = self.is_durable.load(Ordering::Acquire) && self.path.is_dir();
        let ownership = Ownership::of(&self.path)?;
        ownership.create_directories(directory)?;
        let temporary = directory.join(format!("{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>()));
        let mut file = ownership.create_file(&temporary)?;
        let written = file.write_all(bytes).and_then(|()| file.sync_all());
        drop(file);
        if let Err(error) = written.and_then(|()| fs::rename(&temporary, path)) {
            // If this fails too, the file goes with its directory.
            let _ = fs::remove_file(&temporary);
            return Err(error);
        }
        // Also those that existed: another writer may have created them and not yet synced.
        for directory in directory.ancestors().take_while(|path| path.starts_with(&self.path)) {
            sync_directory(directory)?;
        }
        if is_durable { Ok(()) } else { self.sync_ancestors() }
    }

    /// Syncs the directories above the root that a put may have changed.
    fn sync_ancestors(&self) -> io::Result<()> {
        let device = fs::metadata(&self.path)?.dev();
        for directory in self.path.ancestors().skip(1) {
            if fs::metadata(directory)?.dev() != device {
                break;
            }
            match sync_directory(directory) {
                Err(error) if is_denial(&error) => break,
                result => result?,
            }
        }
        self.is_durable.store(true, Ordering::Release);
        Ok(())
    }

    fn delete(&self, path: &Path) -> io::Result<()> {
        let directory = path.parent().expect("an object lies below the root");
        if if_present(fs::remove_file(path))?.is_some() {
            // Otherwise a power cut could bring back a manifest whose files are gone.
            if_present(sync_directory(directory))?;
        }
        for directory in directory.ancestors().take_while(|path| *path != self.path) {
            // A failure usually means that the directory is in use.
            if if_present(remove_if_unused(directory)).is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// Removes a directory that holds nothing but abandoned temporary files.
fn remove_if_unused(directory: &Path) -> io::Result<()> {
    let mut abandoned = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let is_abandoned = entry.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX)
            && entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > TEMPORARY_AGE_MAX);
        if !is_abandoned {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        abandoned.push(entry.path());
    }
    abandoned.iter().try_for_each(fs::remove_file)?;
    fs::remove_dir(directory)
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        // SMB and some FUSE file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            Ok(())
        }
        result => result,
    }
}

/// Reads at most `size` bytes.
fn read(path: &Path, size: u64) -> io::Result<Option<Bytes>> {
    let Some(file) = if_present(File::open(path))? else { return Ok(None) };
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(size as usize)?;
    file.take(size).read_to_end(&mut bytes)?;
    Ok(Some(bytes.into()))
}

fn list(directory: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in if_present(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        if name.starts_with(TEMPORARY_PREFIX) {
            continue;
        }
        match if_present(fs::metadata(entry.path()))? {
            Some(found) if found.is_dir() => listing.folders.push(name),
            Some(found) if found.is_file() => listing.objects.push((name, found.len())),
            _ => {}
        }
    }
    listing.folders.sort_unstable();
    listing.objects.sort_unstable();
    Ok(listing)
}

/// Turns the error for a missing path into `None`.
fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Returns whether a retry would fail the same way. A full disk may recover.
fn is_denial(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::AlreadyExists
            | ErrorKind::InvalidFilename
    )
}

fn classify(object: String, error: &io::Error) -> Error {
    let why = error.to_string();
    if is_denial(error) {
        Error::Denied { object, why }
    } else {
        Error::Unavailable { object, why }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown};
    use std::sync::atomic::AtomicUsize;
    use std::time::SystemTime;

    use futures_util::future::join_all;
    use parking_lot::RwLock;

    use super::*;

    fn open(path: &Path) -> Folder {
        let threads = Threads {
            of_folder: Arc::new(Semaphore::new(FOLDER_THREADS_MAX)),
            of_all: Arc::new(Semaphore::new(THREADS_MAX)),
        };
        Folder::new(BucketUrl::parse(path.to_str().unwrap()).unwrap(), path.to_owned(), threads)
    }

    #[tokio::test]
    async fn only_a_group_that_the_root_is_set_up_for_gets_its_permissions() {
        for (root, directory, file) in [
            (0o755, 0o700, 0o600),
            (0o750, 0o750, 0o640),
            (0o777, 0o770, 0o640),
            (0o700, 0o700, 0o600),
        ] {
            let scratch = tempfile::tempdir().unwrap();
            fs::set_permissions(scratch.path(), fs::Permissions::from_mode(root)).unwrap();
            open(&scratch.path().join("main")).put("a/b", Bytes::new()).await.unwrap();
            let mode = |name: &str| fs::metadata(scratch.path().join(name)).unwrap().mode() & 0o777;
            assert_eq!(["main", "main/a", "main/a/b"].map(mode), [directory, directory, file]);
        }
    }

    #[tokio::test]
    async fn what_root_writes_belongs_to_the_owner_of_the_bucket() {
        let scratch = tempfile::tempdir().unwrap();
        // Fails for other users, whose files then need no change of owner.
        let _ = chown(scratch.path(), Some(65_534), Some(65_533));
        open(scratch.path()).put("verified/a", Bytes::new()).await.unwrap();
        let owner = |name: &str| {
            let found = fs::metadata(scratch.path().join(name)).unwrap();
            (found.uid(), found.gid())
        };
        assert_eq!([owner("verified"), owner("verified/a")], [owner("."); 2]);
    }

    #[tokio::test]
    async fn temporary_files_are_hidden_and_go_with_their_folder_once_abandoned() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = open(scratch.path());
        folder.put("a/b/c", Bytes::new()).await.unwrap();
        let path = scratch.path().join(format!("a/b/{TEMPORARY_PREFIX}1"));
        let temporary = File::create(&path).unwrap();
        assert_eq!(folder.list("a/b").await.unwrap().objects, [("c".to_owned(), 0)]);

        folder.delete("a/b/c").await.unwrap();
        assert!(path.exists(), "a put may still be writing it");
        temporary.set_modified(SystemTime::now() - 2 * TEMPORARY_AGE_MAX).unwrap();
        folder.delete("a/b/c").await.unwrap();
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_failed_put_leaves_no_file() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = open(scratch.path());
        folder.put("a/b", Bytes::new()).await.unwrap();
        for name in ["a", "a/b/c"] {
            let result = folder.put(name, Bytes::new()).await;
            assert!(matches!(result, Err(Error::Denied { .. })), "{name}: {result:?}");
        }
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn a_put_survives_the_removal_of_its_emptied_folder() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = &open(scratch.path());
        join_all(["a/b/1", "a/b/2"].map(|name| async move {
            for _ in 0..8 {
                folder.put(name, Bytes::new()).await.unwrap();
                folder.delete(name).await.unwrap();
            }
        }))
        .await;
    }

    #[test]
    fn a_hung_mount_blocks_few_threads_and_neither_callers_nor_shutdown() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = open(scratch.path());
        let (mount, started) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
        let runtime = || tokio::runtime::Builder::new_current_thread();
        let hang = mount.write();
        let calls = (0..3 * FOLDER_THREADS_MAX).map(|_| {
            let (mount, started) = (Arc::clone(&mount), Arc::clone(&started));
            folder.call("a", CALL_TIMEOUT, move |_, _| {
                started.fetch_add(1, Ordering::SeqCst);
                drop(mount.read());
                Ok(())
            })
        });
        let paused = runtime().enable_time().start_paused(true).build().unwrap();
        let results = paused.block_on(join_all(calls));
        assert!(results.iter().all(|result| matches!(result, Err(Error::Unavailable { .. }))));
        drop(paused);
        assert_eq!(folder.threads.of_all.available_permits(), THREADS_MAX - FOLDER_THREADS_MAX);

        drop(hang);
        runtime().enable_time().build().unwrap().block_on(async {
            drop(folder.threads.of_folder.acquire_many(FOLDER_THREADS_MAX as u32).await);
            assert_eq!(folder.size("a").await, Ok(None));
        });
        assert_eq!(started.load(Ordering::SeqCst), FOLDER_THREADS_MAX);
    }
}
