//! Lists the loads, and the client libraries that run each.

use std::time::Duration;

use crate::results::Results;
use Library::{Asyncio, Blocking, Go, Ioredis, Node, RedisPy, RedisPyAsyncio, Rust};

/// Changes that a watch reads in a turn, and the size of their values: 125 MiB in all.
pub(super) const CHANGES: u32 = 256_000;
pub(super) const CHANGE_BYTES: usize = 512;

/// Names of the [`Figures`], in their order. Each has a table.
pub(super) const FIGURES: [&str; 4] = ["rate", "median-us", "cpu-us", "added-mib"];

/// All loads, in the order in which they run.
pub(super) const LOADS: [&Load; 5] = [&PENDING, &THREADS, &SEQUENTIAL, &MULTI_GET, &WATCH];

const PENDING: Load = Load {
    name: "256 pending",
    callers: 256,
    batch: 1,
    libraries: &[Rust, Asyncio, RedisPyAsyncio, Node, Ioredis, Go],
};
const THREADS: Load =
    Load { name: "16 threads", callers: 16, batch: 1, libraries: &[Blocking, RedisPy] };
const SEQUENTIAL: Load = Load {
    name: "lone",
    callers: 1,
    batch: 1,
    libraries: &[Rust, Blocking, Asyncio, RedisPy, Node, Ioredis, Go],
};
const MULTI_GET: Load = Load {
    name: "1,000 keys",
    callers: 1,
    batch: 1_000,
    libraries: &[Rust, Blocking, RedisPy, Node, Ioredis, Go],
};
/// Its changes must be written first, so it runs last. Each change counts as a call.
const WATCH: Load =
    Load { name: "watch", callers: 1, batch: 1, libraries: &[Blocking, Asyncio, Node] };

/// A client library, and the way it is called.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Library {
    Rust,
    Blocking,
    Asyncio,
    Node,
    Go,
    RedisPy,
    RedisPyAsyncio,
    Ioredis,
}

/// A closed loop of reads, or a watch.
pub(super) struct Load {
    pub(super) name: &'static str,
    /// Threads or tasks, each with one call in flight.
    pub(super) callers: usize,
    /// Keys per call.
    pub(super) batch: usize,
    pub(super) libraries: &'static [Library],
}

/// The length of a turn's two parts.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    /// Time to open connections, and for Node.js to compile the code.
    pub(super) warmup: Duration,
    pub(super) window: Duration,
}

/// The results of a turn.
#[derive(Debug)]
pub(super) struct Figures {
    /// Calls per second.
    pub(super) per_second: f64,
    /// Median latency of a call.
    pub(super) median_us: f64,
    /// CPU time of all the client's threads, per call.
    pub(super) cpu_us: f64,
    /// Growth of the process's peak resident memory. Only a watch measures it.
    pub(super) added_mib: Option<f64>,
}

impl Library {
    pub(super) const ALL: [Library; 8] =
        [Rust, Go, Node, Ioredis, Asyncio, RedisPyAsyncio, Blocking, RedisPy];

    pub(super) fn name(self) -> &'static str {
        match self {
            Rust => "Rust",
            Blocking => "Python, blocking",
            Asyncio => "Python, asyncio",
            Node => "Node.js",
            Go => "Go",
            RedisPy => "redis-py, blocking",
            RedisPyAsyncio => "redis-py, asyncio",
            Ioredis => "ioredis",
        }
    }

    pub(super) fn is_redis(self) -> bool {
        matches!(self, RedisPy | RedisPyAsyncio | Ioredis)
    }
}

impl Load {
    pub(super) fn is_watch(&self) -> bool {
        self.name == WATCH.name
    }

    /// Returns the name under which a library's results are stored.
    pub(super) fn cell(&self, library: Library) -> String {
        format!("{}/{}", self.name, library.name())
    }
}

impl Timing {
    pub(super) const QUICK: Timing =
        Timing { warmup: Duration::from_millis(300), window: Duration::from_millis(500) };
    pub(super) const FULL: Timing =
        Timing { warmup: Duration::from_millis(700), window: Duration::from_millis(1_500) };
}

impl Figures {
    /// Adds the figures as the next round.
    pub(super) fn record(&self, load: &Load, library: Library, results: &mut Results) {
        let figures = [self.per_second, self.median_us, self.cpu_us];
        let figures = figures.into_iter().chain(self.added_mib);
        for (name, figure) in FIGURES.into_iter().zip(figures) {
            results.record_figure(&format!("{}/{name}", load.cell(library)), figure);
        }
    }
}
