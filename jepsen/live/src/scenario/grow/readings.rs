//! Samples each node's disk, memory and sent snapshots in the background.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::statvfs;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::process::http_get;
use crate::testbed::memory;

/// Interval between readings of the disks and the memory; shorter than the rewriting of one file.
const INTERVAL: Duration = Duration::from_millis(50);
/// Interval between readings of the metrics.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);
const COPIED: &str = "coracle_snapshot_sent_bytes_total ";

/// The extremes of one node or of all.
#[derive(Clone, Copy)]
pub(super) struct Peaks {
    pub(super) free_min_bytes: u64,
    pub(super) memory_bytes: u64,
    pub(super) copied_bytes: u64,
}

const NO_PEAKS: Peaks = Peaks { free_min_bytes: u64::MAX, memory_bytes: 0, copied_bytes: 0 };

struct Node {
    /// The process, while it runs.
    pid: Option<u32>,
    dir: PathBuf,
    http: String,
    peaks: Peaks,
}

type Nodes = Arc<Mutex<BTreeMap<usize, Node>>>;

/// The readings so far. Dropping them stops the sampling.
pub(super) struct Readings {
    nodes: Nodes,
    _tasks: JoinSet<()>,
}

impl Readings {
    pub(super) fn start() -> Readings {
        let (nodes, mut tasks) = (Nodes::default(), JoinSet::new());
        let read = nodes.clone();
        tasks.spawn(async move {
            loop {
                read.lock().values_mut().for_each(Node::read);
                sleep(INTERVAL).await;
            }
        });
        tasks.spawn(read_copied(nodes.clone()));
        Readings { nodes, _tasks: tasks }
    }

    pub(super) fn add(&self, at: usize, pid: Option<u32>, dir: &Path, http: &str) {
        let (dir, http) = (dir.to_owned(), http.to_owned());
        let node = Node { pid, dir, http, peaks: NO_PEAKS };
        self.nodes.lock().insert(at, node);
    }

    /// Stops sampling a node.
    pub(super) fn end(&self, at: usize) {
        self.nodes.lock().entry(at).and_modify(|node| node.pid = None);
    }

    pub(super) fn peaks(&self) -> Peaks {
        self.nodes.lock().values().fold(NO_PEAKS, |all, Node { peaks, .. }| Peaks {
            free_min_bytes: all.free_min_bytes.min(peaks.free_min_bytes),
            memory_bytes: all.memory_bytes.max(peaks.memory_bytes),
            copied_bytes: all.copied_bytes + peaks.copied_bytes,
        })
    }
}

impl Node {
    fn read(&mut self) {
        // A node that has just started has no directory yet.
        let (Some(pid), Ok(disk)) = (self.pid, statvfs(&self.dir)) else { return };
        let Peaks { free_min_bytes, memory_bytes, .. } = &mut self.peaks;
        *free_min_bytes = (disk.f_bavail * disk.f_frsize).min(*free_min_bytes);
        *memory_bytes = memory::resident_max(pid).unwrap_or(0).max(*memory_bytes);
    }
}

async fn read_copied(nodes: Nodes) {
    loop {
        sleep(METRICS_INTERVAL).await;
        let running = |(at, node): (&usize, &Node)| node.pid.map(|_| (*at, node.http.clone()));
        let running: Vec<_> = nodes.lock().iter().filter_map(running).collect();
        for (at, http) in running {
            let metrics = http_get(&http, "/metrics").await.unwrap_or_default();
            let copied = metrics.lines().find_map(|line| line.strip_prefix(COPIED)?.parse().ok());
            nodes.lock().entry(at).and_modify(|node| {
                node.peaks.copied_bytes = copied.unwrap_or(node.peaks.copied_bytes);
            });
        }
    }
}
