//! Entry point: parses the command line, starts the runtime, runs the command and sets the exit
//! code.

use std::process::ExitCode;
use std::time::Duration;

use clap::FromArgMatches;
use coracle_cli::server;
use coracle_cli_base::args::{Cli, Command, command, tips};
use coracle_cli_base::context::EnvVars;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::slips;
use coracle_cli_commands::dispatch;
use coracle_cli_data::lock;

/// Maximum wait for remaining tasks at exit. Terminal reads never finish, and the command has
/// already awaited everything important.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The variable that overrides the number of async threads.
const WORKERS_VARIABLE: &str = "TOKIO_WORKER_THREADS";

/// The allocator, with default settings. Huge pages, per-CPU arenas and retaining free memory
/// longer have no measurable effect on throughput. mimalloc is slower: 14,880 puts/s against
/// 16,730.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let (mut parser, words) = (command(), std::env::args_os().collect::<Vec<_>>());
    let matches = parser.try_get_matches_from_mut(&words);
    let parsed = matches.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (cli, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => {
            let error = tips::add(error);
            Output::usage(&error);
            // 0 for help and version, 2 for a usage error.
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    let output = Output::new(&cli.global);
    match slips::check(&parser, &matches, &words, &cli.global, &EnvVars::read()) {
        Ok(_) if lock::is_holder() => {}
        Ok(warnings) => warnings.iter().for_each(|text| output.note(text)),
        Err(failure) => {
            output.failure(&failure);
            return code(failure.exit);
        }
    }
    let workers = match workers(&cli.command) {
        Ok(workers) => workers,
        Err(failure) => {
            output.failure(&failure);
            return code(failure.exit);
        }
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = match builder.worker_threads(workers).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output.failure(&Failure::failed(format!("cannot start: {error}")));
            return code(Exit::Failed);
        }
    };
    let mut done = code(Exit::Done);
    let result = runtime.block_on(run(cli, &output, &mut done));
    let result = result.and_then(|()| output.flush());
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    match result {
        Ok(()) => done,
        Err(failure) => {
            // Flush so that earlier output precedes the error. If that fails, still print the
            // error.
            let _ = output.flush();
            output.failure(&failure);
            code(failure.exit)
        }
    }
}

/// Returns the number of async threads. A node leaves one core to the log, to apply and to RocksDB,
/// which have their own threads. On two cores, tasks then never move between threads.
///
/// A debug build leaves none: its tasks take so long that they would delay each other's heartbeats.
fn workers(command: &Command) -> Result<usize, Failure> {
    let chosen = std::env::var_os(WORKERS_VARIABLE).unwrap_or_default();
    if !chosen.is_empty() {
        let count = chosen.to_str().and_then(|text| text.trim().parse().ok());
        return count.filter(|count| *count > 0).ok_or_else(|| {
            Failure::usage(format!(
                "{WORKERS_VARIABLE} is {chosen:?}: set it to a number above 0, or unset it"
            ))
        });
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let leaves_one = matches!(command, Command::Server(_)) && !cfg!(debug_assertions);
    Ok(if leaves_one { (cores - 1).max(1) } else { cores })
}

fn code(exit: Exit) -> ExitCode {
    ExitCode::from(exit as u8)
}

/// Runs a command. One that passes on another program's exit code stores it in `done`.
async fn run(cli: Cli, output: &Output, done: &mut ExitCode) -> Result<(), Failure> {
    let Cli { global, command } = cli;
    match command {
        Command::Put(_)
        | Command::Get(_)
        | Command::Increment(_)
        | Command::Append(_)
        | Command::Touch(_)
        | Command::Delete(_)
        | Command::Batch(_) => interruptible(dispatch::run_request(command, &global, output)).await,
        Command::Console { port, no_open } => {
            interruptible(coracle_cli_console::run(port, no_open, &global, output)).await
        }
        // These four commands handle signals themselves.
        Command::Lock(args) => lock::run(args, &global, output).await.map(|code| *done = code),
        Command::Restore(_) => dispatch::run(command, &global, output).await,
        Command::Server(server) => server::run(server, output).await,
        Command::Demo(demo) => coracle_cli_console::demo(demo, output).await,
        _ => interruptible(dispatch::run(command, &global, output)).await,
    }
}

/// Runs a command until Ctrl-C. An in-flight write may or may not be applied. The command is polled
/// first so that its own Ctrl-C handling takes precedence.
async fn interruptible(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    tokio::select! {
        biased;
        result = command => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::new(Exit::Interrupted, "interrupted")),
    }
}
