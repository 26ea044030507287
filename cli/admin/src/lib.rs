//! Implements the commands that operate a cluster. It must not know the other commands.

pub mod delete_range;
pub mod access;
pub mod admin;
pub mod top;
pub mod doctor;

use coracle_cli_base::args::{Cert, Command, Global, Node, Operation};
use coracle_cli_base::failure::Running;
use coracle_cli_base::output::Output;
use coracle_cli_base::{cert, watch};

/// Runs a command. Panics if it is another crate's.
pub fn run<'a>(command: Command, global: &'a Global, output: &'a Output) -> Running<'a> {
    match command {
        Command::DeleteRange(args) => Box::pin(delete_range::run(args, global, output)),
        Command::Init(args) => Box::pin(admin::cluster::init(args, global, output)),
        Command::Status { watch } => {
            let status = async move || admin::cluster::status(global, output).await;
            Box::pin(watch::show(watch, output, status))
        }
        Command::Doctor { args, settings } => {
            Box::pin(doctor::run(args, *settings, global, output))
        }
        Command::Support => Box::pin(doctor::support::run(global, output)),
        Command::Top(args) => Box::pin(top::run(args, global, output)),
        Command::Node(Node::Ls { all, watch }) => {
            let list =
                async move || admin::node::run(Node::Ls { all, watch }, global, output).await;
            Box::pin(watch::show(watch, output, list))
        }
        Command::Operation(Operation::Ls { watch }) => {
            let list =
                async move || admin::operation::run(Operation::Ls { watch }, global, output).await;
            Box::pin(watch::show(watch, output, list))
        }
        Command::Node(args) => Box::pin(admin::node::run(args, global, output)),
        Command::Shard(args) => Box::pin(admin::shard::run(args, global, output)),
        Command::Replica(args) => Box::pin(admin::replica::run(args, global, output)),
        Command::Ring(args) => Box::pin(admin::layout::run(args, global, output)),
        Command::Region(_) => Box::pin(admin::region::list(global, output)),
        Command::Scale(args) => Box::pin(admin::scale::run(args, global, output)),
        Command::Rebalance(args) => Box::pin(admin::rebalance::run(args, global, output)),
        Command::Operation(args) => Box::pin(admin::operation::run(args, global, output)),
        Command::Keyspace(args) => Box::pin(admin::keyspace::run(args, global, output)),
        Command::Upgrade(args) => Box::pin(admin::upgrade::run(args, global, output)),
        Command::Cert(Cert::Local(args)) => Box::pin(async move { cert::run(args, output) }),
        Command::Cert(Cert::Revoke { file, key }) => {
            Box::pin(async move { access::revoke::run(file.as_deref(), key, global, output).await })
        }
        Command::Access(args) => Box::pin(access::run(args, global, output)),
        Command::Limit(args) => Box::pin(access::limit::run(args, global, output)),
        Command::Usage => Box::pin(access::usage::run(global, output)),
        Command::Erase(args) => Box::pin(access::erase::run(args, global, output)),
        Command::Config(args) => Box::pin(async move { admin::config::run(args, output) }),
        Command::Context(it) => Box::pin(async move { admin::context::run(it, global, output) }),
        Command::Version => Box::pin(async move { admin::pages::version(output) }),
        Command::Completion { shell } => {
            Box::pin(async move { admin::pages::completion(shell, output) })
        }
        Command::Man { dir } => Box::pin(async move { admin::pages::man(dir.as_deref(), output) }),
        _ => unreachable!("`dispatch` passes only this crate's commands"),
    }
}
