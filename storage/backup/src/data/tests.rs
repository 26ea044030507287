//! Pins the encoding of records, and tests that a file's records must match its entry.

use proptest::collection::{btree_map, vec};
use proptest::prelude::{any, proptest};
use proptest::sample::Index;
use proptest::test_runner::{Config, RngSeed};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::keys::Key;
use crate::object::seal;

const NAME: &str = "f/a.crb";

/// The only block of `sample`.
const GOLDEN: &[u8] = b"\
    \x01\x00\x02\x01\x00\x08\x07\x06\x05\x04\x03\x02\x01abx\
    \x01\x01\x01\x00\xac\x02\x09\0\0\0\0\0\0\0c\
    \x80\x01\x01\x00\x02\x00\x0a\0\0\0\0\0\0\0yz";

/// Where the second record of `GOLDEN` begins.
const SECOND: usize = 16;

fn record(keyspace: u32, key: &[u8], value: &[u8], version: u64, expires_at_ms: u64) -> Record {
    let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
    Record { keyspace, key, value, version, expires_at_ms }
}

fn sample() -> Vec<Record> {
    vec![
        record(1, b"ab", b"x", 0x0102_0304_0506_0708, 0),
        record(1, b"ac", b"", 9, 300),
        record(128, b"a", b"yz", 10, 0),
    ]
}

fn both() -> [Keys; 2] {
    [Keys::default(), Keys::new(vec![Key::parse(&[1; 32]).unwrap()])]
}

fn writer() -> FileWriter {
    FileWriter::new(NAME.to_owned(), &Keys::default(), [7; 32])
}

fn write(records: &[Record], keys: &Keys) -> (Bytes, FileEntry) {
    let mut writer = FileWriter::new(NAME.to_owned(), keys, [7; 32]);
    for Record { keyspace, key, value, version, expires_at_ms } in records {
        writer.push(*keyspace, key, value, *version, *expires_at_ms);
    }
    assert_eq!(writer.is_empty(), records.is_empty());
    writer.finish()
}

fn read(stored: Bytes, entry: &FileEntry, keys: &Keys) -> Result<Vec<Record>, Error> {
    Records::open(stored, entry, keys)?.collect()
}

/// Opens `stored` with a matching hash and the parts of `sample`.
fn open_as_sample(stored: Bytes) -> Records {
    let parts = write(&sample(), &Keys::default()).1.parts;
    let entry = FileEntry { object: ObjectRef::new(NAME.to_owned(), &stored), parts };
    Records::open(stored, &entry, &Keys::default()).unwrap()
}

fn open_block(block: &[u8]) -> Records {
    open_as_sample(seal(Kind::Data, NAME, &Keys::default(), [7; 32], block))
}

#[track_caller]
fn why(result: Result<Vec<Record>, Error>) -> String {
    match result {
        Err(Error::Damaged { object, why }) if object == NAME => why,
        other => panic!("expected damage, got {other:?}"),
    }
}

#[test]
fn the_bytes_are_pinned() {
    let (stored, entry) = write(&sample(), &Keys::default());
    assert_eq!(stored, seal(Kind::Data, NAME, &Keys::default(), [7; 32], GOLDEN));
    assert_eq!(open_block(GOLDEN).collect::<Result<Vec<_>, _>>(), Ok(sample()));
    let part = |keyspace, first: &'static str, last: &'static str, records, bytes| Part {
        keyspace,
        first_key: first.into(),
        last_key: last.into(),
        records,
        bytes,
    };
    assert_eq!(entry.parts, [part(1, "ab", "ac", 2, 5), part(128, "a", "a", 1, 3)]);
}

#[test]
fn the_largest_records_and_many_blocks_return() {
    let small = |n: u32| record(1, format!("key/{n:08}").as_bytes(), &[n as u8; 40], 1, 0);
    let mut records: Vec<Record> = (0..20_000).map(small).collect();
    for last in [1, 2] {
        let mut key = vec![0xff; KEY_BYTES_MAX];
        key[KEY_BYTES_MAX - 1] = last;
        records.push(record(u32::MAX, &key, &vec![last; VALUE_BYTES_MAX], u64::MAX, u64::MAX));
    }
    for keys in both() {
        let (stored, entry) = write(&records, &keys);
        assert!(read(stored, &entry, &keys).unwrap() == records);
    }
}

#[test]
fn a_file_fills_by_stored_size_bytes_or_records() {
    let fill = |value: &[u8]| {
        let mut writer = writer();
        while !writer.is_full() {
            let key = writer.records.to_be_bytes();
            writer.push(1, &key[5..], value, 1, 0);
        }
        writer.finish().1
    };
    let mut noise = vec![0; VALUE_BYTES_MAX];
    StdRng::seed_from_u64(1).fill_bytes(&mut noise);
    assert_eq!(fill(&noise).records(), FULL_STORED_BYTES >> 20);
    assert_eq!(fill(&vec![0; VALUE_BYTES_MAX]).records(), FULL_BYTES >> 20);
    assert_eq!(fill(b"").records(), FULL_RECORDS);
}

#[test]
#[should_panic(expected = "records ascend")]
fn the_writer_refuses_a_repeated_key() {
    let mut writer = writer();
    writer.push(1, b"a", b"", 2, 0);
    writer.push(1, b"a", b"", 1, 0);
}

#[test]
fn every_changed_byte_and_truncation_is_damage() {
    for keys in both() {
        let (stored, entry) = write(&sample(), &keys);
        for at in 0..stored.len() {
            let mut changed = stored.to_vec();
            changed[at] ^= 1;
            assert!(why(read(changed.into(), &entry, &keys)).contains("SHA-256"));
            assert!(why(read(stored.slice(..at), &entry, &keys)).contains("bytes"));
        }
    }
}

#[test]
fn records_must_match_their_parts() {
    let edits: [fn(&mut Vec<Part>); 11] = [
        |parts| parts[0].keyspace = 2,
        |parts| parts[0].first_key = "aa".into(),
        |parts| parts[0].last_key = "ad".into(),
        |parts| parts[0].records = 0,
        |parts| parts[0].records -= 1,
        |parts| parts[0].records += 1,
        |parts| parts[1].records += 1,
        |parts| parts[0].bytes -= 1,
        |parts| parts[1].bytes += 1,
        |parts| parts.truncate(1),
        |parts| parts.push(Part::default()),
    ];
    for edit in edits {
        let (stored, mut entry) = write(&sample(), &Keys::default());
        edit(&mut entry.parts);
        why(read(stored, &entry, &Keys::default()));
    }
}

#[test]
fn records_must_ascend_and_nothing_follows_an_error() {
    // The second key becomes "aa", then "ab".
    for suffix in *b"ab" {
        let mut block = GOLDEN.to_vec();
        block[SECOND + 14] = suffix;
        let mut records = open_block(&block);
        assert!(why(records.by_ref().collect()).contains("out of order"));
        assert!(records.next().is_none());
    }
}

#[test]
fn a_block_holds_whole_records_and_needs_no_other() {
    for length in 0..GOLDEN.len() {
        why(open_block(&GOLDEN[..length]).collect());
    }
    let mut writer = Writer::new(Kind::Data, NAME, &Keys::default(), [7; 32]);
    writer.push(&GOLDEN[..SECOND]);
    assert!(why(open_as_sample(writer.finish(&GOLDEN[SECOND..])).collect()).contains("malformed"));
}

#[test]
fn numbers_are_bounded() {
    let accepts = |keyspace: u64, shared: usize, suffix: usize, value: usize| {
        let mut block = Vec::new();
        for number in [keyspace, shared as u64, suffix as u64, value as u64, 0] {
            put_varint(&mut block, number);
        }
        block.resize(BLOCK_BYTES_MAX, 0);
        Head::take(&mut &block[..], 3).is_some()
    };
    assert!(accepts(u32::MAX.into(), 3, KEY_BYTES_MAX - 3, VALUE_BYTES_MAX));
    assert!(!accepts(1 << 32, 0, 1, 0));
    assert!(!accepts(1, 4, 1, 0));
    assert!(!accepts(1, 3, KEY_BYTES_MAX - 2, 0));
    assert!(!accepts(1, 0, 1, VALUE_BYTES_MAX + 1));
    for (tenth, expected) in [(1, Some(u64::MAX)), (2, None), (0x81, None)] {
        let mut bytes = [0xff; 11];
        bytes[9] = tenth;
        assert_eq!(take_varint(&mut &bytes[..]), expected);
    }
}

proptest! {
    #![proptest_config(Config { cases: 300, rng_seed: RngSeed::Fixed(1), ..Config::default() })]

    #[test]
    fn any_records_return(
        model in btree_map(
            (0..3u32, vec(0..3u8, 1..6)),
            (vec(any::<u8>(), 0..200), any::<u64>(), any::<u64>(), 0..64u32),
            0..20,
        ),
    ) {
        let mut records = Vec::new();
        for ((keyspace, key), (value, version, expiry, shift)) in model {
            records.push(record(keyspace, &key, &value, version, expiry >> shift));
        }
        for keys in both() {
            let (stored, entry) = write(&records, &keys);
            assert_eq!(read(stored, &entry, &keys).as_ref(), Ok(&records));
        }
    }

    #[test]
    fn a_changed_block_is_damage_or_matches_its_parts(edits in vec(any::<(Index, u8)>(), 1..4)) {
        let mut block = GOLDEN.to_vec();
        for (at, byte) in edits {
            *at.get_mut(&mut block) = byte;
        }
        if let Ok(records) = open_block(&block).collect::<Result<Vec<_>, _>>() {
            let parts = |records: &[Record]| write(records, &Keys::default()).1.parts;
            assert_eq!(parts(&records), parts(&sample()));
        }
    }

    #[test]
    fn no_bytes_after_a_record_cause_a_panic(tail in vec(0..4u8, 0..80)) {
        open_block(&[&GOLDEN[..SECOND], &tail[..]].concat()).for_each(drop);
    }
}
