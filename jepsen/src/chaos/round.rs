//! Performs one injection: installs a fault, holds it, heals it, waits for recovery, and measures
//! the downtime.

use std::time::Duration;

use coracle_storage::fs::faulty::Dice;
use tokio::time::Instant;

use super::fault::{Installed, Kind, Missed, Owes};
use super::journal::{Round, Struck};
use super::probes::Probes;
use super::site::{NODES, Site};

/// Deadline for the required availability to return while a fault is active.
const FAILOVER_MAX: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);

/// Injects a fault once. The caller fills in the test run's number and the start and end times.
pub(super) async fn strike(
    site: &mut Site,
    probes: &Probes,
    kind: &Kind,
    mut dice: Dice,
) -> Result<(Round, Instant), String> {
    let target = site.target(&mut dice, &probes.shards()).await?;
    let (mut fault, began) = ((kind.make)(), Instant::now());
    let installed = fault.install(site, &target).await;
    let mut broken = Vec::new();
    if installed.is_ok() {
        broken.extend(bear(site, probes, kind, began).await);
    }
    let healed = fault.heal(site).await;
    for at in 0..NODES {
        broken.extend(site.ended(at).filter(|_| !kind.may_end));
    }
    site.start_all()?;
    let well = site.wait_well(kind.may_end).await;
    broken.extend(well.err());
    broken.extend(flow(probes, (true, true), Instant::now()).await);
    let ended = Instant::now();
    let gaps = probes.gaps(began, ended);
    broken.extend(probes.lost(began));
    let (struck, installed, why) = match (installed, healed) {
        (Ok(installed), Ok(())) => {
            let why = installed.evidence.clone();
            (Struck::Installed, installed, why)
        }
        (Ok(installed), Err(why)) => (Struck::Indeterminate, installed, why),
        (Err(Missed::Skipped(why)), _) => (Struck::Skipped, Installed::default(), why),
        (Err(Missed::Indeterminate(why)), _) => (Struck::Indeterminate, Installed::default(), why),
    };
    broken.extend(installed.broken);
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
        led_on_ms: installed.led_on.map(ms),
        broken,
    };
    Ok((round, began))
}

/// Holds a fault for its minimum duration, and further until the cluster has failed over.
async fn bear(site: &mut Site, probes: &Probes, kind: &Kind, began: Instant) -> Option<String> {
    let left = kind.lasts.saturating_sub(began.elapsed());
    tokio::time::sleep(left).await;
    let owed = match kind.owes {
        Owes::All => (true, true),
        Owes::Reads => (true, false),
        Owes::Nothing => return None,
    };
    // A node may exit here, and is not restarted until the fault is healed.
    if kind.may_end && (0..NODES).any(|at| site.cluster.ended(at).is_some()) {
        return None;
    }
    flow(probes, owed, began).await
}

/// Waits for the required availability; returns a violation on timeout.
async fn flow(probes: &Probes, owed: (bool, bool), began: Instant) -> Option<String> {
    loop {
        let (reads, writes) = probes.flow(began);
        if (reads || !owed.0) && (writes || !owed.1) {
            return None;
        }
        if began.elapsed() >= FAILOVER_MAX {
            return Some(format!("after {FAILOVER_MAX:?}, readable: {reads}, writable: {writes}"));
        }
        tokio::time::sleep(POLL).await;
    }
}
