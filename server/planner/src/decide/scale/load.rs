//! Estimates the use of processors and disks at a given size, if one node failed.
//!
//! The nodes of one region's slots are taken to be alike.

use std::collections::BTreeSet;

use coracle_proto::peer::ScaleRecord;
use coracle_proto::rings;

use super::slots::Members;
use crate::decide::planning::settings;
use crate::observed::ObservedState;
use crate::placement::model::Goal;
use crate::record_set::RecordSet;

/// Processor use above which the cluster grows, in thousandths. Beyond it, latency rises steeply.
const CPU_BUSY: u32 = 800;
/// Disk use above which it grows, early enough for the moves to fit.
const DISK_BUSY: u32 = 700;
/// Processor use below which it shrinks, far enough from growth not to swing.
const CPU_CALM: u32 = 500;
/// Disk use below which it shrinks.
const DISK_CALM: u32 = 600;
/// Share of the disks that the cluster's own data must take, in thousandths. Below it, other
/// programs fill them, and only the own data counts.
const OWN_DATA_MIN: u128 = 100;

/// A region's use of resources, in thousandths of what one node has.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    cpu: u32,
    disk: u32,
    /// Replicas of each shard in the region, in the ring that has the most. Up to this size, every
    /// node holds every shard of that ring.
    copies: u32,
}

impl Load {
    /// Adds up the reports of the members, without the unreachable ones. Returns `None` if one is
    /// missing.
    pub(super) fn of(
        records: &RecordSet,
        scale: &ScaleRecord,
        members: &Members,
        observed: &ObservedState,
    ) -> Option<Load> {
        let (mut cpu, mut used, mut capacity) = (0_u32, 0_u128, 0_u128);
        let ids = members.all.iter().map(|member| member.id);
        let ids: BTreeSet<u64> = ids.filter(|id| !observed.unreachable.contains_key(id)).collect();
        for id in &ids {
            let disk = observed.disks.get(id)?;
            cpu = cpu.saturating_add(*observed.scale.cpu.get(id)?);
            (used, capacity) = (used + u128::from(disk.used), capacity + u128::from(disk.capacity));
        }
        let own = records.map.shards.iter().map(|shard| {
            let copies = shard.replicas.iter().filter(|it| ids.contains(&it.node)).count();
            copies as u128 * u128::from(observed.bytes.get(&shard.id).copied().unwrap_or(0))
        });
        let own: u128 = own.sum();
        let used = if own * 1_000 < capacity * OWN_DATA_MIN { own } else { used };
        let disk = (used * 1_000 * ids.len() as u128).checked_div(capacity)?;
        let shares = records.map.rings.iter().flat_map(|ring| &ring.regions);
        let copies = shares
            .filter(|it| it.region == scale.region)
            .map(|it| it.voters + it.read_replicas)
            .max();
        let copies = copies.unwrap_or_else(|| {
            settings(records, rings::DEFAULT, observed, Goal::Repair).replicas as u32
        });
        Some(Load { cpu, disk: u32::try_from(disk).unwrap_or(u32::MAX), copies })
    }

    /// Returns the processor use of `size` nodes without one.
    pub(super) fn cpu(self, size: u32) -> u32 {
        match size {
            0 | 1 => self.cpu,
            // Only the work of leading and of serving clients moves, estimated as half.
            _ if size <= self.copies => (self.cpu - self.cpu / size / 2) / (size - 1),
            _ => self.cpu / (size - 1),
        }
    }

    /// Returns the disk use of `size` nodes without one.
    pub(super) fn disk(self, size: u32) -> u32 {
        self.disk / (size - u32::from(size > self.copies)).max(1)
    }

    pub(super) fn is_busy(self, size: u32) -> bool {
        self.cpu(size) > CPU_BUSY || self.disk(size) > DISK_BUSY
    }

    pub(super) fn is_calm(self, size: u32) -> bool {
        self.cpu(size) < CPU_CALM && self.disk(size) < DISK_CALM
    }
}
