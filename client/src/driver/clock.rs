//! Estimates the cluster time for uses that no node corrects, such as the due time of a task.
//!
//! The session's estimate follows the monotonic clock, which stands still while a machine is
//! suspended. So a node is asked again once the wall clock has jumped against it. Other responses
//! do not count, because they may have been sent before the suspension.

use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::reason::Fault;
use coracle_proto::sequences::SEQUENCE_MAX;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{Driver, closed_error};
use crate::cache_store::Moment;
use crate::error::{Error, ErrorKind};
use crate::session::OpenWrite;
use crate::topology::ShardId;

/// The state of a client's checks of its clocks.
pub(super) struct ClockCheck {
    /// When the client began, or last asked a node because of a jump.
    asked: Mutex<Moment>,
    /// When the client began, or last drew client ids because of a jump.
    drawn: Mutex<Moment>,
    /// Held while a node is asked, so that concurrent callers share the answer.
    asking: tokio::sync::Mutex<()>,
}

impl ClockCheck {
    pub(super) fn new(ignores_wall_clock: bool) -> ClockCheck {
        let [asked, drawn] = [Moment::now(ignores_wall_clock); 2].map(Mutex::new);
        ClockCheck { asked, drawn, asking: tokio::sync::Mutex::new(()) }
    }
}

impl Driver {
    /// Returns the estimated cluster time, or 0 before the first response. Asks a node first if the
    /// wall clock has jumped.
    pub(crate) async fn checked_time_ms(&self, deadline: Instant) -> Result<u64, Error> {
        if self.has_clock_jumped() {
            let asking = Box::pin(self.ask_for_time(deadline));
            self.tasks.stop.run_until_cancelled(asking).await.ok_or_else(closed_error)??;
        }
        Ok(self.watcher.session.cluster_time_ms())
    }

    /// Opens a write. After a jump it gets a new client id, because the machine may have resumed
    /// from a snapshot.
    pub(super) fn open_write(&self, shard: ShardId) -> OpenWrite {
        if !self.settings.cache.ignores_wall_clock {
            let mut drawn = self.clock.drawn.lock();
            let now = Moment::now(false);
            if now.jump_since(*drawn) > CLOCK_BOUND {
                *drawn = now;
                self.watcher.renew_client_ids();
            }
        }
        let write = self.watcher.session.open(shard, self.watcher.random_bits() as u32);
        if write.id().sequence >= SEQUENCE_MAX {
            self.watcher.renew_client_ids();
        }
        write
    }

    fn has_clock_jumped(&self) -> bool {
        let asked = *self.clock.asked.lock();
        !self.settings.cache.ignores_wall_clock
            && Moment::now(false).jump_since(asked) > CLOCK_BOUND
    }

    async fn ask_for_time(&self, deadline: Instant) -> Result<(), Error> {
        let failed = "this machine's clock has jumped, and no node has sent its time since";
        let Ok(_asking) = timeout_at(deadline, self.clock.asking.lock()).await else {
            return Err(Error::unsent(ErrorKind::Unavailable, failed));
        };
        if self.has_clock_jumped() {
            let now = Moment::now(false);
            self.watcher.fetch_new(deadline).await.map_err(|fault| {
                let message = format!("{failed}: {}", fault.message);
                Error::from_fault(Fault { message, ..fault }, 0, false)
            })?;
            *self.clock.asked.lock() = now;
        }
        Ok(())
    }
}
