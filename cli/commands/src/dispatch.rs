//! Starts a parsed command, for the program and for the console. The caller handles Ctrl-C.

use futures_util::future::LocalBoxFuture;

use crate::args::{Cert, Command, Global, Node, Operation};
use crate::failure::Failure;
use crate::output::Output;
use crate::{
    access, admin, backup, cert, data, delete_range, doctor, export, feed, import, recover,
    restore, standby, top, watch,
};

/// A command that runs when it is awaited.
pub type Running<'a> = LocalBoxFuture<'a, Result<(), Failure>>;

/// Runs a command. Refuses `server`, `console`, `demo` and `lock`, which the program runs itself.
pub fn run<'a>(command: Command, global: &'a Global, output: &'a Output) -> Running<'a> {
    match command {
        Command::Put(args) => Box::pin(data::put(args, global, output)),
        Command::Get(args) => Box::pin(data::get(args, global, output)),
        Command::Increment(args) => Box::pin(data::increment(args, global, output)),
        Command::Touch(args) => Box::pin(data::touch(args, global, output)),
        Command::Delete(args) => Box::pin(data::delete(args, global, output)),
        Command::Batch(args) => Box::pin(data::batch(args, global, output)),
        Command::DeleteRange(args) => Box::pin(delete_range::run(args, global, output)),
        Command::Scan(args) => Box::pin(data::scan(args, global, output)),
        Command::Import(args) => Box::pin(import::run(args, global, output)),
        Command::Export(args) => Box::pin(export::run(args, global, output)),
        Command::Feed(args) => Box::pin(feed::run(args, global, output)),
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
        Command::Recover(args) => Box::pin(recover::run(args, global, output)),
        Command::Backup(args) => Box::pin(backup::run(args, global, output)),
        Command::Restore(args) => Box::pin(restore::run(args, global, output)),
        Command::Standby(args) => Box::pin(standby::run(args, global, output)),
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
        Command::Server(_) | Command::Console { .. } | Command::Demo(_) | Command::Lock(_) => {
            Box::pin(async { Err(Failure::usage("the console runs no such command")) })
        }
    }
}

/// Runs a single-request command, explaining delays caused by a lost quorum.
pub fn run_request<'a>(command: Command, global: &'a Global, output: &'a Output) -> Running<'a> {
    Box::pin(admin::quorum::with_diagnosis(run(command, global, output), global, output))
}
