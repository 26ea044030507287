//! Parses JSON lines whose key, value and expiry time are in the members that flags name.

use bytes::Bytes;
use coracle_cli_base::args::{Column, Encoding, Table};
use coracle_cli_base::encoding::{decode, hex};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::json_head;
use super::record::{Lifetime, Record, parse_json};

/// Names that an error lists, which keeps it to a line or two.
const NAMES_MAX: usize = 12;

/// The types of Extended JSON whose content is the value's usual text.
const MONGODB_TYPES: &[&str] =
    &["$oid", "$uuid", "$date", "$numberInt", "$numberLong", "$numberDouble", "$numberDecimal"];

/// The subtype of binary data that marks a UUID. That of the legacy UUID, 03, has no common byte
/// order.
const MONGODB_UUID: &str = "04";

/// Binary data in Extended JSON.
#[derive(Deserialize)]
#[serde(rename_all_fields = "camelCase")]
enum Binary {
    #[serde(rename = "$binary")]
    Data { base64: String, sub_type: String },
}

/// The members that make a record.
#[derive(Clone, Debug)]
pub(super) struct Members {
    key: String,
    /// `None` stores the whole object.
    value: Option<String>,
    expires: Option<String>,
}

impl Members {
    /// Takes the names from the flags.
    pub(super) fn of(table: &Table) -> Members {
        let name = |column: &Option<Column>| column.as_ref().map(Column::to_string);
        let (key, value) = (name(&table.key_column), name(&table.value_column));
        let value = value.or_else(|| key.is_none().then(|| "value".to_owned()));
        let key = key.unwrap_or_else(|| "key".to_owned());
        Members { key, value, expires: name(&table.expires_column) }
    }

    /// Returns a description that must match when an import resumes.
    pub(super) fn name(&self) -> String {
        let others = [&self.value, &self.expires].map(|it| it.as_deref().unwrap_or("-"));
        format!("ndjson (members {}, {})", self.key, others.join(", "))
    }

    /// Parses one line. What is not a string keeps its text, so a number keeps its digits.
    pub(super) fn parse(&self, line: &[u8]) -> Result<Record, String> {
        parse_json::<IgnoredAny>(line)?;
        std::str::from_utf8(line).map_err(|_| "the line is not UTF-8: save the file as UTF-8")?;
        let members = json_head::members(line);
        let names = || members.iter().map(|(name, _)| name.as_str());
        let find = |name: &str| -> Result<Option<&[u8]>, String> {
            let mut found = members.iter().filter(|(it, _)| it == name).map(|(_, text)| *text);
            match (found.next(), found.next()) {
                (None, _) => check_case(name, names()).map(|()| None),
                (text, None) => Ok(text),
                _ => Err(format!("the object has the member {name} twice")),
            }
        };
        let require = |name: &str| {
            find(name)?
                .ok_or_else(|| format!("the object has no member {name}, only: {}", list(names())))
        };
        let key = unwrapped(require(&self.key)?);
        let key = match key.first() {
            Some(b'"' | b'-' | b'0'..=b'9') => bytes(key)?,
            _ => uuid(key).ok_or_else(|| {
                format!(
                    "the key in {} must be a string or a number, or a UUID of subtype 04",
                    self.key
                )
            })?,
        };
        let value = self.value.as_deref().map_or(Ok(line.trim_ascii()), require)?;
        let lifetime = match self.expires.as_deref().map(find).transpose()?.flatten().map(unwrapped)
        {
            None | Some(b"null") => Lifetime::Forever,
            Some(text) => Lifetime::parse(&bytes(text)?)?,
        };
        Ok(Record { key, value: bytes(value)?, lifetime })
    }
}

/// Returns the content of a typed value of MongoDB's Extended JSON, such as `{"$oid":"…"}` or
/// `{"$date":{"$numberLong":"…"}}`, and any other value as it is.
fn unwrapped(mut text: &[u8]) -> &[u8] {
    while text.starts_with(b"{")
        && let [(name, content)] = &json_head::members(text)[..]
        && MONGODB_TYPES.contains(&name.as_str())
    {
        text = content;
    }
    text
}

/// Returns the usual text of a UUID that Extended JSON holds as binary data.
fn uuid(text: &[u8]) -> Option<Bytes> {
    let Binary::Data { base64, sub_type } = serde_json::from_slice(text).ok()?;
    let bytes: [u8; 16] = decode(Encoding::Base64, &base64).ok()?.try_into().ok()?;
    let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex(&bytes[group]));
    (sub_type == MONGODB_UUID).then(|| groups.join("-").into())
}

/// Returns the content of a JSON string, or the text of any other JSON value.
fn bytes(text: &[u8]) -> Result<Bytes, String> {
    if !text.starts_with(b"\"") {
        return Ok(Bytes::copy_from_slice(text));
    }
    let string = serde_json::from_slice::<String>(text);
    string.map(Bytes::from).map_err(|_| "a string has half of a surrogate pair".to_owned())
}

/// Refuses an object that lacks the member `name`, but has it in other capitals. Without this, a
/// mistyped `--expires-column` would make its keys last for ever.
pub(super) fn check_case<'a>(
    name: &str,
    mut names: impl Iterator<Item = &'a str>,
) -> Result<(), String> {
    match names.find(|other| other.eq_ignore_ascii_case(name)) {
        Some(other) => Err(format!("the record has {other}, not {name}: pass the exact name")),
        None => Ok(()),
    }
}

/// Lists the first names for an error.
pub(super) fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.take(NAMES_MAX).map(|name| name.escape_debug().to_string()).collect::<Vec<_>>().join(", ")
}
