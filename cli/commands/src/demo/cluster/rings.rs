//! Spreads the demo's nodes over two continents, and gives each a ring and a keyspace.

use std::time::{Duration, Instant};

use coracle_cli_base::failure::Failure;
use coracle_client::EntityRule;
use coracle_client::admin::{Layout, NewKeyspace};

use crate::demo::patience::{PATIENCE, patiently};

use super::LocalCluster;

/// A region with its own ring.
pub struct Continent {
    /// The region.
    pub region: &'static str,
    /// The ring whose voters are there.
    pub ring: &'static str,
    /// The keyspace that the demo creates in that ring.
    pub keyspace: &'static str,
}

/// The continent of the ring `default` and of the meta group.
pub const EUROPE: Continent = Continent { region: "fra", ring: "default", keyspace: "users-eu" };
/// The other continent.
pub const AMERICA: Continent = Continent { region: "iad", ring: "us", keyspace: "users-us" };

/// Shards of the second ring: one for each of its nodes to lead.
const SHARDS: u32 = 3;

/// Returns a zone, such as `fra-a`, for each node.
pub fn continent_zones() -> Vec<String> {
    [EUROPE, AMERICA].map(|it| ["a", "b", "c"].map(|zone| format!("{}-{zone}", it.region))).concat()
}

impl LocalCluster {
    /// Puts the nodes of [`continent_zones`] into their regions. Call it before
    /// [`LocalCluster::start`], and [`LocalCluster::create_rings`] after that.
    pub async fn spread_over_continents(&mut self, round_trip: Duration) -> Result<(), Failure> {
        // No node votes across the ocean.
        (0..self.nodes.len()).for_each(|index| self.set(index, "raft.voter_round_trip=0ms"));
        self.place(round_trip, &[EUROPE.region]).await
    }

    /// Creates the second ring and both keyspaces, unless the data directory has them.
    pub async fn create_rings(&self) -> Result<(), Failure> {
        let (admin, layout) = (self.client.admin(), Layout::new([AMERICA.region]));
        patiently(async || {
            let created = admin.create_ring(AMERICA.ring, &layout, SHARDS, false).await;
            created.map_err(|error| self.call_failure("create the second ring", &error))
        })
        .await?;
        self.wait_for_leaders(Instant::now() + PATIENCE).await?;
        for Continent { ring, keyspace, .. } in [EUROPE, AMERICA] {
            patiently(async || {
                let new = NewKeyspace {
                    name: keyspace.to_owned(),
                    entity_rule: EntityRule::Whole,
                    history: None,
                    validate_only: false,
                };
                match admin.create_keyspace_in(ring, new, true).await {
                    Err(error) if error.reason() != Some("KEYSPACE_EXISTS") => {
                        Err(self.call_failure("create a keyspace", &error))
                    }
                    _ => Ok(()),
                }
            })
            .await?;
        }
        Ok(())
    }
}
