//! Declares, lists and drops the indexes of a keyspace. `index` waits for them and queries them.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::v1;
use tokio::time::{Instant, sleep};

use super::{Admin, Effect, RpcFuture};
use crate::cache_store::plain_name;
use crate::error::{Error, ErrorKind};
use crate::pipeline::Pipeline;

/// Least pause before a list is asked for again after a rate limit has refused it.
const RATE_PAUSE_MIN: Duration = Duration::from_millis(50);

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
        let deadline = Instant::now() + self.timeout();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let list = self.call_any_within(left, left / 2, Effect::Read, |node: Arc<Pipeline>| {
                let request = request.clone();
                async move { node.connection().cluster().list_indexes(request).await }
            });
            let error = match list.await {
                Ok(list) => {
                    return Ok(list.indexes.into_iter().map(IndexInfo::from_wire).collect());
                }
                Err(error) => error,
            };
            // Unlike other calls of administration, this one counts against its caller's limit.
            let pause = error.retry_after().unwrap_or_default().max(RATE_PAUSE_MIN);
            let has_time = Instant::now() + pause + RATE_PAUSE_MIN < deadline;
            if error.kind() != ErrorKind::RateLimited || !has_time {
                return Err(error);
            }
            sleep(pause).await;
        }
    }

    /// See [`Keyspace::drop_index`](crate::Keyspace::drop_index).
    pub async fn drop_index(&self, keyspace: &str, name: &str) -> Result<bool, Error> {
        let (keyspace, name) = (plain_name(keyspace).to_owned(), name.to_owned());
        let send = |effect: Effect, id: u32| {
            let (keyspace, name, validate_only) = (keyspace.clone(), name.clone(), id == 0);
            let request = v1::DropIndexRequest { keyspace, name, id, validate_only };
            self.call_patiently(effect, move |node: Arc<Pipeline>| {
                let request = request.clone();
                async move { node.connection().cluster().drop_index(request).await }
            })
        };
        // Without the id, a retried or delayed attempt could drop a new index of the same name.
        let dropped = async {
            let found = send(Effect::Read, 0).await?.index.unwrap_or_default();
            send(Effect::IdempotentChange, found.id).await
        };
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
