//! Splits a line of `redis-cli --csv` into its fields. Unlike a spreadsheet, Redis escapes quotes
//! and bytes with backslashes, and writes no header.

use coracle_cli_base::encoding::unescape;

/// A reply of Redis.
pub(super) enum Field<'a> {
    Quoted(Vec<u8>),
    /// A number, `ERROR`, or `NULL` or `NIL` for nothing.
    Bare(&'a [u8]),
}

/// Returns whether these first lines of a file are replies of Redis with key, value and expiry, or
/// its errors for keys of other types.
pub(super) fn is_dump<'a>(lines: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut rows = lines.filter(|line| !line.is_empty()).peekable();
    let is_row = |line| match fields(line).as_deref() {
        Ok([Field::Quoted(_), _, Field::Bare(expiry)]) => number(expiry).is_some(),
        Ok([Field::Bare(b"ERROR"), Field::Quoted(_)]) => true,
        _ => false,
    };
    rows.peek().is_some() && rows.all(is_row)
}

/// Parses an integer reply.
pub(super) fn number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Splits and decodes a line without its terminator.
pub(super) fn fields(mut rest: &[u8]) -> Result<Vec<Field<'_>>, String> {
    let mut fields = Vec::new();
    loop {
        let (field, after) = match rest.strip_prefix(b"\"") {
            Some(inside) => quoted(inside)?,
            None => {
                let end = rest.iter().position(|byte| *byte == b',').unwrap_or(rest.len());
                (Field::Bare(&rest[..end]), &rest[end..])
            }
        };
        fields.push(field);
        match after {
            [] => return Ok(fields),
            [b',', next @ ..] => rest = next,
            _ => return Err("a field has text outside its quotes".to_owned()),
        }
    }
}

/// Decodes a string from after its opening quote. Also returns what follows its closing quote.
fn quoted(mut rest: &[u8]) -> Result<(Field<'_>, &[u8]), String> {
    let mut text = Vec::new();
    loop {
        // `unescape` knows all other escapes of Redis.
        let (bytes, used): (&[u8], usize) = match rest {
            [] => return Err("unterminated quote in a field".to_owned()),
            [b'"', after @ ..] => return Ok((Field::Quoted(unescape(&text)?), after)),
            [b'\\', b'"', ..] => (b"\"", 2),
            [b'\\', b'a', ..] => (b"\x07", 2),
            [b'\\', b'b', ..] => (b"\x08", 2),
            [b'\\', _, ..] => (&rest[..2], 2),
            _ => (&rest[..1], 1),
        };
        text.extend_from_slice(bytes);
        rest = &rest[used..];
    }
}
