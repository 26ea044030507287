//! Draws the regions of a seed: their nodes and distances, and what happens to them.

use std::time::Duration;

use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::register::Load;

use crate::cluster::net::LinkSpeed;
use crate::cluster::{DEFAULT_RAFT_MS, Settings, SimCluster};
use crate::simulation::params::RunParams;

/// The regions. The first layout names three, and [`UNNAMED`] only replaces a destroyed one.
pub(super) const NAMES: [&str; 4] = ["fra", "ams", "lon", "iad"];
pub(super) const UNNAMED: usize = 3;

/// Few calls, because a run lasts many leases.
pub(in crate::simulation) const LOAD: Load =
    Load { keys: 6, value_bytes: 0, pause_ms_max: 800, open_max: 2 };

/// Latency within a region, which adds to the distance too.
const LINK: LinkSpeed = LinkSpeed { latency_ms_min: 1, latency_ms_max: 2, slow_one_in: 500 };

/// The home's timeouts in [`Episode::LongLease`]. Its lease outlasts a failover of the others.
const LONG_LEASE_RAFT_MS: [u64; 3] = [100, 250, 5_000];

/// The names under which reports count the episodes, in the order of `Episode`.
pub const EPISODES: [&str; 5] =
    ["calm regions", "region cut off", "region destroyed", "node destroyed", "long lease cut off"];

/// What happens in a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Episode {
    /// No fault, and every kind of work.
    Calm,
    /// A region is cut off during some work, and returns.
    CutOff,
    /// A region is destroyed during some work, and replaced.
    Destroyed,
    /// A node is destroyed, and its region has another.
    NodeLost,
    /// The home has a longer lease than the others, and is cut off with a reader.
    LongLease,
}

/// The regions of one run.
#[derive(Clone, Copy, Debug)]
pub(in crate::simulation) struct World {
    pub(super) episode: Episode,
    /// The setting `raft.round_trip`, which the longest round trip nearly reaches.
    pub(super) round_trip_ms: u64,
    pub(super) voters: u32,
    /// Nodes in the three named regions, taken in turn.
    pub(super) founders: usize,
    /// The region that is lost, if any is. The first is the first home.
    pub(super) victim: usize,
}

impl World {
    /// Draws the world of a run with `--regions`.
    pub(in crate::simulation) fn draw(seed: u64, params: &RunParams) -> World {
        use Episode::{Calm, CutOff, Destroyed, LongLease, NodeLost};
        let mut rng = rng::of(seed, "regions");
        let episodes = [Calm, Calm, CutOff, CutOff, Destroyed, Destroyed, NodeLost, LongLease];
        // They take turns, so that any eight consecutive seeds run each.
        let drawn = episodes[(seed % 8) as usize];
        let episode = if params.mixed_timeouts { LongLease } else { drawn };
        let round_trips = if episode == LongLease { [30, 70, 100] } else { [70, 250, 400] };
        let round_trip_ms = round_trips[rng.below(3) as usize];
        let is_large = rng.one_in(3) && episode != NodeLost;
        let (voters, founders) = if is_large { (5, 6) } else { (3, 4) };
        let victim = match episode {
            CutOff | Destroyed => [0, 0, 1, 2][rng.below(4) as usize],
            Calm | NodeLost | LongLease => 0,
        };
        World { episode, round_trip_ms, voters, founders, victim }
    }

    /// Returns the draws that decide most of the run's cost.
    pub(in crate::simulation) fn draws(&self) -> [String; 2] {
        [
            EPISODES[self.episode as usize].to_owned(),
            format!("round trip {} ms", self.round_trip_ms),
        ]
    }

    /// Returns `drawn` with this world's nodes, and with links and clocks that keep the setting.
    pub(in crate::simulation) fn settings(&self, drawn: Settings) -> Settings {
        let has_outsider = matches!(self.episode, Episode::Destroyed | Episode::NodeLost);
        Settings {
            nodes: self.founders + usize::from(has_outsider),
            shards: 2,
            raft_ms: DEFAULT_RAFT_MS,
            link: LINK,
            clock_offset_ms_max: drawn.clock_offset_ms_max.min(20),
            ..drawn
        }
    }

    /// Gives the nodes their regions, and draws the distances. Routes there and back differ.
    pub(super) fn lay_out(&self, cluster: &SimCluster, seed: u64) {
        let mut rng = rng::of(seed, "distances");
        let longest = self.round_trip_ms - 2 * LINK.latency_ms_max;
        let farthest = [(0, 1), (0, 2), (1, 2)][rng.below(3) as usize];
        for (one, other) in [(0, 1), (0, 2), (1, 2), (0, 3), (1, 3), (2, 3)] {
            let share = if (one, other) == farthest { 100 } else { 15 + rng.below(86) };
            let round_trip = longest * share / 100;
            let there = round_trip * (35 + rng.below(31)) / 100;
            cluster.net.set_distance(one, other, there);
            cluster.net.set_distance(other, one, round_trip - there);
        }
        for at in 0..cluster.len() {
            let region = self.region_of(at);
            cluster.net.place(&cluster.name(at), region);
            let join: Vec<String> = (0..self.founders).map(|it| cluster.peer_address(it)).collect();
            cluster.set(at, "cluster.join", join.join(","));
            cluster.set(at, "node.region", NAMES[region].to_owned());
            cluster.set(at, "node.zone", format!("{}-{at}", NAMES[region]));
            cluster.set(at, "raft.round_trip", format!("{}ms", self.round_trip_ms));
            if self.episode == Episode::LongLease && region == self.victim {
                cluster.set_timeouts(at, LONG_LEASE_RAFT_MS);
            }
        }
    }

    /// Returns a machine's region.
    pub(super) fn region_of(&self, at: usize) -> usize {
        if at < self.founders { at % 3 } else { UNNAMED }
    }

    /// Returns the two named regions that are not lost.
    pub(super) fn survivors(&self) -> [usize; 2] {
        [(self.victim + 1) % 3, (self.victim + 2) % 3]
    }

    /// Returns the lease, as the manual states it.
    pub(super) fn lease(&self) -> Duration {
        Duration::from_millis(500 + 6 * self.round_trip_ms)
    }
}
