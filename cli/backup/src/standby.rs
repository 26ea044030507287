//! Implements `coracle standby`, a client that fills a standby from a bucket and changes the roles
//! of clusters. `standby.proto` gives the order of its calls.
//!
//! A `follower` imports the `base`s and `deltas` of its `origin`, as far as the `markers` allow,
//! and holds one `checked_delta` at a time. `sweep` deletes what a base's `windows` lack, and
//! `stored` keeps in the standby what a promotion needs without the bucket. `follow` runs a
//! follower as a service. `promote` runs its `checks`, also of `subscriptions`, the last follower,
//! and its `own_backup`. `decide` has their decisions.
//!
//! - An import reads nothing, so repeating it is harmless.
//! - The position names a delta or base before its first write, so a torn state never opens.
//! - Keyspaces advance together: a gap in one stops all until the next base.

mod stop;
mod decide;
mod origin;
mod markers;
mod follower;
mod stored;
mod windows;
mod sweep;
mod erase;
mod base;
mod checked_delta;
mod deltas;
mod status;
mod follow;
mod plan;
mod subscriptions;
mod own_backup;
mod checks;
mod promote;
mod abort;

use coracle_cli_base::args::{Global, Standby};
use coracle_cli_base::context::{EnvVars, Target, resolve};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_client::Client;

/// Runs a `standby` subcommand.
pub async fn run(command: Standby, global: &Global, output: &Output) -> Result<(), Failure> {
    // Boxed, because these futures are large and every command's stack would hold them.
    match command {
        Standby::Follow(args) => Box::pin(follow::run(&args, global, output)).await,
        Standby::Status => status::run(global, output).await,
        Standby::Promote(args) => Box::pin(promote::run(&args, global, output)).await,
        Standby::Abort(args) => Box::pin(abort::run(&args, global, output)).await,
    }
}

/// Connects to the cluster that `--from` names. Flags for credentials hold for both clusters.
async fn connect_primary(from: &str, global: &Global) -> Result<(Target, Client), Failure> {
    let global = match from.contains(':') {
        true => Global { endpoints: vec![from.to_owned()], context: None, ..global.clone() },
        false => Global { endpoints: Vec::new(), context: Some(from.to_owned()), ..global.clone() },
    };
    let target = resolve(&global, &EnvVars::read())?;
    let client = target.client(&global).await?;
    Ok((target, client))
}

#[cfg(test)]
mod tests;
