//! Tests that hot keys are found under awkward loads, and forgotten afterwards.

use coracle_proto::shard_map::KeyspaceId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SHARD: ShardId = ShardId(1);
const HOT: u64 = u64::MAX;

/// Chooses the key of the operation with the given number.
type Pattern = fn(u64, &mut StdRng) -> u64;

/// Loads in which [`HOT`] has 5 %.
const SKEWS: [(&str, Pattern); 6] = [
    ("random", |_, rng| if rng.random_range(0..20) == 0 { HOT } else { rng.random() }),
    // A sampler that takes every fourth operation never sees it.
    ("periodic", |at, _| if at % 20 == 1 { HOT } else { at }),
    ("in runs", |at, _| if at % 500 < 25 { HOT } else { at }),
    ("one rival more than fits", |at, _| if at % 20 == 0 { HOT } else { at % 67 }),
    ("rivals in runs", |at, _| if at % 20 == 0 { HOT } else { at / 30 }),
    ("beside a hotter key", |at, _| if at % 20 == 0 { HOT } else { 7 }),
];

/// One shard's load in virtual time.
struct Driver {
    keys: HotKeys,
    now: Duration,
    rng: StdRng,
    access: Access,
    /// Keys per request.
    batch: u64,
}

impl Driver {
    fn new(seed: u64, batch: u64) -> Driver {
        let mut rng = StdRng::seed_from_u64(seed);
        let now = Duration::from_nanos(rng.random_range(0..8_000_000_000));
        Driver { keys: HotKeys::default(), now, rng, access: Access::read(KeyspaceId(1)), batch }
    }

    fn run(&mut self, per_second: u64, seconds: u64, pattern: Pattern) {
        let pause = Duration::from_nanos(1_000_000_000 * self.batch / per_second);
        for first in (0..per_second * seconds).step_by(self.batch as usize) {
            let numbers = (first..first + self.batch).map(|at| pattern(at, &mut self.rng));
            let keys: Vec<_> = numbers.map(|key| (mix(key), key.to_be_bytes())).collect();
            let keys = keys.iter().map(|(position, key)| (*position, &key[..]));
            self.keys.record(SHARD, self.access, self.now, keys);
            self.now += pause;
        }
    }

    fn listed(&self) -> Vec<HotKey> {
        self.keys.collect(self.now, |_| true)
    }

    fn hot(&self) -> Option<HotKey> {
        self.listed().into_iter().find(|key| *key.name.prefix == HOT.to_be_bytes())
    }

    fn shift(&self) -> u32 {
        self.keys.shards.load()[&SHARD].shift.load(Ordering::Relaxed)
    }
}

#[test]
fn a_key_with_5_percent_of_500_a_second_is_found_within_10_s() {
    for (name, pattern) in SKEWS {
        for seed in 0..30 {
            let mut driver = Driver::new(seed, [1, 20, 500][seed as usize % 3]);
            driver.run(500, 10, pattern);
            let hot = driver.hot().unwrap_or_else(|| panic!("{name}, seed {seed}"));
            assert!(hot.share_permille <= 110, "{name}, seed {seed}: {hot:?}");
        }
    }
}

#[test]
fn earlier_load_hides_nothing() {
    for seed in 0..10 {
        let mut driver = Driver::new(seed, 20);
        driver.run(50_000, 2, |at, _| at % 64);
        assert!(driver.shift() >= SHIFT_MAX - 1, "seed {seed}");
        driver.run(500, 10, SKEWS[0].1);
        assert!(driver.hot().is_some(), "seed {seed}");
        assert_eq!((driver.listed().len(), driver.shift()), (1, SHIFT_MIN), "seed {seed}");
    }
}

#[test]
fn rates_survive_changes_of_the_sampling_rate() {
    let mut driver = Driver::new(1, 50);
    driver.run(20_000, 4, |at, _| if at % 2 == 0 { HOT } else { at });
    let hot = driver.hot().unwrap();
    assert!((8_000..12_000).contains(&hot.reads_per_second), "{hot:?}");
    assert!((400..600).contains(&hot.share_permille) && hot.writes_per_second == 0, "{hot:?}");
}

#[test]
fn even_load_lists_nothing() {
    let mut driver = Driver::new(1, 1);
    driver.run(2_000, 10, |_, rng| rng.random_range(0..100_000));
    assert!(driver.listed().is_empty(), "{:?}", driver.listed());
}

#[test]
fn the_same_load_gives_the_same_estimates() {
    let estimates = || {
        let mut driver = Driver::new(1, 1);
        driver.run(500, 5, SKEWS[0].1);
        format!("{:?}", driver.listed())
    };
    assert_eq!(estimates(), estimates());
}

#[test]
fn an_idle_shard_keeps_no_key() {
    let mut driver = Driver::new(1, 1);
    driver.run(500, 5, |_, _| HOT);
    assert!(driver.hot().is_some());
    driver.now += 2 * WINDOW;
    assert!(driver.listed().is_empty());
    let sampler = driver.keys.shards.load()[&SHARD].clone();
    let windows = sampler.windows.lock();
    assert_eq!(windows.previous.tallies().chain(windows.current.tallies()).count(), 0);
    drop(windows);
    driver.keys.collect(driver.now, |_| false);
    assert!(driver.keys.shards.load().is_empty());
}

#[test]
fn a_key_limits_only_a_shard_that_it_keeps_busy() {
    let limits = |access: fn(KeyspaceId) -> Access, per_second, seconds, pattern: Pattern| {
        let mut driver = Driver { access: access(KeyspaceId(1)), ..Driver::new(1, 50) };
        driver.run(per_second, seconds, pattern);
        driver.listed().iter().any(HotKey::limits_shard)
    };
    assert!(limits(Access::write, 3_000, 5, |_, _| HOT));
    assert!(limits(Access::read, 30_000, 5, |_, _| HOT));
    assert!(!limits(Access::write, 1_000, 5, |_, _| HOT), "the shard is not busy");
    assert!(!limits(Access::read, 10_000, 5, |_, _| HOT), "reads are cheap");
    assert!(!limits(Access::write, 10_000, 2, |_, _| HOT), "only a burst");
    assert!(!limits(Access::write, 12_000, 5, |at, _| at % 3), "a split would help");
}
