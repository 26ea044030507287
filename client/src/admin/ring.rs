//! Provides the admin call that lays out a ring's replicas over regions.

use std::sync::Arc;

use coracle_proto::v1;

use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;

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

/// Result of [`Admin::set_ring`].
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

impl Admin {
    /// Changes the layout of a ring, which is `default` so far. Returns once it is recorded;
    /// replicas and leaders move afterwards. With `validate_only`, only reports the changes.
    pub async fn set_ring(
        &self,
        ring: &str,
        layout: &Layout,
        validate_only: bool,
    ) -> Result<RingChange, Error> {
        let call = |node: Arc<Pipeline>| {
            let (ring, layout) = (ring.to_owned(), layout.to_wire());
            let request = v1::SetRingRequest { ring, layout, validate_only };
            async move { node.connection().admin().set_ring(request).await }
        };
        let response = match validate_only {
            true => self.call_any(Effect::Read, call).await?,
            false => self.call_any(Effect::IdempotentChange, call).await?,
        };
        let regions = response.ring.unwrap_or_default().regions.into_iter();
        let regions = regions.map(|v1::RegionReplicas { region, voters, read_replicas }| {
            RegionReplicas { region, voters, read_replicas }
        });
        Ok(RingChange {
            regions: regions.collect(),
            copies: response.copies,
            bytes: response.bytes,
            new_regions: response.new_regions,
            survives_region_meanwhile: response.survives_region_meanwhile,
            warnings: response.warnings,
        })
    }
}
