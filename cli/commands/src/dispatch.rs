//! Starts a parsed command, for the program and for the console. The caller handles Ctrl-C.

use coracle_cli_admin::admin;
use coracle_cli_base::args::{Command, Global};
use coracle_cli_base::failure::{Failure, Running};
use coracle_cli_base::output::Output;

/// Runs a command. Refuses `server`, `console`, `demo` and `lock`, which the program runs itself.
pub fn run<'a>(command: Command, global: &'a Global, output: &'a Output) -> Running<'a> {
    match command {
        Command::Put(_)
        | Command::Get(_)
        | Command::Increment(_)
        | Command::Append(_)
        | Command::Touch(_)
        | Command::Delete(_)
        | Command::Batch(_)
        | Command::Scan(_)
        | Command::Index(_)
        | Command::Import(_)
        | Command::Export(_)
        | Command::Feed(_) => coracle_cli_data::run(command, global, output),
        Command::DeleteRange(_)
        | Command::Init(_)
        | Command::Status { .. }
        | Command::Doctor { .. }
        | Command::Support
        | Command::Top(_)
        | Command::Node(_)
        | Command::Operation(_)
        | Command::Shard(_)
        | Command::Replica(_)
        | Command::Ring(_)
        | Command::Region(_)
        | Command::Scale(_)
        | Command::Rebalance(_)
        | Command::Keyspace(_)
        | Command::Upgrade(_)
        | Command::Cert(_)
        | Command::Access(_)
        | Command::Limit(_)
        | Command::Usage
        | Command::Erase(_)
        | Command::Config(_)
        | Command::Context(_)
        | Command::Version
        | Command::Completion { .. }
        | Command::Man { .. } => coracle_cli_admin::run(command, global, output),
        Command::Recover(_) | Command::Backup(_) | Command::Restore(_) | Command::Standby(_) => {
            coracle_cli_backup::run(command, global, output)
        }
        Command::Server(_) | Command::Console { .. } | Command::Demo(_) | Command::Lock(_) => {
            Box::pin(async { Err(Failure::usage("the console runs no such command")) })
        }
    }
}

/// Runs a single-request command, explaining delays caused by a lost quorum.
pub fn run_request<'a>(command: Command, global: &'a Global, output: &'a Output) -> Running<'a> {
    Box::pin(admin::quorum::with_diagnosis(run(command, global, output), global, output))
}
