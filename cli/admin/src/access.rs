//! Implements the commands around the access policy: `access`, `cert revoke`, `limit`, `usage` and
//! `erase`. `connection` connects and reports changes for all of them.

mod connection;
mod grant;
mod token;
mod issuer;
pub mod revoke;
pub mod limit;
pub mod usage;
pub mod erase;
pub(crate) mod deletion;

use coracle_cli_base::args::{Access, Audited, Global};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_client::admin::access::{AuditUpdate, Mode};
use serde::Serialize;

use connection::{Connection, keyspace_phrase};

#[derive(Serialize)]
struct ModeView {
    mode: &'static str,
}

/// Runs an `access` subcommand.
pub async fn run(command: Access, global: &Global, output: &Output) -> Result<(), Failure> {
    match command {
        Access::Grant { scope, to } => grant::grant(&scope, &to, global, output).await,
        Access::Revoke { scope, from, exact } => {
            grant::revoke(&scope, &from, exact, global, output).await
        }
        Access::Ls => grant::list(global, output).await,
        Access::Explain(explain) => grant::explain(explain, global, output).await,
        Access::Mode { mode: Some(mode) } => set_mode(mode, global, output).await,
        Access::Mode { mode: None } => {
            let mode = Connection::open(global).await?.policy().await?.mode.as_str();
            output.item("AccessMode", &ModeView { mode }, || mode.to_owned())
        }
        Access::Token(token) => token::run(token, global, output).await,
        Access::Issuer(issuer) => issuer::run(issuer, global, output).await,
        Access::Audit { keyspace, what } => audit(&keyspace, &what, global, output).await,
    }
}

async fn set_mode(mode: Mode, global: &Global, output: &Output) -> Result<(), Failure> {
    let result = Connection::open(global).await?.access.set_mode(mode).await;
    let change = connection::changed(format!("set the mode to {mode}"), result)?;
    change.print(&format!("the mode is now {mode}"), &format!("the mode is {mode}"), output)
}

async fn audit(
    keyspace: &str,
    what: &Audited,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let setting = |on: bool, off: bool| (on || off || what.off).then_some(on);
    let mut update = AuditUpdate::new(keyspace);
    update.reads = setting(what.reads, what.no_reads);
    update.writes = setting(what.writes, what.no_writes);
    let result = Connection::open(global).await?.access.update_audit(&update).await;
    let subject = format!("auditing of {}", keyspace_phrase(keyspace));
    let change = connection::changed(format!("set {subject}"), result)?;
    change.print(&format!("{subject} set"), &format!("{subject} has these settings"), output)
}
