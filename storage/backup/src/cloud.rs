//! Reaches S3, GCS and Azure through `object_store`.

mod transport;
mod settings;
mod errors;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use object_store::path::Path;
use object_store::{ClientOptions, GetResult, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;

use self::errors::classify;
use self::settings::Variables;
use self::transport::SILENCE_MAX;
use crate::bucket::{
    Bucket, CALL_TIMEOUT, LIST_TIMEOUT, Listing, accept_repetition, check_size, folder_name,
    transfer_timeout, within,
};
use crate::error::Error;
use crate::url::BucketUrl;

/// Open buckets that are kept for reuse. Beyond it, each opening builds a new client.
const CACHED_MAX: usize = 32;

/// How long an open bucket is reused. A new one reads certificates and key files again.
const CACHED_AGE_MAX: Duration = Duration::from_secs(600);

/// Opens cloud buckets and reuses their connections and tokens.
pub(crate) struct Clouds {
    variables: Arc<Variables>,
    options: ClientOptions,
    cached: Mutex<BTreeMap<BucketUrl, (Instant, Arc<Cloud>)>>,
}

impl Clouds {
    pub(crate) fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        Self {
            variables: Arc::new(Variables::new(variables)),
            // Each call has a deadline of its own, which grows with the object's size.
            options: ClientOptions::new().with_timeout_disabled(),
            cached: Mutex::default(),
        }
    }

    pub(crate) fn has_key(&self, url: &BucketUrl) -> bool {
        self.variables.has_key(url)
    }

    pub(crate) fn open(&self, url: &BucketUrl) -> Result<Arc<dyn Bucket>, Error> {
        let mut cached = self.cached.lock();
        cached.retain(|_, (opened, _)| opened.elapsed() < CACHED_AGE_MAX);
        if let Some((_, cloud)) = cached.get(url) {
            return Ok(Arc::<Cloud>::clone(cloud));
        }
        let store = settings::build(url, &self.variables, self.options.clone()).map_err(|why| {
            Error::Invalid(format!("cannot open {url}: {}", self.variables.redact(&why)))
        })?;
        if let Some(hint) = self.variables.profile_hint(&url.to_string()) {
            tracing::warn!(%url, "{hint}");
        }
        let cloud = Arc::new(Cloud {
            url: url.clone(),
            store,
            checksummed: OnceLock::new(),
            variables: Arc::clone(&self.variables),
            options: self.options.clone(),
        });
        if cached.len() < CACHED_MAX {
            cached.insert(url.clone(), (Instant::now(), Arc::clone(&cloud)));
        }
        Ok(cloud)
    }
}

struct Cloud {
    url: BucketUrl,
    store: Arc<dyn ObjectStore>,
    /// The client for puts, once the server has accepted one only with a checksum.
    checksummed: OnceLock<Arc<dyn ObjectStore>>,
    variables: Arc<Variables>,
    options: ClientOptions,
}

impl Cloud {
    /// Returns the key of an object or folder within the cloud's bucket.
    fn key(&self, name: &str) -> Result<Path, Error> {
        Path::parse(self.url.join(name).components().1[1..].join("/"))
            .map_err(|error| Error::Invalid(format!("invalid name in {}: {error}", self.url)))
    }

    fn object_key(&self, name: &str) -> Result<Path, Error> {
        self.url.check_name(name)?;
        self.key(name)
    }

    async fn call<T>(
        &self,
        name: &str,
        timeout: Duration,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        let object = self.url.object(name);
        let result = within(timeout, &object, request.map(Ok)).await?;
        result.map_err(|error| classify(object, &error, &self.variables))
    }

    /// Puts an object, with a checksum if the server needs one.
    async fn send(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        if let Some(store) = self.checksummed.get() {
            return self.put_with(Arc::clone(store), name, bytes).await;
        }
        let refusal = match self.put_with(Arc::clone(&self.store), name, bytes.clone()).await {
            Err(error) if errors::is_bad_request(&error) => error,
            result => return result,
        };
        // Object Lock needs a checksum, and each server words that differently.
        let Some(store) = self.build_checksummed() else { return Err(refusal) };
        match self.put_with(Arc::clone(&store), name, bytes).await {
            Ok(()) => {
                self.checksummed.get_or_init(|| store);
                Ok(())
            }
            Err(Error::Denied { .. }) => Err(refusal),
            Err(error) => Err(error),
        }
    }

    async fn put_with(
        &self,
        store: Arc<dyn ObjectStore>,
        name: &str,
        bytes: Bytes,
    ) -> Result<(), Error> {
        let (key, timeout) = (self.object_key(name)?, transfer_timeout(bytes.len() as u64));
        let put = async move { store.put(&key, bytes.into()).await.map(drop) };
        match self.call(name, timeout, start_off_runtime(put.boxed())).await {
            // A put needs no earlier object, so the bucket or the endpoint is wrong.
            Err(Error::Missing { object }) => {
                Err(Error::Denied { object, why: errors::NO_BUCKET.to_owned() })
            }
            result => result,
        }
    }

    /// Builds a client that sends checksums, if the usual one leaves them out.
    fn build_checksummed(&self) -> Option<Arc<dyn ObjectStore>> {
        let variables = self.variables.with_checksums(&self.url)?;
        settings::build(&self.url, &variables, self.options.clone()).ok()
    }
}

impl Bucket for Cloud {
    fn url(&self) -> &BucketUrl {
        &self.url
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            // `object_store` repeats a put by itself, so even a first call may meet its own object.
            let put = self.send(name, bytes.clone()).await;
            accept_repetition(self, name, &bytes, put).await
        })
    }

    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let key = self.object_key(name)?;
            let mut silence = SILENCE_MAX;
            loop {
                let answer = self.call(name, CALL_TIMEOUT, self.store.get(&key)).await?;
                let size = answer.meta.size;
                check_size(&self.url.object(name), size, bytes_max)?;
                // The last attempt has only its deadline.
                let body =
                    receive(answer, if silence < CALL_TIMEOUT { silence } else { Duration::MAX });
                match self.call(name, transfer_timeout(size), body).await? {
                    Some(bytes) => return Ok(bytes),
                    None => silence *= 2,
                }
            }
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>> {
        Box::pin(async move {
            let key = self.key(folder_name(&self.url, folder)?)?;
            let request = self.store.list_with_delimiter(Some(&key));
            let found = self.call(folder, LIST_TIMEOUT, request).await?;
            // Web consoles mark a folder with an empty object of the folder's own name.
            let child = |path: &Path| path.filename().filter(|_| *path != key).map(str::to_owned);
            let objects = found.objects.iter();
            let mut listing = Listing {
                folders: found.common_prefixes.iter().filter_map(child).collect(),
                objects: objects.filter_map(|o| Some((child(&o.location)?, o.size))).collect(),
            };
            listing.folders.sort_unstable();
            listing.objects.sort_unstable();
            Ok(listing)
        })
    }

    fn size<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        Box::pin(async move {
            let key = self.object_key(name)?;
            let measure = async {
                match self.store.head(&key).await {
                    // The answer to a HEAD has no body, and so no code of the store.
                    Err(object_store::Error::NotFound { .. }) => {
                        Ok(self.store.get(&key).await?.meta)
                    }
                    result => result,
                }
            };
            match self.call(name, CALL_TIMEOUT, measure).await {
                Err(Error::Missing { .. }) => Ok(None),
                result => result.map(|object| Some(object.size)),
            }
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let key = self.object_key(name)?;
            match self.call(name, CALL_TIMEOUT, self.store.delete(&key)).await {
                Err(Error::Missing { .. }) => Ok(()),
                result => result,
            }
        })
    }
}

/// Receives the body of an object. Returns `None` if it stalls for `silence`.
async fn receive(answer: GetResult, silence: Duration) -> object_store::Result<Option<Bytes>> {
    let mut bytes = Vec::with_capacity(answer.meta.size as usize);
    let mut chunks = answer.into_stream();
    while let Ok(chunk) = tokio::time::timeout(silence, chunks.next()).await {
        let Some(chunk) = chunk else { return Ok(Some(bytes.into())) };
        bytes.extend_from_slice(&chunk?);
    }
    Ok(None)
}

/// Polls a put for the first time on a blocking thread. That poll hashes the payload for S3's
/// signature, which for 16 MiB would stall the requests of a runtime thread for 10 to 40 ms.
async fn start_off_runtime(
    mut put: BoxFuture<'static, object_store::Result<()>>,
) -> object_store::Result<()> {
    let start = move || ((&mut put).now_or_never(), put);
    match tokio::task::spawn_blocking(start).await? {
        (Some(result), _) => result,
        (None, put) => put.await,
    }
}
