//! Implements the commands for backups, restores, standbys and recoveries. It must not know the
//! other commands.

pub mod backup;
mod loads;
pub mod restore;
pub mod standby;
pub mod recover;

use coracle_cli_base::args::{Command, Global};
use coracle_cli_base::failure::Running;
use coracle_cli_base::output::Output;

/// Runs a command. Panics if it is another crate's.
pub fn run<'a>(command: Command, global: &'a Global, output: &'a Output) -> Running<'a> {
    match command {
        Command::Recover(args) => Box::pin(recover::run(args, global, output)),
        Command::Backup(args) => Box::pin(backup::run(args, global, output)),
        Command::Restore(args) => Box::pin(restore::run(args, global, output)),
        Command::Standby(args) => Box::pin(standby::run(args, global, output)),
        _ => unreachable!("`dispatch` passes only this crate's commands"),
    }
}
