//! Parses the names and numbers that both languages accept as options.

use std::time::Duration;

use coracle_client::{Consistency, EntityRule, Version, WhenFull};

use crate::failure::Failure;

/// Parses a consistency level. A maximum staleness selects bounded reads, and needs no name.
/// Returns `None` if neither is given.
pub fn consistency(
    name: Option<&str>,
    max_staleness: Option<Duration>,
) -> Result<Option<Consistency>, Failure> {
    match (name, max_staleness) {
        (None, None) => Ok(None),
        (None, Some(bound)) => Ok(Some(Consistency::Bounded(bound))),
        (Some(name), Some(_)) => Err(Failure::invalid(format!(
            "consistency {name:?} contradicts a maximum staleness: give only one of them"
        ))),
        (Some("linearizable"), None) => Ok(Some(Consistency::Linearizable)),
        (Some("session"), None) => Ok(Some(Consistency::Session)),
        (Some("any"), None) => Ok(Some(Consistency::Any)),
        (Some(name), None) => Err(Failure::invalid(format!(
            "unknown consistency {name:?}: use \"linearizable\", \"session\" or \"any\", or give a \
             maximum staleness instead"
        ))),
    }
}

/// Parses `wait` or `refuse`.
pub fn when_full(name: &str) -> Result<WhenFull, Failure> {
    match name {
        "wait" => Ok(WhenFull::Wait),
        "refuse" => Ok(WhenFull::Refuse),
        _ => Err(Failure::invalid(format!(
            "unknown behaviour {name:?} for a full pipeline: use \"wait\" or \"refuse\""
        ))),
    }
}

/// Converts the option `name` from seconds. Refuses NaN and negative numbers. Infinity becomes the
/// longest duration, which as a timeout means none.
pub fn seconds(name: &str, seconds: f64) -> Result<Duration, Failure> {
    duration(name, seconds, 1.0)
}

/// Converts the option `name` from milliseconds. See [`seconds`].
pub fn milliseconds(name: &str, milliseconds: f64) -> Result<Duration, Failure> {
    duration(name, milliseconds, 1_000.0)
}

/// Parses a version from its decimal digits.
pub fn version(text: &str) -> Result<Version, Failure> {
    text.parse().map(Version).map_err(|_| {
        Failure::invalid(format!("{text:?} is not a version: use that of an entry or a write"))
    })
}

/// Parses an entity rule as `coracle keyspace create --entity` does.
pub(crate) fn entity_rule(text: &str) -> Result<EntityRule, Failure> {
    let rule = match text.split_once(':') {
        None if text == "whole" => Some(EntityRule::Whole),
        Some(("delimiter", byte)) => match byte.as_bytes() {
            [one] => Some(*one),
            _ => byte.strip_prefix("0x").and_then(|hex| u8::from_str_radix(hex, 16).ok()),
        }
        .map(EntityRule::Delimiter),
        Some(("prefix", bytes)) => bytes.parse().ok().map(EntityRule::Prefix),
        _ => None,
    };
    let rule = rule.ok_or_else(|| {
        Failure::invalid(format!(
            "invalid entity rule {text:?}: use whole, delimiter:/, delimiter:0x00 or prefix:8"
        ))
    })?;
    EntityRule::from_request(Some(&rule.into())).map_err(|why| Failure::invalid(why.to_string()))
}

fn duration(name: &str, number: f64, per_second: f64) -> Result<Duration, Failure> {
    if number.is_nan() || number < 0.0 {
        return Err(Failure::invalid(format!("{name} is {number}, must be a positive number")));
    }
    Ok(Duration::try_from_secs_f64(number.abs() / per_second).unwrap_or(Duration::MAX))
}
