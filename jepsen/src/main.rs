//! Parses the arguments of `coracle-jepsen` and runs a command from `command`.

mod entropy;
mod real_time;

use std::process::ExitCode;

use clap::Parser;
use coracle_jepsen::command::{Args, run};

fn main() -> ExitCode {
    let args = Args::parse();
    let Some(seed) = args.seed() else { return run(args) };
    entropy::seed(seed);
    // Use a new thread: this one has already drawn its hash seeds.
    let simulation = std::thread::Builder::new().name("simulation".to_owned()).spawn(|| {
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
