//! Validates a query, turns it into a range of entries, and checks the keys that this range finds.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::definition::{Field, Index};
use super::json;
use super::value::{self, END, Value};
use crate::entity::EntityRule;
use crate::limits::{INDEX_DIGITS_MAX, INDEX_ENTRY_BYTES_MAX, INDEX_EXPONENT_MAX};
use crate::reason::Fault;
use crate::shard_map::{Keyspace, index_not_found};
use crate::token::ScanToken;
use crate::v1;

/// A validated query.
///
/// Invariant: `start..end` holds the entry of every key that meets the query. It holds others only
/// where a long text is cut.
#[derive(Clone, Debug)]
pub struct Query {
    index: Index,
    equal: Vec<Value<'static>>,
    lower: Option<Bound>,
    upper: Option<Bound>,
    left_out: bool,
    start: Vec<u8>,
    end: Vec<u8>,
    entity: Option<Vec<u8>>,
}

/// A bound on the first field that the query gives no value for.
#[derive(Clone, Debug)]
struct Bound {
    value: Value<'static>,
    exclusive: bool,
}

impl Query {
    /// Validates the query of a scan, or returns `None` if it has none. Fails with
    /// `INDEX_NOT_FOUND` or `INVALID_ARGUMENT`.
    pub fn of(keyspace: &Keyspace, request: &v1::ScanRequest) -> Result<Option<Query>, Fault> {
        let Some(asked) = request.index.as_deref() else { return Ok(None) };
        check_options(request, asked)?;
        let index = Index::parse(keyspace.index(&asked.name)?, keyspace.rule)?;
        check_count(&index, asked)?;
        // The caller reports a damaged token. A sound one may belong to a dropped index whose name
        // was used again.
        let token = ScanToken::decode(&request.resume_token).ok();
        let token = token.filter(|token| token.check(request, keyspace.id).is_ok());
        if token.and_then(|it| value::id_of(&it.last_key)).is_some_and(|id| id != index.id()) {
            let message = format!("index {} was dropped during the query: start again", asked.name);
            return Err(Fault { message, ..index_not_found(&keyspace.name, &asked.name) });
        }
        let equal = asked.equal.iter().enumerate();
        let equal = equal.map(|(at, value)| convert(&index, at, "index.equal", Some(value)));
        let equal = equal.collect::<Result<Vec<_>, _>>()?;
        let bound = |name, bound: &v1::FieldBound| {
            let value = convert(&index, equal.len(), name, bound.value.as_ref())?;
            Ok::<_, Fault>(Bound { value, exclusive: bound.exclusive })
        };
        let lower = asked.lower.as_ref().map(|it| bound("index.lower", it)).transpose()?;
        let upper = asked.upper.as_ref().map(|it| bound("index.upper", it)).transpose()?;
        if let Some((lower, upper)) = lower.as_ref().zip(upper.as_ref())
            && lower.value.tags() != upper.value.tags()
        {
            let (lower, upper) = (lower.value.type_name(), upper.value.type_name());
            let message =
                format!("the lower bound is {lower}, and the upper one {upper}: use one type");
            return Err(Fault::invalid("index.upper", message));
        }
        let (entity, left_out) = (entity_of(&index, &equal), asked.left_out);
        let (start, end) = Default::default();
        let mut query = Query { index, equal, lower, upper, left_out, start, end, entity };
        query.set_range(&asked.after, request.reverse)?;
        Ok(Some(query))
    }

    /// Returns the index.
    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Returns the first entry to read, and the exclusive end, which may lie before it.
    pub fn range(&self) -> (&[u8], &[u8]) {
        (&self.start, &self.end)
    }

    /// Returns the entity of all keys that meet the query, if there is one. The range then holds no
    /// entry of another entity.
    pub fn entity(&self) -> Option<&[u8]> {
        self.entity.as_deref()
    }

    /// Returns whether an entry's key still has that entry with this value, and meets the query.
    pub fn accepts(&self, entry: &[u8], value: &[u8]) -> bool {
        let Some(key) = value::key_of(entry) else { return false };
        let Some(row) = self.index.row(key, value) else { return false };
        let compare = |at: usize, other| row[at].as_ref().and_then(|field| field.compare(other));
        let is_equal = |(at, wanted)| compare(at, wanted) == Some(Ordering::Equal);
        let is_within = |bound: &'_ Option<Bound>, inside| {
            bound.as_ref().is_none_or(|bound| {
                let field = row[self.equal.len()].as_ref();
                match field.and_then(|field| field.compare(&bound.value)) {
                    Some(Ordering::Equal) => !bound.exclusive,
                    side => side == Some(inside),
                }
            })
        };
        row[0].is_none() == self.left_out
            && self.equal.iter().enumerate().all(is_equal)
            && is_within(&self.lower, Ordering::Greater)
            && is_within(&self.upper, Ordering::Less)
            && self.index.encode(&row, key) == entry
    }

    fn set_range(&mut self, after: &[u8], reverse: bool) -> Result<(), Fault> {
        let mut prefix = self.index.id().to_be_bytes().to_vec();
        self.equal.iter().for_each(|value| value.encode(&mut prefix));
        let tags = match self.lower.as_ref().or(self.upper.as_ref()) {
            Some(bound) => bound.value.tags(),
            None if self.left_out || self.equal.len() == self.index.fields.len() => END..END + 1,
            None => END + 1..u8::MAX,
        };
        let with_tag = |tag: u8| [&prefix[..], &[tag]].concat();
        // An exclusive bound cannot skip the entries with its encoding if longer texts share that.
        let edge = |bound: &Bound, is_upper: bool| {
            let mut edge = prefix.clone();
            bound.value.encode(&mut edge);
            let skips = bound.exclusive && bound.value.is_exact();
            if skips == is_upper { edge } else { value::behind(&edge) }
        };
        self.start = self.lower.as_ref().map_or_else(|| with_tag(tags.start), |it| edge(it, false));
        self.end = self.upper.as_ref().map_or_else(|| with_tag(tags.end), |it| edge(it, true));
        if after.is_empty() {
            return Ok(());
        }
        // The bounds may differ between pages, as "the last hour" does.
        let fields = if self.left_out { 0 } else { self.index.fields.len() };
        let is_entry = value::split_entry(after).is_some_and(|(count, _)| count == fields);
        if !is_entry || !after.starts_with(&prefix) || after.len() > INDEX_ENTRY_BYTES_MAX {
            let message = "the cursor is damaged, or belongs to another index or other values: \
                           start again without it";
            return Err(Fault::invalid("index.after", message));
        }
        if reverse {
            self.end = self.end.as_slice().min(after).to_vec();
        } else if self.start[..] <= *after {
            self.start = [after, &[0]].concat();
        }
        Ok(())
    }
}

/// Refuses the options that do not go with a query.
fn check_options(request: &v1::ScanRequest, asked: &v1::IndexQuery) -> Result<(), Fault> {
    if !(request.start.is_empty() && request.end.is_empty() && request.prefix.is_empty()) {
        let message = "a query takes no start, end or prefix: give values and bounds of its fields";
        return Err(Fault::invalid("index", message));
    }
    if request.read.as_ref().is_some_and(|read| read.unchanged_since != 0) {
        let message =
            "a transaction cannot query an index: query before it, and get the keys in it";
        return Err(Fault::invalid("read.unchanged_since", message));
    }
    if asked.left_out && (!asked.equal.is_empty() || asked.lower.is_some() || asked.upper.is_some())
    {
        let message =
            "the keys that are left out have no fields: list them without values or bounds";
        return Err(Fault::invalid("index.left_out", message));
    }
    Ok(())
}

fn check_count(index: &Index, asked: &v1::IndexQuery) -> Result<(), Fault> {
    let (values, has_bound) = (asked.equal.len(), asked.lower.is_some() || asked.upper.is_some());
    if values + usize::from(has_bound) <= index.fields.len() {
        return Ok(());
    }
    let message = format!(
        "the query has more values{} than index {} has fields: give values for the first fields, \
         and bounds for the next, of {}",
        if has_bound { " and bounds" } else { "" },
        asked.name,
        index.definition().fields.join(", ")
    );
    Err(Fault::invalid("index.equal", message))
}

/// Converts a value for the field at `at`. `name` is its place in the request. The errors do not
/// repeat the value, which may be private.
fn convert(
    index: &Index,
    at: usize,
    name: &str,
    value: Option<&v1::FieldValue>,
) -> Result<Value<'static>, Fault> {
    use v1::field_value::Kind;
    let field = &index.definition().fields[at];
    let invalid = |what: &str| Fault::invalid(name, format!("the value for {field} is {what}"));
    let value = match value.and_then(|value| value.kind.as_ref()) {
        None => return Err(invalid("missing: give a text, a number or a boolean")),
        Some(Kind::Boolean(value)) => Value::Boolean(*value),
        Some(Kind::Text(text)) => Value::Text(Cow::Owned(text.to_vec())),
        Some(Kind::Number(text)) if !json::is_number(text.as_bytes()) => {
            return Err(invalid("no number: write a finite decimal as in JSON, such as -1.5e3"));
        }
        Some(Kind::Number(text)) => Value::number(text.as_bytes()).ok_or_else(|| {
            invalid(&format!(
                "a number that no index holds: use at most {INDEX_DIGITS_MAX} digits, and an \
                 exponent within {INDEX_EXPONENT_MAX}"
            ))
        })?,
    };
    match (&index.fields[at], &value) {
        (Field::Entity, Value::Boolean(_) | Value::Number(_)) => Err(invalid(&format!(
            "{}, but an entity is a text: give it as it stands in the key, such as key(7)",
            value.type_name()
        ))),
        (Field::KeyPart(_), Value::Boolean(_)) => {
            Err(invalid("a boolean, but a part of a key is a text or a number: give one"))
        }
        _ => Ok(value),
    }
}

/// Returns the entity that a query's first value names. A text that is cut names none, because a
/// resume token would show the keys of other entities with its beginning.
fn entity_of(index: &Index, equal: &[Value<'_>]) -> Option<Vec<u8>> {
    let first = equal.first().filter(|first| index.fields[0] == Field::Entity && first.is_exact());
    let Some(Value::Text(text)) = first else { return None };
    let mut key = text.to_vec();
    if let EntityRule::Delimiter(delimiter) = index.rule() {
        key.push(delimiter);
    }
    // A text that no entity equals finds nothing, on whichever shard.
    Some(index.rule().entity(&key).to_vec())
}
