//! Loads keys into the caches on several threads, ahead of a reader that takes them one by one.
//!
//! It acts only while the store's reads are slow, and changes no result: the reader still reads
//! every key itself, and meets any error again.
//!
//! RocksDB's `MultiGet` cannot do this, because it needs whole keys, including their versions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use coracle_storage_env::exec::Exec;

use crate::error::Error;
use crate::state::engine::Engine;
use crate::state::key;
use crate::state::read_speed::ReadSpeed;
use crate::state::row_cache::Rows;
use crate::state::versioned::versioned;

/// Lookups that are loaded together. Their blocks take 4 MiB, and must stay cached until the reader
/// arrives.
pub const PREFETCH_WINDOW: usize = 256;
/// Lookups of a first window, whose values may turn out to be large.
const FIRST_WINDOW: usize = 32;
/// Bytes of values that a window aims at, judging by the previous one.
const WINDOW_BYTES: usize = 2 << 20;

/// A read that a reader will make.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lookup {
    /// The keyspace.
    pub keyspace: u32,
    /// The user key.
    pub key: Bytes,
    /// What is read there.
    pub wants: Wanted,
}

/// The kinds of lookups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wanted {
    /// The key's newest version.
    Newest,
    /// This version of the key, and the one before it.
    Version(u64),
    /// The first entry from the key on, which need not exist itself.
    RangeStart,
}

/// A store, and the threads that read it in parallel. It keeps the store open.
#[derive(Clone)]
pub struct Prefetcher {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) rows: Arc<Rows>,
    pub(super) speed: Arc<ReadSpeed>,
    pub(super) exec: Arc<dyn Exec>,
}

impl Prefetcher {
    /// Loads lookups in parallel, and returns the size of the next window. Blocks.
    pub fn load(&self, mut lookups: Vec<Lookup>) -> usize {
        let rows = self.rows.for_next_view();
        lookups.retain(|it| {
            let prefix = key::data_prefix(it.keyspace, &it.key);
            it.wants != Wanted::Newest || rows.get(&prefix, u64::MAX).is_none()
        });
        let (count, bytes) = (lookups.len(), Arc::new(AtomicUsize::new(0)));
        let (prefetcher, total) = (self.clone(), bytes.clone());
        let read = move |at: usize| {
            total.fetch_add(prefetcher.load_one(&lookups[at]).unwrap_or(0), Ordering::Relaxed);
        };
        self.exec.read_in_parallel(count, Box::new(read));
        let mean_bytes = bytes.load(Ordering::Relaxed) / count.max(1);
        (WINDOW_BYTES / mean_bytes.max(1)).clamp(2, PREFETCH_WINDOW)
    }

    /// Returns the bytes of the value that it finds.
    fn load_one(&self, lookup: &Lookup) -> Result<usize, Error> {
        let prefix = key::data_prefix(lookup.keyspace, &lookup.key);
        let first = |version: u64| self.engine.first(&key::data_at(&prefix, version), &prefix);
        let found = match lookup.wants {
            Wanted::Newest => {
                let rows = self.rows.for_next_view();
                let found = first(u64::MAX)?;
                if let Some((physical, stored)) = &found {
                    rows.insert(&prefix, &versioned(physical, stored)?);
                }
                found
            }
            Wanted::Version(version) => first(version)?,
            Wanted::RangeStart => {
                let range = key::data_range(lookup.keyspace, &lookup.key, None);
                self.engine.data_view()?.seek(range, false)?.next()?
            }
        };
        Ok(found.map_or(0, |(_, stored)| stored.len()))
    }
}

/// The progress of a reader that makes its lookups in the order of a list.
pub struct Prefetch<'a> {
    prefetcher: Option<&'a Prefetcher>,
    window: usize,
    /// Lookups that are loaded and not yet made.
    ahead: usize,
}

impl<'a> Prefetch<'a> {
    /// Starts a list that is read to its end. Without a prefetcher, it loads nothing.
    pub fn new(prefetcher: Option<&'a Prefetcher>) -> Prefetch<'a> {
        Prefetch { prefetcher, window: FIRST_WINDOW, ahead: 0 }
    }

    /// Starts a list that a few large values may end early.
    pub fn cautious(prefetcher: Option<&'a Prefetcher>) -> Prefetch<'a> {
        Prefetch { window: 2, ..Prefetch::new(prefetcher) }
    }

    /// Returns whether it would load the next lookups.
    pub fn is_active(&self) -> bool {
        self.prefetcher.is_some_and(|prefetcher| prefetcher.speed.is_slow())
    }

    /// Prepares the first of the `remaining` lookups. Call it once before each. Blocks.
    pub fn before(&mut self, remaining: impl Iterator<Item = Lookup>) {
        if self.ahead == 0
            && let Some(prefetcher) = self.prefetcher.filter(|it| it.speed.is_slow())
        {
            let lookups: Vec<Lookup> = remaining.take(self.window).collect();
            self.ahead = lookups.len();
            if self.ahead > 1 {
                self.window = prefetcher.load(lookups);
            }
        }
        self.ahead = self.ahead.saturating_sub(1);
    }
}

/// The progress of a write batch, which may skip some of its listed lookups or change their order.
pub(super) struct BatchPrefetch {
    prefetcher: Prefetcher,
    window: usize,
    upcoming: Box<dyn Iterator<Item = Lookup> + Send>,
    loaded: BTreeSet<Lookup>,
}

impl BatchPrefetch {
    pub(super) fn new(
        prefetcher: Prefetcher,
        upcoming: Box<dyn Iterator<Item = Lookup> + Send>,
    ) -> BatchPrefetch {
        BatchPrefetch { prefetcher, window: FIRST_WINDOW, upcoming, loaded: BTreeSet::new() }
    }

    /// Loads the list up to this lookup, and the rest of its window. Blocks.
    pub(super) fn before(&mut self, keyspace: u32, user_key: &[u8], wants: Wanted) {
        if !self.prefetcher.speed.is_slow() {
            return;
        }
        let lookup = Lookup { keyspace, key: Bytes::copy_from_slice(user_key), wants };
        while !self.loaded.contains(&lookup) {
            let new = self.upcoming.by_ref().filter(|it| self.loaded.insert(it.clone()));
            let lookups: Vec<Lookup> = new.take(self.window).collect();
            if lookups.len() <= 1 {
                return;
            }
            self.window = self.prefetcher.load(lookups);
        }
    }

    /// Returns the number of lookups that it has loaded.
    pub(super) fn count(&self) -> usize {
        self.loaded.len()
    }
}
