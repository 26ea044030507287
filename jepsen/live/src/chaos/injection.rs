//! Performs one injection: installs a fault, holds it, heals it, waits for recovery, and measures
//! the downtime.
//!
//! The fault targets the leader of a shard. The cluster has recovered when every node is ready,
//! every shard is fully replicated, no operation is running, and reads and writes succeed. A node
//! that exits is a finding unless the fault allows it. Downtime is the longest gap between probe
//! responses on any shard, from the injection until recovery.

use std::time::Duration;

use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::Instant;

use super::fault::{Availability, FaultKind, InjectError, Installed};
use super::health;
use super::journal::{InjectionStatus, Round};
use super::probes::Probes;
use super::target::{NODES, Target};
use crate::testbed::Testbed;

/// Deadline for the required availability to return while a fault is active.
const FAILOVER_MAX: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);

/// Injects a fault once. The caller fills in the test run's number and the start and end times.
pub(super) async fn inject(
    testbed: &mut Testbed,
    probes: &Probes,
    kind: &FaultKind,
    mut rng: SeededRng,
) -> Result<(Round, Instant), String> {
    let target = Target::choose(&testbed.cluster, &mut rng, &probes.shards()).await?;
    let began = Instant::now();
    let installed = kind.install(testbed, &target).await;
    let mut broken = Vec::new();
    if installed.is_ok() {
        broken.extend(hold_fault(testbed, probes, kind, began).await);
    }
    let is_skipped = matches!(installed, Err(InjectError::Skipped(_)));
    let healed = if is_skipped { Ok(()) } else { kind.heal(testbed, target.at) };
    for at in 0..NODES {
        broken.extend(health::exit_reason(&mut testbed.cluster, at).filter(|_| !kind.may_exit));
    }
    health::start_all(&mut testbed.cluster)?;
    let mut healthy = health::wait_healthy(&mut testbed.cluster, kind.may_exit).await;
    if healthy.is_ok() && kind.expose_damage(testbed, &target).await {
        healthy = health::wait_healthy(&mut testbed.cluster, kind.may_exit).await;
    }
    broken.extend(healthy.err());
    broken.extend(wait_available(probes, (true, true), Instant::now()).await);
    let ended = Instant::now();
    let gaps = probes.gaps(began, ended);
    broken.extend(probes.lost(began));
    let (struck, installed, why) = match (installed, healed) {
        (Ok(installed), Ok(())) => {
            let why = installed.evidence.clone();
            (InjectionStatus::Installed, installed, why)
        }
        (Ok(installed), Err(why)) => (InjectionStatus::Indeterminate, installed, why),
        (Err(InjectError::Skipped(why)), _) => {
            (InjectionStatus::Skipped, Installed::default(), why)
        }
        (Err(InjectError::Indeterminate(why)), _) => {
            (InjectionStatus::Indeterminate, Installed::default(), why)
        }
    };
    broken.extend(installed.violations);
    let ms = |duration: Duration| (duration.as_secs_f64() * 1e4).round() / 10.0;
    let round = Round {
        chapter: 0,
        fault: kind.name.to_owned(),
        struck,
        why: format!("n{} led shard {}; {why}", target.at + 1, target.shard),
        began_ms: 0,
        ended_ms: 0,
        reads_ms: ms(gaps.reads),
        writes_ms: ms(gaps.writes),
        led_on_ms: installed.step_down.map(ms),
        broken,
    };
    Ok((round, began))
}

/// Holds a fault for its minimum duration, and further until the cluster has failed over.
async fn hold_fault(
    testbed: &mut Testbed,
    probes: &Probes,
    kind: &FaultKind,
    began: Instant,
) -> Option<String> {
    let left = kind.duration.saturating_sub(began.elapsed());
    tokio::time::sleep(left).await;
    let required = match kind.requires {
        Availability::All => (true, true),
        Availability::Reads => (true, false),
        Availability::Nothing => return None,
    };
    // A node may exit here, and is not restarted until the fault is healed.
    if kind.may_exit && (0..NODES).any(|at| testbed.cluster.exit_reason(at).is_some()) {
        return None;
    }
    wait_available(probes, required, began).await
}

/// Waits for the required availability; returns a violation on timeout.
async fn wait_available(probes: &Probes, required: (bool, bool), began: Instant) -> Option<String> {
    loop {
        let (reads, writes) = probes.available(began);
        if (reads || !required.0) && (writes || !required.1) {
            return None;
        }
        if began.elapsed() >= FAILOVER_MAX {
            return Some(format!("after {FAILOVER_MAX:?}, readable: {reads}, writable: {writes}"));
        }
        tokio::time::sleep(POLL).await;
    }
}
