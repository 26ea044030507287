//! Entry point: parses the command line, starts the runtime, runs the command and sets the exit
//! code.

use std::process::ExitCode;
use std::time::Duration;

use clap::FromArgMatches;
use coracle_cli::server;
use coracle_cli_commands::args::{Cert, Cli, Command, Global, Node, Operation, command, tips};
use coracle_cli_commands::context::EnvVars;
use coracle_cli_commands::failure::{Exit, Failure};
use coracle_cli_commands::output::Output;
use coracle_cli_commands::{
    access, admin, backup, cert, data, delete_range, doctor, export, feed, import, lock, recover,
    restore, slips, standby, top, watch,
};

/// Maximum wait for remaining tasks at exit. Terminal reads never finish, and the command has
/// already awaited everything important.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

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
        Ok(warnings) => warnings.iter().for_each(|text| output.note(text)),
        Err(failure) => {
            output.failure(&failure);
            return code(failure.exit);
        }
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output.failure(&Failure::failed(format!("cannot start: {error}")));
            return code(Exit::Failed);
        }
    };
    let mut done = code(Exit::Done);
    let result = runtime.block_on(dispatch(cli, &output, &mut done));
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

fn code(exit: Exit) -> ExitCode {
    ExitCode::from(exit as u8)
}

/// Runs a command. One that passes on another program's exit code stores it in `done`.
async fn dispatch(cli: Cli, output: &Output, done: &mut ExitCode) -> Result<(), Failure> {
    let Cli { global, command } = cli;
    match command {
        Command::Put(put) => run_request(data::put(put, &global, output), &global, output).await,
        Command::Get(get) => run_request(data::get(get, &global, output), &global, output).await,
        Command::Increment(increment) => {
            run_request(data::increment(increment, &global, output), &global, output).await
        }
        Command::Touch(it) => run_request(data::touch(it, &global, output), &global, output).await,
        Command::Delete(d) => run_request(data::delete(d, &global, output), &global, output).await,
        Command::Batch(it) => run_request(data::batch(it, &global, output), &global, output).await,
        Command::DeleteRange(args) => interruptible(delete_range::run(args, &global, output)).await,
        Command::Scan(scan) => interruptible(data::scan(scan, &global, output)).await,
        Command::Import(import) => interruptible(import::run(import, &global, output)).await,
        Command::Export(export) => interruptible(export::run(export, &global, output)).await,
        Command::Feed(command) => interruptible(feed::run(command, &global, output)).await,
        Command::Init(init) => interruptible(admin::cluster::init(init, &global, output)).await,
        Command::Status { watch } => {
            let status = async || admin::cluster::status(&global, output).await;
            interruptible(watch::show(watch, output, status)).await
        }
        Command::Doctor { args, settings } => {
            interruptible(doctor::run(args, *settings, &global, output)).await
        }
        Command::Support => interruptible(doctor::support::run(&global, output)).await,
        Command::Top(args) => interruptible(top::run(args, &global, output)).await,
        Command::Console { port, no_open } => {
            interruptible(coracle_cli_console::run(port, no_open, &global, output)).await
        }
        Command::Node(Node::Ls { all, watch }) => {
            let list = async || admin::node::run(Node::Ls { all, watch }, &global, output).await;
            interruptible(watch::show(watch, output, list)).await
        }
        Command::Operation(Operation::Ls { watch }) => {
            let list =
                async || admin::operation::run(Operation::Ls { watch }, &global, output).await;
            interruptible(watch::show(watch, output, list)).await
        }
        Command::Node(node) => interruptible(admin::node::run(node, &global, output)).await,
        Command::Shard(shard) => interruptible(admin::shard::run(shard, &global, output)).await,
        Command::Replica(args) => interruptible(admin::replica::run(args, &global, output)).await,
        Command::Ring(ring) => interruptible(admin::layout::run(ring, &global, output)).await,
        Command::Region(_) => interruptible(admin::region::list(&global, output)).await,
        Command::Scale(scale) => interruptible(admin::scale::run(scale, &global, output)).await,
        Command::Rebalance(it) => interruptible(admin::rebalance::run(it, &global, output)).await,
        Command::Operation(it) => interruptible(admin::operation::run(it, &global, output)).await,
        Command::Keyspace(args) => interruptible(admin::keyspace::run(args, &global, output)).await,
        Command::Upgrade(args) => interruptible(admin::upgrade::run(args, &global, output)).await,
        Command::Recover(args) => interruptible(recover::run(args, &global, output)).await,
        Command::Backup(command) => interruptible(backup::run(command, &global, output)).await,
        Command::Standby(command) => interruptible(standby::run(command, &global, output)).await,
        Command::Cert(Cert::Local(command)) => cert::run(command, output),
        Command::Cert(Cert::Revoke { file, key }) => {
            interruptible(access::revoke::run(file.as_deref(), key, &global, output)).await
        }
        Command::Access(command) => interruptible(access::run(command, &global, output)).await,
        Command::Limit(limit) => interruptible(access::limit::run(limit, &global, output)).await,
        Command::Usage => interruptible(access::usage::run(&global, output)).await,
        Command::Erase(erase) => interruptible(access::erase::run(erase, &global, output)).await,
        Command::Config(config) => admin::config::run(config, output),
        Command::Context(context) => admin::context::run(context, &global, output),
        Command::Version => admin::pages::version(output),
        Command::Completion { shell } => admin::pages::completion(shell, output),
        Command::Man { dir } => admin::pages::man(dir.as_deref(), output),
        // These commands handle signals themselves.
        Command::Lock(args) => lock::run(args, &global, output).await.map(|code| *done = code),
        Command::Restore(args) => restore::run(args, &global, output).await,
        Command::Server(server) => server::run(server, output).await,
        Command::Demo(demo) => coracle_cli_console::demo(demo, output).await,
    }
}

/// Runs a single-request command, explaining delays caused by a lost quorum.
async fn run_request(
    command: impl Future<Output = Result<(), Failure>>,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    interruptible(admin::quorum::with_diagnosis(command, global, output)).await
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
