//! Fills and stalls disks, and cuts their power.

use std::time::Duration;

use tokio::time::Instant;

use super::{InjectError, Installed};
use crate::machines::disk::Disk;
use crate::testbed::Testbed;

/// Guaranteed deadline for giving up leadership.
const STEP_DOWN_MAX: Duration = Duration::from_secs(3);
/// Duration of the stall; well below the 20 s after which the process exits.
const STALL_TIME: Duration = Duration::from_secs(4);
/// Limit of the measurement if the deadline is missed.
const MEASURE_MAX: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(20);

/// Fills a node's disk completely, as another program might.
pub(super) fn fill(testbed: &Testbed, at: usize) -> Result<Installed, InjectError> {
    let disk = disk(testbed, at)?;
    disk.fill()?;
    Installed::confirmed(format!("{} bytes are free", disk.free()?))
}

/// Stalls a disk, so that writes neither complete nor fail. The node must detect this, give up its
/// leaderships, and win no election until the disk recovers.
pub(super) async fn stall(testbed: &Testbed, at: usize) -> Result<Installed, InjectError> {
    let disk = disk(testbed, at)?;
    let mut led = testbed.cluster.leaders().await;
    led.retain(|_, leads| leads.at == at);
    let began = Instant::now();
    disk.freeze(true)?;
    let mut installed = Installed::confirmed("the file system is frozen")?;
    let took = loop {
        let now = testbed.cluster.leaders().await;
        let stepped_down = led.iter().all(|(shard, then)| {
            now.get(shard).is_some_and(|leads| leads.at != at && leads.term > then.term)
        });
        let took = began.elapsed();
        if stepped_down || took >= MEASURE_MAX {
            break took;
        }
        tokio::time::sleep(POLL).await;
    };
    installed.step_down = Some(took);
    if took > STEP_DOWN_MAX {
        installed.violations.push(format!("a node with a stalled disk led for {took:.1?}"));
    }
    while began.elapsed() < STALL_TIME {
        let leaders = testbed.cluster.leaders().await;
        if let Some((shard, _)) = leaders.iter().find(|(_, leads)| leads.at == at) {
            let why = format!("a node with a stalled disk leads shard {shard} again");
            installed.violations.push(why);
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(installed)
}

/// Simulates a power cut, which loses unsynced data. A cut on all nodes exposes writes that were
/// acknowledged before their sync.
pub(super) fn cut_power(
    testbed: &mut Testbed,
    victims: &[usize],
) -> Result<Installed, InjectError> {
    let disks = victims.iter().map(|at| disk(testbed, *at)).collect::<Result<Vec<_>, _>>()?;
    disks.into_iter().try_for_each(Disk::cut_power)?;
    victims.iter().try_for_each(|at| testbed.cluster.kill(*at))?;
    Installed::confirmed("an unsynced file was lost")
}

/// Remounts the disks after a power cut, even if one of them fails.
pub(super) fn restore_power(testbed: &mut Testbed, victims: &[usize]) -> Result<(), String> {
    let mut restored = Ok(());
    for at in victims {
        testbed.cluster.kill(*at)?;
        restored = restored.and(testbed.machines.disks[*at].restore_power());
    }
    restored
}

/// Returns a node's disk. The fault is skipped if that is a plain directory.
fn disk(testbed: &Testbed, at: usize) -> Result<&Disk, InjectError> {
    let disk = &testbed.machines.disks[at];
    disk.check_supported().map(|()| disk).map_err(InjectError::Skipped)
}
