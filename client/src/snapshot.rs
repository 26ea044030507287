//! Fixes one version on all shards of some rings, and reads any keys and keyspaces at it.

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
use crate::index::Index;
use crate::pipeline::Pipeline;
use crate::request::{CallContext, Get, MultiGet};
use crate::route::RouteTable;
use crate::scan::{KeyRange, Scan};

/// The state of the whole cluster at one version. It includes every write acknowledged before
/// [`Client::snapshot`](crate::Client::snapshot) was called, and none that began after it returned.
///
/// One from [`Keyspace::snapshot`](crate::Keyspace::snapshot) promises that only for the keyspaces
/// of one ring.
///
/// It holds nothing on the nodes. Once its version is older than a keyspace's history, reads there
/// fail with [`ErrorKind::VersionGone`](crate::ErrorKind::VersionGone). Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    context: CallContext,
    version: Version,
}

/// The rings on which a snapshot fixes its version.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Reach {
    AllRings,
    /// That of the call's keyspace.
    OwnRing,
}

impl Snapshot {
    /// Asks a node of the keyspace's ring to fix a version.
    pub(crate) fn take(
        context: CallContext,
        reach: Reach,
    ) -> BoxFuture<'static, Result<Snapshot, Error>> {
        Box::pin(async move {
            let (driver, keyspace) = (context.driver.clone(), context.keyspace.to_string());
            let range = v1::ScanRequest { keyspace, ..Default::default() };
            let timeout = context.timeout.unwrap_or(driver.operation_timeout()).min(TIMEOUT_MAX);
            let mut nodes = AnyNode::new(&driver.watcher, &range, Effect::Read, timeout);
            let taking = nodes.run("snapshot", |pipeline: Arc<Pipeline>| {
                let rings = ring_names(&driver.watcher.routes.table(), &range.keyspace, reach);
                let request = v1::SnapshotRequest { rings };
                async move { pipeline.connection().feed().snapshot(request).await }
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

    /// Queries an index that was filled at this version. See
    /// [`Keyspace::index`](crate::Keyspace::index).
    pub fn index(&self, name: impl Into<String>) -> Index {
        Index::new(self.context.clone(), name.into(), Some(self.version))
    }
}

/// Returns the rings that a request names: none while there is only one.
fn ring_names(table: &RouteTable, keyspace: &str, reach: Reach) -> Vec<String> {
    let own = table.ring_of(keyspace);
    let rings = table.rings().filter(|ring| reach == Reach::AllRings || Some(ring.id()) == own);
    rings.filter(|_| table.has_rings()).map(|ring| ring.name().to_owned()).collect()
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Snapshot")
            .field("keyspace", &self.context.keyspace)
            .field("version", &self.version)
            .finish()
    }
}
