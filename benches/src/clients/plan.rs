//! Lists the loads, the client libraries that run each, and the aims.

use std::time::Duration;

use crate::results::{Results, Spread};
use Bound::{AddedMibMax, AddedMicrosMax, RateMin, RateRatioMin};
use Library::{Asyncio, Blocking, Go, Ioredis, Node, RedisPy, RedisPyAsyncio, Rust};

/// Changes that a watch reads in a turn, and the size of their values: 125 MiB in all.
pub(super) const CHANGES: u32 = 256_000;
pub(super) const CHANGE_BYTES: usize = 512;

/// Memory that a watch may add. A client that kept what it has or has not read would need twice
/// as much.
const WATCH_MIB_MAX: f64 = 64.0;

/// All aims. The page explains why one against Redis's fastest path is below 1.
pub(super) const AIMS: [Aim; 16] = [
    Aim { load: &PENDING, library: Asyncio, by: Rust, bound: RateRatioMin(0.3) },
    Aim { load: &PENDING, library: Asyncio, by: RedisPyAsyncio, bound: RateRatioMin(5.0) },
    Aim { load: &PENDING, library: Node, by: Rust, bound: RateRatioMin(0.4) },
    Aim { load: &PENDING, library: Node, by: Ioredis, bound: RateRatioMin(1.0) },
    Aim { load: &PENDING, library: Go, by: Rust, bound: RateRatioMin(0.6) },
    Aim { load: &THREADS, library: Blocking, by: RedisPy, bound: RateRatioMin(2.0) },
    Aim { load: &SEQUENTIAL, library: Blocking, by: Rust, bound: AddedMicrosMax(60.0) },
    Aim { load: &SEQUENTIAL, library: Asyncio, by: Rust, bound: AddedMicrosMax(90.0) },
    Aim { load: &SEQUENTIAL, library: Node, by: Rust, bound: AddedMicrosMax(60.0) },
    Aim { load: &MULTI_GET, library: Blocking, by: RedisPy, bound: RateRatioMin(0.8) },
    Aim { load: &WATCH, library: Blocking, by: Blocking, bound: RateMin(20_000.0) },
    Aim { load: &WATCH, library: Asyncio, by: Asyncio, bound: RateMin(20_000.0) },
    Aim { load: &WATCH, library: Node, by: Node, bound: RateMin(20_000.0) },
    Aim { load: &WATCH, library: Blocking, by: Blocking, bound: AddedMibMax(WATCH_MIB_MAX) },
    Aim { load: &WATCH, library: Asyncio, by: Asyncio, bound: AddedMibMax(WATCH_MIB_MAX) },
    Aim { load: &WATCH, library: Node, by: Node, bound: AddedMibMax(WATCH_MIB_MAX) },
];

/// All loads, in the order in which they run.
pub(super) const LOADS: [&Load; 5] = [&PENDING, &THREADS, &SEQUENTIAL, &MULTI_GET, &WATCH];

const PENDING: Load = Load {
    name: "get, 256 pending",
    callers: 256,
    batch: 1,
    libraries: &[Rust, Asyncio, RedisPyAsyncio, Node, Ioredis, Go],
};
const THREADS: Load =
    Load { name: "get, 16 threads", callers: 16, batch: 1, libraries: &[Blocking, RedisPy] };
const SEQUENTIAL: Load = Load {
    name: "get, one at a time",
    callers: 1,
    batch: 1,
    libraries: &[Rust, Blocking, Asyncio, RedisPy, Node, Ioredis, Go],
};
const MULTI_GET: Load = Load {
    name: "1,000 keys per call",
    callers: 1,
    batch: 1_000,
    libraries: &[Rust, Blocking, RedisPy, Node, Ioredis, Go],
};
/// Its changes must be written first, so it runs last. Each change counts as a call.
const WATCH: Load = Load {
    name: "changes of a watch",
    callers: 1,
    batch: 1,
    libraries: &[Blocking, Asyncio, Node],
};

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

/// The results of a turn, or their medians over the rounds.
#[derive(Debug, PartialEq)]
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

/// What a library should reach on a load, compared with the library `by`.
pub(super) struct Aim {
    pub(super) load: &'static Load,
    pub(super) library: Library,
    pub(super) by: Library,
    pub(super) bound: Bound,
}

/// The limit of an aim.
#[derive(Clone, Copy)]
pub(super) enum Bound {
    /// The lowest ratio of the calls per second.
    RateRatioMin(f64),
    /// The highest difference of the median latencies.
    AddedMicrosMax(f64),
    /// The lowest calls per second, whatever other libraries reach.
    RateMin(f64),
    /// The most memory that any round adds.
    AddedMibMax(f64),
}

impl Library {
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

    /// Returns the cells of the rate, the latency, the CPU time and the memory.
    fn cells(&self, library: Library) -> [String; 4] {
        ["rate", "latency", "cpu", "memory"]
            .map(|figure| format!("{}/{figure}", self.cell(library)))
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
        for (cell, figure) in load.cells(library).iter().zip(figures) {
            results.record_figure(cell, figure);
        }
    }

    /// Returns the medians over the rounds; `None` without a round.
    pub(super) fn median(load: &Load, library: Library, results: &Results) -> Option<Figures> {
        let [rate, latency, cpu, added_mib] = load.cells(library).map(|cell| results.rate(&cell));
        Some(Figures { per_second: rate?, median_us: latency?, cpu_us: cpu?, added_mib })
    }
}

impl Aim {
    /// Returns the figure that the bound limits; `None` without a round.
    pub(super) fn reached(&self, results: &Results) -> Option<Spread> {
        let [rate, latency, _, memory] = self.load.cells(self.library);
        let [by_rate, by_latency, ..] = self.load.cells(self.by);
        let rounds = |cell: &str| results.of(cell).iter().map(|row| row.per_second);
        match self.bound {
            RateRatioMin(_) => results.ratio_spread(&rate, &by_rate),
            AddedMicrosMax(_) => results.difference_spread(&latency, &by_latency),
            RateMin(_) => Spread::of(rounds(&rate).collect()),
            AddedMibMax(_) => Spread::of(rounds(&memory).reduce(f64::max).into_iter().collect()),
        }
    }

    pub(super) fn is_met(&self, results: &Results) -> bool {
        self.reached(results).is_some_and(|reached| match self.bound {
            RateRatioMin(min) | RateMin(min) => reached.median >= min,
            AddedMicrosMax(max) | AddedMibMax(max) => reached.median <= max,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_aim_compares_libraries_that_run_its_load() {
        for aim in &AIMS {
            let load = LOADS.iter().find(|load| load.name == aim.load.name).unwrap();
            assert!(load.libraries.contains(&aim.library) && load.libraries.contains(&aim.by));
        }
    }

    #[test]
    fn an_aim_concerns_the_median_of_the_rounds_or_their_most_memory() {
        let is_met = |bound, rounds: &[(f64, f64)]| {
            let mut results = Results::default();
            for &(node, rust) in rounds {
                for (library, figure) in [(Node, node), (Rust, rust)] {
                    let (cpu_us, added_mib) = (0.0, Some(figure));
                    let figures =
                        Figures { per_second: figure, median_us: figure, cpu_us, added_mib };
                    figures.record(&PENDING, library, &mut results);
                }
            }
            Aim { load: &PENDING, library: Node, by: Rust, bound }.is_met(&results)
        };
        let rounds = [(150.0, 100.0), (400.0, 200.0), (10.0, 50.0)];
        assert!(is_met(RateRatioMin(1.5), &rounds) && !is_met(RateRatioMin(1.6), &rounds));
        assert!(is_met(AddedMicrosMax(50.0), &rounds) && !is_met(AddedMicrosMax(49.0), &rounds));
        assert!(is_met(AddedMibMax(400.0), &rounds) && !is_met(AddedMibMax(399.0), &rounds));
        assert!(!is_met(AddedMicrosMax(50.0), &[]) && !is_met(AddedMibMax(50.0), &[]));
    }
}
