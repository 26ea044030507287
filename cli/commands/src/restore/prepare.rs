//! Does all that precedes a restore's first change: chooses the base, collects the erasures, and
//! checks that the keyspaces can take the records.

use std::sync::Arc;

use coracle_backup::Error as BucketError;
use coracle_backup::catalog::BaseName;
use coracle_client::admin::OperationId;
use coracle_client::{Client, Keyspace, Version};
use futures_util::TryStreamExt;

use crate::backup::erasures::Erasures;
use crate::backup::source::{self, Location};
use crate::failure::{Exit, Failure};
use crate::output::{Output, timestamp};
use crate::quote::printable;

use super::control::Control;
use super::plan::{Mode, Options, Plan};
use super::retry::{call, fetch};

/// Newest bases that are searched for an unfinished restore if the caller may not list operations.
/// Beyond: the restore is not continued.
const BASES_SEARCHED_MAX: usize = 16;

/// A restore that the cluster would accept.
pub(super) struct Prepared {
    pub(super) plan: Arc<Plan>,
    pub(super) erasures: Erasures,
    /// The version of the complete base before this one.
    pub(super) older: Option<u64>,
}

/// Prepares a restore, changing nothing.
pub(super) async fn prepare(
    client: &Client,
    control: &impl Control,
    backup: &Location,
    options: &Options,
    output: &Output,
) -> Result<Prepared, Failure> {
    let plan = match find_unfinished(control, backup, options).await? {
        Some((plan, id)) => {
            let verb = if options.dry_run { "found" } else { "continuing" };
            output.note(&format!("{verb} unfinished restore {id} from {}", describe(&plan)));
            plan
        }
        None => {
            let plan = choose(backup, options, output).await?;
            if control.begin(&plan.request(true)).await?.is_none() {
                check_keyspaces(client, &plan).await?;
            }
            output.note(&format!("using {}", describe(&plan)));
            plan
        }
    };
    let Location { bucket, keys, bases } = backup;
    let erasures = fetch(|| Erasures::read(bucket, keys, bases, &plan.base)).await;
    let mut erasures = erasures.map_err(|error| source::failure("read the erasures", &error))?;
    for warning in erasures.warnings() {
        output.note(&printable(&warning));
    }
    match control.erasures().await? {
        Some(known) => erasures.add(known),
        None => output.note(
            "warning: without the monitor role, only the erasures in the bucket are repeated",
        ),
    }
    let older = older_than(bases, plan.base.folder());
    Ok(Prepared { plan: Arc::new(plan), erasures, older })
}

/// Finds the restore that the same command began earlier, whose base may no longer be the newest.
async fn find_unfinished(
    control: &impl Control,
    backup: &Location,
    options: &Options,
) -> Result<Option<(Plan, OperationId)>, Failure> {
    let versions = control.unfinished().await?;
    let is_candidate = |base: &&BaseName| {
        base.complete && versions.as_ref().is_none_or(|versions| versions.contains(&base.version))
    };
    for name in backup.bases.iter().rev().filter(is_candidate).take(BASES_SEARCHED_MAX) {
        // A base that this command cannot use is that of another restore.
        let base = match fetch(|| backup.base(name)).await {
            Ok(base) => base,
            Err(error @ BucketError::Unavailable { .. }) => {
                return Err(source::failure("read the backup", &error));
            }
            Err(_) => continue,
        };
        let Ok(plan) = Plan::new(options.clone(), base) else { continue };
        match control.begin(&plan.request(true)).await {
            Ok(Some(recorded)) => return Ok(Some((plan, recorded.id))),
            Err(failure) if failure.exit == Exit::Unreachable => return Err(failure),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(None)
}

/// Plans a new restore of the base that the options name.
async fn choose(backup: &Location, options: &Options, output: &Output) -> Result<Plan, Failure> {
    let name = backup.choose(&options.source, output)?;
    let base = fetch(|| backup.base(&name)).await;
    let base = base.map_err(|error| source::failure("open the base", &error))?;
    // A new cluster may have been backed up before its restore.
    let is_empty = options.source.base.is_none() && base.manifest().records() == 0;
    if let Some(older) = older_than(&backup.bases, base.folder()).filter(|_| is_empty) {
        let what = format!("base {} has no records: nothing was restored", name.version);
        let next =
            format!("select the previous one with --base {older}, or this one by its version");
        return Err(Failure::new(Exit::Precondition, what).next(next));
    }
    Plan::new(options.clone(), base)
}

/// Refuses an open keyspace with keys before it is closed, which would interrupt its clients.
async fn check_keyspaces(client: &Client, plan: &Plan) -> Result<(), Failure> {
    if plan.options.mode != Mode::Closed {
        return Ok(());
    }
    let (admin, names) = (client.admin(), plan.names());
    let states = call(|| admin.keyspace_states()).await;
    for state in states.map_err(|error| Failure::call("list the keyspaces", &error))? {
        let name = &state.info.name;
        if !state.is_closed()
            && names.contains(name)
            && probe(&client.keyspace(name), name).await?.has_keys
        {
            return Err(not_empty(name));
        }
    }
    Ok(())
}

/// The state of a keyspace.
pub(super) struct Probe {
    /// A version that is fixed on all shards, above every acknowledged write.
    pub(super) version: Version,
    pub(super) has_keys: bool,
}

/// Scans a keyspace for its first key.
pub(super) async fn probe(handle: &Keyspace, name: &str) -> Result<Probe, Failure> {
    let pages = call(|| handle.scan(..).keys_only().limit(1).pages().try_collect::<Vec<_>>()).await;
    let pages = pages.map_err(|error| Failure::call(format!("scan keyspace {name}"), &error))?;
    let version = pages.first().map(|page| page.version).unwrap_or_default();
    Ok(Probe { version, has_keys: pages.iter().any(|page| !page.entries.is_empty()) })
}

/// Builds the error for a keyspace that holds keys.
pub(super) fn not_empty(name: &str) -> Failure {
    Failure::new(Exit::Precondition, format!("keyspace {name} holds keys: nothing was restored"))
        .next("restore beside it with -k NAME --as NEW_NAME, or into it with --in-place")
}

fn older_than(bases: &[BaseName], folder: &str) -> Option<u64> {
    let before = bases.iter().take_while(|base| base.folder != folder);
    before.filter(|base| base.complete).last().map(|base| base.version)
}

fn describe(plan: &Plan) -> String {
    format!("base {} of {}", plan.version(), timestamp(plan.base.manifest().taken_at_ms))
}
