//! Draws a seed's sizes, latencies, timeouts and load. Each aspect has its own RNG, so overriding
//! one leaves the others unchanged.

use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::register::Load;

use super::params::RunParams;
use crate::cluster::exec::DiskSpeed;
use crate::cluster::net::LinkSpeed;
use crate::cluster::{DEFAULT_RAFT_MS, Settings};

/// Heartbeat and election timeouts: the defaults, and a slower set. The slower set is cheaper to
/// simulate, because idle groups mostly send heartbeats.
const RAFT_MS: [[u64; 3]; 2] = [DEFAULT_RAFT_MS, [200, 500, 1_000]];

pub(super) fn settings(seed: u64, params: &RunParams) -> Settings {
    let draw = |aspect, choices| one_of(seed, aspect, choices);
    let shards = if params.transactions.is_some() { [2, 3, 4] } else { [1, 2, 4] };
    Settings {
        nodes: params.nodes.unwrap_or(draw("nodes", [3, 3, 5]) as usize),
        shards: params.shards.unwrap_or(draw("shards", shards) as u32),
        raft_ms: match params.slow {
            // Progress is promised for the defaults.
            Some(_) => DEFAULT_RAFT_MS,
            None => RAFT_MS[one_of(seed, "raft", [0, 1]) as usize],
        },
        link: LinkSpeed {
            latency_ms_min: 1,
            latency_ms_max: draw("latency", [1, 3, 10]),
            slow_one_in: one_of(seed, "slow links", [50, 500]),
        },
        disk: DiskSpeed {
            sync_ms_max: draw("sync", [1, 4, 12]),
            slow_one_in: one_of(seed, "slow disks", [50, 500]),
        },
        clock_offset_ms_max: draw("clock offset", [0, 20, 200]),
        clock_drift_ppm_max: draw("clock drift", [0, 50, 2_000]),
        lying_disks: params.lying_disks,
    }
}

pub(super) fn load(seed: u64, params: &RunParams) -> Load {
    if params.transactions.is_some() {
        // The registers only show that single writes go on beside the transactions.
        return Load {
            keys: params.keys.unwrap_or(3),
            value_bytes: 0,
            pause_ms_max: 400,
            open_max: 1,
        };
    }
    Load {
        keys: params.keys.unwrap_or(one_of(seed, "keys", [3, 8, 24])),
        // The largest size makes the log flush, purge and clean.
        value_bytes: one_of(seed, "value", [0, 100, 16 << 10]) as usize,
        pause_ms_max: one_of(seed, "pause", [20, 50, 100]),
        open_max: one_of(seed, "open", [1, 2, 4, 8]) as usize,
    }
}

/// Draws the keyspace's retention in milliseconds: the default, or short enough to expire within a
/// run.
pub(super) fn retention_ms(seed: u64) -> Option<u64> {
    [None, Some(0), Some(2_000), Some(10_000)][rng::of(seed, "history").below(4) as usize]
}

/// Draws whether the register clients read on followers. No commit notice waits for a follower that
/// serves reads, so only the other runs have waiting notices during faults.
pub(super) fn reads_on_followers(seed: u64) -> bool {
    !rng::of(seed, "follower reads").one_in(4)
}

/// Draws the keys in one step of an index's fill: so few that faults come between the steps.
pub(super) fn index_step_keys(seed: u64) -> u64 {
    one_of(seed, "index steps", [3, 8, 20])
}

pub(super) fn clients(seed: u64, params: &RunParams) -> u32 {
    let choices = if params.transactions.is_some() { [1; 4] } else { [2, 3, 4, 5] };
    params.clients.unwrap_or(one_of(seed, "clients", choices) as u32)
}

fn one_of<const N: usize>(seed: u64, aspect: &str, choices: [u64; N]) -> u64 {
    choices[rng::of(seed, aspect).below(N as u64) as usize]
}
