//! Declares, lists and drops the indexes of a keyspace. `index` waits for them and queries them.

use std::any::Any;
use std::sync::Arc;

use coracle_proto::reason::Reason;
use coracle_proto::v1;

use super::{Admin, Effect, RpcFuture};
use crate::cache_store::plain_name;
use crate::error::Error;
use crate::pipeline::Pipeline;

/// An index's definition, and how far it is filled.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct IndexInfo {
    /// The id, which a later index of the same name exceeds.
    pub id: u32,
    /// `[a-z0-9_-]{1,64}`.
    pub name: String,
    /// The fields by which it orders keys.
    pub fields: Vec<String>,
    /// The pattern of its keys; `None` for all.
    pub matching: Option<String>,
    /// Whether it answers queries.
    pub filled: bool,
    /// The keyspace's shards.
    pub shards: u32,
    /// Those that have filled it.
    pub shards_filled: u32,
    /// Keys that the shards have read to fill it.
    pub keys_read: u64,
}

impl IndexInfo {
    fn from_wire(status: v1::IndexStatus) -> IndexInfo {
        let v1::IndexStatus { index, filled, shards, shards_filled, keys_read } = status;
        let v1::Index { id, name, fields, r#match } = index.unwrap_or_default();
        let matching = Some(r#match).filter(|pattern| !pattern.is_empty());
        IndexInfo { id, name, fields, matching, filled, shards, shards_filled, keys_read }
    }
}

impl Admin {
    /// Like [`Keyspace::create_index`](crate::Keyspace::create_index), but does not wait until the
    /// index is filled. An empty `matching` selects all keys.
    pub async fn begin_index(
        &self,
        keyspace: &str,
        name: &str,
        fields: &[String],
        matching: &str,
    ) -> Result<(), Error> {
        self.declare_index(keyspace, name, fields, matching).await.map(drop)
    }

    /// Returns the index that was declared, without its progress.
    pub(crate) async fn declare_index(
        &self,
        keyspace: &str,
        name: &str,
        fields: &[String],
        matching: &str,
    ) -> Result<IndexInfo, Error> {
        let request = v1::CreateIndexRequest {
            keyspace: plain_name(keyspace).to_owned(),
            name: name.to_owned(),
            fields: fields.to_vec(),
            r#match: matching.to_owned(),
        };
        let created = self.call_patiently(Effect::IdempotentChange, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().cluster().create_index(request).await }
        });
        let index = created.await?.index;
        Ok(IndexInfo::from_wire(v1::IndexStatus { index, ..Default::default() }))
    }

    /// See [`Keyspace::indexes`](crate::Keyspace::indexes).
    pub async fn indexes(&self, keyspace: &str) -> Result<Vec<IndexInfo>, Error> {
        let request = v1::ListIndexesRequest { keyspace: plain_name(keyspace).to_owned() };
        let list = self.call_patiently(Effect::Read, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().cluster().list_indexes(request).await }
        });
        Ok(list.await?.indexes.into_iter().map(IndexInfo::from_wire).collect())
    }

    /// See [`Keyspace::drop_index`](crate::Keyspace::drop_index).
    pub async fn drop_index(&self, keyspace: &str, name: &str) -> Result<bool, Error> {
        let (keyspace, name) = (plain_name(keyspace).to_owned(), name.to_owned());
        let request = v1::DropIndexRequest { keyspace, name, ..Default::default() };
        let dropped = self.call_any(Effect::Change, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().cluster().drop_index(request).await }
        });
        match dropped.await {
            Err(error) if error.reason() == Some(Reason::IndexNotFound.as_str()) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Like `call_any`, but gives a node half of the time, because it may wait for others.
    async fn call_patiently<T: Any + Send, F: RpcFuture<T>>(
        &self,
        effect: Effect,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        self.call_any_within(self.timeout(), self.timeout() / 2, effect, call).await
    }
}
