//! Defines what backups need from object storage.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::error::Error;
use crate::url::BucketUrl;

/// The objects below one URL. Names are relative to it, with `/` between folders. Every call ends
/// within a deadline, and none blocks the caller's thread.
pub trait Bucket: Send + Sync + 'static {
    /// Returns the URL at which the bucket was opened.
    fn url(&self) -> &BucketUrl;

    /// Writes a whole object, which is durable when the call returns. Readers never see a part of
    /// it. Callers write a name again only with the same bytes.
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>>;

    /// Reads a whole object. One that is larger than `bytes_max` is [`Error::Damaged`].
    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>>;

    /// Lists a folder's direct children; `""` is the top. A missing folder is empty.
    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>>;

    /// Deletes an object. Succeeds if it is missing.
    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>>;
}

/// The children of a folder, sorted, each by the last part of its name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// Folders.
    pub folders: Vec<String>,
    /// Objects, with their sizes in bytes.
    pub objects: Vec<(String, u64)>,
}

/// Opens buckets: real ones, or those of a test.
pub trait Buckets: Send + Sync + 'static {
    /// Opens a URL without contacting it. Credentials come from the environment.
    fn open(&self, url: &BucketUrl) -> Result<Arc<dyn Bucket>, Error>;
}
