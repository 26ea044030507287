//! Defines the regions and rings of a run, and draws what happens to them. The layouts that it
//! expects come from the manual, not from the product's code.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::register::Load;
use coracle_proto::shard_map::{Replica, RingId, ShardMap};

use crate::cluster::{Settings, SimCluster};
use crate::simulation::side_workload::{SideWorkload, in_ring};

/// Few calls, because a run lasts minutes.
pub(in crate::simulation) const LOAD: Load =
    Load { keys: 3, value_bytes: 0, pause_ms_max: 1_500, open_max: 1 };

/// The nodes of a region. As many further machines replace a lost one.
pub(super) const FOUNDERS: usize = 3;

/// What the long link adds to a round trip.
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(200);

/// The audit log of each machine.
pub(super) const AUDIT_FILE: &str = "/audit.log";

/// Heartbeat and election timeouts. Long ones are cheap, because idle groups mostly send heartbeats.
const RAFT_MS: [u64; 3] = [400, 1_000, 2_000];

/// An end of the long link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Region {
    /// The region of the meta group.
    Fra,
    Iad,
}

/// A ring of a run.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Ring {
    Default,
    /// It shares the nodes of `default`.
    Shared,
    Us,
}

/// What a seed decides beforehand.
#[derive(Clone, Copy, Debug)]
pub(super) struct World {
    /// The region whose nodes all restart during the cut.
    pub(super) restarted: Option<Region>,
    /// The region that is destroyed in the end.
    pub(super) lost: Option<Region>,
    /// Whether `shared` has a read replica in `iad`.
    has_mirror: bool,
}

/// Returns the machines of a run. Links and disks are fast, so that a call's time shows its way.
pub(in crate::simulation) fn settings(drawn: Settings) -> Settings {
    Settings {
        raft_ms: RAFT_MS,
        clock_offset_ms_max: drawn.clock_offset_ms_max.min(20),
        lying_disks: drawn.lying_disks,
        ..Settings::healthy(3 * FOUNDERS, 1)
    }
}

pub(in crate::simulation) fn side_workload(seed: u64) -> SideWorkload {
    in_ring(seed, side_ring(seed).name())
}

pub(super) fn side_ring(seed: u64) -> Ring {
    if rng::of(seed, "side ring").one_in(3) { Ring::Shared } else { Ring::Us }
}

impl Region {
    pub(super) fn name(self) -> &'static str {
        ["fra", "iad"][self as usize]
    }

    /// Returns the only bucket that its nodes may use.
    pub(super) fn bucket(self) -> &'static str {
        ["s3://europe", "s3://america"][self as usize]
    }

    /// Returns the URL below which each of its rings has a backup of the same name.
    pub(super) fn backups(self) -> String {
        format!("{}/prod", self.bucket())
    }

    /// Returns its first machines.
    pub(super) fn founders(self) -> Range<usize> {
        self as usize * FOUNDERS..(self as usize + 1) * FOUNDERS
    }

    /// Returns the rings whose home it is.
    pub(super) fn rings(self) -> &'static [Ring] {
        match self {
            Region::Fra => &[Ring::Default, Ring::Shared],
            Region::Iad => &[Ring::Us],
        }
    }

    pub(super) fn other(self) -> Region {
        [Region::Iad, Region::Fra][self as usize]
    }
}

impl Ring {
    pub(super) const ALL: [Ring; 3] = [Ring::Default, Ring::Shared, Ring::Us];

    pub(super) fn name(self) -> &'static str {
        ["default", "shared", "us"][self as usize]
    }

    /// Returns the region of its voters and users.
    pub(super) fn home(self) -> Region {
        if self == Ring::Us { Region::Iad } else { Region::Fra }
    }

    /// Returns the name of the keyspace that is audited, and has a ledger.
    pub(super) fn users(self) -> String {
        format!("users-{self}")
    }

    /// Returns the name of the keyspace of its registers, its watch and its subscription.
    pub(super) fn notes(self) -> String {
        format!("notes-{self}")
    }

    pub(super) fn backup_url(self) -> String {
        format!("{}/{self}", self.home().backups())
    }

    /// Returns the beginning of both of its marks.
    pub(super) fn stem(self) -> String {
        format!("<ring {self}")
    }

    /// Returns the beginning of the keys and values of its users.
    pub(super) fn mark(self) -> String {
        format!("{}>", self.stem())
    }

    /// Returns the same for the calls that enter abroad, and so may pass through any node.
    pub(super) fn travel_mark(self) -> String {
        format!("{}, travelling>", self.stem())
    }
}

impl fmt::Display for Ring {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

impl World {
    /// The faults take turns.
    pub(super) fn draw(seed: u64) -> World {
        use Region::{Fra, Iad};
        World {
            restarted: [None, Some(Fra), Some(Iad)][(seed % 3) as usize],
            lost: [None, Some(Iad), None, Some(Fra)][(seed % 4) as usize],
            has_mirror: rng::of(seed, "mirror").one_in(3),
        }
    }

    /// Gives the machines their regions, buckets and audit logs.
    pub(super) fn lay_out(self, cluster: &SimCluster) {
        let one_way_ms = ROUND_TRIP.as_millis() as u64 / 2;
        cluster.net.set_distance(0, 1, one_way_ms);
        cluster.net.set_distance(1, 0, one_way_ms);
        cluster.keep_plain();
        cluster.buckets.set_delay(Duration::from_millis(20));
        for at in 0..cluster.len() {
            let region = self.region_of(at);
            let known = if at < 2 * FOUNDERS { Region::Fra } else { region.other() };
            let join: Vec<String> = known.founders().map(|it| cluster.peer_address(it)).collect();
            cluster.net.place(&cluster.name(at), region as usize);
            cluster.confine_to_bucket(at, region.bucket());
            cluster.set(at, "cluster.join", join.join(","));
            cluster.set(at, "node.region", region.name().to_owned());
            cluster.set(at, "node.zone", format!("{}-{}", region.name(), at % FOUNDERS));
            // The links within a region add to the distance.
            cluster.set(at, "raft.round_trip", format!("{}ms", 2 * one_way_ms + 10));
            cluster.set(at, "raft.voter_round_trip", "0ms".to_owned());
            cluster.set(at, "observability.audit", AUDIT_FILE.to_owned());
        }
    }

    pub(super) fn region_of(self, at: usize) -> Region {
        match at / FOUNDERS {
            0 => Region::Fra,
            1 => Region::Iad,
            _ => self.lost.unwrap_or(Region::Fra),
        }
    }

    /// Returns whether a ring has a read replica outside its home.
    pub(super) fn is_mirrored(self, ring: Ring) -> bool {
        self.has_mirror && ring == Ring::Shared
    }

    /// Returns whether a ring's layout names a region.
    pub(super) fn allows(self, ring: Ring, region: Region) -> bool {
        ring.home() == region || self.is_mirrored(ring)
    }

    /// Fails if the map or a node has a data replica outside its ring's regions.
    pub(super) fn check_regions(self, cluster: &SimCluster, map: &ShardMap) -> Result<(), String> {
        for shard in map.data_shards() {
            let Some(ring) = ring_of(map, shard.ring) else { continue };
            let is_abroad = |replica: &&Replica| {
                let region = map.region_of(replica.node);
                region == ring.home().other().name() && !self.is_mirrored(ring)
            };
            if let Some(replica) = shard.replicas.iter().find(is_abroad) {
                return Err(format!("the map gives shard {} of {ring} {replica:?}", shard.id));
            }
        }
        for at in 0..cluster.len() {
            let host = cluster.node(at).and_then(|node| node.host());
            let groups = host.iter().flat_map(|host| host.groups());
            for own in groups.filter_map(|it| it.descriptor()).filter(|it| it.shard != 0) {
                let ring = ring_of(map, RingId(own.ring));
                if ring.is_some_and(|ring| !self.allows(ring, self.region_of(at))) {
                    return Err(format!("{} has {own:?}", cluster.name(at)));
                }
            }
        }
        Ok(())
    }

    /// Fails unless the meta group and every shard have just the replicas of their ring's layout.
    pub(super) fn check_layout(self, map: &ShardMap) -> Result<(), String> {
        for shard in map.all_shards() {
            let ring = ring_of(map, shard.ring).ok_or("the map has an unknown ring")?;
            let region = |replica: &Replica| map.region_of(replica.node);
            let voters: Vec<&str> = shard.voters().map(region).collect();
            let learners: Vec<&str> = shard.learners().map(region).collect();
            let mirrors = vec![Region::Iad.name(); usize::from(self.is_mirrored(ring))];
            let is_changing = shard.forming || shard.replicas.iter().any(|it| it.joining);
            if voters != [ring.home().name(); FOUNDERS] || learners != mirrors || is_changing {
                return Err(format!(
                    "{ring} has voters in {voters:?}, others in {learners:?}: {shard:?}"
                ));
            }
        }
        Ok(())
    }
}

fn ring_of(map: &ShardMap, id: RingId) -> Option<Ring> {
    Ring::ALL.into_iter().find(|ring| ring.name() == map.ring(id).name())
}
