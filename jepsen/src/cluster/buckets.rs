//! Lets the shared buckets deny the puts of one machine, as after its credentials have changed, or
//! all but one bucket.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coracle_backup::{Bucket, BucketUrl, Buckets, Error, Listing};
use futures_util::future::BoxFuture;

/// A machine's rights in the buckets. Clones share them, and they survive node restarts.
#[derive(Clone, Default)]
pub(super) struct BucketAccess {
    denies_puts: Arc<AtomicBool>,
    /// The beginning of every URL that the machine may open.
    pub(super) only: &'static str,
}

/// All buckets or one, as a machine sees them.
struct Guarded<T: ?Sized> {
    inner: Arc<T>,
    access: BucketAccess,
}

impl BucketAccess {
    /// Denies or allows puts, also in the buckets that are open.
    pub(super) fn deny_puts(&self, denied: bool) {
        self.denies_puts.store(denied, Ordering::Relaxed);
    }

    /// Returns the buckets with these rights.
    pub(super) fn guard(&self, inner: Arc<dyn Buckets>) -> Arc<dyn Buckets> {
        Arc::new(Guarded { inner, access: self.clone() })
    }
}

impl Buckets for Guarded<dyn Buckets> {
    fn open(&self, url: &BucketUrl) -> Result<Arc<dyn Bucket>, Error> {
        let object = url.to_string();
        if !object.starts_with(self.access.only) {
            return Err(Error::Denied { object, why: "this machine may not use it".to_owned() });
        }
        Ok(Arc::new(Guarded { inner: self.inner.open(url)?, access: self.access.clone() }))
    }
}

impl Bucket for Guarded<dyn Bucket> {
    fn url(&self) -> &BucketUrl {
        self.inner.url()
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        if !self.access.denies_puts.load(Ordering::Relaxed) {
            return self.inner.put(name, bytes);
        }
        let (object, why) = (self.url().object(name), "this machine may not write".to_owned());
        Box::pin(std::future::ready(Err(Error::Denied { object, why })))
    }

    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.inner.get(name, bytes_max)
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>> {
        self.inner.list(folder)
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        self.inner.delete(name)
    }
}
