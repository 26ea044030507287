//! Parses DynamoDB items: the lines of an export in the format `DYNAMODB_JSON`, and the objects
//! that `aws dynamodb scan` lists.
//!
//! The export does not say which attributes are the table's key, so flags name them.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_cli_base::args::{Column, Encoding, Table};
use coracle_cli_base::encoding::{decode, escape};
use serde::Deserialize;
use serde_json::Value;

use super::record::{Lifetime, Record};
use super::repeats::SeenItems;
use super::{json_head, members};

/// Default text between the partition key and the sort key.
const SEPARATOR: &str = "/";

/// The attributes that make a record.
#[derive(Debug)]
pub(super) struct Attributes {
    key: String,
    sort: Option<String>,
    separator: String,
    /// `None` stores the whole item.
    value: Option<String>,
    expires: Option<String>,
    seen: SeenItems,
}

type Item = BTreeMap<String, Attribute>;

#[derive(Deserialize)]
struct Line {
    #[serde(rename = "Item")]
    item: Item,
}

/// A value with its type. Numbers are text, because they have up to 38 digits. Bytes are base64.
#[derive(Deserialize, Hash)]
enum Attribute {
    S(String),
    N(String),
    B(String),
    #[serde(rename = "BOOL")]
    Bool(bool),
    #[serde(rename = "NULL")]
    Null(Option<bool>),
    M(Item),
    L(Vec<Attribute>),
    #[serde(rename = "SS", alias = "BS")]
    Texts(Vec<String>),
    #[serde(rename = "NS")]
    Numbers(Vec<String>),
}

impl Attributes {
    /// Takes the names from the flags. The file's first bytes, `head`, help to choose them.
    pub(super) fn of(table: &Table, head: &[u8]) -> Result<Attributes, String> {
        let name = |column: &Option<Column>| column.as_ref().map(Column::to_string);
        let key = name(&table.key_column).ok_or_else(|| {
            let outer = json_head::members(head);
            let item = outer.iter().find(|(name, _)| name == "Item" || name == "Items");
            let item = json_head::members(item.map_or(head, |(_, text)| text));
            let mut names: Vec<&str> = item.iter().map(|(name, _)| name.as_str()).collect();
            names.sort_unstable();
            let hint = if names.is_empty() { "" } else { ". The first item has: " };
            format!(
                "DynamoDB's items do not name their key: pass the partition key as --key-column \
                 NAME, and a sort key as --sort-column NAME{hint}{}",
                members::list(names.into_iter())
            )
        })?;
        let (value, expires) = (name(&table.value_column), name(&table.expires_column));
        let separator = table.sort_separator.as_deref().unwrap_or(SEPARATOR).to_owned();
        let (sort, seen) = (table.sort_column.clone(), SeenItems::default());
        Ok(Attributes { key, sort, separator, value, expires, seen })
    }

    /// Returns a description that must match when an import resumes.
    pub(super) fn name(&self) -> String {
        let others =
            [&self.sort, &self.value, &self.expires].map(|it| it.as_deref().unwrap_or("-"));
        let name = format!("dynamodb (attributes {}, {})", self.key, others.join(", "));
        match self.separator.as_str() {
            SEPARATOR => name,
            separator => format!("{name} joined by {separator:?}"),
        }
    }

    /// Parses one line of an export.
    pub(super) fn parse(&mut self, line: &[u8]) -> Result<Record, String> {
        let Line { item } = serde_json::from_slice(line)
            .map_err(|error| format!("not an item of a full export in DynamoDB JSON: {error}"))?;
        self.record(&item)
    }

    /// Parses one item of a scan.
    pub(super) fn parse_item(&mut self, text: &[u8]) -> Result<Record, String> {
        let item = serde_json::from_slice(text)
            .map_err(|error| format!("not an item in DynamoDB JSON: {error}"))?;
        self.record(&item)
    }

    fn record(&mut self, item: &Item) -> Result<Record, String> {
        let names = || item.keys().map(String::as_str);
        let bytes = |name: &String| match item.get(name) {
            None => {
                Err(format!("the item has no attribute {name}, only: {}", members::list(names())))
            }
            Some(Attribute::S(text) | Attribute::N(text)) => Ok(text.clone().into_bytes()),
            Some(Attribute::B(text)) => decode(Encoding::Base64, text),
            Some(other) => json(other).map(String::into_bytes),
        };
        let mut key = bytes(&self.key)?;
        if let Some(sort) = &self.sort {
            key.extend(self.separator.bytes());
            key.extend(bytes(sort)?);
        }
        let value = match &self.value {
            Some(name) => bytes(name)?,
            None => object(item)?.into_bytes(),
        };
        let lifetime = match self.expires.as_ref().map(|name| (name, item.get(name))) {
            Some((_, Some(Attribute::N(seconds)))) => lifetime(seconds)?,
            Some((name, None)) => members::check_case(name, names()).map(|()| Lifetime::Forever)?,
            // DynamoDB ignores a time of another type too.
            _ => Lifetime::Forever,
        };
        if self.seen.collides(&key, item) {
            let advice = match self.sort {
                Some(_) => "pass a --sort-separator that no partition key contains",
                None => "name the table's sort key with --sort-column",
            };
            return Err(format!("another item has the key \"{}\" too: {advice}", escape(&key)));
        }
        Ok(Record { key: Bytes::from(key), value: Bytes::from(value), lifetime })
    }
}

/// Converts seconds since 1970. Applications write 0 for "never".
fn lifetime(seconds: &str) -> Result<Lifetime, String> {
    let seconds: f64 = seconds.parse().map_err(|_| format!("{seconds:?} is not a number"))?;
    Ok(if seconds > 0.0 { Lifetime::UntilMs((seconds * 1e3) as u64) } else { Lifetime::Forever })
}

/// Formats a value as plain JSON, with every digit of its numbers.
fn json(attribute: &Attribute) -> Result<String, String> {
    let number = |text: &String| match serde_json::from_str::<serde_json::Number>(text) {
        Ok(_) => Ok(text.clone()),
        Err(_) => Err(format!("{text:?} is not a number")),
    };
    let list = |items: Result<Vec<String>, String>| items.map(|it| format!("[{}]", it.join(",")));
    match attribute {
        Attribute::S(text) | Attribute::B(text) => Ok(Value::from(text.as_str()).to_string()),
        Attribute::N(text) => number(text),
        Attribute::Bool(value) => Ok(value.to_string()),
        Attribute::Null(_) => Ok("null".to_owned()),
        Attribute::M(item) => object(item),
        Attribute::L(items) => list(items.iter().map(json).collect()),
        Attribute::Texts(texts) => Ok(Value::from(texts.clone()).to_string()),
        Attribute::Numbers(texts) => list(texts.iter().map(number).collect()),
    }
}

fn object(item: &Item) -> Result<String, String> {
    let mut members = Vec::new();
    for (name, attribute) in item {
        members.push(format!("{}:{}", Value::from(name.as_str()), json(attribute)?));
    }
    Ok(format!("{{{}}}", members.join(",")))
}
