//! Defines the calls of loads as a trait, because the client's in-memory cluster has no imports,
//! and implements it for real clusters.

use std::time::Duration;

use coracle_client::topology::NodeState;
use coracle_client::{Client, Error};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use futures_util::future::BoxFuture;

/// The cluster that loads fill.
pub(crate) trait Cluster: Send + Sync {
    /// Returns the addresses of the active nodes, and the map.
    fn map(&self) -> BoxFuture<'_, Result<(Vec<String>, ShardMap), Error>>;

    /// Runs a load on one node, once.
    fn load<'a>(
        &'a self,
        address: &'a str,
        request: v1::LoadRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<v1::LoadResponse, Error>>;

    /// Imports records through any node.
    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Error>>;
}

impl Cluster for Client {
    fn map(&self) -> BoxFuture<'_, Result<(Vec<String>, ShardMap), Error>> {
        Box::pin(async move {
            let (map, wire) = self.admin().diagnosis().map_with_wire().await?;
            let active = map.nodes.into_iter().filter(|node| node.state == NodeState::Active);
            let parsed = ShardMap::for_client(&wire).expect("the client has parsed this map");
            Ok((active.map(|node| node.address).collect(), parsed))
        })
    }

    fn load<'a>(
        &'a self,
        address: &'a str,
        request: v1::LoadRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<v1::LoadResponse, Error>> {
        Box::pin(async move { self.admin().load(address, request, timeout).await })
    }

    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move { self.admin().import(request).await })
    }
}
