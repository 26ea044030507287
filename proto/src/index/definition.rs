//! Parses the definition of an index, and computes a key's entry from it.

use std::borrow::Cow;

use super::json::{self, MEMBERS_MAX, Member, NoValue};
use super::value::{END, Value};
use crate::entity::EntityRule;
use crate::key_parts::{self, Part};
use crate::limits::{
    self, INDEX_DEPTH_MAX, INDEX_FIELDS_MAX, INDEX_PATTERN_BYTES_MAX, INDEXES_MAX, KEY_BYTES_MAX,
    KEYSPACE_NAME_MAX,
};
use crate::reason::Fault;
use crate::v1;

/// Room for the id and fields of a usual entry.
const USUAL_FIELDS_BYTES: usize = 64;

/// A parsed definition, with the entity rule of its keyspace.
///
/// Invariant: it has 1 to [`INDEX_FIELDS_MAX`] fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    definition: v1::Index,
    rule: EntityRule,
    pub(super) fields: Vec<Field>,
}

/// Where a field's value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Field {
    /// The member of a JSON value that these names lead to.
    Member(Vec<String>),
    /// The part of the key with this number.
    KeyPart(usize),
    Entity,
}

/// The values of an index's fields for one key. All are `None` if the key is left out.
pub(super) type Row<'a> = [Option<Value<'a>>; INDEX_FIELDS_MAX];

impl Index {
    /// Validates a definition. Stores hold definitions, so what one release accepts stays valid.
    pub fn parse(definition: &v1::Index, rule: EntityRule) -> Result<Index, Fault> {
        let v1::Index { name, fields, r#match: pattern, .. } = definition;
        if limits::check_keyspace_name(name).is_err() {
            let message = format!(
                "the index name `{name:.80}` is invalid: use 1 to {KEYSPACE_NAME_MAX} of a-z, 0-9, \
                 _ and -"
            );
            return Err(Fault::invalid("name", message));
        }
        limits::check("INDEX_FIELDS_MAX", "fields", "fields", fields.len(), 1, INDEX_FIELDS_MAX)?;
        check_size("match", pattern)?;
        let fields = fields.iter().map(|field| Field::parse(field)).collect::<Result<_, _>>()?;
        let index = Index { definition: definition.clone(), rule, fields };
        index.check_pattern()?;
        Ok(index)
    }

    /// Returns the id, with which its entries begin.
    pub fn id(&self) -> u32 {
        self.definition.id
    }

    /// Returns the definition as it was given.
    pub fn definition(&self) -> &v1::Index {
        &self.definition
    }

    /// Returns its keyspace's entity rule.
    pub fn rule(&self) -> EntityRule {
        self.rule
    }

    /// Returns whether any value gives this key an entry.
    pub fn selects(&self, key: &[u8]) -> bool {
        let has = |field: &Field| match field {
            Field::Member(_) => true,
            Field::KeyPart(at) => self.parts(key).nth(*at).is_some(),
            Field::Entity => self.entity(key).is_some(),
        };
        self.matches(key) && self.fields.iter().all(has)
    }

    /// Returns whether an entry depends on its key's value.
    pub fn reads_value(&self) -> bool {
        self.fields.iter().any(|field| matches!(field, Field::Member(_)))
    }

    /// Returns a key's entry, also if it is left out. `None` if it is not in the index.
    pub fn entry(&self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        self.row(key, value).map(|row| self.encode(&row, key))
    }

    /// Returns a key's fields, or `None` if it is not in the index.
    pub(super) fn row<'a>(&self, key: &'a [u8], value: &'a [u8]) -> Option<Row<'a>> {
        if !self.selects(key) {
            return None;
        }
        let mut members = self.members();
        let is_json = self.reads_value() && json::find(value, &mut members);
        self.row_of(key, is_json.then_some(&members))
    }

    pub(super) fn encode(&self, row: &Row<'_>, key: &[u8]) -> Vec<u8> {
        let mut entry = Vec::with_capacity(USUAL_FIELDS_BYTES + key.len());
        entry.extend_from_slice(&self.id().to_be_bytes());
        row.iter().flatten().for_each(|value| value.encode(&mut entry));
        entry.push(END);
        entry.extend_from_slice(key);
        entry
    }

    /// Returns what to find in a value for each field.
    fn members<'v>(&self) -> [Member<'_, 'v>; INDEX_FIELDS_MAX] {
        std::array::from_fn(|at| match self.fields.get(at) {
            Some(Field::Member(path)) => Member { path, text: &[] },
            _ => Member::default(),
        })
    }

    /// Returns the fields of a selected key. `members` is `None` if its value is no JSON.
    fn row_of<'a>(&self, key: &'a [u8], members: Option<&[Member<'_, 'a>]>) -> Option<Row<'a>> {
        let (mut row, mut is_left_out) = (Row::default(), false);
        for (at, field) in self.fields.iter().enumerate() {
            let value = match field {
                Field::Member(_) => {
                    members.ok_or(NoValue::Unusable).and_then(|it| json::value_of(it[at].text))
                }
                Field::KeyPart(part) => value_of_part(self.parts(key).nth(*part)?),
                Field::Entity => Ok(Value::Text(Cow::Borrowed(self.entity(key)?))),
            };
            match value {
                Ok(value) => row[at] = Some(value),
                Err(NoValue::Missing) => return None,
                Err(NoValue::Unusable) => is_left_out = true,
            }
        }
        Some(if is_left_out { Row::default() } else { row })
    }

    fn matches(&self, key: &[u8]) -> bool {
        let pattern = self.definition.r#match.as_bytes();
        let mut parts = self.parts(key);
        let is_next = |wanted| parts.next().is_some_and(|part| wanted == b"*" || wanted == part);
        pattern.is_empty() || (self.parts(pattern).all(is_next) && parts.next().is_none())
    }

    fn separator(&self) -> u8 {
        match self.rule {
            EntityRule::Delimiter(delimiter) => delimiter,
            EntityRule::Whole | EntityRule::Prefix(_) => key_parts::SEPARATOR,
        }
    }

    /// Returns a key's parts, with their escapes.
    fn parts<'a>(&self, key: &'a [u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let separator = self.separator();
        key.split(move |byte| *byte == separator)
    }

    /// Returns the value of the field `entity`.
    fn entity<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        match self.rule {
            EntityRule::Delimiter(delimiter) => self.rule.entity(key).strip_suffix(&[delimiter]),
            EntityRule::Whole | EntityRule::Prefix(_) => Some(self.rule.entity(key)),
        }
    }

    /// Refuses a `match` that would silently select no key.
    fn check_pattern(&self) -> Result<(), Fault> {
        let pattern = &self.definition.r#match;
        let parts = || self.parts(pattern.as_bytes());
        if parts().any(|part| part != b"*" && part.contains(&b'*')) {
            let separator = self.separator().escape_ascii();
            let message = format!(
                "in the match `{pattern}`, a `*` must be a whole part: this keyspace separates \
                 parts with `{separator}`, as in `*{separator}member{separator}*`"
            );
            return Err(Fault::invalid("match", message));
        }
        let count = parts().count();
        let is_beyond = |field: &Field| matches!(field, Field::KeyPart(at) if *at >= count);
        if let Some(at) = self.fields.iter().position(is_beyond).filter(|_| !pattern.is_empty()) {
            let message = format!(
                "no key that matches `{pattern}` has the field {}: their parts are key[0] to \
                 key[{}]",
                self.definition.fields[at],
                count - 1
            );
            return Err(Fault::invalid("fields", message));
        }
        Ok(())
    }
}

/// Returns a key's entries in the order of their indexes. It parses the value once for all indexes
/// that a keyspace can have.
pub fn entries<'a>(
    indexes: impl IntoIterator<Item = &'a Index, IntoIter: Clone>,
    key: &[u8],
    value: &[u8],
) -> Vec<Vec<u8>> {
    let mut selected = indexes.into_iter().filter(|index| index.selects(key));
    let mut entries = Vec::new();
    loop {
        let (mut members, mut count) = ([Member::default(); MEMBERS_MAX], 0);
        let mut group = [None; INDEXES_MAX];
        for (slot, index) in group.iter_mut().zip(selected.by_ref()) {
            *slot = Some(index);
            members[count..count + INDEX_FIELDS_MAX].copy_from_slice(&index.members());
            count += INDEX_FIELDS_MAX;
        }
        let group = group.iter().flatten();
        let reads_value = group.clone().any(|index| index.reads_value());
        let is_json = reads_value && json::find(value, &mut members[..count]);
        for (index, members) in group.zip(members.chunks(INDEX_FIELDS_MAX)) {
            let row = index.row_of(key, is_json.then_some(members));
            entries.extend(row.map(|row| index.encode(&row, key)));
        }
        if count < MEMBERS_MAX {
            return entries;
        }
    }
}

impl Field {
    fn parse(text: &str) -> Result<Field, Fault> {
        check_size("fields", text)?;
        let invalid = |remedy: &str| {
            Err(Fault::invalid("fields", format!("the field `{text}` is invalid: {remedy}")))
        };
        if text == "entity" {
            return Ok(Field::Entity);
        }
        if let Some(digits) = text.strip_prefix("key[").and_then(|rest| rest.strip_suffix(']')) {
            return match digits.parse() {
                Ok(at @ 0..=KEY_BYTES_MAX) if at.to_string() == digits => Ok(Field::KeyPart(at)),
                _ => invalid("number the parts of a key from 0, as in key[2]"),
            };
        }
        let Some(path) = text.strip_prefix("$.") else {
            return invalid(
                "write $.NAME for a member of a JSON value, key[N] for a part of the key, or \
                 entity",
            );
        };
        // These have a meaning in JSONPath or in a list, and would silently select nothing here.
        let is_syntax =
            |it: char| it.is_whitespace() || it.is_control() || "[]*,'\"\\".contains(it);
        if path.contains(is_syntax) || path.split('.').any(str::is_empty) {
            return invalid(
                "join plain names of members with dots, as in $.author.name; arrays, wildcards, \
                 quotes and spaces are not supported",
            );
        }
        if path.split('.').count() > INDEX_DEPTH_MAX {
            return invalid(&format!("name at most {INDEX_DEPTH_MAX} members (INDEX_DEPTH_MAX)"));
        }
        Ok(Field::Member(path.split('.').map(str::to_owned).collect()))
    }
}

fn value_of_part(part: &[u8]) -> Result<Value<'_>, NoValue> {
    match key_parts::decode(part) {
        Part::Text(text) => Ok(Value::Text(text)),
        Part::Number(_) => Value::number(part).ok_or(NoValue::Unusable),
    }
}

fn check_size(field: &'static str, text: &str) -> Result<(), limits::LimitError> {
    limits::check("INDEX_PATTERN_BYTES_MAX", field, "bytes", text.len(), 0, INDEX_PATTERN_BYTES_MAX)
}
