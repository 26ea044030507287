//! Defines the fault interface and lists the faults that can be injected into a testbed. The
//! submodules implement them.
//!
//! Each fault verifies that it took effect, because an ineffective fault proves nothing about the
//! cluster. Each fault also undoes its own changes.

mod bit_flip;
mod clocks;
mod crash;
mod partition;
mod links;
mod pause;
mod power;
mod reshape;
mod disk_full;
mod stall;

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::testbed::{Target, Testbed};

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

/// Future returned by a fault's methods.
type FaultFuture<'a, T> = LocalBoxFuture<'a, T>;

/// One injection of a fault.
pub(super) trait Fault {
    /// Injects the fault and verifies its effect.
    fn install<'a>(
        &'a mut self,
        testbed: &'a mut Testbed,
        target: &'a Target,
    ) -> FaultFuture<'a, Result<Installed, InjectError>>;

    /// Undoes the fault, even after a partial injection. The caller restarts exited nodes.
    fn heal<'a>(&'a mut self, testbed: &'a mut Testbed) -> FaultFuture<'a, Result<(), String>>;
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
    pub(super) make: fn() -> Box<dyn Fault>,
}

const fn kind(
    name: &'static str,
    about: &'static str,
    duration_ms: u64,
    make: fn() -> Box<dyn Fault>,
) -> FaultKind {
    let duration = Duration::from_millis(duration_ms);
    FaultKind { name, about, duration, requires: Availability::All, may_exit: false, make }
}

/// All faults, shortest first.
pub(super) const KINDS: &[FaultKind] = &[
    kind("crash", "the leader is killed (SIGKILL)", 1_000, crash::leader),
    kind("pause", "the leader is stopped for 2 s (SIGSTOP)", 2_000, pause::make),
    kind("cut", "the leader is cut off from all nodes", 1_500, partition::whole),
    kind("cut-partly", "the leader is cut off from one follower", 1_500, partition::partly),
    kind("cut-one-way", "the leader can only send, or only receive", 1_500, partition::one_way),
    kind("loss", "the leader's node has 20 % packet loss", 3_000, links::loss),
    kind("slow", "the leader's node sends 500 kbit/s at most", 3_000, links::slow),
    kind("clock", "the leader's clock jumps by up to a day", 3_000, clocks::make),
    kind("zone", "all nodes of the leader's zone are killed", 1_000, crash::zone),
    kind("stall", "the leader's disk hangs for 4 s", 0, stall::make),
    FaultKind {
        requires: Availability::Reads,
        may_exit: true,
        ..kind("full", FULL, 2_000, disk_full::make)
    },
    FaultKind {
        may_exit: true,
        ..kind("power", "the leader's node loses power", 1_000, power::one)
    },
    FaultKind {
        requires: Availability::Nothing,
        may_exit: true,
        ..kind("blackout", "all nodes lose power at once", 0, power::all)
    },
    FaultKind {
        may_exit: true,
        ..kind("bits-log", "bits flip in the leader's log", 0, bit_flip::log)
    },
    kind("bits-state", BITS, 0, bit_flip::state),
    kind("roll", "all nodes restart, one after the other", 0, crash::roll),
    kind("move", "a replica moves, and the leader is killed", 0, reshape::moves),
    kind("split", "a shard is split, and its leader killed", 0, reshape::split),
    kind("merge", "two shards are merged, and a leader killed", 0, reshape::merge),
];

const FULL: &str = "the leader's disk is full for 2 s";
const BITS: &str = "bits flip in the leader's SST files, online or offline";

/// Returns the names of all faults.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|kind| kind.name)
}
