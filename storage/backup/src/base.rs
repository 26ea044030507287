//! Reads one base from a bucket: its manifest, then file lists and data files on demand.

use std::fmt;
use std::sync::Arc;

use crate::bucket::Bucket;
use crate::data::Records;
use crate::error::Error;
use crate::keys::Keys;
use crate::layout;
use crate::manifest::{ArcEntry, FileEntry, FileList, JSON_BYTES_MAX, Manifest};

/// Maximum size of a data file that is hashed on the async thread: about a millisecond. A blocking
/// thread hashes larger ones.
const HASH_INLINE_BYTES_MAX: usize = 512 << 10;

/// A base whose manifest is valid. Cloning is cheap. Errors name objects by their full URL.
#[derive(Clone)]
pub struct Base(Arc<Shared>);

struct Shared {
    bucket: Arc<dyn Bucket>,
    folder: String,
    keys: Keys,
    manifest: Manifest,
    key_id: Option<String>,
}

impl Base {
    /// Reads and checks the manifest in a base's folder. With keys, every object of the base must
    /// be encrypted with one of them.
    pub async fn open(bucket: Arc<dyn Bucket>, folder: &str, keys: Keys) -> Result<Base, Error> {
        let name = layout::manifest(folder);
        let stored = bucket.get(&name, JSON_BYTES_MAX).await?;
        let (manifest, key_id) =
            Manifest::open(stored, folder, &keys, &bucket.url().object(&name))?;
        Ok(Base(Arc::new(Shared { bucket, folder: folder.to_owned(), keys, manifest, key_id })))
    }

    /// Returns the manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.0.manifest
    }

    /// Returns the base's folder, relative to the backup's URL.
    pub fn folder(&self) -> &str {
        &self.0.folder
    }

    /// Returns the bucket.
    pub fn bucket(&self) -> &Arc<dyn Bucket> {
        &self.0.bucket
    }

    /// Returns the id of the key that encrypted the manifest. Files that nodes wrote during a
    /// rotation may have another.
    pub fn key_id(&self) -> Option<String> {
        self.0.key_id.clone()
    }

    /// Reads and checks the file list of one of the manifest's arcs.
    pub async fn files(&self, arc: &ArcEntry) -> Result<Vec<FileEntry>, Error> {
        let Shared { bucket, folder, keys, .. } = &*self.0;
        let stored = bucket.get(&arc.list.name, arc.list.size).await?;
        let object = bucket.url().object(&arc.list.name);
        Ok(FileList::open(stored, arc, folder, keys, &object)?.files)
    }

    /// Downloads a file that [`Base::files`] returned, and checks its size and hash. Iterating over
    /// the result decrypts and decompresses on the caller's thread.
    pub async fn read(&self, file: &FileEntry) -> Result<Records, Error> {
        let Shared { bucket, keys, .. } = &*self.0;
        let stored = bucket.get(&file.object.name, file.object.size).await?;
        let object = bucket.url().object(&file.object.name);
        if stored.len() <= HASH_INLINE_BYTES_MAX {
            return Records::open_as(stored, file.clone(), keys, &object);
        }
        let open = {
            let (file, keys, object) = (file.clone(), keys.clone(), object.clone());
            move || Records::open_as(stored, file, &keys, &object)
        };
        match tokio::task::spawn_blocking(open).await {
            Ok(records) => records,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(Error::Unavailable { object, why: "the program is stopping".to_owned() }),
        }
    }
}

impl fmt::Debug for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Base").field("folder", &self.0.folder).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
