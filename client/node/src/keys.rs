//! Builds keys from parts and splits them. `lib/keys.js` has the public functions.

use bytes::Bytes;
use coracle_bridge::key_parts::{self, Part};
use coracle_bridge::{self as bridge, Failure};

use crate::answers::exact;
use crate::encoding::{Record, Value, malformed};

/// Splits the record's `key` if it has one, and otherwise joins its `parts`.
pub(crate) fn convert(fields: &Record) -> Result<bridge::Value, Failure> {
    let Some(key) = fields.slice("key") else {
        let parts = fields.list("parts").iter().map(part).collect::<Result<Vec<_>, _>>()?;
        return Ok(bridge::Value::Bytes(key_parts::join(parts).into()));
    };
    let parts = key_parts::split(key).into_iter().map(|part| match part {
        Part::Text(text) => bridge::Value::Bytes(Bytes::copy_from_slice(&text)),
        Part::Number(number) => exact(number),
    });
    Ok(bridge::Value::List(parts.collect()))
}

/// Converts a part. A number comes as a record with its decimal text.
fn part<'a>(value: &Value<'a>) -> Result<Part<'a>, Failure> {
    let part = match value {
        Value::Bytes(text) => Some(Part::from(*text)),
        Value::Record(number) => number.decimal("decimal")?.map(Part::Number),
        _ => None,
    };
    part.ok_or_else(|| malformed("a part of a key"))
}
