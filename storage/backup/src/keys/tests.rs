//! Tests the forms of key files, and that keys stay secret.

use base64::engine::general_purpose::{STANDARD, URL_SAFE};

use super::*;

/// Bytes whose base64 differs between the two alphabets.
const SECRET: [u8; 32] = [0xfb; 32];

#[test]
fn every_form_gives_the_same_key() {
    let key = Key::parse(&SECRET).unwrap();
    let forms = [
        "fb".repeat(32),
        "FB".repeat(32),
        STANDARD.encode(SECRET),
        STANDARD_NO_PAD.encode(SECRET),
        URL_SAFE.encode(SECRET),
    ];
    for form in forms {
        for (before, after) in [("", ""), ("", "\n"), (" ", "\r\n\r\n"), ("\u{feff}", "\r\n")] {
            let file = format!("{before}{form}{after}");
            assert_eq!(Key::parse(file.as_bytes()).as_ref(), Ok(&key), "{file:?}");
        }
        let file = format!("\u{feff}{form}\r\n");
        let utf16: Vec<u8> = file.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(Key::parse(&utf16).as_ref(), Ok(&key), "{file:?} in UTF-16");
    }
}

#[test]
fn raw_keys_are_not_trimmed() {
    assert_eq!(Key::parse(&[b'\n'; 32]).unwrap().secret, [b'\n'; 32]);
}

#[test]
fn other_files_are_refused_without_being_shown() {
    let files = [
        String::new(),
        "fb".repeat(15),
        "fb".repeat(16) + "\n",
        "fb".repeat(31),
        "fb".repeat(33),
        "fb".repeat(31) + "+b",
        "fb".repeat(31) + "é",
        ("fb".repeat(32) + "\n").repeat(2),
        STANDARD.encode([0xfb; 31]),
        STANDARD.encode([0xfb; 33]),
    ];
    for file in files {
        let message = Key::parse(file.as_bytes()).unwrap_err().to_string();
        assert!(message.contains("openssl rand -hex 32"), "{message}");
        assert!(!message.contains("fb"), "{message}");
    }
}

#[test]
fn the_id_is_pinned_and_is_all_that_debug_shows() {
    let key = Key::from_secret(std::array::from_fn(|at| at as u8));
    assert_eq!(key.id(), "1861744ba57d66a1");
    let keys = Keys::new(vec![key.clone()]);
    let expected = format!("Keys {{ all: [Key({})], allows_unencrypted: false }}", key.id());
    assert_eq!(format!("{keys:?}"), expected);
}

#[test]
fn the_first_key_encrypts() {
    let (new, old) = (Key::from_secret([1; 32]), Key::from_secret([2; 32]));
    assert_eq!(Keys::new(vec![new.clone(), old]).first_id(), Some(new.id()));
    assert_eq!(Keys::default().first_id(), None);
}
