//! Places the machines of a run in zones and regions, and draws layouts for them.

use coracle_client::admin::{Layout, Survive};
use coracle_storage_env::fs::faulty::SeededRng;

use crate::cluster::{DEFAULT_RAFT_MS, Settings, SimCluster};

pub(super) const MACHINES: usize = 6;

/// Each machine's region and zone in [`World::Regions`]. The zones' names repeat, as in a cloud.
const PLACES: [(&str, &str); MACHINES] =
    [("fra", "a"), ("ams", "a"), ("lon", "a"), ("fra", "b"), ("ams", "b"), ("iad", "a")];

/// How the machines are spread.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum World {
    /// Three zones without a region, and an autoscaler.
    Zones,
    /// Four regions, of which a layout names three.
    Regions,
}

/// Returns `drawn` with the machines of a run.
pub(in crate::simulation) fn settings(drawn: Settings) -> Settings {
    Settings {
        nodes: MACHINES,
        raft_ms: DEFAULT_RAFT_MS,
        // The controllers measure the pause after a shrink on their wall clocks.
        clock_offset_ms_max: drawn.clock_offset_ms_max.min(20),
        clock_drift_ppm_max: drawn.clock_drift_ppm_max.min(500),
        ..drawn
    }
}

/// Draws a layout that survives a region. With five voters, the first two regions need two nodes.
pub(super) fn draw_layout(rng: &mut SeededRng, voters: u32) -> Layout {
    let mut regions = ["fra", "ams", ["lon", "iad"][rng.below(2) as usize]];
    regions.swap(0, rng.below(if voters == 5 { 2 } else { 3 }) as usize);
    Layout::new(regions).survive(Survive::Region).voters(voters)
}

impl World {
    /// The two take turns.
    pub(super) fn draw(seed: u64) -> World {
        if seed.is_multiple_of(2) { World::Regions } else { World::Zones }
    }

    pub(super) fn name_machines(self, cluster: &SimCluster) {
        for (at, (region, zone)) in PLACES.into_iter().enumerate() {
            match self {
                World::Zones => cluster.set(at, "node.slot", at.to_string()),
                World::Regions => {
                    cluster.set(at, "node.region", region.to_owned());
                    cluster.set(at, "node.zone", zone.to_owned());
                }
            }
        }
    }

    /// Returns the machines in the zone of a machine.
    pub(super) fn zone(self, of: usize) -> Vec<usize> {
        match self {
            World::Zones => (0..MACHINES).filter(|at| at % 3 == of % 3).collect(),
            World::Regions => vec![of],
        }
    }

    /// Returns the machines in the region of a machine, or in its zone if there are no regions.
    pub(super) fn domain(self, of: usize) -> Vec<usize> {
        match self {
            World::Zones => self.zone(of),
            World::Regions => (0..MACHINES).filter(|at| PLACES[*at].0 == PLACES[of].0).collect(),
        }
    }
}
