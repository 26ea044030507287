//! Implements the commands that read and write keys. It must not know the other commands.

pub mod data;
pub mod import;
pub mod export;
pub mod lock;
pub mod feed;

use coracle_cli_base::args::{Command, Global};
use coracle_cli_base::failure::Running;
use coracle_cli_base::output::Output;

/// Runs a command. Panics if it is another crate's.
pub fn run<'a>(command: Command, global: &'a Global, output: &'a Output) -> Running<'a> {
    match command {
        Command::Put(args) => Box::pin(data::put(args, global, output)),
        Command::Get(args) => Box::pin(data::get(args, global, output)),
        Command::Increment(args) => Box::pin(data::increment(args, global, output)),
        Command::Append(args) => Box::pin(data::append(args, global, output)),
        Command::Touch(args) => Box::pin(data::touch(args, global, output)),
        Command::Delete(args) => Box::pin(data::delete(args, global, output)),
        Command::Batch(args) => Box::pin(data::batch(args, global, output)),
        Command::Scan(args) => Box::pin(data::scan(args, global, output)),
        Command::Index(args) => Box::pin(data::index(args, global, output)),
        Command::Import(args) => Box::pin(import::run(args, global, output)),
        Command::Export(args) => Box::pin(export::run(args, global, output)),
        Command::Feed(args) => Box::pin(feed::run(args, global, output)),
        _ => unreachable!("`dispatch` passes only this crate's commands"),
    }
}
