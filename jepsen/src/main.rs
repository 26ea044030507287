//! Parses the arguments of `coracle-jepsen` and runs a command from `command`.

mod entropy;
mod real_time;

use std::process::ExitCode;

use clap::Parser;
use coracle_jepsen::closed_output;
use coracle_jepsen::command::{Args, run};

/// Stack of the simulation's thread. Unoptimized, the parser of `coracle` outgrows the default.
const STACK_BYTES: usize = 16 << 20;

fn main() -> ExitCode {
    closed_output::watch();
    let args = Args::parse();
    let Some(seed) = args.seed() else { return run(args) };
    entropy::seed(seed);
    // Use a new thread: this one has already drawn its hash seeds.
    let thread = std::thread::Builder::new().name("simulation".to_owned()).stack_size(STACK_BYTES);
    let simulation = thread.spawn(|| {
        real_time::stop();
        run(args)
    });
    let ended = simulation.map(std::thread::JoinHandle::join);
    match ended {
        Ok(Ok(code)) => code,
        // The panic has already been printed.
        Ok(Err(_)) => ExitCode::from(1),
        Err(error) => {
            eprintln!("coracle-jepsen: cannot spawn a thread: {error}");
            ExitCode::from(2)
        }
    }
}
