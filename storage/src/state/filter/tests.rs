//! Tests the compaction filter: each rule, and a model of arbitrary compactions.

use proptest::prelude::*;

use super::*;

/// A sorted run. The model compacts runs in any combination, the weakest guarantee of an
/// engine.
type Run = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
enum ModelOp {
    Put {
        key: u8,
        expires_in: u64,
    },
    Delete {
        key: u8,
    },
    /// Turns the writes since the last flush into a run.
    Flush,
    /// Raises the threshold to `history` below the flushed clock, then merges the runs whose
    /// bits are set.
    Compact {
        runs: u16,
        history: u64,
        /// Whether the pass can look up versions in other runs.
        asks: bool,
        /// Whether it then looks for newer versions too.
        rewrites: bool,
    },
}

/// All entries of a store.
struct Store(Run);

impl VersionLookup for Store {
    fn may_have_older(&mut self, prefix: &[u8], version: u64) -> bool {
        let older = key::data_at(prefix, version - 1)..key::data_prefix_end(prefix);
        self.0.range(older).next().is_some()
    }

    fn has_newer(&mut self, prefix: &[u8], version: u64, threshold: u64) -> bool {
        let newer = key::data_at(prefix, threshold)..key::data_at(prefix, version);
        self.0.range(newer).next().is_some()
    }
}

fn steps() -> impl Strategy<Value = Vec<ModelOp>> {
    let step = prop_oneof![
        3 => (0u8..3, 0u64..6).prop_map(|(key, expires_in)| ModelOp::Put { key, expires_in }),
        2 => (0u8..3).prop_map(|key| ModelOp::Delete { key }),
        2 => Just(ModelOp::Flush),
        3 => (any::<u16>(), 0u64..6, any::<bool>(), any::<bool>()).prop_map(
            |(runs, history, asks, rewrites)| ModelOp::Compact { runs, history, asks, rewrites }
        ),
    ];
    prop::collection::vec(step, 1..60)
}

fn read_at(runs: &[&Run], user_key: u8, version: u64) -> Option<Vec<u8>> {
    let prefix = key::data_prefix(1, &[user_key]);
    let range = key::data_at(&prefix, version)..key::data_prefix_end(&prefix);
    let newest = runs.iter().filter_map(|run| run.range(range.clone()).next()).min()?;
    let stored = value::Value::decode(&newest.1.clone().into()).expect("written by this test");
    (!stored.is_absent_at(version)).then(|| stored.bytes.to_vec())
}

/// Merges the chosen runs into one, through the filter.
fn compact(
    filter: &Arc<Filter>,
    runs: &mut Vec<Run>,
    (chosen, has_lookup, rewrites): (u16, bool, bool),
    claims_full: bool,
) {
    let all: Run = runs.iter().flatten().map(|(k, v)| (k.clone(), v.clone())).collect();
    let mut merged = Run::new();
    let (mut index, before) = (0, runs.len());
    runs.retain(|run| {
        index += 1;
        let take = chosen & (1 << (index % 16)) != 0;
        if take {
            merged.extend(run.clone());
        }
        !take
    });
    let complete = runs.is_empty() && before > 0;
    let coverage = match (complete || claims_full, has_lookup) {
        (true, _) => Coverage::All,
        (false, false) => Coverage::Partial,
        (false, true) if rewrites => Coverage::Rewrite(Box::new(Store(all.clone()))),
        (false, true) => Coverage::Lookup(Box::new(Store(all.clone()))),
    };
    let mut pass = filter.pass(coverage);
    merged.retain(|key, stored| match pass.evaluate(key, stored) {
        FilterDecision::Keep => true,
        FilterDecision::Tombstone => {
            *stored = value::TOMBSTONE.to_vec();
            true
        }
        FilterDecision::Drop => false,
    });
    runs.push(merged);
}

/// Runs the steps; an error names the read that changed. With `claims_full`, partial passes claim to be
/// full.
fn run(steps: &[ModelOp], claims_full: bool) -> Result<(), String> {
    let filter = Arc::new(Filter::default());
    let (mut everything, mut memtable, mut runs) = (Run::new(), Run::new(), Vec::<Run>::new());
    let (mut clock, mut flushed_clock, mut threshold) = (10, 0, 0);
    for step in steps {
        match step {
            ModelOp::Put { key, expires_in } => {
                clock += 1;
                let expires_at = if *expires_in == 0 { 0 } else { clock + expires_in };
                let stored = value::encode(false, expires_at, &[clock as u8]).to_vec();
                memtable.insert(key::data(1, &[*key], clock).to_vec(), stored.clone());
                everything.insert(key::data(1, &[*key], clock).to_vec(), stored);
            }
            ModelOp::Delete { key } => {
                clock += 1;
                let stored = value::encode(true, 0, b"").to_vec();
                memtable.insert(key::data(1, &[*key], clock).to_vec(), stored.clone());
                everything.insert(key::data(1, &[*key], clock).to_vec(), stored);
            }
            ModelOp::Flush => {
                runs.push(std::mem::take(&mut memtable));
                flushed_clock = clock;
            }
            ModelOp::Compact { runs: chosen, history, asks, rewrites } => {
                threshold = threshold.max(flushed_clock.saturating_sub(*history));
                filter.set(FilterState {
                    clock: flushed_clock,
                    threshold,
                    ..FilterState::default()
                });
                compact(&filter, &mut runs, (*chosen, *asks, *rewrites), claims_full);
            }
        }
        let mut seen: Vec<&Run> = runs.iter().collect();
        seen.push(&memtable);
        for version in threshold..=clock + 6 {
            for key in 0..3 {
                let (got, expected) =
                    (read_at(&seen, key, version), read_at(&[&everything], key, version));
                if got != expected {
                    return Err(format!("key {key} at {version}: {got:?}, was {expected:?}"));
                }
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]
    #[test]
    fn no_compaction_changes_a_read(steps in steps()) {
        prop_assert_eq!(run(&steps, false), Ok(()));
    }
}

#[test]
fn the_model_sees_a_resurrection() {
    let steps = [
        ModelOp::Put { key: 0, expires_in: 0 },
        ModelOp::Flush,
        ModelOp::Delete { key: 0 },
        ModelOp::Flush,
        ModelOp::Compact { runs: 1 << 2, history: 0, asks: false, rewrites: false },
    ];
    assert_eq!(run(&steps, false), Ok(()));
    assert!(run(&steps, true).is_err(), "a partial pass that drops a tombstone must be detected");
}

fn evaluate(
    filter: &Arc<Filter>,
    complete: bool,
    entries: &[(u8, u64, bool)],
) -> Vec<FilterDecision> {
    let mut pass = filter.pass(if complete { Coverage::All } else { Coverage::Partial });
    entries
        .iter()
        .map(|&(key, version, tombstone)| {
            pass.evaluate(&key::data(1, &[key], version), &value::encode(tombstone, 0, b""))
        })
        .collect()
}

#[test]
fn clock_caps_the_gc_threshold() {
    let mut state = FilterState { clock: 50, threshold: 90, ..FilterState::default() };
    assert_eq!(state.threshold(1), 50);
    state.clock = 100;
    assert_eq!(state.threshold(1), 90);
    state.thresholds.insert(1, 95);
    assert_eq!((state.threshold(1), state.threshold(2)), (95, 90));
}

#[test]
fn newer_of_overlapping_flushes_wins() {
    let filter = Filter::default();
    let state =
        |clock, index, threshold| FilterState { clock, index, threshold, ..FilterState::default() };
    let threshold_after = |clock, index, threshold| {
        filter.set(state(clock, index, threshold));
        filter.state().threshold
    };
    assert_eq!(threshold_after(50, 7, 20), 20);
    assert_eq!(threshold_after(50, 6, 10), 20, "an older flush of the same clock ended later");
    assert_eq!(threshold_after(49, 5, 9), 20);
    assert_eq!(threshold_after(50, 8, 30), 30);
    assert_eq!(threshold_after(51, 9, 40), 40);
}

#[test]
fn decisions_by_rule() {
    use FilterDecision::{Drop, Keep};
    let filter = Arc::new(Filter::default());
    let entries = [(1, 9, false), (1, 5, true), (1, 4, false), (2, 3, false), (2, 2, false)];
    assert_eq!(evaluate(&filter, true, &entries), [Keep; 5], "a fresh filter drops nothing");

    let mut state = FilterState { clock: 9, threshold: 6, ..FilterState::default() };
    filter.set(state.clone());
    assert_eq!(evaluate(&filter, false, &entries), [Keep, Keep, Drop, Keep, Drop]);
    assert_eq!(evaluate(&filter, true, &entries), [Keep, Drop, Drop, Keep, Drop]);

    state.arc = Some(Arc::new(|_, key| key != [1]));
    filter.set(state.clone());
    assert_eq!(evaluate(&filter, false, &entries), [Drop, Drop, Drop, Keep, Drop]);

    filter.set_paused(true);
    filter.set(state.clone());
    assert_eq!(evaluate(&filter, true, &entries), [Keep; 5], "a paused filter drops nothing");
    assert!(filter.state().paused, "the reported state includes the pause");
    filter.set_paused(false);
    assert!(!filter.state().paused);
    assert_eq!(evaluate(&filter, false, &entries), [Drop, Drop, Drop, Keep, Drop]);

    state.paused = true;
    filter.set(state);
    assert_eq!(evaluate(&filter, true, &entries), [Keep; 5], "a paused filter drops nothing");
}

#[test]
fn non_data_and_undecodable_entries_are_kept() {
    let filter = Arc::new(Filter::default());
    filter.set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
    let mut pass = filter.pass(Coverage::All);
    assert_eq!(pass.evaluate(&key::watermark(1), b""), FilterDecision::Keep);
    assert_eq!(pass.evaluate(&key::data(1, b"k", 8), b"damaged"), FilterDecision::Keep);
    assert_eq!(
        pass.evaluate(&key::data(1, b"k", 7), &value::encode(false, 0, b"v")),
        FilterDecision::Keep
    );
}

#[test]
fn expired_value_is_a_tombstone_until_no_older_version_exists() {
    let filter = Arc::new(Filter::default());
    filter.set(FilterState { clock: 9, threshold: 9, ..FilterState::default() });
    let stored = value::encode(false, 8, b"long");
    let physical = key::data(1, b"k", 5);
    assert_eq!(
        filter.pass(Coverage::Partial).evaluate(&physical, &stored),
        FilterDecision::Tombstone
    );
    let mut store = Run::from([(physical.to_vec(), stored.to_vec())]);
    let lookup_pass = |store: &Run| filter.pass(Coverage::Lookup(Box::new(Store(store.clone()))));
    assert_eq!(lookup_pass(&store).evaluate(&physical, &stored), FilterDecision::Drop);
    store.insert(key::data(1, b"k", 4).to_vec(), value::encode(false, 0, b"old").to_vec());
    assert_eq!(lookup_pass(&store).evaluate(&physical, &stored), FilterDecision::Tombstone);
    assert_eq!(lookup_pass(&store).evaluate(&physical, &value::TOMBSTONE), FilterDecision::Keep);
}

#[test]
fn older_passes_are_tracked_until_they_end() {
    let filter = Arc::new(Filter::default());
    let timeout = Duration::from_millis(1);
    let first = filter.pass(Coverage::Partial);
    assert!(
        !filter.wait_for_older(filter.generation(), timeout),
        "the pass uses the current state"
    );
    filter.set_paused(true);
    let second = filter.pass(Coverage::Partial);
    assert!(filter.wait_for_older(filter.generation(), timeout));
    drop(first);
    assert!(!filter.wait_for_older(filter.generation(), timeout));
    filter.set_paused(false);
    assert!(filter.wait_for_older(filter.generation(), timeout));
    drop(second);
    assert!(!filter.wait_for_older(filter.generation(), timeout));
}
