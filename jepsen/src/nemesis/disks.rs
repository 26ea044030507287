//! Fills disks temporarily: either completely, so that only reads work, or to below the reserve, so
//! that the node takes no replicas or leaderships.

use tokio::time::Instant;

use super::{CAPACITY_BYTES, Fault, Injector};

/// Maximum free space on a full disk: a few log segments.
const FREE_BYTES_MAX: u64 = 3 << 20;

/// Free space on a disk below its 64 MiB reserve: enough to keep running.
const LOW_BYTES: std::ops::Range<u64> = 40 << 20..60 << 20;

impl Injector<'_> {
    /// Fills and frees disks until `end`.
    pub(super) async fn fill_disks(&self, end: Instant) {
        if !self.mix.has(Fault::FullDisks) {
            return;
        }
        while self.pause(2_000, 9_000, end).await {
            let at = if self.one_in(2) { self.some_leader() } else { self.any_node() };
            if self.one_in(2) {
                self.count("disk below its reserve");
                self.trace.event(format_args!("the disk of n{} is below its reserve", at + 1));
                let free_bytes = LOW_BYTES.start + self.below(LOW_BYTES.end - LOW_BYTES.start);
                let files = self.cluster.files(at);
                files.set_capacity(files.used_bytes() + free_bytes);
                self.pause(1_000, 8_000, end).await;
                // The disk may have been replaced meanwhile.
                self.cluster.files(at).set_capacity(CAPACITY_BYTES);
                continue;
            }
            self.count("full disk");
            self.trace.event(format_args!("the disk of n{} is full", at + 1));
            self.cluster.failpoints.set_disk_full(at, true);
            let files = self.cluster.files(at);
            files.set_capacity(files.used_bytes() + self.below(FREE_BYTES_MAX));
            self.pause(200, 3_000, end).await;
            self.free_space(at);
        }
    }

    /// Restores a machine's free space.
    pub(super) fn free_space(&self, at: usize) {
        self.trace.event(format_args!("the disk of n{} has free space", at + 1));
        self.cluster.files(at).set_capacity(CAPACITY_BYTES);
        self.cluster.failpoints.set_disk_full(at, false);
    }
}
