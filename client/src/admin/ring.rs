//! Provides the admin calls that create, list and remove rings, and lay them out over regions.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_proto::layout::DEFAULT_RING;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::{Ring, SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::{limits, rings, v1};
use tokio::time::Instant;

use super::{Admin, Effect, KeyspaceState, invalid_map};
use crate::error::{Error, ErrorKind};
use crate::pipeline::Pipeline;
use crate::route::RouteTable;
use crate::topology::{NodeId, ShardId};

/// The largest failure that a ring is laid out to survive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Survive {
    /// All voters are in different zones of one region.
    Zone,
    /// The voters are in three or more regions, none of which has half of them.
    Region,
}

/// The changes of a ring's layout. What is not set keeps its value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Layout(v1::LayoutOptions);

impl Layout {
    /// Names the regions of the voters. Leaders prefer earlier ones, and the first is the home.
    pub fn new(regions: impl IntoIterator<Item = impl Into<String>>) -> Layout {
        let regions = regions.into_iter().map(Into::into).collect();
        Layout(v1::LayoutOptions { regions, ..Default::default() })
    }

    /// Sets the failure to survive. A first layout with several regions survives a region.
    #[must_use]
    pub fn survive(mut self, survive: Survive) -> Layout {
        self.0.set_survive(match survive {
            Survive::Zone => v1::Survive::Zone,
            Survive::Region => v1::Survive::Region,
        });
        self
    }

    /// Sets the voters per shard: 3 or 5. The default is 3 to survive a zone, and 5 for a region.
    #[must_use]
    pub fn voters(mut self, voters: u32) -> Layout {
        self.0.voters = voters;
        self
    }

    /// Sets the read replicas per shard in a region; 0 removes them.
    #[must_use]
    pub fn read_replicas(mut self, region: impl Into<String>, read_replicas: u32) -> Layout {
        let region = region.into();
        self.0.read_replicas.push(v1::RegionReplicas { region, voters: 0, read_replicas });
        self
    }

    pub(super) fn to_wire(&self) -> Option<v1::LayoutOptions> {
        (*self != Layout::default()).then(|| self.0.clone())
    }
}

/// The replicas that each shard has in one region.
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
#[non_exhaustive]
pub struct RegionReplicas {
    /// The region.
    pub region: String,
    /// Its voters.
    pub voters: u32,
    /// Its read replicas.
    pub read_replicas: u32,
}

/// Result of [`Admin::set_ring`] and [`Admin::create_ring`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
#[non_exhaustive]
pub struct RingChange {
    /// The new layout, the home first.
    pub regions: Vec<RegionReplicas>,
    /// Number of replicas to copy.
    pub copies: u32,
    /// Their estimated bytes.
    pub bytes: u64,
    /// Regions that have no replica yet and will get some.
    pub new_regions: Vec<String>,
    /// Whether every shard survives the loss of any region at every step of the change.
    pub survives_region_meanwhile: bool,
    /// What the layout cannot reach for now, and other risks.
    pub warnings: Vec<String>,
}

/// A ring: shards that cover all positions, with a layout and keyspaces of their own.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct RingInfo {
    /// The id; 0 for `default`.
    pub id: u64,
    /// The name.
    pub name: String,
    /// The layout, the home first. Empty while `default` has none.
    pub regions: Vec<RegionReplicas>,
    /// The names of its keyspaces.
    pub keyspaces: Vec<String>,
    /// Its shards, in the order of their arcs.
    pub shards: Vec<ShardId>,
    /// The nodes that may see its keys.
    pub nodes: Vec<NodeId>,
    /// The regions that hold a replica now, sorted.
    pub data_regions: Vec<String>,
}

impl RegionReplicas {
    fn from_wire(wire: &v1::RegionReplicas) -> RegionReplicas {
        let v1::RegionReplicas { region, voters, read_replicas } = wire.clone();
        RegionReplicas { region, voters, read_replicas }
    }
}

impl RingInfo {
    fn of(map: &ShardMap, ring: Ring<'_>) -> RingInfo {
        let keyspaces = ring.keyspaces().filter(|it| it.id != SYSTEM_KEYSPACE && !it.is_deleted());
        let replicas = ring.shards().iter().flat_map(|shard| &shard.replicas);
        let regions: BTreeSet<&str> = replicas.map(|replica| map.region_of(replica.node)).collect();
        RingInfo {
            id: ring.id().0,
            name: ring.name().to_owned(),
            regions: ring.layout().iter().map(RegionReplicas::from_wire).collect(),
            keyspaces: keyspaces.map(|keyspace| keyspace.name.clone()).collect(),
            shards: ring.shards().iter().map(|shard| shard.id).collect(),
            nodes: ring.nodes().map(|node| node.id).collect(),
            data_regions: regions.into_iter().filter(|it| !it.is_empty()).map(Into::into).collect(),
        }
    }
}

impl Admin {
    /// Lists the rings, `default` first, from the map of any node.
    pub async fn rings(&self) -> Result<Vec<RingInfo>, Error> {
        let (_, wire) = self.diagnosis().map_with_wire().await?;
        let map = ShardMap::for_client(&wire).map_err(invalid_map)?;
        Ok(map.rings().map(|ring| RingInfo::of(&map, ring)).collect())
    }

    /// Changes the layout of a ring. Returns once it is recorded; replicas and leaders move
    /// afterwards. With `validate_only`, only reports the changes.
    pub async fn set_ring(
        &self,
        ring: &str,
        layout: &Layout,
        validate_only: bool,
    ) -> Result<RingChange, Error> {
        self.change_ring(request(ring, v1::RingAction::Set, layout, validate_only)).await
    }

    /// Creates a ring with empty shards; 0 `shards` follows the nodes. Returns once this client's
    /// map has it, and its shards elect their leaders afterwards. Repeating it with the same layout
    /// changes nothing. With `validate_only`, only reports the changes.
    pub async fn create_ring(
        &self,
        ring: &str,
        layout: &Layout,
        shards: u32,
        validate_only: bool,
    ) -> Result<RingChange, Error> {
        limits::check_shards(shards)?;
        let request = request(ring, v1::RingAction::Create, layout, validate_only);
        let change = self.change_ring(v1::SetRingRequest { shards, ..request }).await?;
        let is_known = |table: &RouteTable| validate_only || has_ring(table, ring);
        if !self.driver.watcher.poll_until(Instant::now() + self.timeout(), is_known).await {
            let message = format!("created ring {ring:?}, but no map shows it yet");
            let fault = Fault::new(Reason::Unreachable, message).with_outcome(Outcome::Applied);
            return Err(Error::from_fault(fault, 1, true));
        }
        Ok(change)
    }

    /// Removes a ring that has no keyspaces and no backups. With `validate_only`, only checks that.
    pub async fn remove_ring(&self, ring: &str, validate_only: bool) -> Result<(), Error> {
        let request = request(ring, v1::RingAction::Remove, &Layout::default(), validate_only);
        self.change_ring(request).await.map(drop)
    }

    /// Returns a ring's name as a request's field: empty for `default`. Fails with `NotFound`
    /// unless the map has the ring.
    pub(super) async fn ring_field(&self, ring: &str) -> Result<String, Error> {
        if ring.is_empty() || ring == DEFAULT_RING {
            return Ok(String::new());
        }
        if !has_ring(&self.driver.watcher.routes.table(), ring) {
            let (_, map) = self.diagnosis().map_with_wire().await?;
            rings::find(&map, ring).map_err(|why| Error::unsent(ErrorKind::NotFound, why))?;
        }
        Ok(ring.to_owned())
    }

    /// Returns the client's map, and first fetches one if it lacks a ring of the `keyspaces`.
    pub(super) async fn table_for(&self, keyspaces: &[v1::Keyspace]) -> Arc<RouteTable> {
        let table = self.driver.watcher.routes.table();
        let is_named = |id| id == rings::DEFAULT || table.rings().any(|ring| ring.id().0 == id);
        if !keyspaces.iter().all(|keyspace| is_named(keyspace.ring)) {
            self.driver.refresh_map(Instant::now() + self.timeout()).await;
        }
        self.driver.watcher.routes.table()
    }

    /// Converts a keyspace, with the name of its ring.
    pub(super) async fn state_of(&self, keyspace: v1::Keyspace) -> Result<KeyspaceState, Error> {
        let table = self.table_for(std::slice::from_ref(&keyspace)).await;
        KeyspaceState::from_wire(&keyspace, &table)
    }

    async fn change_ring(&self, request: v1::SetRingRequest) -> Result<RingChange, Error> {
        let effect = match (request.validate_only, request.action()) {
            (true, _) => Effect::Read,
            (false, v1::RingAction::Remove) => Effect::Change,
            (false, _) => Effect::IdempotentChange,
        };
        let call = |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().admin().set_ring(request).await }
        };
        let response = self.call_any(effect, call).await?;
        let regions = response.ring.unwrap_or_default().regions;
        Ok(RingChange {
            regions: regions.iter().map(RegionReplicas::from_wire).collect(),
            copies: response.copies,
            bytes: response.bytes,
            new_regions: response.new_regions,
            survives_region_meanwhile: response.survives_region_meanwhile,
            warnings: response.warnings,
        })
    }
}

fn request(
    ring: &str,
    action: v1::RingAction,
    layout: &Layout,
    validate_only: bool,
) -> v1::SetRingRequest {
    let (ring, layout, action) = (ring.to_owned(), layout.to_wire(), action.into());
    v1::SetRingRequest { ring, layout, validate_only, action, shards: 0 }
}

fn has_ring(table: &RouteTable, name: &str) -> bool {
    table.rings().any(|ring| ring.name() == name)
}
