//! Fetches one node's map, and installs maps and map deltas. If a delta does not fit, the same node
//! is asked for the whole map, so a client never pays much more than it would without deltas.

use std::time::Duration;

use coracle_proto::cluster;
use coracle_proto::v1::{GetMapRequest, GetMapResponse, MapDelta, ShardMap};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{KnownCluster, MapWatcher};
use crate::pipeline::Pipeline;

/// Builds a request that a node may answer with a delta, if `have` is the epoch of the client's
/// map.
pub(super) fn with_epoch<T>(message: T, have: Option<u64>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(epoch) = have {
        request.metadata_mut().insert(cluster::HAVE_EPOCH, epoch.into());
    }
    request
}

impl MapWatcher {
    pub(crate) async fn fetch(&self, address: &str, until: Instant) -> Result<(), Status> {
        let pipeline = self.pipeline(address)?;
        let have = self.routes.table().epoch();
        let response = self.get_map(&pipeline, have, until).await?;
        match response.delta {
            Some(delta) => self.apply(&delta, &pipeline, until).await,
            None => self.check_and_install(response.map.unwrap_or_default(), until).await,
        }
    }

    /// Installs a map that may be the first, unless the seeds lead to another cluster too.
    pub(super) async fn check_and_install(
        &self,
        map: ShardMap,
        until: Instant,
    ) -> Result<(), Status> {
        if !map.cluster_id.is_empty() {
            self.check_seeds(until).await?;
        }
        self.install(map)
    }

    /// Installs a delta, or else the whole map of the node that sent it.
    pub(super) async fn apply(
        &self,
        delta: &MapDelta,
        source: &Pipeline,
        until: Instant,
    ) -> Result<(), Status> {
        let Err(why) = self.install_delta(delta) else { return Ok(()) };
        tracing::debug!(node = source.connection().address(), %why, "fetching the whole shard map");
        let response = self.get_map(source, None, until).await?;
        self.install(response.map.unwrap_or_default())
    }

    async fn get_map(
        &self,
        pipeline: &Pipeline,
        have: Option<u64>,
        until: Instant,
    ) -> Result<GetMapResponse, Status> {
        let mut client = pipeline.connection().cluster();
        let until = until.min(Instant::now() + self.attempt_timeout());
        let asking = client.get_map(with_epoch(GetMapRequest {}, have));
        let result = self.ask(pipeline, until, asking).await;
        let result = result.unwrap_or_else(|| Err(Status::deadline_exceeded("no answer")));
        let node = pipeline.connection().address();
        result
            .map(Response::into_inner)
            .inspect_err(|status| tracing::debug!(node, %status, "cannot fetch the shard map"))
    }

    pub(super) fn install(&self, map: ShardMap) -> Result<(), Status> {
        let _no_switch = self.era.read();
        // A node that is not initialized accepts any header, and may then join another cluster.
        if let Some(KnownCluster { id, .. }) = self.rejoining()
            && !map.cluster_id.is_empty()
            && map.cluster_id != *id
        {
            let other = &map.cluster_id;
            let message = format!("the node belongs to cluster {other}, this client to {id}");
            return Err(Status::failed_precondition(message));
        }
        // Before the routes, which wake the calls that wait for a first map and need the time.
        if self.routes.table().cluster_id().is_none_or(|own| own == map.cluster_id) {
            self.observe_timing(&map);
        }
        self.routes.install(&map)?;
        if let Some(cluster_id) = self.routes.table().cluster_id() {
            self.session.set_cluster(cluster_id);
            self.pool.dialer().cluster_header().set(cluster_id);
        }
        self.disconnect_departed();
        Ok(())
    }

    fn install_delta(&self, delta: &MapDelta) -> Result<(), Status> {
        let _no_switch = self.era.read();
        // Before the routes, which wake the calls that wait for a keyspace and need the time.
        let table = self.routes.table();
        if let Some(map) = &delta.changed
            && table.cluster_id() == Some(map.cluster_id.as_str())
        {
            self.observe_timing(map);
        }
        self.routes.apply(delta)?;
        self.disconnect_departed();
        Ok(())
    }

    fn observe_timing(&self, map: &ShardMap) {
        self.session.observe_server_time(map.server_time_ms);
        *self.pool.dialer().round_trip.lock() = Duration::from_millis(map.round_trip_ms.into());
    }

    fn disconnect_departed(&self) {
        self.pool.retain(|address| self.is_own(address));
    }
}
