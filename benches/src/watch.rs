//! Measures the change feed: its rate and delay beside etcd's, what its log costs puts, and what
//! idle and busy watches cost a node.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::failure::Failure;
use crate::report;
use crate::results::Results;
use crate::rounds::RoundsOptions;

mod readers;
mod harness;
mod rates;
mod gate;
mod idle;
mod full;

use harness::Harness;

/// Measurement time per turn, with and without `--quick`.
const WINDOW_QUICK: Duration = Duration::from_secs(2);
const WINDOW_FULL: Duration = Duration::from_secs(10);

/// Options of `watch`.
#[derive(Debug, Args)]
pub struct WatchOptions {
    /// Parts to run [default: all]
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
    #[command(flatten)]
    run: RoundsOptions,
}

/// A part of the benchmark, with its own clusters and page.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Part {
    /// Changes per second and their delay, to 1, 100 and 1,000 watches, beside etcd
    Rates,
    /// What the change log costs puts that nobody watches
    Gate,
    /// CPU time and memory of 10,000 idle watches
    Idle,
    /// One watch of all keys at full write load
    Full,
}

impl Part {
    /// Returns the name and the title of the part's page.
    fn page(self) -> (&'static str, &'static str) {
        match self {
            Part::Rates => ("watch-rates.md", "Watches beside etcd"),
            Part::Gate => ("watch-gate.md", "Cost of the change log"),
            Part::Idle => ("watch-idle.md", "Idle watches"),
            Part::Full => ("watch-full.md", "A watch at full write load"),
        }
    }
}

/// Runs the benchmark. Fails if an aim is missed, or if a watch fails or misses a change.
pub async fn run(opts: WatchOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let window = if opts.run.quick { WINDOW_QUICK } else { WINDOW_FULL };
    let harness = Harness::new(&opts.run, window, progress)?;
    let parts = if opts.parts.is_empty() { Part::value_variants() } else { &opts.parts[..] };
    let mut missed = Vec::new();
    for part in parts {
        let mut results = Results::default();
        let (text, aims) = match part {
            Part::Rates => rates::run(&harness, opts.run.rounds(1, 3), &mut results).await?,
            Part::Gate => gate::run(&harness, opts.run.rounds(2, 3), &mut results).await?,
            Part::Idle => (idle::run(&harness).await?, Vec::new()),
            Part::Full => {
                (full::run(&harness, opts.run.rounds(1, 3), &mut results).await?, Vec::new())
            }
        };
        let (name, title) = part.page();
        let (command, cpu, machine) =
            (report::page_command(), report::cpu_model(), report::machine());
        let page = format!("# {title}\n\n`{command}` on {cpu}, {machine}.\n\n{text}");
        opts.run.publish_page(name, &page)?;
        missed
            .extend(aims.into_iter().filter(|aim| aim.is_met() != Some(true)).map(|aim| aim.work));
    }
    match missed.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(format!("these aims are missed:\n{}", missed.join("\n")))),
    }
}
