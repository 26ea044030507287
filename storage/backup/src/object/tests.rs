//! Pins the container's bytes, and tests that readers detect every change to them.

use std::ops::Range;

use proptest::collection::vec;
use proptest::prelude::{any, proptest};
use proptest::sample::Index;
use proptest::test_runner::{Config, RngSeed};

use super::*;

const NAME: &str = "f/a.crb";
const HEADER_BYTES: usize = FIXED_HEADER_BYTES + NAME.len() + CHECKSUM_BYTES;

/// `sample` without a key, as a separate implementation in Python writes it.
const PLAIN: &str = "\
    636f72616362616b4100010001000000000000000000070707070707070707070707070707070707070707070707\
    0707070707070707662f612e637262a24d16a10c000000030000000028b52ffd20031900006f6e6503cef6950c00\
    0000030000000028b52ffd200319000074776fb01b579d0c000000030000000128b52ffd2003190000656e648e10\
    fff4";

/// The same with `keyed`.
const ENCRYPTED: &str = "\
    636f72616362616b4100010001011861744ba57d66a1070707070707070707070707070707070707070707070707\
    0707070707070707662f612e637262b6bf1ef61c0000000300000000876a0bc85b593903eb4b4449b1973b8d898f\
    734c59cf167336ced3b8fb8437381c0000000300000000af76e3c9953efa42d1ec9f014b343c08281016984d9363\
    f1aa6b41c8ac9611241c0000000300000001d460b1b7bbd8499918b2f342e074ad61d5c75c821ac0f77435b1df7a\
    6fa381a1";

fn key() -> Key {
    Key::parse(&(0..32).collect::<Vec<u8>>()).unwrap()
}

fn keyed() -> Keys {
    Keys::new(vec![key()])
}

fn both() -> [Keys; 2] {
    [Keys::default(), keyed()]
}

fn sample(keys: &Keys, salt: u8) -> Vec<u8> {
    let mut writer = Writer::new(Kind::Data, NAME, keys, [salt; 32]);
    writer.push(b"one");
    writer.push(b"two");
    writer.finish(b"end").to_vec()
}

fn read(stored: &[u8], keys: &Keys) -> Result<Vec<u8>, Error> {
    Reader::open(Bytes::copy_from_slice(stored), Kind::Data, NAME, keys, "it")?.read_to_end(1 << 20)
}

#[track_caller]
fn why(result: Result<Vec<u8>, Error>) -> String {
    match result {
        Err(Error::Damaged { object, why }) if object == "it" => why,
        other => panic!("expected damage, got {other:?}"),
    }
}

/// Returns where the complete blocks lie.
fn blocks(stored: &[u8]) -> Vec<Range<usize>> {
    let (mut blocks, mut start) = (Vec::new(), HEADER_BYTES);
    while let Some(mut head) = stored.get(start..start + BLOCK_HEAD_BYTES) {
        let end = start + BLOCK_HEAD_BYTES + head.get_u32_le() as usize + CHECKSUM_BYTES;
        if end > stored.len() {
            break;
        }
        blocks.push(start..end);
        start = end;
    }
    blocks
}

/// Recomputes all checksums, which needs no key.
fn with_valid_checksums(mut stored: Vec<u8>) -> Vec<u8> {
    let (fields, checksum) = stored[..HEADER_BYTES].split_at_mut(HEADER_BYTES - CHECKSUM_BYTES);
    checksum.copy_from_slice(&crc32fast::hash(fields).to_le_bytes());
    let header_hash = sha256(&stored[..HEADER_BYTES]);
    for (number, range) in (0..).zip(blocks(&stored)) {
        let (head, rest) = stored[range].split_at_mut(BLOCK_HEAD_BYTES);
        let payload_bytes = rest.len() - CHECKSUM_BYTES;
        let (payload, checksum) = rest.split_at_mut(payload_bytes);
        let context = Binding { header_hash, cipher: None, number }.context(head);
        checksum.copy_from_slice(&block_checksum(&context, payload).to_le_bytes());
    }
    stored
}

fn edited(keys: &Keys, at: usize, bytes: &[u8]) -> Vec<u8> {
    let mut stored = sample(keys, 7);
    stored[at..at + bytes.len()].copy_from_slice(bytes);
    with_valid_checksums(stored)
}

#[test]
fn the_bytes_are_pinned() {
    for (keys, hex) in both().iter().zip([PLAIN, ENCRYPTED]) {
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let golden: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        assert_eq!(read(&golden, keys).unwrap(), b"onetwoend");
        assert_eq!(sample(keys, 7), golden);
        assert_eq!(with_valid_checksums(golden.clone()), golden);
    }
}

#[test]
fn content_of_any_size_returns() {
    for keys in both() {
        for (size, count) in [(0, 1), (1, 1), (BLOCK_BYTES, 1), (2 * BLOCK_BYTES + 1, 3)] {
            let content: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
            let stored = seal(Kind::Data, NAME, &keys, [1; 32], &content);
            assert_eq!(blocks(&stored).len(), count);
            assert!(stored.len() < 200 + size / 10, "{size} bytes take {}", stored.len());
            assert!(read(&stored, &keys).unwrap() == content, "{size} bytes");
        }
    }
}

/// Includes the version and the key id, which must not read as a newer format or a missing key.
#[test]
fn every_changed_byte_is_damage() {
    for keys in both() {
        let stored = sample(&keys, 7);
        for at in 0..stored.len() {
            for mask in [1, 2, 4, 8, 16, 32, 64, 128, 255] {
                let mut changed = stored.clone();
                changed[at] ^= mask;
                why(read(&changed, &keys));
            }
        }
    }
}

#[test]
fn every_truncation_and_extension_is_damage() {
    for keys in both() {
        let stored = sample(&keys, 7);
        for length in 0..stored.len() {
            why(read(&stored[..length], &keys));
            let extended = [&stored[..], &stored[length..]].concat();
            assert!(why(read(&extended, &keys)).contains("more bytes follow"));
        }
    }
}

#[test]
fn a_block_is_valid_only_at_its_place() {
    for keys in both() {
        // Blocks 3 to 5 are from an object that differs only in its salt.
        let objects = [sample(&keys, 7), sample(&keys, 8)];
        let all: Vec<&[u8]> = objects
            .iter()
            .flat_map(|stored| blocks(stored).into_iter().map(move |range| &stored[range]))
            .collect();
        let orders: [&[usize]; 6] =
            [&[1, 0, 2], &[0, 2], &[2], &[0, 0, 1, 2], &[0, 4, 2], &[3, 4, 5]];
        for order in orders {
            let mut stored = objects[0][..HEADER_BYTES].to_vec();
            order.iter().for_each(|at| stored.extend_from_slice(all[*at]));
            assert!(why(read(&stored, &keys)).contains("checksum"), "{order:?}");
            if !keys.is_empty() {
                let forged = with_valid_checksums(stored);
                assert!(why(read(&forged, &keys)).contains("authentication"), "{order:?}");
            }
        }
    }
}

#[test]
fn with_a_key_valid_checksums_hide_no_change() {
    let keys = keyed();
    let stored = sample(&keys, 7);
    for at in 0..stored.len() {
        let forged = edited(&keys, at, &[stored[at] ^ 1]);
        assert!(forged == stored || read(&forged, &keys).is_err(), "byte {at}");
    }
    let second = blocks(&stored).remove(1);
    let mut cut = stored[..second.end].to_vec();
    cut[second.start + BLOCK_HEAD_BYTES - 1] = 1;
    assert!(why(read(&with_valid_checksums(cut), &keys)).contains("authentication"));
}

#[test]
fn another_name_or_kind_is_damage() {
    for keys in both() {
        let renamed = seal(Kind::Data, "f/b.crb", &keys, [1; 32], b"x");
        assert!(why(read(&renamed, &keys)).contains("f/b.crb"));
        let list = seal(Kind::FileList, NAME, &keys, [1; 32], b"x");
        assert!(why(read(&list, &keys)).contains("kind"));
    }
}

#[test]
fn any_given_key_decrypts_and_a_missing_one_is_named() {
    let (stored, other) = (sample(&keyed(), 7), Key::parse(&[9; 32]).unwrap());
    assert!(read(&stored, &Keys::new(vec![other.clone(), key()])).is_ok());
    for keys in [Keys::default(), Keys::new(vec![other])] {
        let missing = Error::NoKey { object: "it".to_owned(), key_id: key().id() };
        assert_eq!(read(&stored, &keys), Err(missing));
    }
}

#[test]
fn a_reader_with_keys_refuses_unencrypted_objects() {
    assert!(why(read(&sample(&Keys::default(), 7), &keyed())).contains("allow-unencrypted"));
}

#[test]
fn objects_with_one_salt_have_different_keys() {
    let ciphertext = |name: &str| {
        let stored = seal(Kind::Data, name, &keyed(), [1; 32], b"same");
        stored[HEADER_BYTES + BLOCK_HEAD_BYTES..][..8].to_vec()
    };
    assert_ne!(ciphertext("f/a.crb"), ciphertext("f/b.crb"));
}

#[test]
fn a_newer_format_asks_for_a_newer_release() {
    let keys = Keys::default();
    let result = read(&edited(&keys, 10, &[2]), &keys);
    let Err(Error::Invalid(message)) = result else { panic!("{result:?}") };
    assert!(message.contains("version 2") && message.contains("newer release"), "{message}");
}

#[test]
fn decompression_is_bounded() {
    let keys = Keys::default();
    for (size, expected) in [(2, "stated size"), (4, "stated size"), (u32::MAX, "too large")] {
        let stored = edited(&keys, HEADER_BYTES + 4, &size.to_le_bytes());
        assert!(why(read(&stored, &keys)).contains(expected), "{size}");
    }
    let large = seal(Kind::Data, NAME, &keys, [1; 32], &vec![0; (1 << 20) + 1]);
    assert!(why(read(&large, &keys)).contains("holds over"));
}

proptest! {
    #![proptest_config(Config { cases: 1000, rng_seed: RngSeed::Fixed(1), ..Config::default() })]

    #[test]
    fn no_object_with_valid_checksums_causes_a_panic(
        content in vec(0..4u8, 0..300),
        edits in vec(any::<(Index, u8)>(), 1..4),
    ) {
        for keys in both() {
            let mut stored = seal(Kind::Data, NAME, &keys, [1; 32], &content).to_vec();
            for (at, byte) in &edits {
                *at.get_mut(&mut stored) = *byte;
            }
            if let Ok(found) = read(&with_valid_checksums(stored), &keys) {
                assert!(keys.is_empty() || found == content);
            }
        }
    }

    #[test]
    fn a_header_of_any_length_is_refused(version in 0..3u16, fields in vec(any::<u8>(), 0..60)) {
        let mut stored = MAGIC.to_vec();
        stored.put_u16_le((PREAMBLE_BYTES + fields.len() + CHECKSUM_BYTES) as u16);
        stored.put_u16_le(version);
        stored.put_slice(&fields);
        let checksum = crc32fast::hash(&stored);
        stored.put_u32_le(checksum);
        assert!(read(&stored, &Keys::default()).is_err());
    }
}

#[test]
fn a_renamed_object_is_what_a_writer_of_that_name_would_have_made() {
    for (keys, kind) in both().into_iter().zip([Kind::FileList, Kind::Data]) {
        let write = |name: &str, salt: u8| {
            let mut writer = Writer::new(kind, name, &keys, [salt; 32]);
            writer.push(b"one");
            writer.push(b"two");
            writer.finish(b"")
        };
        assert_eq!(
            rename(write(NAME, 1), NAME, "f/b.crb", &keys, [2; 32]),
            Ok(write("f/b.crb", 2))
        );
    }
}

#[test]
fn the_content_needs_neither_kind_nor_name() {
    for keys in both() {
        assert_eq!(content(sample(&keys, 7).into(), &keys).unwrap(), b"onetwoend");
    }
}
