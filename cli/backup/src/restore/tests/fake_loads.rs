//! Adds imports and the nodes' loads to the client's in-memory cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::load::{self, LoadError, Sink};
use coracle_backup::{Bucket, Keys};
use coracle_client::testing::{FakeCluster, Refusal};
use coracle_client::{Client, Error};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use futures_util::future::BoxFuture;

use crate::loads::Cluster;

/// Wait before a scripted failure, during which the later loads finish.
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// An import becomes an ordinary write, unless its key has had one with a higher version.
pub(super) struct FakeLoads {
    cluster: FakeCluster,
    client: Client,
    bucket: Arc<dyn Bucket>,
    not_allowed: Error,
    /// The highest imported version of each key.
    versions: tokio::sync::Mutex<BTreeMap<(u32, Bytes), u64>>,
    pub(super) script: Mutex<Script>,
}

#[derive(Default)]
pub(super) struct Script {
    /// Whether the nodes refuse every load.
    pub(super) is_unable: bool,
    /// The nodes' keys.
    pub(super) keys: Keys,
    /// Each fails one load of the file whose name contains the text.
    pub(super) failures: Vec<(String, Error)>,
    /// The loads that nodes were asked for, except checks, each after the node's address.
    pub(super) asked: Vec<(String, v1::LoadRequest)>,
}

/// Returns the client's error for a reason.
pub(super) async fn error(cluster: &FakeCluster, client: &Client, reason: &str) -> Error {
    cluster.refuse(1, Refusal::new(reason));
    // The client would repeat a write after `VERSION_GONE`.
    client.get("refused").await.unwrap_err()
}

/// Returns whether the name of a request's file contains a text.
pub(super) fn names(request: &v1::LoadRequest, text: &str) -> bool {
    request.file.as_ref().is_some_and(|file| String::from_utf8_lossy(&file.entry).contains(text))
}

impl FakeLoads {
    pub(super) async fn new(
        cluster: &FakeCluster,
        client: &Client,
        bucket: Arc<dyn Bucket>,
    ) -> FakeLoads {
        FakeLoads {
            cluster: cluster.clone(),
            client: client.clone(),
            bucket,
            not_allowed: error(cluster, client, "NOT_ALLOWED").await,
            versions: tokio::sync::Mutex::default(),
            script: Mutex::default(),
        }
    }

    fn scripted_failure(&self, address: &str, request: &v1::LoadRequest) -> Option<Error> {
        let mut script = self.script.lock().unwrap();
        if !request.check_only {
            script.asked.push((address.to_owned(), request.clone()));
        }
        if script.is_unable {
            return Some(self.not_allowed.clone());
        }
        let is_due = |(name, _): &(String, Error)| !request.check_only && names(request, name);
        let index = script.failures.iter().position(is_due)?;
        Some(script.failures.remove(index).1)
    }
}

impl Cluster for FakeLoads {
    fn map(&self) -> BoxFuture<'_, Result<(Vec<String>, ShardMap), Error>> {
        Cluster::map(&self.client)
    }

    fn load<'a>(
        &'a self,
        address: &'a str,
        request: v1::LoadRequest,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<v1::LoadResponse, Error>> {
        Box::pin(async move {
            if let Some(error) = self.scripted_failure(address, &request) {
                tokio::time::sleep(FAILURE_DELAY).await;
                return Err(error);
            }
            let (_, map) = Cluster::map(self).await?;
            let keys = self.script.lock().unwrap().keys.clone();
            load::load(&request, &*self.bucket, &keys, &map, self).await.map_err(|it| match it {
                LoadError::Read(_) => self.not_allowed.clone(),
                LoadError::Import(error) => error,
            })
        })
    }

    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            assert!(request.is_restore && request.position > 0);
            let keyspaces = self.client.admin().keyspaces().await?;
            let info = keyspaces.into_iter().find(|it| it.id == request.keyspace_id).unwrap();
            let (keyspace, mut versions) =
                (self.client.keyspace(info.name), self.versions.lock().await);
            for record in request.records {
                let known = versions.entry((request.keyspace_id, record.key.clone())).or_default();
                if request.position < *known {
                    continue;
                }
                *known = request.position;
                // The client's estimate can be a millisecond ahead, which would shorten the TTL.
                let now_ms = self.cluster.now_ms();
                if record.deleted || (1..=now_ms).contains(&record.expires_at_ms) {
                    keyspace.delete(record.key).await?;
                } else if record.expires_at_ms == 0 {
                    keyspace.put(record.key, record.value).await?;
                } else {
                    let ttl = Duration::from_millis(record.expires_at_ms - now_ms);
                    keyspace.put(record.key, record.value).ttl(ttl).await?;
                }
            }
            Ok(())
        })
    }
}

impl Sink for FakeLoads {
    type Error = Error;

    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Error>> {
        Cluster::import(self, request)
    }

    fn compute(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async move { job() })
    }
}
