//! Converts keys and values to and from text: the command line encodings, and `{"utf8":…}` or
//! `{"base64":…}` in JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_client::EntityRule;
use data_encoding::HEXLOWER_PERMISSIVE;
use serde::{Deserialize, Serialize};

use crate::args::{Addressing, Encoding};
use crate::failure::Failure;
use crate::quote::controls_display;

/// First characters that make a spreadsheet read a cell as a formula or as a quotation.
const ACTIVE_STARTS: &[u8] = b"=+-@\"";

/// JSON form of a byte string.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Text {
    /// Valid UTF-8.
    Utf8(String),
    /// Any other bytes.
    Base64(String),
}

impl Text {
    /// Uses UTF-8 if the bytes are valid, otherwise base64.
    pub fn of(bytes: &[u8]) -> Text {
        match std::str::from_utf8(bytes) {
            Ok(text) => Text::Utf8(text.to_owned()),
            Err(_) => Text::Base64(STANDARD.encode(bytes)),
        }
    }

    /// Decodes the original bytes.
    pub fn into_bytes(self) -> Result<Vec<u8>, String> {
        match self {
            Text::Utf8(text) => Ok(text.into_bytes()),
            Text::Base64(text) => decode(Encoding::Base64, &text),
        }
    }
}

/// Encodes bytes for output. `Utf8` leaves them unchanged.
pub fn encode(encoding: Encoding, bytes: &[u8]) -> Vec<u8> {
    match encoding {
        Encoding::Utf8 => bytes.to_vec(),
        Encoding::Hex => hex(bytes).into_bytes(),
        Encoding::Base64 => STANDARD.encode(bytes).into_bytes(),
        Encoding::Escape => escape_cell(bytes).into_bytes(),
    }
}

/// Formats bytes as two hex digits each.
pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER_PERMISSIVE.encode(bytes)
}

/// Decodes a command line argument.
pub fn decode(encoding: Encoding, text: &str) -> Result<Vec<u8>, String> {
    match encoding {
        Encoding::Utf8 => Ok(text.as_bytes().to_vec()),
        Encoding::Hex => HEXLOWER_PERMISSIVE
            .decode(text.as_bytes())
            .map_err(|_| format!("{text:?} is not hex: expected an even number of digits 0 to f")),
        Encoding::Base64 => {
            STANDARD.decode(text).map_err(|error| format!("{text:?} is not base64: {error}"))
        }
        Encoding::Escape => unescape(text.as_bytes()),
    }
}

/// Escapes bytes with `\n`, `\r`, `\t` and `\\`, and with `\x00` for non-text bytes. The result
/// contains no line break or tab.
pub fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\\' => out.push_str("\\\\"),
                // An unescaped byte order mark would be stripped at the start of a file.
                char if controls_display(char) || char == '\u{feff}' => {
                    let mut utf8 = [0; 4];
                    for byte in char.encode_utf8(&mut utf8).bytes() {
                        out.push_str(&format!("\\x{byte:02x}"));
                    }
                }
                char => out.push(char),
            }
        }
        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }
    out
}

/// Like [`escape`], for a cell of a table. A spreadsheet reads the result as text or as a number.
pub fn escape_cell(bytes: &[u8]) -> String {
    let text = escape(bytes);
    let is_negative = |digits: &[u8]| digits.iter().all(|it| it.is_ascii_digit() || *it == b'.');
    match bytes {
        [b'-', rest @ ..] if is_negative(rest) => text,
        [first, ..] if ACTIVE_STARTS.contains(first) => format!("\\x{first:02x}{}", &text[1..]),
        _ => text,
    }
}

/// Returns a cell without the escape by which [`escape_cell`] keeps it from being a formula.
pub fn without_cell_escape(cell: &[u8]) -> &[u8] {
    match cell.split_at_checked(4).map(|(start, rest)| (unescape(start), rest)) {
        Some((Ok(first), rest)) if first.len() == 1 && ACTIVE_STARTS.contains(&first[0]) => rest,
        _ => cell,
    }
}

/// Reverses [`escape`] and [`escape_cell`].
pub fn unescape(text: &[u8]) -> Result<Vec<u8>, String> {
    if !text.contains(&b'\\') {
        return Ok(text.to_vec());
    }
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        let (decoded, used) = match rest {
            [b'n', ..] => (Some(b'\n'), 1),
            [b'r', ..] => (Some(b'\r'), 1),
            [b't', ..] => (Some(b'\t'), 1),
            [b'\\', ..] => (Some(b'\\'), 1),
            [b'x', high, low, ..] => {
                let digit = |byte: u8| (byte as char).to_digit(16);
                let value = digit(*high).zip(digit(*low)).map(|(high, low)| high * 16 + low);
                (value.and_then(|value| u8::try_from(value).ok()), 3)
            }
            _ => (None, 0),
        };
        let at = text.len() - rest.len() - 1;
        let byte = decoded.ok_or_else(|| {
            format!("unknown escape at byte {at}: expected \\n, \\r, \\t, \\\\ or \\x00 to \\xff")
        })?;
        out.push(byte);
        rest = &rest[used..];
    }
    Ok(out)
}

/// Decodes an argument with the selected encoding.
pub fn decode_argument(addressing: &Addressing, what: &str, text: &str) -> Result<Bytes, Failure> {
    let encoding = addressing.encoding.unwrap_or(Encoding::Utf8);
    let bytes = decode(encoding, text);
    bytes.map(Bytes::from).map_err(|error| Failure::usage(format!("{what}: {error}")))
}

/// Formats an entity rule as `--entity` takes it.
pub fn entity_text(rule: EntityRule) -> String {
    match rule {
        EntityRule::Whole => "whole".to_owned(),
        EntityRule::Delimiter(byte) => format!("delimiter:{}", escape(&[byte])),
        EntityRule::Prefix(bytes) => format!("prefix:{bytes}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_round_trips() {
        let all: Vec<u8> = (0..=255).chain("ä\u{85}\u{10ffff}".bytes()).collect();
        for encoding in [Encoding::Hex, Encoding::Base64, Encoding::Escape] {
            let text = String::from_utf8(encode(encoding, &all)).unwrap();
            assert!(!text.contains(['\n', '\t', '\r']), "{encoding:?}");
            assert_eq!(decode(encoding, &text).unwrap(), all, "{encoding:?}");
        }
        assert_eq!(Text::of(&all).into_bytes().unwrap(), all);
        assert_eq!(Text::of("ä".as_bytes()), Text::Utf8("ä".to_owned()));
    }

    #[test]
    fn invalid_input_is_rejected() {
        for (encoding, text) in [
            (Encoding::Hex, "abc"),
            (Encoding::Hex, "+a"),
            (Encoding::Hex, "zz"),
            (Encoding::Base64, "a"),
            (Encoding::Escape, "a\\q"),
            (Encoding::Escape, "\\x1"),
            (Encoding::Escape, "\\"),
        ] {
            assert!(decode(encoding, text).is_err(), "{encoding:?} {text}");
        }
        let error = unescape(b"ab\\q").unwrap_err();
        assert!(error.contains("byte 2"), "{error}");
    }

    #[test]
    fn a_cell_begins_no_formula_or_quotation_and_keeps_its_direction() {
        for (text, cell) in [
            ("=1+1", r"\x3d1+1"),
            ("+1", r"\x2b1"),
            ("@a", r"\x40a"),
            ("\"a\"", r#"\x22a""#),
            ("-1+A1", r"\x2d1+A1"),
            ("-1.5", "-1.5"),
            ("a=\u{202e}", r"a=\xe2\x80\xae"),
        ] {
            assert_eq!(encode(Encoding::Escape, text.as_bytes()), cell.as_bytes());
            assert_eq!(decode(Encoding::Escape, cell).unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn escape_keeps_printable_text() {
        assert_eq!(escape("Grüße\n\0".as_bytes()), "Grüße\\n\\x00");
        assert_eq!(escape(b"\xff\\"), "\\xff\\\\");
        assert_eq!(escape("\u{feff}a".as_bytes()), "\\xef\\xbb\\xbfa");
    }
}
