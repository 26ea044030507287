//! Closes removed segments, which frees their blocks, at a pace that leaves the disk to the syncs.
//!
//! One purge can remove gigabytes. A file system that discards freed blocks needs about a second for
//! each, and syncs wait behind it. So the segments are closed in steps, on another thread. The steps
//! free twice what the log writes meanwhile, so waiting does not raise its peak use of the disk.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::check_space;
use tokio::time::Instant;

use super::queue::LogShared;
use super::segment::Segment;

/// Size of removed segments up to which the writer closes them itself: they have few blocks.
const QUICK_CLOSE_BYTES_MAX: u64 = 4 << 20;
/// Closes that other threads may have pending. Each holds disk space and a thread that reads share.
const CLOSES_MAX: usize = 4;
/// Size at which a step takes no further segment.
const STEP_BYTES: u64 = 64 << 20;
/// Time after which the next batch or probe takes a step, however little the log has written.
const STEP_INTERVAL: Duration = Duration::from_millis(500);
/// Free space below which one step takes all segments, since writes and compactions may soon wait
/// for their space. It is well above the default reserve of a disk.
const AMPLE_BYTES: u64 = 8 << 30;

/// The segments that are removed and still open.
#[derive(Default)]
pub(crate) struct Closer {
    waiting: VecDeque<Segment>,
    /// The time of the next step, and the bytes to write that bring it sooner.
    next: Option<(Instant, u64)>,
    /// Each job that closes segments holds a clone, which counts the jobs.
    jobs: Arc<()>,
}

impl Closer {
    /// Takes the segments that a batch of `written` bytes has removed, and closes those that are
    /// due. The caller waits for that if the next two segments could need the space, or if the disk
    /// does not keep up with the closes.
    pub(crate) fn advance(
        &mut self,
        removed: Vec<Segment>,
        written: u64,
        shared: &LogShared,
        exec: &Weak<dyn Exec>,
    ) {
        self.waiting.extend(removed);
        let LogShared { fs, dir, options, .. } = shared;
        let largest = options.segment_bytes.max(options.batch_bytes);
        let bytes: u64 = self.waiting.iter().map(|segment| segment.capacity).sum();
        if bytes <= QUICK_CLOSE_BYTES_MAX || check_space(&**fs, dir, 2 * largest, largest).is_err()
        {
            self.close_all();
            return;
        }
        let step = match check_space(&**fs, dir, AMPLE_BYTES, 0) {
            Ok(()) => self.take_step(written),
            Err(_) => Some(self.take_all()),
        };
        if let Some(step) = step
            && Arc::strong_count(&self.jobs) <= CLOSES_MAX
            && let Some(exec) = exec.upgrade()
        {
            let job = self.jobs.clone();
            exec.blocking(Box::new(move || drop((step, job))));
        }
    }

    /// Closes every waiting segment now. Returns whether there was one.
    pub(crate) fn close_all(&mut self) -> bool {
        !self.take_all().is_empty()
    }

    fn take_all(&mut self) -> Vec<Segment> {
        self.next = None;
        self.waiting.drain(..).collect()
    }

    fn take_step(&mut self, written: u64) -> Option<Vec<Segment>> {
        let now = Instant::now();
        if let Some((due, unwritten)) = &mut self.next
            && now < *due
            && written < *unwritten
        {
            *unwritten -= written;
            return None;
        }
        let (mut step, mut bytes) = (Vec::new(), 0);
        while bytes < STEP_BYTES
            && let Some(segment) = self.waiting.pop_front()
        {
            bytes += segment.capacity;
            step.push(segment);
        }
        self.next = (!self.waiting.is_empty()).then_some((now + STEP_INTERVAL, bytes / 2));
        Some(step)
    }
}
