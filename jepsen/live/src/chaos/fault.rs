//! Lists the faults that a campaign injects into a testbed, and undoes them. The submodules
//! implement them.
//!
//! Each fault verifies that it took effect, because an ineffective fault proves nothing about the
//! cluster.

mod processes;
mod network;
mod disks;
mod bit_flip;
mod reshape;

use std::time::Duration;

use super::target::{NODES, Target, zone_of};
use crate::machines::net::Direction;
use crate::testbed::Testbed;
use bit_flip::FileKind;
use reshape::Reshape;

/// The reason an injection does not count.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum InjectError {
    /// This machine does not support the fault.
    Skipped(String),
    /// The fault may or may not have taken effect.
    Indeterminate(String),
}

impl From<String> for InjectError {
    fn from(why: String) -> InjectError {
        InjectError::Indeterminate(why)
    }
}

/// Observations from a successful injection.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Installed {
    /// Evidence that the fault took effect.
    pub(super) evidence: String,
    /// Violated guarantees seen during the injection.
    pub(super) violations: Vec<String>,
    /// Time for which the target stayed leader, if measured.
    pub(super) step_down: Option<Duration>,
}

impl Installed {
    fn confirmed(evidence: impl Into<String>) -> Result<Installed, InjectError> {
        Ok(Installed { evidence: evidence.into(), ..Installed::default() })
    }
}

/// What an injection does. [`KINDS`] describes each fault.
#[derive(Clone, Copy)]
enum Fault {
    Crash,
    Zone,
    Roll,
    Pause,
    Clock,
    Cut,
    CutPartly,
    CutOneWay,
    Loss,
    Slow,
    Stall,
    Full,
    Power,
    Blackout,
    Bits(FileKind),
    Reshape(Reshape),
}

/// Availability required while a fault is active.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Availability {
    /// Reads and writes must resume before the fault is healed.
    All,
    /// Reads must resume.
    Reads,
    /// None, because no majority remains.
    Nothing,
}

/// A kind of fault.
pub(super) struct FaultKind {
    /// Name on the command line.
    pub(super) name: &'static str,
    /// Description in the failover table.
    pub(super) about: &'static str,
    /// Minimum duration.
    pub(super) duration: Duration,
    pub(super) requires: Availability,
    /// Whether nodes may exit on their own during the fault.
    pub(super) may_exit: bool,
    fault: Fault,
}

impl FaultKind {
    /// Injects the fault and verifies its effect.
    pub(super) async fn install(
        &self,
        testbed: &mut Testbed,
        target: &Target,
    ) -> Result<Installed, InjectError> {
        let (at, others) = (target.at, testbed.others(target.at));
        match self.fault {
            Fault::Crash => processes::kill(testbed, &[at]),
            Fault::Zone => {
                let zone: Vec<usize> =
                    (0..NODES).filter(|it| zone_of(*it) == zone_of(at)).collect();
                processes::kill(testbed, &zone)
            }
            Fault::Roll => processes::roll(testbed).await,
            Fault::Pause => processes::pause(testbed, at).await,
            Fault::Clock => processes::shift_clock(testbed, target).await,
            Fault::Cut => network::cut(testbed, at, &others, Direction::Both).await,
            Fault::CutPartly => {
                let one = target.followers[target.seed as usize % target.followers.len()];
                network::cut(testbed, at, &[one], Direction::Both).await
            }
            Fault::CutOneWay => {
                let way =
                    if target.seed.is_multiple_of(2) { Direction::In } else { Direction::Out };
                network::cut(testbed, at, &others, way).await
            }
            Fault::Loss => network::lose(testbed, at).await,
            Fault::Slow => network::throttle(testbed, at).await,
            Fault::Stall => disks::stall(testbed, at).await,
            Fault::Full => disks::fill(testbed, at),
            Fault::Power => disks::cut_power(testbed, &[at]),
            Fault::Blackout => disks::cut_power(testbed, &Vec::from_iter(0..NODES)),
            Fault::Bits(kind) => bit_flip::inject(testbed, target, kind).await,
            Fault::Reshape(kind) => reshape::inject(testbed, target, kind).await,
        }
    }

    /// Undoes the fault on the node `at`, even after a partial injection. It must not have been
    /// skipped. The caller restarts exited nodes.
    pub(super) fn heal(&self, testbed: &mut Testbed, at: usize) -> Result<(), String> {
        match self.fault {
            Fault::Pause => testbed.cluster.pause(at, false),
            Fault::Clock => testbed.machines.clocks[at].set(0),
            Fault::Cut | Fault::CutPartly | Fault::CutOneWay | Fault::Loss | Fault::Slow => {
                testbed.machines.net()?.heal(at)
            }
            Fault::Stall => testbed.machines.disks[at].freeze(false),
            Fault::Full => testbed.machines.disks[at].remove_filler(),
            Fault::Power => disks::restore_power(testbed, &[at]),
            Fault::Blackout => disks::restore_power(testbed, &Vec::from_iter(0..NODES)),
            // The cluster repairs the damage itself.
            Fault::Crash | Fault::Zone | Fault::Roll | Fault::Bits(_) | Fault::Reshape(_) => Ok(()),
        }
    }

    /// Makes the running target read what the fault may have damaged, and returns whether that
    /// failed. Unread damage could join a later fault, and cost a shard its majority.
    pub(super) async fn expose_damage(&self, testbed: &Testbed, target: &Target) -> bool {
        matches!(self.fault, Fault::Bits(FileKind::State))
            && bit_flip::compact(testbed, target).await.is_err()
    }
}

const fn kind(
    name: &'static str,
    about: &'static str,
    duration_ms: u64,
    fault: Fault,
) -> FaultKind {
    let duration = Duration::from_millis(duration_ms);
    FaultKind { name, about, duration, requires: Availability::All, may_exit: false, fault }
}

/// All faults, shortest first.
pub(super) const KINDS: &[FaultKind] = &[
    kind("crash", "the leader is killed (SIGKILL)", 1_000, Fault::Crash),
    kind("pause", "the leader is stopped for 2 s (SIGSTOP)", 2_000, Fault::Pause),
    kind("cut", "the leader is cut off from all nodes", 1_500, Fault::Cut),
    kind("cut-partly", "the leader is cut off from one follower", 1_500, Fault::CutPartly),
    kind("cut-one-way", "the leader can only send, or only receive", 1_500, Fault::CutOneWay),
    kind("loss", "the leader's node has 20 % packet loss", 3_000, Fault::Loss),
    kind("slow", "the leader's node sends 500 kbit/s at most", 3_000, Fault::Slow),
    kind("clock", "the leader's clock jumps by up to a day", 3_000, Fault::Clock),
    kind("zone", "all nodes of the leader's zone are killed", 1_000, Fault::Zone),
    kind("stall", "the leader's disk hangs for 4 s", 0, Fault::Stall),
    FaultKind {
        requires: Availability::Reads,
        may_exit: true,
        ..kind("full", FULL, 2_000, Fault::Full)
    },
    FaultKind {
        may_exit: true,
        ..kind("power", "the leader's node loses power", 1_000, Fault::Power)
    },
    FaultKind {
        requires: Availability::Nothing,
        may_exit: true,
        ..kind("blackout", "all nodes lose power at once", 0, Fault::Blackout)
    },
    FaultKind {
        may_exit: true,
        ..kind("bits-log", "bits flip in the leader's log", 0, Fault::Bits(FileKind::Log))
    },
    kind("bits-state", BITS, 0, Fault::Bits(FileKind::State)),
    kind("roll", "all nodes restart, one after the other", 0, Fault::Roll),
    kind("move", "a replica moves, and the leader is killed", 0, Fault::Reshape(Reshape::Move)),
    kind("split", "a shard is split, and its leader killed", 0, Fault::Reshape(Reshape::Split)),
    kind("merge", "two shards are merged, and a leader killed", 0, Fault::Reshape(Reshape::Merge)),
];

const FULL: &str = "the leader's disk is full for 2 s";
const BITS: &str = "bits flip in the leader's SST files, online or offline";

/// Returns the names of all faults.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|kind| kind.name)
}
