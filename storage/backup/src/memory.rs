//! Keeps buckets in memory and injects faults, for tests and the simulation.
//!
//! It uses only tokio's clock and no randomness, so a seeded run repeats exactly.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::bucket::{
    Bucket, Buckets, Listing, accept_repetition, check_size, folder_name, transfer_timeout, within,
};
use crate::error::Error;
use crate::url::BucketUrl;

/// One store for all URLs: a bucket at `s3://b` sees what one at `s3://b/main` wrote. Clones share
/// objects and faults. The controls name objects by full URL, as [`BucketUrl::object`] gives it.
#[derive(Clone, Default)]
pub struct MemoryBuckets {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    delay: Duration,
    /// Calls that still succeed before an outage; `None` if none is planned.
    calls_left: Option<u64>,
    put_answers_to_lose: u64,
    denied: BTreeSet<Right>,
    /// Folders that are listed although their objects are gone, by URL with a trailing slash.
    kept_folders: Option<BTreeSet<String>>,
    calls: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Right {
    Read,
    Write,
    Replace,
    Delete,
}

impl MemoryBuckets {
    /// Delays each later call before it takes effect. A call that would miss its deadline fails.
    pub fn set_delay(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    /// Starts or ends an outage, in which every call fails without effect.
    pub fn set_unavailable(&self, unavailable: bool) {
        self.state.lock().calls_left = unavailable.then_some(0);
    }

    /// Starts an outage after `calls` more calls.
    pub fn set_unavailable_after(&self, calls: u64) {
        self.state.lock().calls_left = Some(calls);
    }

    /// Makes the next `count` puts store their object and then fail.
    pub fn lose_put_answers(&self, count: u64) {
        self.state.lock().put_answers_to_lose = count;
    }

    /// Keeps the folders of later puts when they become empty, as a hierarchical namespace does.
    pub fn keep_folders(&self) {
        self.state.lock().kept_folders.get_or_insert_default();
    }

    /// Denies or allows gets and listings.
    pub fn deny_reads(&self, denied: bool) {
        self.deny(Right::Read, denied);
    }

    /// Denies or allows puts.
    pub fn deny_writes(&self, denied: bool) {
        self.deny(Right::Write, denied);
    }

    /// Denies or allows puts of objects that exist, as a write-once bucket does.
    pub fn deny_replacing(&self, denied: bool) {
        self.deny(Right::Replace, denied);
    }

    /// Denies or allows deletes.
    pub fn deny_deletes(&self, denied: bool) {
        self.deny(Right::Delete, denied);
    }

    fn deny(&self, right: Right, denied: bool) {
        let mut state = self.state.lock();
        if denied {
            state.denied.insert(right);
        } else {
            state.denied.remove(&right);
        }
    }

    /// Returns the number of calls that reached the store, failed ones included.
    pub fn calls(&self) -> u64 {
        self.state.lock().calls
    }

    /// Returns all objects by URL, whatever the faults.
    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        self.state.lock().objects.clone()
    }

    /// Returns one object, whatever the faults.
    pub fn object(&self, url: &str) -> Option<Bytes> {
        self.state.lock().objects.get(url).cloned()
    }

    /// Creates or replaces an object, whatever the faults.
    pub fn insert(&self, url: &str, bytes: impl Into<Bytes>) {
        self.state.lock().objects.insert(url.to_owned(), bytes.into());
    }

    /// Removes and returns an object, whatever the faults.
    pub fn remove(&self, url: &str) -> Option<Bytes> {
        self.state.lock().objects.remove(url)
    }
}

impl fmt::Debug for MemoryBuckets {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.objects().iter().map(|o| (o.0, o.1.len()))).finish()
    }
}

impl Buckets for MemoryBuckets {
    fn open(&self, url: &BucketUrl) -> Result<Arc<dyn Bucket>, Error> {
        url.check()?;
        Ok(Arc::new(MemoryBucket { url: url.clone(), state: Arc::clone(&self.state) }))
    }
}

struct MemoryBucket {
    url: BucketUrl,
    state: Arc<Mutex<State>>,
}

impl MemoryBucket {
    /// Applies the faults, then runs `effect` with the full URL of `name`.
    async fn call<T>(
        &self,
        right: Right,
        name: &str,
        bytes: u64,
        effect: impl FnOnce(&mut State, String) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let object = self.url.object(name);
        let delay = self.state.lock().delay;
        if !delay.is_zero() {
            let wait = async move {
                tokio::time::sleep(delay).await;
                Ok(())
            };
            within(transfer_timeout(bytes), &object, wait).await?;
        }
        let mut state = self.state.lock();
        state.calls += 1;
        match &mut state.calls_left {
            Some(0) => return Err(Error::Unavailable { object, why: "injected outage".into() }),
            Some(left) => *left -= 1,
            None => {}
        }
        if state.denied.contains(&right) {
            return Err(Error::Denied { object, why: format!("{right:?} is denied") });
        }
        effect(&mut state, object)
    }
}

impl Bucket for MemoryBucket {
    fn url(&self) -> &BucketUrl {
        &self.url
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            self.url.check_name(name)?;
            let put = self.call(Right::Write, name, bytes.len() as u64, |state, object| {
                if state.denied.contains(&Right::Replace) && state.objects.contains_key(&object) {
                    return Err(Error::Denied { object, why: "it exists".into() });
                }
                state.objects.insert(object.clone(), bytes.clone());
                if let (Some(kept), Some(slash)) = (&mut state.kept_folders, object.rfind('/')) {
                    kept.insert(object[..=slash].to_owned());
                }
                if state.put_answers_to_lose == 0 {
                    return Ok(());
                }
                state.put_answers_to_lose -= 1;
                Err(Error::Unavailable { object, why: "injected loss of the answer".into() })
            });
            accept_repetition(self, name, &bytes, put.await).await
        })
    }

    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            self.url.check_name(name)?;
            self.call(Right::Read, name, 0, |state, object| {
                let Some(bytes) = state.objects.get(&object) else {
                    return Err(Error::Missing { object });
                };
                check_size(&object, bytes.len() as u64, bytes_max)?;
                Ok(bytes.clone())
            })
            .await
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>> {
        Box::pin(async move {
            let folder = folder_name(&self.url, folder)?;
            self.call(Right::Read, folder, 0, |state, url| Ok(children(state, &url))).await
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            self.url.check_name(name)?;
            self.call(Right::Delete, name, 0, |state, object| {
                state.objects.remove(&object);
                Ok(())
            })
            .await
        })
    }
}

fn children(state: &State, folder: &str) -> Listing {
    let prefix = format!("{}/", folder.trim_end_matches('/'));
    let (mut folders, mut objects) = (BTreeSet::new(), Vec::new());
    for (url, bytes) in state.objects.range(prefix.clone()..) {
        let Some(name) = url.strip_prefix(&prefix) else { break };
        if let Some((folder, _)) = name.split_once('/') {
            folders.insert(folder.to_owned());
        } else {
            objects.push((name.to_owned(), bytes.len() as u64));
        }
    }
    for url in state.kept_folders.iter().flat_map(|kept| kept.range(prefix.clone()..)) {
        let Some(name) = url.strip_prefix(&prefix) else { break };
        folders.extend(name.split_once('/').map(|(folder, _)| folder.to_owned()));
    }
    Listing { folders: folders.into_iter().collect(), objects }
}
