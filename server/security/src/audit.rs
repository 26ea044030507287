//! Keeps the audit log: administrative acts, refusals and audited data access, as one JSON object
//! per line. Each event is written or counted as lost.
//!
//! Requests only add to a bounded `queue`. One task hands the queued events to a blocking job,
//! which formats them (`line`) and writes them (`sink`).

mod event;
mod queue;
mod line;
mod sink;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_server_base::clock::Clock;
use coracle_storage_env::{Exec, Fs};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use event::Entry;
use queue::{Pushed, Queue};
use sink::{AuditFile, Sink};

pub use event::{Event, Kind};
pub use sink::LOG_TARGET;

/// Size from which formatted lines are written. Bounds the buffer, and what one failed write loses.
const WRITE_BYTES: usize = 256 << 10;

/// Where audit lines go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The node's log, at level `info` and target [`LOG_TARGET`].
    Log,
    /// A file of its own, which is rotated to `FILE.1`, `FILE.2` and so on.
    File(PathBuf),
    /// Nowhere. Events do not count as lost.
    Off,
}

/// A node's audit log.
pub struct Audit {
    /// `None` if the audit log is off.
    sink: Option<Sink>,
    exec: Arc<dyn Exec>,
    clock: Arc<dyn Clock>,
    queue: Mutex<Queue>,
    wake: Notify,
    /// This node's id; 0 until it has one.
    node: AtomicU64,
    lost: AtomicU64,
    /// The part of `lost` that a line of the audit log already reports.
    lost_reported: AtomicU64,
    /// The error of the last write, if it failed.
    failure: Mutex<Option<String>>,
}

impl Audit {
    /// Opens the audit log. Fails if its file is not writable.
    pub fn new(
        destination: Destination,
        fs: Arc<dyn Fs>,
        exec: Arc<dyn Exec>,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Audit>, String> {
        let sink = match destination {
            Destination::Log => Some(Sink::Log),
            Destination::File(path) => Some(Sink::File(AuditFile::new(fs, path)?)),
            Destination::Off => None,
        };
        Ok(Arc::new(Audit {
            sink,
            exec,
            clock,
            queue: Mutex::default(),
            wake: Notify::new(),
            node: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            lost_reported: AtomicU64::new(0),
            failure: Mutex::default(),
        }))
    }

    /// Sets the node id that lines carry from now on.
    pub fn set_node(&self, node: u64) {
        self.node.store(node, Ordering::Relaxed);
    }

    /// Returns that id; 0 until the node has one.
    pub(crate) fn node(&self) -> u64 {
        self.node.load(Ordering::Relaxed)
    }

    /// Queues an event, or counts it as lost. Never waits for the writer or the disk.
    pub fn record(&self, event: Event) {
        if self.sink.is_none() {
            return;
        }
        for entry in event.into_entries(self.clock.now_ms()) {
            let pushed = self.queue.lock().push(entry);
            match pushed {
                Pushed::First => self.wake.notify_one(),
                Pushed::Added => {}
                Pushed::Dropped => self.count_lost(1),
            }
        }
    }

    /// Returns how many events were lost, because the queue was full or a write failed.
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// Returns why the last write failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Writes events until `stop`, then writes and syncs the rest. Later events count as lost.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        loop {
            let window_end = self.queue.lock().window_end();
            let window_ends = async move {
                match window_end {
                    Some(end) => sleep_until(end).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = self.wake.notified() => {}
                () = window_ends => {}
            }
            let entries = self.queue.lock().take(Instant::now());
            if !entries.is_empty() {
                // Administrative acts are rare. A sync for other events would slow the Raft log.
                let sync = entries.iter().any(|entry| entry.event.kind == Kind::Admin);
                self.write_in_job(entries, sync).await;
            }
        }
        let entries = self.queue.lock().close();
        if self.sink.is_some() {
            self.write_in_job(entries, true).await;
        }
    }

    fn count_lost(&self, events: u64) {
        self.lost.fetch_add(events, Ordering::Relaxed);
    }

    async fn write_in_job(self: &Arc<Self>, entries: Vec<Entry>, sync: bool) {
        let events = entries.iter().map(|entry| entry.count).sum();
        let (audit, (done, finished)) = (self.clone(), oneshot::channel());
        self.exec.blocking(Box::new(move || {
            audit.write_entries(&entries, sync);
            // The task may have been aborted.
            let _ = done.send(());
        }));
        if finished.await.is_err() {
            self.count_lost(events);
        }
    }

    /// Writes the entries, then a line about any loss that the audit log does not report yet.
    fn write_entries(&self, entries: &[Entry], sync: bool) {
        let node = Some(self.node()).filter(|node| *node != 0);
        let mut entries = entries.iter().peekable();
        loop {
            let (mut text, mut events) = (String::new(), 0);
            while let Some(entry) = entries.next_if(|_| text.len() < WRITE_BYTES) {
                text.push_str(&line::of_entry(entry, node));
                events += entry.count;
            }
            if !self.write(&text, sync) {
                self.count_lost(events);
            }
            if entries.peek().is_none() {
                break;
            }
        }
        let lost = self.lost();
        let unreported = lost - self.lost_reported.load(Ordering::Relaxed);
        if unreported > 0
            && self.failure().is_none()
            && self.write(&line::of_loss(unreported, self.clock.now_ms(), node), sync)
        {
            self.lost_reported.store(lost, Ordering::Relaxed);
        }
    }

    /// Writes whole lines and returns whether it succeeded. Logs the start and end of a failure.
    fn write(&self, text: &str, sync: bool) -> bool {
        let Some(sink) = &self.sink else { return true };
        let written = sink.write(text, sync);
        let before = std::mem::replace(&mut *self.failure.lock(), written.clone().err());
        match (&written, before.is_some()) {
            (Err(error), false) => tracing::warn!(%error, "audit events are being lost"),
            (Ok(()), true) => tracing::info!(lost = self.lost(), "the audit log is writable again"),
            _ => {}
        }
        written.is_ok()
    }
}
