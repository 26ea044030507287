//! Parses the lines of `redis-cli --csv`: a key, its value and optionally its expiry time.

use bytes::Bytes;
use coracle_cli_base::encoding::escape;

use super::record::{Lifetime, Record};
use super::redis_row::{Field, fields, number};

/// Lowest expiry time, in 1973. A lower number is in seconds or a time to live, which the number
/// alone does not tell.
const EXPIRES_MS_MIN: i64 = 100_000_000_000;

/// Parses one line.
pub(super) fn parse(line: &[u8]) -> Result<Record, String> {
    let fields = fields(line.trim_ascii())?;
    let (key, value, lifetime) = match &fields[..] {
        [Field::Bare(b"ERROR"), Field::Quoted(why)] => {
            return Err(format!("Redis answered with an error: {}", escape(why)));
        }
        [Field::Quoted(key), value] => (key, value, Lifetime::Forever),
        [Field::Quoted(key), value, Field::Bare(expiry)] => (key, value, lifetime(expiry)?),
        _ => return Err("expected \"key\",\"value\",expiry: see docs/migrating.md".to_owned()),
    };
    let value = match value {
        Field::Quoted(value) => Bytes::copy_from_slice(value),
        Field::Bare(_) if lifetime == Lifetime::Over => Bytes::new(),
        Field::Bare(_) => return Err(format!("the key {} has no string value", escape(key))),
    };
    Ok(Record { key: Bytes::copy_from_slice(key), value, lifetime })
}

/// Converts an answer of `PEXPIRETIME`.
fn lifetime(text: &[u8]) -> Result<Lifetime, String> {
    match number(text) {
        Some(-1) => Ok(Lifetime::Forever),
        // The key went away between the scan and the read.
        Some(-2) => Ok(Lifetime::Over),
        Some(ms @ EXPIRES_MS_MIN..) => Ok(Lifetime::UntilMs(ms.unsigned_abs())),
        _ => Err(format!(
            "the expiry {} is not in milliseconds since 1970: dump PEXPIRETIME, not TTL, PTTL or \
             EXPIRETIME (docs/migrating.md)",
            escape(text)
        )),
    }
}
