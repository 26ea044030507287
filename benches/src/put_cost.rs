//! Measures the part of a report that uses `versus`: the CPU time of puts by number of shards, and
//! puts and gets against a baseline program.

use std::path::Path;
use std::time::Duration;

use crate::failure::Failure;
use crate::results::Results;
use crate::suite::{CALLERS, Timing};
use crate::testbed::{SHARDS, TestbedOptions};
use crate::versus::{Program, TurnLoad, Versus};

/// Name of the measured program in cells.
pub const OURS: &str = "coracle";
/// Name of the baseline program in cells.
pub const BASELINE: &str = "baseline";

/// The closed loop in which every put is an entry.
pub const LONE: &str = "1 caller, 1 shard";
/// The closed loop in which many puts share an entry.
pub const FEW_SHARDS: &str = "256 callers, 3 shards";
/// The closed loop in which few puts share an entry.
pub const MANY_SHARDS: &str = "256 callers, 64 shards";
/// The open loop at half of the peak in [`FEW_SHARDS`].
pub const FEW_SHARDS_HALF: &str = "half load, 3 shards";
/// The open loop at half of the peak in [`MANY_SHARDS`].
pub const MANY_SHARDS_HALF: &str = "half load, 64 shards";

/// All loads of puts, in the order of the page.
pub const LOADS: [&str; 5] = [LONE, FEW_SHARDS, MANY_SHARDS, FEW_SHARDS_HALF, MANY_SHARDS_HALF];

/// The closed loop of gets.
pub const GETS: &str = "get, 256 callers, 3 shards";

/// Most rounds of [`GETS`]. A turn takes about 6 s with its preload, so they add a minute.
const GET_ROUNDS_MAX: usize = 5;

/// Measurement time per turn. Short, so that the turns of a round meet the same background load.
pub const TURN: Duration = Duration::from_secs(2);

/// Returns the number of rounds of [`GETS`].
pub fn get_rounds(timing: Timing) -> usize {
    timing.cost_rounds.min(GET_ROUNDS_MAX)
}

/// Measures all loads. Half load refers to the baseline's peak, if there is a baseline.
pub async fn run(
    opts: &TestbedOptions,
    baseline: Option<&Path>,
    timing: Timing,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let mut programs = vec![Program::new(OURS, &opts.program)?];
    programs.extend(baseline.map(|path| Program::new(BASELINE, path)).transpose()?);
    let versus = Versus {
        programs: &programs,
        dir: &opts.dir,
        settings: &[],
        warmup: TURN / 2,
        window: TURN,
        progress,
    };
    let closed = |shards: u32, callers: usize| TurnLoad {
        shards,
        callers,
        rate: 0,
        unary: false,
        gets: false,
    };
    let (few, many) = (closed(SHARDS, CALLERS), closed(64, CALLERS));
    let loads = [(LONE, closed(1, 1)), (FEW_SHARDS, few), (MANY_SHARDS, many)];
    versus.run(timing.cost_rounds, &loads, results).await?;
    for (name, peak, load) in
        [(FEW_SHARDS_HALF, FEW_SHARDS, few), (MANY_SHARDS_HALF, MANY_SHARDS, many)]
    {
        let program = if baseline.is_some() { BASELINE } else { OURS };
        let Some(peak) = results.rate(&format!("{peak}/{program}")) else { continue };
        let load = TurnLoad { rate: (peak / 2.0).max(1.0) as u64, ..load };
        versus.run(timing.cost_rounds, &[(name, load)], results).await?;
    }
    versus.run(get_rounds(timing), &[(GETS, TurnLoad { gets: true, ..few })], results).await
}
