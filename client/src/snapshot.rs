//! Fixes one version on all shards, and reads any keys and keyspaces at it.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::v1;
use futures_util::future::BoxFuture;

use crate::answer::Version;
use crate::any_node::AnyNode;
use crate::attempts::Effect;
use crate::driver::{TIMEOUT_MAX, closed_error};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::request::{CallContext, Get, MultiGet};
use crate::scan::{KeyRange, Scan};

/// The state of the whole cluster at one version. It includes every write acknowledged before
/// [`Client::snapshot`](crate::Client::snapshot) was called, and none that began after it returned.
///
/// It holds nothing on the nodes. Once its version is older than a keyspace's history, reads there
/// fail with [`ErrorKind::VersionGone`](crate::ErrorKind::VersionGone). Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    context: CallContext,
    version: Version,
}

impl Snapshot {
    /// Asks any node to fix a version.
    pub(crate) fn take(context: CallContext) -> BoxFuture<'static, Result<Snapshot, Error>> {
        Box::pin(async move {
            let (driver, range) = (context.driver.clone(), v1::ScanRequest::default());
            let timeout = context.timeout.unwrap_or(driver.operation_timeout()).min(TIMEOUT_MAX);
            let mut nodes = AnyNode::new(&driver.watcher, &range, Effect::Read, timeout);
            let taking = nodes.run("snapshot", |pipeline: Arc<Pipeline>| async move {
                pipeline.connection().feed().snapshot(v1::SnapshotRequest {}).await
            });
            let response = driver.stop_token().run_until_cancelled_owned(taking).await;
            let version = Version(response.ok_or_else(closed_error)??.into_inner().version);
            Ok(Snapshot { context, version })
        })
    }

    /// Returns the version. A watch [after](crate::watch::Watch::after) it reports exactly the
    /// changes that the snapshot lacks.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the same snapshot for reads in another keyspace.
    pub fn keyspace(&self, name: impl Into<String>) -> Snapshot {
        let keyspace = Arc::from(name.into());
        let context = CallContext { keyspace, ..self.context.clone() };
        Snapshot { context, version: self.version }
    }

    /// Reads one key. See [`Keyspace::get`](crate::Keyspace::get).
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        Get::new(self.context.clone(), key.into()).at(self.version)
    }

    /// Reads many keys. See [`Keyspace::multi_get`](crate::Keyspace::multi_get).
    pub fn multi_get<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGet {
        let keys = keys.into_iter().map(Into::into).collect();
        MultiGet::new(self.context.clone(), keys).at(self.version)
    }

    /// Reads a range. See [`Keyspace::scan`](crate::Keyspace::scan).
    pub fn scan(&self, range: impl KeyRange) -> Scan {
        Scan::new(self.context.clone(), range).at(self.version)
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Snapshot")
            .field("keyspace", &self.context.keyspace)
            .field("version", &self.version)
            .finish()
    }
}
