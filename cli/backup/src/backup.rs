//! Implements `coracle backup`. `create` and `status` talk to the cluster, whose nodes write the
//! bucket. The other commands read the bucket through `source`, and need no cluster.

pub(crate) mod alive;
pub(crate) mod moment;
pub(crate) mod merge;
mod create;
mod status;
mod spans;
mod list;
mod show;
mod verify;
mod export;
mod changes;
mod remove;

use coracle_cli_base::args::{Backup, CreateBackup, Global};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;

/// Runs a `backup` subcommand.
pub async fn run(command: Backup, global: &Global, output: &Output) -> Result<(), Failure> {
    match command {
        Backup::Create(args) => create::run(args, global, output).await,
        Backup::Now { name, no_wait } => {
            create::run(CreateBackup { name, no_wait, ..Default::default() }, global, output).await
        }
        Backup::Status { name } => status::run(name.as_deref(), global, output).await,
        Backup::End { name, yes } => status::end(&name, yes, global, output).await,
        Backup::Ls(args) => list::run(&args, output).await,
        Backup::Show(args) => show::run(&args, output).await,
        Backup::Verify { source, all } => verify::run(&source, all, output).await,
        Backup::Export(args) => export::run(&args, global, output).await,
        Backup::Changes(args) => changes::run(&args, output).await,
        Backup::Prune(args) => remove::prune(&args, output).await,
        Backup::Rm(args) => remove::remove(&args, output).await,
    }
}

#[cfg(test)]
pub(crate) mod tests;
