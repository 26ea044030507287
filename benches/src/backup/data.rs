//! Generates, loads and checks the data to back up. A record depends only on its number, so a check
//! needs no copy of the data.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coracle_client::Keyspace;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::task::JoinSet;

use super::status;
use crate::binding::Binding;
use crate::failure::Failure;
use crate::load;
use crate::workload::key;

/// Size of a key.
const KEY_BYTES: u64 = 16;

/// Stored bytes per record besides half of its value: the compressed key, version and lengths.
const STORED_OVERHEAD_BYTES: u64 = 24;

/// Replicas per shard in a cluster with that many nodes or more.
const REPLICAS_MAX: u64 = 3;

/// Disk space of a replica while it compacts, as a percentage of its stored size.
const COMPACTING_PERCENT: u64 = 130;

/// Disk space of a node's log: `storage.log_bytes_target`, and half as much while it shrinks.
const LOG_BYTES: u64 = 3 << 29;

/// Free space below which a node on a mostly full disk drops its checkpoints.
const RESERVE_BYTES: u64 = 4 << 30;

/// Values that a check compares, and its concurrent gets.
const SAMPLES: u64 = 10_000;
const SAMPLES_IN_FLIGHT: usize = 16;

/// Limits of one scan of a check, which must end while its version is readable.
const SCAN_KEYS_MAX: u64 = 200_000;
const SCAN_BYTES_MAX: u64 = 256 << 20;

/// Records whose values compress to half their size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataSet {
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
}

impl DataSet {
    /// Returns the smallest data set whose keys and values have at least `bytes`.
    pub(crate) fn of_size(bytes: u64, value_bytes: usize) -> DataSet {
        DataSet { keys: bytes.div_ceil(KEY_BYTES + value_bytes as u64), value_bytes }
    }

    /// Returns the size of all keys and values.
    pub(crate) fn bytes(self) -> u64 {
        self.keys * self.record_bytes()
    }

    fn record_bytes(self) -> u64 {
        KEY_BYTES + self.value_bytes as u64
    }

    /// Returns a value: pseudo-random bytes (SplitMix64) that no other value shares, then zeros.
    fn value(self, number: u64) -> Bytes {
        let mut value = vec![0; self.value_bytes];
        let mut state = mix(number);
        for chunk in value[..self.value_bytes.div_ceil(2)].chunks_mut(8) {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            chunk.copy_from_slice(&mix(state).to_le_bytes()[..chunk.len()]);
        }
        value.into()
    }

    /// Estimates the disk space for one cluster with these data and one base.
    fn disk_bytes(self, nodes: usize) -> u64 {
        let stored = self.keys * (self.value_bytes as u64 / 2 + STORED_OVERHEAD_BYTES);
        let replicas = stored / 100 * COMPACTING_PERCENT * REPLICAS_MAX.min(nodes as u64);
        stored + replicas + LOG_BYTES * nodes as u64 + RESERVE_BYTES
    }

    /// Fails if the disk of `dir` is too small. `option` names what decides the size.
    pub(crate) fn check_disk(self, dir: &Path, nodes: usize, option: &str) -> Result<(), Failure> {
        let disk = rustix::fs::statvfs(dir);
        let disk =
            disk.map_err(Failure::of(format!("read the free space of {}", dir.display())))?;
        let (needed, free) = (self.disk_bytes(nodes), disk.f_bavail * disk.f_frsize);
        if needed <= free {
            return Ok(());
        }
        let [needed, free] = [needed, free].map(|bytes| bytes as f64 / 1e9);
        Err(Failure::new(format!(
            "the run needs {needed:.1} GB, and {} has {free:.1} GB free: lower {option}, or pass \
             another --dir",
            dir.display()
        )))
    }

    /// Writes every record.
    pub(crate) async fn load(
        self,
        keyspace: &Keyspace,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        self.load_from(0, keyspace, progress).await
    }

    /// Writes the records from the number `first` on.
    pub(super) async fn load_from(
        self,
        first: u64,
        keyspace: &Keyspace,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let keys = self.keys - first;
        progress(&format!(
            "loading {keys} keys, {:.0} MiB",
            status::mib(keys * self.record_bytes())
        ));
        let (next, mut writers) = (Arc::new(AtomicU64::new(first)), JoinSet::new());
        for _ in 0..load::fillers(self.value_bytes) {
            let (next, mut binding) = (next.clone(), Binding::Coracle(keyspace.clone()));
            writers.spawn(async move {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= self.keys {
                        return Ok::<(), String>(());
                    }
                    let record = (key(number), self.value(number));
                    load::put_with_retry(&mut binding, vec![record]).await?;
                }
            });
        }
        let work = async {
            while let Some(written) = writers.join_next().await {
                let written = written.map_err(Failure::of("load the data"))?;
                written.map_err(Failure::of("load the data"))?;
            }
            Ok(())
        };
        status::during(work, async || self.status("loaded", &next), progress).await
    }

    /// Fails unless the keyspace has exactly these keys, and the right values in a sample.
    pub(crate) async fn check(
        self,
        keyspace: &Keyspace,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        progress("checking the restored data");
        let found = AtomicU64::new(0);
        let work = async {
            self.check_keys(keyspace, &found).await?;
            self.check_sample(keyspace).await
        };
        status::during(work, async || self.status("checked", &found), progress).await
    }

    fn status(self, verb: &str, keys: &AtomicU64) -> String {
        format!(
            "{verb} {} % of the keys",
            (keys.load(Ordering::Relaxed) * 100 / self.keys).min(100)
        )
    }

    async fn check_keys(self, keyspace: &Keyspace, found: &AtomicU64) -> Result<(), Failure> {
        let limit = SCAN_KEYS_MAX.min(SCAN_BYTES_MAX / self.record_bytes());
        let (mut from, mut count) = (Bytes::new(), 0);
        loop {
            let before = count;
            let mut pages = keyspace.scan(from..).keys_only().limit(limit).pages();
            while let Some(page) = pages.try_next().await.map_err(Failure::of("scan the keys"))? {
                for entry in &page.entries {
                    let (key, expected) = (&entry.key, key(count));
                    if *key != expected {
                        return Err(wrong(format!("found {key:?} instead of {expected:?}")));
                    }
                    count += 1;
                }
            }
            found.store(count, Ordering::Relaxed);
            if count == before {
                break;
            }
            from = Bytes::from([&key(count - 1)[..], b"\0"].concat());
        }
        match count == self.keys {
            true => Ok(()),
            false => Err(wrong(format!("found {count} keys instead of {}", self.keys))),
        }
    }

    async fn check_sample(self, keyspace: &Keyspace) -> Result<(), Failure> {
        let numbers = (0..self.keys).step_by(self.keys.div_ceil(SAMPLES) as usize);
        let checks = numbers.map(|number| async move {
            let found = keyspace.get(key(number)).await.map_err(Failure::of("read a value"))?;
            match found.is_some_and(|entry| entry.value == self.value(number)) {
                true => Ok(()),
                false => Err(wrong(format!("the value of {:?} differs", key(number)))),
            }
        });
        stream::iter(checks).buffer_unordered(SAMPLES_IN_FLIGHT).try_collect().await
    }
}

fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

fn wrong(what: String) -> Failure {
    Failure::new(format!("the restored data are wrong: {what}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn values_repeat_for_their_key_and_share_only_their_zeros() {
        let data = DataSet::of_size(8_000, 64);
        assert_eq!((data.keys, data.bytes(), key(0).len() as u64), (100, 8_000, KEY_BYTES));
        let values: Vec<Bytes> = (0..data.keys).map(|number| data.value(number)).collect();
        assert_eq!(values[7], data.value(7));
        assert!(values.iter().all(|value| value[32..] == [0; 32]));
        let words: BTreeSet<&[u8]> = values.iter().flat_map(|it| it[..32].chunks(8)).collect();
        assert_eq!(words.len(), 400);
        for value_bytes in [0, 1, 21] {
            assert_eq!(DataSet { keys: 1, value_bytes }.value(0).len(), value_bytes);
        }
    }

    #[test]
    fn twenty_gib_fit_35_gb_and_too_much_is_refused() {
        let data = DataSet::of_size(20 << 30, 4_096);
        assert!((25_000_000_000..35_000_000_000).contains(&data.disk_bytes(1)));
        let huge = DataSet { keys: 1 << 36, value_bytes: 1 << 20 };
        let refused = huge.check_disk(Path::new("."), 1, "--growth").unwrap_err();
        assert!(refused.to_string().contains("lower --growth"), "{refused}");
    }
}
