//! Renders the results as `docs/performance/clients.md`.

use std::fmt::Write as _;

use super::plan::{AIMS, Bound, CHANGE_BYTES, CHANGES, Figures, LOADS, Timing};
use crate::report;
use crate::results::Results;
use crate::workload::Workload;

/// How the results were measured.
pub(super) struct Setup {
    pub(super) is_quick: bool,
    pub(super) rounds: usize,
    pub(super) timing: Timing,
    pub(super) versions: String,
}

/// Returns the page. Its command leaves out the options that name paths.
pub(super) fn text(results: &Results, workload: &Workload, setup: &Setup) -> String {
    let Setup { rounds, versions, .. } = setup;
    let quick = if setup.is_quick { " --quick" } else { "" };
    let (cpu, machine) = (report::cpu_model(), report::machine());
    let figures = figures(results);
    let (keys, bytes) = (workload.keys, workload.value_bytes());
    let [warmup, window] = [setup.timing.warmup, setup.timing.window].map(|it| it.as_secs_f64());
    format!(
        "# Performance of the Python, Node.js and Go clients\n\n\
         `./x bench clients{quick} --rounds {rounds} --docs docs` on {cpu}, {machine}.\n\
         {versions}.\n\n\
         ## Figures\n\n\
         Each figure is the median of the rounds.\n\n{figures}\n\
         Redis has an advantage here: gRPC costs more than its protocol, each value of Coracle\n\
         comes with its version, and three nodes take cores from the client. A lone call wakes\n\
         two more threads than in Rust; asyncio adds a turn of its loop.\n\n\
         ## Method\n\n\
         - Coracle runs as three nodes and reads linearizably; Redis is one node. Servers and\n  \
           clients share the machine's cores, and use plain text.\n\
         - Calls read random keys out of {keys}, with values of {bytes} bytes. Each value must\n  \
           have that size and name its key. A wrong value or a failed call ends the run.\n\
         - The clients take turns: {warmup} s of warm-up, then {window} s that count. All but\n  \
           Rust start a new process for each turn.\n\
         - A watch catches up with {CHANGES} changes of {CHANGE_BYTES} bytes that were written\n  \
           before. Each change counts as a call, and the mean time per change stands for the\n  \
           median. Meanwhile a second watch of the same changes is left unread.\n\
         - CPU time covers all threads of the client's process, including the load generator.\n\
         - redis-py uses hiredis, and one connection per caller. ioredis has its defaults:\n  \
           one connection, without automatic pipelining. Both return bytes, and read 1,000\n  \
           keys with `MGET`.\n"
    )
}

/// Returns the part for the page of the aims.
pub(super) fn aims(results: &Results) -> String {
    let mut text = String::from(
        "Each result is the median of the rounds, with quartiles in brackets. Aims compare turns \
         of one round. The memory is what a read and an unread watch add to the process's peak, in \
         the worst round.\n\n| load | client | aim | result | |\n|---|---|---|---|---|\n",
    );
    for aim in &AIMS {
        let (reached, by) = (aim.reached(results), aim.by.name());
        let (bound, reached) = match aim.bound {
            Bound::RateRatioMin(min) => (
                format!("calls/s ≥ {min} × {by}"),
                reached.map(|it| it.format(|ratio| format!("{ratio:.2}")) + " ×"),
            ),
            Bound::RateMin(min) => (
                format!("calls/s ≥ {}", report::rate(min)),
                reached.map(|it| it.format(report::rate)),
            ),
            Bound::AddedMibMax(max) => (
                format!("memory grows ≤ {max} MiB"),
                reached.map(|it| format!("{:.0} MiB", it.median)),
            ),
            Bound::AddedMicrosMax(max) => (
                format!("median ≤ {by} + {max} µs"),
                reached.map(|it| it.format(|micros| format!("{micros:+.0}")) + " µs"),
            ),
        };
        let (load, library) = (aim.load.name, aim.library.name());
        let reached = reached.as_deref().unwrap_or("none");
        let verdict = if aim.is_met(results) { "met" } else { "missed" };
        let _ = writeln!(text, "| {load} | {library} | {bound} | {reached} | {verdict} |");
    }
    text
}

fn figures(results: &Results) -> String {
    let mut text = "| load | client | calls/s | median, µs | client's CPU, µs per call |\n\
                    |---|---|--:|--:|--:|\n"
        .to_owned();
    for load in LOADS {
        for &library in load.libraries {
            let Some(figures) = Figures::median(load, library, results) else { continue };
            let Figures { per_second, median_us, cpu_us, .. } = figures;
            let (load, library, rate) = (load.name, library.name(), report::rate(per_second));
            let _ =
                writeln!(text, "| {load} | {library} | {rate} | {median_us:.0} | {cpu_us:.1} |");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::plan::Library;
    use super::*;

    #[test]
    fn each_aim_shows_its_result_and_verdict() {
        let mut results = Results::default();
        for (library, per_second) in
            [(Library::Rust, 100.0), (Library::Node, 90.0), (Library::Ioredis, 180.0)]
        {
            let figures = Figures { per_second, median_us: 20.0, cpu_us: 3.0, added_mib: None };
            figures.record(LOADS[0], library, &mut results);
        }
        let shown = aims(&results) + &figures(&results);
        assert!(shown.contains("× Rust | 0.90 [0.90, 0.90] × | met |"), "{shown}");
        assert!(shown.contains("× ioredis | 0.50 [0.50, 0.50] × | missed |"), "{shown}");
        assert!(shown.contains("| Node.js | 90.0 | 20 | 3.0 |"), "{shown}");
    }
}
