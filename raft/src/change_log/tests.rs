//! Tests reads of prepared logs: overlapping records, page limits, and compaction during a read.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::state::{ChangeWriter, FilterState, MapEngines, OpenState, ReplicaState, key};
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::testing::VirtualExec;

use super::*;
use crate::apply::GroupState;
use crate::command::descriptor::Descriptor;
use crate::state_machine::AppliedState;

const KEYSPACE: u32 = 1;
const FROM: u64 = 5;
const CLOCK: u64 = 10_000;
/// Holds the keys whose first letter is `a` to `m`.
const ARC: (u64, u64) = (0, b'n' as u64);

fn position(_: u32, key: &[u8]) -> Option<u64> {
    key.first().map(|first| u64::from(*first))
}

/// A store whose log started at [`FROM`] and whose clock is [`CLOCK`].
struct TestShard(ReplicaState);

impl TestShard {
    fn new() -> TestShard {
        let engines = MapEngines::new(Arc::new(FaultyFs::new(0)));
        let store = ReplicaState::open(&engines, Path::new("/state"), OpenState { create: true });
        let store = store.expect("an empty disk");
        let descriptor = Some(Descriptor { shard: 1, ring: 0, arc: Some(ARC), epoch: 1 });
        let mut state =
            GroupState { clock: FROM, ceiling: CLOCK, descriptor, ..GroupState::default() };
        state.start_change_log();
        state.clock = CLOCK;
        let mut batch = store.indexed_batch();
        state.store_all(&mut batch);
        store.write(batch.into_batch()).expect("a healthy disk");
        TestShard(store)
    }

    /// Writes the puts of one entry of a shard.
    fn entry(&self, shard: u64, puts: &[(u64, impl AsRef<[u8]>)], value: &[u8]) {
        let (mut batch, mut writer) = (self.0.indexed_batch(), ChangeWriter::new(shard, 1));
        for (version, key) in puts {
            batch.put(KEYSPACE, key.as_ref(), *version, value, 0);
            writer.add(&mut batch, KEYSPACE, key.as_ref(), *version);
        }
        writer.finish(&mut batch);
        self.0.write(batch.into_batch()).expect("a healthy disk");
    }

    fn view(&self) -> ReadView {
        AppliedState::open(self.0.clone()).expect("valid records").read().expect("an open store")
    }

    fn page(&self, query: &ChangeQuery) -> Result<ChangePage, ChangesError> {
        read_changes(&self.view(), query, &position)
    }

    /// Follows the cursor to the end of the log.
    fn pages(&self, mut query: ChangeQuery) -> Vec<ChangePage> {
        let mut pages = Vec::new();
        loop {
            let page = self.page(&query).expect("a readable log");
            let (cursor, more) = ((page.upto, page.last_key.clone()), page.more);
            assert!(cursor > (query.after, query.after_key), "the cursor moves");
            (query.after, query.after_key) = cursor;
            pages.push(page);
            if !more {
                return pages;
            }
        }
    }
}

fn query() -> ChangeQuery {
    ChangeQuery { keyspace: KEYSPACE, after: FROM, ..ChangeQuery::default() }
}

fn listed(pages: &[ChangePage]) -> Vec<(u64, String)> {
    let changes = pages.iter().flat_map(|page| &page.changes);
    changes.map(|change| (change.version, change.key.escape_ascii().to_string())).collect()
}

fn owned<const N: usize>(changes: [(u64, &str); N]) -> [(u64, String); N] {
    changes.map(|(version, key)| (version, key.to_owned()))
}

#[test]
fn overlapping_records_come_in_order_however_pages_end() {
    for (value_bytes, count) in [(1, 1), (400 << 10, 3), (PAGE_BYTES_MAX, 5)] {
        let (shard, value) = (TestShard::new(), vec![7; value_bytes]);
        shard.entry(1, &[(10, "b"), (11, "d"), (14, "b")], &value);
        shard.entry(2, &[(11, "c"), (12, "a")], &value);
        let pages = shard.pages(query());
        assert_eq!(listed(&pages), owned([(10, "b"), (11, "c"), (11, "d"), (12, "a"), (14, "b")]));
        assert_eq!((pages.len(), pages[count - 1].upto), (count, CLOCK));
    }
}

#[test]
fn slow_store_loads_the_values_of_many_records_together_unless_they_are_large() {
    for (count, value_bytes, windows) in [(300, 10, &[2, 254, 44][..]), (9, 1 << 20, &[2])] {
        let (shard, exec) = (TestShard::new(), VirtualExec::default());
        (0..count)
            .for_each(|n| shard.entry(1, &[(10 + n, format!("a{n}"))], &vec![7; value_bytes]));
        let expected = shard.page(&query());
        (0..3).for_each(|_| shard.0.read_speed().record(Duration::from_secs(1)));
        let prefetcher = Some(shard.0.prefetcher(Arc::new(exec.clone())));
        let mut view = shard.view();
        view.prefetcher = prefetcher;
        assert!(read_changes(&view, &query(), &position) == expected);
        assert_eq!(*exec.parallel_reads.lock(), windows);
    }
}

#[test]
fn reader_resumes_within_a_record_and_within_a_version() {
    let shard = TestShard::new();
    shard.entry(1, &[(10, "a"), (1_033, "b"), (1_033, "c"), (1_034, "a")], b"v");
    let within = ChangeQuery { after: 1_032, after_key: "b".into(), ..query() };
    assert_eq!(listed(&shard.pages(within)), owned([(1_033, "c"), (1_034, "a")]));
    let ahead = ChangeQuery { after: CLOCK + 9, after_key: "b".into(), ..query() };
    let page = shard.page(&ahead).expect("a readable log");
    assert_eq!((page.upto, page.last_key, page.more), (CLOCK + 9, ahead.after_key, false));
}

#[test]
fn few_changes_are_read_only_while_their_values_fit_even_if_none_is_sent() {
    let shard = TestShard::new();
    shard.entry(1, &[(10, "a"), (11, "b")], &[7; 100]);
    let (view, query) = (shard.view(), ChangeQuery { keys_only: true, ..query() });
    let mut bytes_left = 300;
    let page = read_few_changes(&view, &query, &position, &mut bytes_left);
    assert_eq!((page, bytes_left), (shard.page(&query).ok(), 100));
    for mut bytes_left in [0, 100, 199] {
        assert_eq!(read_few_changes(&view, &query, &position, &mut bytes_left), None);
    }
}

#[test]
fn large_batch_is_cut_by_key() {
    let shard = TestShard::new();
    let puts: Vec<_> = (0..=PAGE_CHANGES_MAX).map(|n| (10, format!("a{n:020}"))).collect();
    shard.entry(1, &puts, b"v");
    let pages = shard.pages(query());
    assert_eq!((pages.len(), pages[0].upto, pages[0].changes.len()), (2, 9, PAGE_CHANGES_MAX));
    assert_eq!(listed(&pages), puts);
}

#[test]
fn pages_end_at_the_wanted_version() {
    let shard = TestShard::new();
    shard.entry(1, &[(10, "a"), (11, "b"), (12, "c")], b"v");
    shard.entry(2, &[(13, "d")], b"v");
    let pages = shard.pages(ChangeQuery { upto: Some(11), ..query() });
    assert_eq!(listed(&pages), owned([(10, "a"), (11, "b")]));
    assert_eq!(pages.last().map(|page| (page.upto, page.more)), Some((11, false)));
}

#[test]
fn only_the_arc_the_range_and_versions_up_to_the_clock_count() {
    let shard = TestShard::new();
    shard.entry(1, &[(10, "a"), (11, "b"), (12, "c"), (13, "x")], b"v");
    shard.entry(2, &[(CLOCK, "d"), (CLOCK + 1, "e")], b"v");
    let all = shard.pages(query());
    assert_eq!(listed(&all), owned([(10, "a"), (11, "b"), (12, "c"), (CLOCK, "d")]));
    assert_eq!((all[0].end, all[0].upto), (ARC.1, CLOCK));
    let arc = (u64::from(b'b'), u64::from(b'c'));
    for narrow in [
        ChangeQuery { start: "b".into(), end: "c".into(), ..query() },
        ChangeQuery { arc, ..query() },
    ] {
        assert_eq!(listed(&shard.pages(narrow)), owned([(11, "b")]));
    }
    let fixed = shard.page(&ChangeQuery { fixed: CLOCK + 7, ..query() });
    assert_eq!(fixed.map(|page| page.upto), Ok(CLOCK + 7));
    assert_eq!(shard.page(&ChangeQuery { arc: (ARC.1, 0), ..query() }), Err(ChangesError::Moved));
    let early = shard.page(&ChangeQuery { after: FROM - 1, ..query() });
    assert_eq!(early, Err(ChangesError::Gone { oldest: FROM }));
}

#[test]
fn work_is_bounded_where_nothing_matches() {
    let (shard, key) = (TestShard::new(), "x".repeat(4_000));
    for version in 10..610 {
        shard.entry(1, &[(version, &key)], b"");
    }
    shard.entry(1, &[(700, "a")], b"v");
    let pages = shard.pages(query());
    assert!(pages[0].changes.is_empty() && pages[0].more);
    assert_eq!(listed(&pages), owned([(700, "a")]));
    assert!(keys(&shard, FROM, usize::MAX).skipped);
}

#[test]
fn replaced_entry_is_left_out_only_if_the_change_exceeds_a_page() {
    let (shard, value) = (TestShard::new(), vec![7; 600 << 10]);
    shard.entry(1, &[(10, "a"), (11, "a")], &value);
    shard.entry(1, &[(12, "a")], b"v");
    let befores = |keys_only| {
        let pages = shard.pages(ChangeQuery { with_before: true, keys_only, ..query() });
        let before = |change: &LoggedChange| {
            let before = change.before.as_ref()?;
            Some((before.version, before.value.len(), change.before_left_out))
        };
        pages.iter().flat_map(|page| &page.changes).map(before).collect::<Vec<_>>()
    };
    assert_eq!(befores(false), [None, Some((10, 0, true)), Some((11, value.len(), false))]);
    assert_eq!(befores(true), [None, Some((10, 0, false)), Some((11, 0, false))]);
}

#[test]
fn missing_version_is_no_deletion() {
    let shard = TestShard::new();
    shard.entry(1, &[(10, "a"), (11, "a")], b"v");
    let mut batch = shard.0.indexed_batch();
    batch.delete_raw(key::data(KEYSPACE, b"a", 11));
    shard.0.write(batch.into_batch()).expect("a healthy disk");
    assert!(matches!(shard.page(&query()), Err(ChangesError::Storage(_))));
}

#[test]
fn flush_during_a_read_fails_it() {
    let aged = FilterState { clock: CLOCK, threshold: 20, ..FilterState::default() };
    let split = FilterState {
        arc: Some(Arc::new(|_, _| false)),
        arc_bounds: Some((0, 1)),
        ..FilterState::default()
    };
    for (flushed, error) in
        [(aged, ChangesError::Gone { oldest: 20 }), (split, ChangesError::Moved)]
    {
        let shard = TestShard::new();
        shard.entry(1, &[(10, "a")], b"v");
        let flush = |keyspace: u32, key: &[u8]| {
            shard.0.filter().set(flushed.clone());
            position(keyspace, key)
        };
        assert_eq!(read_changes(&shard.view(), &query(), &flush), Err(error));
    }
}

fn keys(shard: &TestShard, after: u64, bytes_max: usize) -> ChangedKeys {
    let query = KeyQuery { keyspaces: vec![KEYSPACE, 2], after, bytes_max, ..KeyQuery::default() };
    read_changed_keys(&shard.view(), &query, &position).expect("a readable log")
}

#[test]
fn changed_keys_are_all_listed_or_skipped() {
    let shard = TestShard::new();
    shard.entry(1, &[(10, "a"), (11, "b"), (12, "x")], b"v");
    let skipped = ChangedKeys { end: ARC.1, keys: Vec::new(), upto: CLOCK, skipped: true };
    let found = vec![(KEYSPACE, Bytes::from("b"), 11)];
    assert_eq!(keys(&shard, 10, 100), ChangedKeys { keys: found, skipped: false, ..skipped });
    for (after, bytes_max) in [(10, 1), (FROM - 1, 1_000), (0, 1_000)] {
        assert_eq!(keys(&shard, after, bytes_max), skipped, "{after} {bytes_max}");
    }
}
