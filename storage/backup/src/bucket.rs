//! Defines what backups need from object storage.
//!
//! They need no conditional puts, which some S3 servers lack, and replace no objects, which
//! write-once buckets refuse. A cluster therefore cannot lock its series against a copy of itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::error::Error;
use crate::url::BucketUrl;

/// Deadline of a call that moves no data. Beyond it, the bucket is unavailable.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Deadline of a listing. A base of 1 TB has 65,000 files, which a cloud lists in 65 requests.
pub const LIST_TIMEOUT: Duration = Duration::from_secs(120);

/// The slowest transfer that meets its deadline. It gives a file of 16 MiB almost five minutes.
pub(crate) const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// The objects below one URL. Names are relative to it, with `/` between folders. Every call ends
/// within a deadline, and none blocks the caller's thread.
pub trait Bucket: Send + Sync + 'static {
    /// Returns the URL at which the bucket was opened.
    fn url(&self) -> &BucketUrl;

    /// Writes a whole object, which is durable when the call returns. Readers never see a part of
    /// it.
    ///
    /// A bucket may refuse to replace an object, so no caller relies on that. Repeating a put whose
    /// answer was lost succeeds if the object can be read back. Otherwise it may be
    /// [`Error::Denied`] for ever, and the caller takes another name.
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>>;

    /// Reads a whole object. One that is larger than `bytes_max` is [`Error::Damaged`].
    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>>;

    /// Lists a folder's direct children; `""` is the top. A missing folder is empty.
    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>>;

    /// Returns an object's size, or `None` if it is missing.
    fn size<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        Box::pin(async move {
            let (folder, last) = name.rsplit_once('/').unwrap_or(("", name));
            let objects = self.list(folder).await?.objects;
            Ok(objects.into_iter().find(|(object, _)| object == last).map(|(_, size)| size))
        })
    }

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

/// Returns the deadline of a call that moves `bytes`.
pub fn transfer_timeout(bytes: u64) -> Duration {
    CALL_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
}

/// Awaits a call about `object`, at most for `timeout`.
pub(crate) async fn within<T>(
    timeout: Duration,
    object: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(timeout, call).await.unwrap_or_else(|_| {
        let why = format!("no answer within {} s", timeout.as_secs());
        Err(Error::Unavailable { object: object.to_owned(), why })
    })
}

/// Turns a refused put into a success if the bucket already has exactly these bytes. The refusal
/// itself does not tell: clouds answer in the same way to a caller who may write nothing.
pub(crate) async fn accept_repetition(
    bucket: &dyn Bucket,
    name: &str,
    bytes: &Bytes,
    put: Result<(), Error>,
) -> Result<(), Error> {
    match put {
        Err(Error::Denied { .. }) if holds(bucket, name, bytes).await => Ok(()),
        put => put,
    }
}

/// Returns whether an object can be read, and has these bytes.
pub(crate) async fn holds(bucket: &dyn Bucket, name: &str, bytes: &Bytes) -> bool {
    bucket.get(name, bytes.len() as u64).await.is_ok_and(|stored| stored == *bytes)
}

/// Refuses an object that is larger than its reader expects.
pub(crate) fn check_size(object: &str, size: u64, bytes_max: u64) -> Result<(), Error> {
    if size <= bytes_max {
        return Ok(());
    }
    let why = format!("it has {size} bytes, expected at most {bytes_max}");
    Err(Error::Damaged { object: object.to_owned(), why })
}

/// Checks the name of a folder to list, and returns it without a trailing slash.
pub(crate) fn folder_name<'a>(url: &BucketUrl, folder: &'a str) -> Result<&'a str, Error> {
    let folder = folder.trim_end_matches('/');
    if !folder.is_empty() {
        url.check_name(folder)?;
    }
    Ok(folder)
}
