//! Tests MVCC reads, scans, indexed batches, state hashes and the durable position on every engine.

use coracle_storage::Error;
use coracle_storage::state::{
    Batch, FilterState, KeyRange, MetaName, OpenState, Reader, ReplicaState, key,
};
use proptest::prelude::*;

use crate::state_harness::{ALL, EngineKind, StoreHarness, dump};
use crate::state_model::{Model, Write, add, puts, scan, user_key, writes};

fn check_reader(
    reader: &Reader<'_>,
    model: &Model,
    range: &KeyRange,
    versions: impl Iterator<Item = u64>,
) {
    for version in versions {
        for (keyspace, user_key) in model.0.keys() {
            let got = reader.get_at(*keyspace, user_key, version).expect("a read");
            assert_eq!(got, model.at(*keyspace, user_key, version), "{user_key:?} at {version}");
            let exact = reader.get_version(*keyspace, user_key, version).expect("a read");
            assert_eq!(exact, got.filter(|found| found.version == version), "{user_key:?}");
        }
        for keyspace in 0..3 {
            for reverse in [false, true] {
                for range in [range, &KeyRange::all()] {
                    let got = scan(reader, keyspace, range, reverse, version);
                    let wanted = model.scan(keyspace, range, reverse, version);
                    assert_eq!(got, wanted, "{range:?} at {version}, reverse: {reverse}");
                }
            }
        }
    }
}

fn run_reads(kind: EngineKind, stored: &[Write], pending: &[Write], range: &KeyRange) {
    let harness = StoreHarness::new(kind);
    let state = harness.state("1");
    let (mut model, mut clock) = (Model::default(), 0);
    for (part, writes) in stored.chunks(20).enumerate() {
        let mut overlay = state.indexed_batch();
        add(&mut overlay, &mut model, &mut clock, writes);
        state.write(overlay.into_batch()).expect("a write");
        if part % 2 == 0 {
            state.flush().expect("a flush");
        }
    }
    let every = (clock / 6).max(1) as usize;
    check_reader(&state.reader().expect("a reader"), &model, range, (0..=clock + 2).step_by(every));

    // Reads through the batch must match the store after the batch is written.
    let before = model.clone();
    let mut overlay = state.indexed_batch();
    overlay.put_meta(MetaName::CLOCK, clock.to_be_bytes().to_vec());
    for client in 0..3 {
        overlay.put_raw(key::watermark(client), b"mark".to_vec());
    }
    overlay.delete_raw(key::watermark(1));
    add(&mut overlay, &mut model, &mut clock, pending);
    check_reader(
        &overlay.reader().expect("a reader"),
        &model,
        range,
        [clock / 2, clock, clock + 4].into_iter(),
    );
    for (keyspace, user_key) in model.0.keys() {
        let newest = overlay.get_newest(*keyspace, user_key).expect("a read");
        assert_eq!(newest, model.at(*keyspace, user_key, u64::MAX));
        assert_eq!(
            state.get_at(*keyspace, user_key, u64::MAX).expect("a read"),
            before.at(*keyspace, user_key, u64::MAX)
        );
    }
    let everything = overlay.range(vec![0]..vec![0xff], usize::MAX).expect("a range");
    let first_two = overlay.range(vec![0]..vec![0xff], 2).expect("a range");
    assert_eq!(first_two, everything[..2]);
    state.write(overlay.into_batch()).expect("a write");
    let everything: Vec<_> =
        everything.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
    assert_eq!(dump(&**state.engine()), everything);
    check_reader(&state.reader().expect("a reader"), &model, range, std::iter::once(clock));
}

fn key_range() -> impl Strategy<Value = KeyRange> {
    (user_key(), prop::option::of(user_key())).prop_map(|(start, end)| KeyRange { start, end })
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(12) })]
    #[test]
    fn rocks_reads_what_was_written(
        stored in writes(150), pending in writes(30), range in key_range()
    ) {
        run_reads(EngineKind::RocksOnDisk, &stored, &pending, &range);
        run_reads(EngineKind::RocksInMemory, &stored, &pending, &range);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn map_reads_what_was_written(
        stored in writes(150), pending in writes(30), range in key_range()
    ) {
        run_reads(EngineKind::Map, &stored, &pending, &range);
    }
}

/// Pending deletes hide stored entries in both scan directions and after seeks.
#[test]
fn indexed_batch_hides_its_deletes() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        let mut overlay = state.indexed_batch();
        for version in 1..=20 {
            overlay.put(1, b"a", version, b"v", 0);
            overlay.put(1, b"c", version, b"v", 0);
        }
        state.write(overlay.into_batch()).expect("a write");
        let mut overlay = state.indexed_batch();
        for version in 15..=20 {
            overlay.delete_raw(key::data(1, b"a", version));
        }
        overlay.put(1, b"b", 21, b"v", 0);
        assert_eq!(
            overlay.get_newest(1, b"a").expect("a read").map(|found| found.version),
            Some(14),
            "{kind:?}"
        );
        assert_eq!(
            overlay.get_at(1, b"a", 17).expect("a read").map(|found| found.version),
            Some(14),
            "{kind:?}"
        );
        for reverse in [false, true] {
            let reader = overlay.reader().expect("a reader");
            let mut found = scan(&reader, 1, &KeyRange::all(), reverse, 30);
            if reverse {
                found.reverse();
            }
            let found: Vec<_> = found.iter().map(|found| (&found.key[..], found.version)).collect();
            assert_eq!(
                found,
                [(&b"a"[..], 14), (b"b", 21), (b"c", 20)],
                "{kind:?}, reverse: {reverse}"
            );
        }
    }
}

#[test]
fn equal_state_hashes_equal_on_every_engine() {
    let hashes = ALL.map(|kind| {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        puts(&state, &[("a", 1, Some("x")), ("b", 2, Some("y")), ("b", 3, None)]);
        let mut batch = Batch::new();
        batch.put(key::result(1, 2, 3), &b"result"[..]);
        batch.put(key::watermark(1), &b"mark"[..]);
        state.write(batch).expect("a write");
        let hash =
            |version| state.reader().expect("a reader").state_hash(None, version).expect("a hash");
        assert_ne!(hash(2), hash(3), "{kind:?}: the delete changes the hash");
        let before = hash(3);
        state.filter().set(FilterState { clock: 3, threshold: 3, ..FilterState::default() });
        state.flush().expect("a flush");
        state.compact(None).expect("a compaction");
        assert_eq!(hash(3), before, "{kind:?}: compaction does not change the hash");
        before
    });
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    // Pinned, because replicas of different releases compare hashes.
    assert_eq!(hashes[0], 0x2830_4b9a_e42f_ab23);
}

#[test]
fn the_applied_record_is_the_durable_one() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let state = harness.state("1");
        let apply = |applied: &str| {
            let mut overlay = state.indexed_batch();
            overlay.put_meta(MetaName::APPLIED, applied.as_bytes().to_vec());
            state.write(overlay.into_batch()).expect("a write");
        };
        assert_eq!(state.applied_bytes(), None, "{kind:?}");
        apply("1");
        assert_eq!(state.applied_bytes(), None, "{kind:?}: not flushed");
        assert_eq!(state.flush().expect("a flush").as_deref(), Some(&b"1"[..]), "{kind:?}");
        apply("2");
        assert_eq!(state.applied_bytes().as_deref(), Some(&b"1"[..]), "{kind:?}");
        assert_eq!(
            state.meta(MetaName::APPLIED).expect("a read").as_deref(),
            Some(&b"2"[..]),
            "{kind:?}"
        );
        drop(state);
        let state = harness.state("1");
        assert_eq!(state.applied_bytes().as_deref(), Some(&b"1"[..]), "{kind:?}: as after a crash");
    }
}

#[test]
fn an_unknown_format_is_refused() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let open =
            || ReplicaState::open(&*harness.engines, &harness.dir("1"), OpenState { create: true });
        let write = |value: Option<&[u8]>| {
            let state = harness.open("1");
            let mut batch = Batch::new();
            batch.put(key::watermark(1), &b"mark"[..]);
            match value {
                Some(value) => batch.put(key::meta(MetaName::FORMAT), value.to_vec()),
                None => batch.delete(key::meta(MetaName::FORMAT)),
            }
            state.write(batch).expect("a write");
            state.flush().expect("a flush");
        };
        write(Some(&[0, 0, 0, 4]));
        assert!(matches!(open(), Err(Error::Format { found: 4, known: 3, .. })), "{kind:?}");
        write(Some(&[0, 0, 0, 3]));
        assert!(open().is_ok(), "{kind:?}");
        write(Some(&[0, 0, 0, 2]));
        assert!(open().is_ok(), "{kind:?}");
        write(Some(b"x"));
        assert!(matches!(open(), Err(Error::Corruption { .. })), "{kind:?}");
        write(None);
        assert!(matches!(open(), Err(Error::Corruption { .. })), "{kind:?}: no format record");
        write(Some(&[0, 0, 0, 1]));
        assert!(open().is_ok(), "{kind:?}");
    }
}
