//! Defines how numbers, bytes and the cluster's records appear in JSON. The shapes are separate
//! from the API's messages, so that a change of the API cannot change the format.

use bytes::Bytes;
use coracle_proto::v1;
use coracle_proto::v1::entity_rule::Kind;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A 64-bit number as a decimal string, because many JSON parsers round above 2⁵³.
pub(crate) mod decimal {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(number: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(number)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// Bytes in base64.
pub(crate) mod binary {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<T, S>(bytes: &T, to: S) -> Result<S::Ok, S::Error>
    where
        T: AsRef<[u8]>,
        S: Serializer,
    {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(crate) fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: TryFrom<Vec<u8>>,
        D: Deserializer<'de>,
    {
        let bytes = STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)?;
        T::try_from(bytes).map_err(|_| D::Error::custom("wrong number of bytes"))
    }
}

/// A list of messages, each in its shape.
pub(crate) mod messages {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::Message;

    pub(crate) fn serialize<T: Message, S: Serializer>(
        all: &[T],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(all.iter().cloned().map(T::into_shape))
    }

    pub(crate) fn deserialize<'de, T, D>(from: D) -> Result<Vec<T>, D::Error>
    where
        T: Message,
        D: Deserializer<'de>,
    {
        Ok(Vec::<T::Shape>::deserialize(from)?.into_iter().map(T::from_shape).collect())
    }
}

/// A message of the API that manifests store.
pub(crate) trait Message: Clone {
    /// Its form in JSON.
    type Shape: Serialize + DeserializeOwned;

    fn into_shape(self) -> Self::Shape;

    fn from_shape(shape: Self::Shape) -> Self;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Keyspace {
    id: u32,
    name: String,
    entity_rule: Option<EntityRule>,
    #[serde(with = "decimal")]
    history_ms: u64,
    #[serde(with = "decimal")]
    revision: u64,
    #[serde(with = "decimal")]
    fence: u64,
    #[serde(with = "decimal")]
    retries_from_ms: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    change_log_off: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "messages")]
    indexes: Vec<v1::Index>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum EntityRule {
    Whole,
    Delimiter { byte: u32 },
    Prefix { length: u32 },
}

impl Message for v1::Keyspace {
    type Shape = Keyspace;

    fn into_shape(self) -> Keyspace {
        // The format omits `readable_from`: a base holds no older versions. It also omits `ring`,
        // whose id means nothing to another cluster.
        let v1::Keyspace {
            id,
            name,
            entity_rule,
            history_ms,
            revision,
            fence,
            retries_from_ms,
            readable_from: _,
            change_log_off,
            ring: _,
            indexes,
        } = self;
        let entity_rule = entity_rule.and_then(|rule| rule.kind).map(|kind| match kind {
            Kind::Whole(_) => EntityRule::Whole,
            Kind::Delimiter(byte) => EntityRule::Delimiter { byte },
            Kind::Prefix(length) => EntityRule::Prefix { length },
        });
        Keyspace {
            id,
            name,
            entity_rule,
            history_ms,
            revision,
            fence,
            retries_from_ms,
            change_log_off,
            indexes,
        }
    }

    fn from_shape(shape: Keyspace) -> v1::Keyspace {
        let Keyspace {
            id,
            name,
            entity_rule,
            history_ms,
            revision,
            fence,
            retries_from_ms,
            change_log_off,
            indexes,
        } = shape;
        let kind = entity_rule.map(|rule| match rule {
            EntityRule::Whole => Kind::Whole(v1::WholeKey {}),
            EntityRule::Delimiter { byte } => Kind::Delimiter(byte),
            EntityRule::Prefix { length } => Kind::Prefix(length),
        });
        let entity_rule = kind.map(|kind| v1::EntityRule { kind: Some(kind) });
        v1::Keyspace {
            id,
            name,
            entity_rule,
            history_ms,
            revision,
            fence,
            retries_from_ms,
            readable_from: 0,
            change_log_off,
            ring: 0,
            indexes,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Index {
    id: u32,
    name: String,
    fields: Vec<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    r#match: String,
}

impl Message for v1::Index {
    type Shape = Index;

    fn into_shape(self) -> Index {
        let v1::Index { id, name, fields, r#match } = self;
        Index { id, name, fields, r#match }
    }

    fn from_shape(shape: Index) -> v1::Index {
        let Index { id, name, fields, r#match } = shape;
        v1::Index { id, name, fields, r#match }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct KeyspaceRef {
    id: u32,
    name: String,
}

impl Message for v1::KeyspaceRef {
    type Shape = KeyspaceRef;

    fn into_shape(self) -> KeyspaceRef {
        KeyspaceRef { id: self.id, name: self.name }
    }

    fn from_shape(shape: KeyspaceRef) -> v1::KeyspaceRef {
        v1::KeyspaceRef { id: shape.id, name: shape.name }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Grant {
    principal: String,
    role: i32,
    keyspace: Option<KeyspaceRef>,
    #[serde(with = "binary")]
    prefix: Bytes,
}

impl Message for v1::Grant {
    type Shape = Grant;

    fn into_shape(self) -> Grant {
        let v1::Grant { principal, role, keyspace, prefix } = self;
        Grant { principal, role, keyspace: keyspace.map(Message::into_shape), prefix }
    }

    fn from_shape(shape: Grant) -> v1::Grant {
        let Grant { principal, role, keyspace, prefix } = shape;
        v1::Grant { principal, role, keyspace: keyspace.map(v1::KeyspaceRef::from_shape), prefix }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Erasure {
    keyspace: Option<KeyspaceRef>,
    prefix_length: u32,
    #[serde(with = "binary")]
    prefix_hash: Bytes,
    #[serde(with = "decimal")]
    erased_at_ms: u64,
}

impl Message for v1::Erasure {
    type Shape = Erasure;

    fn into_shape(self) -> Erasure {
        let v1::Erasure { keyspace, prefix_length, prefix_hash, erased_at_ms } = self;
        let keyspace = keyspace.map(Message::into_shape);
        Erasure { keyspace, prefix_length, prefix_hash, erased_at_ms }
    }

    fn from_shape(shape: Erasure) -> v1::Erasure {
        let Erasure { keyspace, prefix_length, prefix_hash, erased_at_ms } = shape;
        let keyspace = keyspace.map(v1::KeyspaceRef::from_shape);
        v1::Erasure { keyspace, prefix_length, prefix_hash, erased_at_ms }
    }
}
