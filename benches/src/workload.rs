//! Chooses each operation's type, key and value. The choices depend only on the seed and the number
//! of inserted keys; `schedule` and `load` decide the timing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coracle_proto::limits::VALUE_BYTES_MAX;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::failure::Failure;

/// Range of random offsets into the block that values are copied from, so that few values are
/// equal.
const VALUE_VARIETY: usize = 64 << 10;

/// Maximum length of a short scan, as in YCSB.
const SCAN_KEYS_MAX: u64 = 100;

/// YCSB's skew: of a million keys the first gets 7 % of the operations.
const ZIPFIAN: f64 = 0.99;

/// Type of an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum OpKind {
    /// Reads a key, linearizably.
    Get,
    /// Overwrites an existing key.
    Put,
    /// Writes a new key.
    Insert,
    /// Reads 1 to 100 consecutive keys.
    Scan,
    /// Reads a key, then writes it.
    Modify,
    /// Overwrites a key on the condition that it exists, so that the server must read it.
    Replace,
}

impl OpKind {
    /// All types, in the order of [`Mix`].
    pub const ALL: [OpKind; 6] =
        [OpKind::Get, OpKind::Put, OpKind::Insert, OpKind::Scan, OpKind::Modify, OpKind::Replace];

    /// Returns the name shown in tables.
    pub fn name(self) -> &'static str {
        match self {
            OpKind::Get => "get",
            OpKind::Put => "put",
            OpKind::Insert => "insert",
            OpKind::Scan => "scan",
            OpKind::Modify => "read-modify-write",
            OpKind::Replace => "conditional put",
        }
    }
}

/// Percentage of each operation type, in the order of [`OpKind::ALL`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Mix(pub [u32; 6]);

impl Mix {
    /// Returns a mix of `percent` percent gets; the rest are puts.
    pub fn reads(percent: u32) -> Mix {
        Mix([percent, 100_u32.saturating_sub(percent), 0, 0, 0, 0])
    }
}

/// Key distribution.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few keys are hot (skew 0.99), scattered over the key range.
    Zipfian,
    /// The newest keys are hot.
    Latest,
}

/// Returns a YCSB core workload, `a` to `f`.
pub fn ycsb(letter: char) -> Option<(Mix, Distribution)> {
    Some(match letter.to_ascii_lowercase() {
        'a' => (Mix([50, 50, 0, 0, 0, 0]), Distribution::Zipfian),
        'b' => (Mix([95, 5, 0, 0, 0, 0]), Distribution::Zipfian),
        'c' => (Mix([100, 0, 0, 0, 0, 0]), Distribution::Zipfian),
        'd' => (Mix([95, 0, 5, 0, 0, 0]), Distribution::Latest),
        'e' => (Mix([0, 0, 5, 95, 0, 0]), Distribution::Zipfian),
        'f' => (Mix([50, 0, 0, 0, 50, 0]), Distribution::Zipfian),
        _ => return None,
    })
}

/// Description of a workload. Clones share the count of inserted keys.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Operation mix.
    pub mix: Mix,
    /// Key distribution.
    pub distribution: Distribution,
    /// Number of preloaded keys.
    pub keys: u64,
    value_bytes: usize,
    block: Bytes,
    seed: u64,
    zipfian: Option<Arc<Zipfian>>,
    /// Number of inserted keys, shared by all workloads on one data set.
    added: Arc<AtomicU64>,
}

/// One caller's operation generator, independent of those of other callers.
#[derive(Debug)]
pub struct Generator {
    workload: Workload,
    random: StdRng,
}

impl Workload {
    /// Creates a workload that is determined by `seed`.
    pub fn new(
        mix: Mix,
        distribution: Distribution,
        keys: u64,
        value_bytes: usize,
        seed: u64,
    ) -> Result<Workload, Failure> {
        if mix.0.iter().sum::<u32>() != 100 || keys == 0 {
            return Err(Failure::new(
                "the mix must total 100 percent, and at least one key is required",
            ));
        }
        if value_bytes > VALUE_BYTES_MAX {
            let text =
                format!("value size {value_bytes} exceeds the limit of {VALUE_BYTES_MAX} bytes");
            return Err(Failure::new(text));
        }
        // Random, so that compression does not make the disk look faster than it is.
        let mut block = vec![0; value_bytes + VALUE_VARIETY];
        StdRng::seed_from_u64(seed).fill_bytes(&mut block);
        let added = Arc::new(AtomicU64::new(0));
        let zipfian = zipfian_of(distribution, keys);
        Ok(Workload {
            mix,
            distribution,
            keys,
            value_bytes,
            block: block.into(),
            seed,
            zipfian,
            added,
        })
    }

    /// Returns the same data set with another mix and distribution.
    pub fn with_mix(&self, mix: Mix, distribution: Distribution) -> Workload {
        let zipfian = match (&self.zipfian, distribution) {
            (Some(known), Distribution::Zipfian | Distribution::Latest) => Some(known.clone()),
            _ => zipfian_of(distribution, self.keys),
        };
        Workload { mix, distribution, zipfian, ..self.clone() }
    }

    /// Returns a copy that counts inserted keys in `added`.
    pub fn with_insert_count(&self, added: Arc<AtomicU64>) -> Workload {
        Workload { added, ..self.clone() }
    }

    /// Returns the value size.
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Creates the generator for one caller.
    pub fn generator(&self, caller: usize) -> Generator {
        let random = StdRng::seed_from_u64(self.seed ^ (caller as u64 + 1).rotate_left(32));
        Generator { workload: self.clone(), random }
    }
}

fn zipfian_of(distribution: Distribution, keys: u64) -> Option<Arc<Zipfian>> {
    (distribution != Distribution::Uniform).then(|| Arc::new(Zipfian::new(keys)))
}

/// Permutes `0..keys` so that consecutive positions are far apart.
pub fn scattered(position: u64, keys: u64) -> u64 {
    // A prime above every number of keys, so it shares no factor with it.
    const STRIDE: u128 = 2_654_435_761;
    (u128::from(position) * STRIDE % u128::from(keys)) as u64
}

/// Returns the 16-byte key for `number`. Keys sort in numeric order.
pub fn key(number: u64) -> Bytes {
    let mut key = *b"key/000000000000";
    let mut left = number;
    for digit in key[4..].iter_mut().rev() {
        *digit = b'0' + (left % 10) as u8;
        left /= 10;
    }
    Bytes::copy_from_slice(&key)
}

impl Generator {
    /// Draws the next operation type.
    pub fn next_kind(&mut self) -> OpKind {
        let mut left = self.random.random_range(0..100);
        for (kind, share) in OpKind::ALL.into_iter().zip(self.workload.mix.0) {
            if left < share {
                return kind;
            }
            left -= share;
        }
        unreachable!("the mix totals 100 percent")
    }

    /// Draws the number of an existing key.
    pub fn number(&mut self) -> u64 {
        let keys = self.workload.keys;
        let Some(zipfian) = &self.workload.zipfian else {
            return self.random.random_range(0..keys);
        };
        let rank = zipfian.rank(self.random.random::<f64>());
        match self.workload.distribution {
            Distribution::Latest => {
                let all = keys + self.workload.added.load(Ordering::Relaxed);
                all.saturating_sub(1 + rank)
            }
            // Decouple a key's popularity from its sort order.
            _ => scatter(rank) % keys,
        }
    }

    /// Allocates the number of a new key.
    pub fn new_number(&mut self) -> u64 {
        self.workload.keys + self.workload.added.fetch_add(1, Ordering::Relaxed)
    }

    /// Draws the length of the next scan.
    pub fn scan_keys(&mut self) -> u64 {
        self.random.random_range(1..=SCAN_KEYS_MAX)
    }

    /// Draws a value that starts with `head`, truncated to the value size.
    pub fn value(&mut self, head: &[u8]) -> Bytes {
        let (bytes, from) =
            (self.workload.value_bytes, self.random.random_range(0..=VALUE_VARIETY));
        let filling = &self.workload.block[from..from + bytes];
        if bytes < head.len() {
            return Bytes::copy_from_slice(&head[..bytes]);
        }
        let mut value = Vec::with_capacity(bytes);
        value.extend_from_slice(head);
        value.extend_from_slice(&filling[head.len()..]);
        value.into()
    }
}

/// Zipfian rank generator that uses Gray's method, as YCSB does.
#[derive(Debug)]
pub(crate) struct Zipfian {
    items: f64,
    alpha: f64,
    zeta: f64,
    eta: f64,
}

impl Zipfian {
    pub(crate) fn new(items: u64) -> Zipfian {
        let zeta_of = |count: u64| (1..=count).map(|n| (n as f64).powf(-ZIPFIAN)).sum::<f64>();
        let (zeta, items) = (zeta_of(items), items as f64);
        let eta = (1.0 - (2.0 / items).powf(1.0 - ZIPFIAN)) / (1.0 - zeta_of(2) / zeta);
        Zipfian { items, alpha: 1.0 / (1.0 - ZIPFIAN), zeta, eta }
    }

    /// Maps a number in `[0, 1)` to a rank.
    pub(crate) fn rank(&self, uniform: f64) -> u64 {
        let scaled = uniform * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(ZIPFIAN) {
            return 1.min(self.items as u64 - 1);
        }
        let rank = self.items * (self.eta * uniform - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.items as u64 - 1)
    }
}

/// Permutes the 64-bit numbers pseudo-randomly (the splitmix64 finalizer).
fn scatter(number: u64) -> u64 {
    let mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn the_scattered_order_has_every_key_once() {
        let mut numbers: Vec<u64> = (0..1_000).map(|at| scattered(at, 1_000)).collect();
        assert!(!numbers.is_sorted());
        numbers.sort_unstable();
        assert!(numbers.into_iter().eq(0..1_000));
    }

    fn uniform(reads: u32, keys: u64, value: usize, seed: u64) -> Workload {
        Workload::new(Mix::reads(reads), Distribution::Uniform, keys, value, seed).unwrap()
    }

    #[test]
    fn choices_follow_from_the_seed_and_the_caller() {
        let take = |seed, caller| {
            let mut generator = uniform(30, 50, 100, seed).generator(caller);
            let one = |_| (generator.next_kind(), generator.number(), generator.value(b"head"));
            (0..1_000).map(one).collect::<Vec<_>>()
        };
        assert_eq!(take(1, 7), take(1, 7));
        assert_ne!(take(1, 7), take(1, 8));
        assert_ne!(take(1, 7), take(2, 7));
        let taken = take(1, 7);
        let reads = taken.iter().filter(|(kind, ..)| *kind == OpKind::Get).count();
        assert!((250..350).contains(&reads), "{reads}");
        let keys: BTreeSet<u64> = taken.iter().map(|(_, key, _)| *key).collect();
        assert_eq!(keys.len(), 50);
        assert!(taken.iter().all(|(.., value)| value.len() == 100 && value.starts_with(b"head")));
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        let new = |mix, keys, value| Workload::new(mix, Distribution::Uniform, keys, value, 0);
        assert!(new(Mix::reads(101), 1, 1).is_err());
        assert!(new(Mix::reads(0), 0, 1).is_err());
        assert!(new(Mix::reads(0), 1, VALUE_BYTES_MAX + 1).is_err());
        let only = |reads| uniform(reads, 1, 0, 0).generator(0).next_kind();
        assert_eq!((only(0), only(100)), (OpKind::Put, OpKind::Get));
        assert_eq!(uniform(0, 1, 3, 0).generator(0).value(b"longer"), "lon");
    }

    #[test]
    fn keys_are_in_the_order_of_their_numbers() {
        assert_eq!(key(0), "key/000000000000");
        assert_eq!(key(123_456_789_012), "key/123456789012");
        assert!(key(99) < key(100) && key(100).len() == 16);
    }

    #[test]
    fn zipfian_has_the_expected_skew() {
        let keys = 1_000_000;
        let (mix, _) = ycsb('c').unwrap();
        let workload = Workload::new(mix, Distribution::Zipfian, keys, 8, 1).unwrap();
        let mut generator = workload.generator(0);
        let mut counts: BTreeMap<u64, u32> = BTreeMap::new();
        let draws = 200_000;
        (0..draws).for_each(|_| *counts.entry(generator.number()).or_default() += 1);
        let mut by_count: Vec<u32> = counts.values().copied().collect();
        by_count.sort_unstable_by(|a, b| b.cmp(a));
        let share = |count: u32| f64::from(count) / f64::from(draws);
        // The hottest key gets 1 / zeta(1 M, 0.99) = 6.5 %, the second half that, the top 100 a
        // third.
        assert!((share(by_count[0]) - 0.065).abs() < 0.005, "{}", by_count[0]);
        assert!((share(by_count[1]) - 0.033).abs() < 0.004, "{}", by_count[1]);
        let hundred: u32 = by_count[..100].iter().sum();
        assert!((0.30..0.40).contains(&share(hundred)), "{hundred}");
        let hottest = counts.iter().max_by_key(|(_, count)| **count).unwrap();
        assert!(*hottest.0 > 100, "hot keys are scattered");
    }

    #[test]
    fn the_newest_keys_are_hot_and_new_ones_follow() {
        let (mix, distribution) = ycsb('d').unwrap();
        let workload = Workload::new(mix, distribution, 10_000, 8, 1).unwrap();
        let mut generator = workload.generator(0);
        assert_eq!((generator.new_number(), generator.new_number()), (10_000, 10_001));
        let other = workload.with_mix(Mix::reads(0), Distribution::Uniform);
        assert_eq!(other.generator(1).new_number(), 10_002, "workloads share the insert count");
        let newest = (0..1_000).filter(|_| generator.number() > 9_900).count();
        assert!(newest > 400, "{newest}");
        assert!((0..1_000).all(|_| generator.number() <= 10_002));
    }

    #[test]
    fn all_ycsb_workloads_are_defined() {
        for letter in 'a'..='f' {
            let (mix, distribution) = ycsb(letter).unwrap();
            Workload::new(mix, distribution, 10, 8, 1).unwrap();
        }
        assert_eq!(ycsb('g'), None);
    }
}
