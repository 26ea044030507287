//! Implements `coracle restore`, which brings a backup's records into a cluster.
//!
//! `prepare` chooses the moment, checks its backup deltas and refuses what cannot work or would
//! leave its `ring`, and `run` records the restore as a job. The records then take one of two ways:
//!
//! - `fill` has closed keyspaces filled by loads, first of the base and then of the changes from
//!   `replay`. Their versions ascend, so they may arrive in any order, or twice.
//! - `copy` passes the records of `files` to `writer`, whose writes are conditional, so that a
//!   repeated or late one is harmless. The deltas are merged with the base first, so each key is
//!   written once. This serves restores in place and dry runs.
//!
//! For `--exact` and `--replace`, `sweep` then deletes new keys. `subscriptions` and `policy` carry
//! over what refers to keyspaces by their ids, and `indexes` declares the backup's indexes.
//! `predecessor` retires the cluster that is replaced.
//!
//! - The recorded position covers only complete files, so a continued run misses nothing.
//! - A closed keyspace opens only after every load is complete.

mod stop;
mod decide;
mod position;
mod ring;
mod plan;
mod subscriptions;
mod indexes;
mod files;
mod key_index;
mod writer;
mod copy;
mod replay;
mod fill;
mod sweep;
mod control;
mod policy;
mod predecessor;
mod prepare;
mod summary;
mod run;

use std::pin::pin;

use coracle_cli_base::args::{Addressing, Global, RestoreArgs};
use coracle_cli_base::context::client;
use coracle_cli_base::encoding::{decode_argument, escape};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::retries::OUTAGE_MAX;
use coracle_cli_base::rings::Abroad;
use coracle_cli_base::world::Environment;
use coracle_cli_base::{prompt, source};
use coracle_proto::limits::check_keyspace_name;

use plan::{Mode, Options, Plan};

/// Runs `coracle restore`. It handles Ctrl-C itself, in order to pause the job.
pub async fn run(args: RestoreArgs, global: &Global, output: &Output) -> Result<(), Failure> {
    let options = options(&args, global)?;
    let mut interrupt = pin!(Environment::current().interrupted());
    let preparing = async {
        let backup = source::locate_within(&args.source.location, OUTAGE_MAX).await?;
        let (_, client) = client(global).await?;
        let prepared = prepare::prepare(&client, &client, &backup, &options, output).await?;
        if options.deletes_new_keys() && !options.dry_run && !args.yes {
            confirm(&prepared.plan, output).await?;
        }
        Ok::<_, Failure>((client, prepared))
    };
    let (client, prepared) = tokio::select! {
        biased;
        () = interrupt.as_mut() => {
            return Err(Failure::new(Exit::Interrupted, "interrupted; this run changed nothing"));
        }
        prepared = preparing => prepared?,
    };
    let summary = run::execute(&client, &client, prepared, output, interrupt).await?;
    output.item("Restore", &summary, || summary.text())?;
    output.flush()?;
    for note in summary.notes() {
        output.note(&note);
    }
    Ok(())
}

fn options(args: &RestoreArgs, global: &Global) -> Result<Options, Failure> {
    if let Some(name) = &args.new_name {
        check_keyspace_name(name).map_err(|error| Failure::usage(format!("--as: {error}")))?;
    }
    let addressing = Addressing { keyspace: None, encoding: args.encoding };
    let prefix =
        decode_argument(&addressing, "--prefix", args.prefix.as_deref().unwrap_or_default())?;
    // An unset shell variable must not widen --exact to the whole keyspace.
    if args.prefix.is_some() && prefix.is_empty() {
        return Err(Failure::usage("--prefix is empty").next("leave it out to restore all keys"));
    }
    Ok(Options {
        source: args.source.clone(),
        keyspace: args.keyspace.clone(),
        new_name: args.new_name.clone(),
        ring: args.ring.clone(),
        abroad: Abroad::new(args.accept_abroad, global),
        prefix,
        arcs: args.arcs.clone(),
        mode: match (args.in_place, args.exact) {
            (false, _) => Mode::Closed,
            (true, false) => Mode::InPlace,
            (true, true) => Mode::Exact,
        },
        replace: args.replace,
        bytes_per_second: args.rate,
        renew_ttl: args.renew_ttl,
        lower_versions: args.lower_versions,
        with_grants: args.with_grants,
        accept_alive: args.accept_alive,
        accept_lost: args.accept_lost,
        without_marker: args.without_marker,
        dry_run: args.dry_run,
    })
}

/// Asks before `--exact` or `--replace` discards writes.
async fn confirm(plan: &Plan, output: &Output) -> Result<(), Failure> {
    let names = plan.names();
    let keys = match &plan.options.prefix[..] {
        [] => "all keys".to_owned(),
        prefix => format!("the keys with prefix \"{}\"", escape(prefix)),
    };
    let others = match names.len() {
        1 => String::new(),
        all => format!("all {all} keyspaces of the backup, starting with "),
    };
    let name = &names[0];
    let what = format!("this takes back every change to {keys} in {others}keyspace {name}");
    let mismatch = "nothing was changed: that is not the keyspace's name";
    let next = match plan.options.replace {
        true => "pass --yes",
        false => "see the changes with --dry-run, or pass --yes",
    };
    prompt::confirm_name(name, &what, next, mismatch, output).await
}

#[cfg(test)]
mod tests;
