//! Defines the workload's indexes, and answers a query by filtering and sorting a scan. It follows
//! the manual, and uses none of the nodes' code for fields, encodings or ranges.

use std::cmp::Ordering;
use std::mem::discriminant;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Row;
use crate::history::model::entity_of;

/// The bytes of a text that decide its order.
const ORDERED_BYTES: usize = 256;

/// The fields of an index, and the pattern of its keys.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// The start of the names of such indexes.
    pub name: &'static str,
    /// The fields.
    pub fields: &'static [&'static str],
    /// The pattern; empty for all keys.
    pub matching: &'static str,
}

/// The indexes, with every kind of field.
pub const DEFINITIONS: [Definition; 5] = [
    Definition { name: "authors", fields: &["$.author", "$.rank"], matching: "" },
    Definition { name: "entities", fields: &["entity", "$.rank"], matching: "" },
    Definition { name: "names", fields: &["key[2]"], matching: "*/doc/*" },
    Definition { name: "tags", fields: &["$.meta.tag", "key[2]"], matching: "" },
    Definition { name: "ranks", fields: &["$.rank"], matching: "*/msg/*" },
];

/// A bound of a query.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Bound {
    /// The value, as JSON.
    pub value: String,
    /// Whether the value itself is outside.
    pub is_exclusive: bool,
}

/// A query.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Query {
    /// The name of the index, which begins with that of its definition.
    pub index: String,
    /// The values of the first fields, as JSON.
    pub equal: Vec<String>,
    /// The lower bound of the next field.
    pub lower: Option<Bound>,
    /// Its upper bound.
    pub upper: Option<Bound>,
    /// Whether it asks for the keys that are left out instead.
    pub left_out: bool,
    /// The most keys to return.
    pub limit: Option<usize>,
    /// Whether the order is descending.
    pub reverse: bool,
    /// Whether the values are omitted.
    pub keys_only: bool,
    /// The version; `None` for a new one.
    pub at: Option<u64>,
}

/// The value of a field. The variants are in the order of an index.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Field {
    Boolean(bool),
    /// The workload's numbers have at most one decimal, so tenths are exact beyond 2^53.
    Tenths(i64),
    Text(String),
    /// An array, an object, or any member of a value that is no JSON.
    Unfit,
}

impl Field {
    /// Returns `None` for `null`.
    fn of(value: &Value) -> Option<Field> {
        Some(match value {
            Value::Null => return None,
            Value::Bool(value) => Field::Boolean(*value),
            Value::Number(number) => Field::Tenths(match number.as_i64() {
                Some(whole) => whole * 10,
                None => (number.as_f64()? * 10.0).round() as i64,
            }),
            Value::String(text) => Field::Text(text.clone()),
            Value::Array(_) | Value::Object(_) => Field::Unfit,
        })
    }

    fn parse(json: &str) -> Field {
        let value = serde_json::from_str(json).ok();
        value.as_ref().and_then(Field::of).expect("a query's values are JSON, and not null")
    }

    /// Reads a field; `None` if the key lacks it. `document` is `None` if the value is no JSON.
    fn read(field: &str, key: &str, document: Option<&Value>) -> Option<Field> {
        if let Some(path) = field.strip_prefix("$.") {
            let Some(document) = document else { return Some(Field::Unfit) };
            return Field::of(path.split('.').try_fold(document, |value, name| value.get(name))?);
        }
        let place = field.strip_prefix("key[").and_then(|it| it.strip_suffix(']')?.parse().ok());
        let Some(place) = place else {
            return Some(Field::Text(entity_of(key).strip_suffix('/')?.to_owned()));
        };
        let part = key.split('/').nth(place)?;
        let number = part.parse::<i64>().ok().filter(|_| part.len() == 20);
        Some(number.map_or_else(|| Field::Text(part.to_owned()), |it| Field::Tenths(it * 10)))
    }

    /// Returns the part that decides the order.
    fn ordered(mut self) -> Field {
        if let Field::Text(text) = &mut self {
            text.truncate(ORDERED_BYTES);
        }
        self
    }
}

impl Definition {
    /// Returns the definition of the index with this name.
    pub fn of(index: &str) -> Definition {
        let found = DEFINITIONS.into_iter().find(|it| index.starts_with(it.name));
        found.expect("the workload names each index after its definition")
    }

    /// Returns the fields of a key; `None` if it is not in the index, nor left out.
    fn read(self, key: &str, document: Option<&Value>) -> Option<Vec<Field>> {
        let (pattern, parts) = (self.matching.split('/'), key.split('/'));
        let matches = pattern.clone().count() == parts.clone().count()
            && pattern.zip(parts).all(|(wanted, part)| wanted == "*" || wanted == part);
        if !matches && !self.matching.is_empty() {
            return None;
        }
        self.fields.iter().map(|field| Field::read(field, key, document)).collect()
    }
}

impl Query {
    /// Returns the entity, with its delimiter, if the query reads only one.
    pub(super) fn entity(&self) -> Option<String> {
        let is_by_entity = Definition::of(&self.index).fields[0] == "entity";
        let first = self.equal.first().filter(|_| is_by_entity)?;
        Some(format!("{}/", first.trim_matches('"')))
    }

    /// Returns the answer, given all keys and their parsed values.
    pub(super) fn select<'a>(
        &self,
        rows: impl Iterator<Item = (&'a Row, Option<&'a Value>)>,
    ) -> Vec<Row> {
        let definition = Definition::of(&self.index);
        let equal: Vec<Field> = self.equal.iter().map(|json| Field::parse(json)).collect();
        let sides = [(&self.lower, Ordering::Greater), (&self.upper, Ordering::Less)];
        let bounds = sides.into_iter().filter_map(|(bound, inside)| {
            bound.as_ref().map(|it| (Field::parse(&it.value), it.is_exclusive, inside))
        });
        let bounds: Vec<(Field, bool, Ordering)> = bounds.collect();
        let is_within = |fields: &[Field]| {
            bounds.iter().all(|(bound, is_exclusive, inside)| {
                let field = &fields[equal.len()];
                discriminant(field) == discriminant(bound)
                    && (field.cmp(bound) == *inside || field == bound && !is_exclusive)
            })
        };
        let mut selected: Vec<(Vec<Field>, &Row)> = Vec::new();
        for (row, document) in rows {
            let Some(fields) = definition.read(&row.key, document) else { continue };
            match (self.left_out, fields.contains(&Field::Unfit)) {
                (true, true) => selected.push((Vec::new(), row)),
                (false, false) if fields.starts_with(&equal) && is_within(&fields) => {
                    selected.push((fields.into_iter().map(Field::ordered).collect(), row));
                }
                _ => {}
            }
        }
        selected.sort_by(|one, other| (&one.0, &one.1.key).cmp(&(&other.0, &other.1.key)));
        if self.reverse {
            selected.reverse();
        }
        let shown = |(_, row): (Vec<Field>, &Row)| match self.keys_only {
            true => Row { value: String::new(), ..row.clone() },
            false => row.clone(),
        };
        selected.into_iter().take(self.limit.unwrap_or(usize::MAX)).map(shown).collect()
    }
}
