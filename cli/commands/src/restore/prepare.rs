//! Does all that precedes a restore's first change: chooses the moment, reads its deltas, collects
//! the erasures, and checks that the keyspaces can take the records.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_backup::Error as BucketError;
use coracle_backup::catalog::{self, BaseName, Choice};
use coracle_client::admin::OperationId;
use coracle_client::{Client, Keyspace, Version};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::args::{At, SourceArgs};
use crate::backup::erasures::{Erasures, version_ms};
use crate::backup::merge::{deletion_warning, last_changes};
use crate::backup::moment::Moment;
use crate::backup::source::{self, Location};
use crate::failure::{Exit, Failure};
use crate::output::Output;
use crate::quote::printable;

use super::control::Control;
use super::plan::{Mode, Options, Plan};
use super::retry::{call, fetch};

/// Newest bases that are searched for an unfinished restore if the caller may not list operations.
/// Beyond: the restore is not continued.
const BASES_SEARCHED_MAX: usize = 16;

/// Bases before a moment on which its unfinished restore may rest. The later one may have been
/// running when the restore began.
const BASES_PER_MOMENT: usize = 2;

/// How much later the moment that a command means today may be than that of its unfinished restore
/// in place. Beyond: it is taken for another incident, and the restore is not continued.
const OUTDATED_MS: u64 = 3_600_000;

/// File lists that are read at once. They are small, so latency dominates.
const LISTS_IN_FLIGHT: usize = 8;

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
        Some((mut plan, id)) => {
            check_not_outdated(&plan, id, options, &backup.bases)?;
            let verb = if options.dry_run { "found" } else { "continuing" };
            output.note(&format!("{verb} unfinished restore {id} from {}", plan.moment.describe()));
            if options.mode != Mode::Closed {
                output.note("to compare the keys that it has passed, run it again when it is done");
            }
            read_deltas(&mut plan, output).await?;
            plan
        }
        None => {
            let mut plan = choose(backup, options, output).await?;
            if control.begin(&plan.request(true)).await?.is_none() {
                check_keyspaces(client, &plan).await?;
            }
            check_present(&plan, &backup.bases).await?;
            output.note(&format!("using {}", plan.moment.describe()));
            read_deltas(&mut plan, output).await?;
            if plan.changes.as_ref().is_some_and(|changes| changes.pages() == 0) {
                check_has_records(&plan.moment, options, &backup.bases)?;
            }
            plan
        }
    };
    let erasures = fetch(|| plan.moment.erasures(backup)).await;
    let mut erasures = erasures.map_err(|error| source::failure("read the erasures", &error))?;
    erasures.check_keys(&options.source)?;
    for warning in erasures.warnings() {
        output.note(&printable(&warning));
    }
    match control.erasures().await? {
        Some(known) => erasures.add(known),
        None => output.note(
            "warning: without the monitor role, only the erasures in the bucket are repeated",
        ),
    }
    let older = older_than(&backup.bases, plan.moment.base.folder());
    Ok(Prepared { plan: Arc::new(plan), erasures, older })
}

/// Reads the plan's deltas, so that damage in them is found before anything changes.
async fn read_deltas(plan: &mut Plan, output: &Output) -> Result<(), Failure> {
    let filled = plan.keyspaces.iter().filter(|selected| !selected.is_omitted);
    let ids = filled.map(|selected| selected.source.id).collect();
    plan.changes = last_changes(&plan.moment, ids, &plan.options.prefix, output).await?;
    for (name, last) in plan.deleted() {
        output.note(&deletion_warning(&name, last));
    }
    Ok(())
}

/// Finds the restore that the same command began earlier, whose moment may no longer be the newest.
async fn find_unfinished(
    control: &impl Control,
    backup: &Location,
    options: &Options,
) -> Result<Option<(Plan, OperationId)>, Failure> {
    let source = &options.source;
    for (name, version) in candidates(control.unfinished().await?, &backup.bases, source) {
        let open = || async move {
            Moment::of(backup, name, backup.base(name).await?).towards(version).await
        };
        // A moment that this command cannot use is that of another restore.
        let moment = match fetch(open).await {
            Ok(moment) if moment.version() == version => moment,
            Err(error @ BucketError::Unavailable { .. }) => {
                return Err(source::failure("read the backup", &error));
            }
            Ok(_) | Err(_) => continue,
        };
        let mut commands = vec![options.clone()];
        if source.base == Some(version) || source.at == Some(At::Version(version)) {
            // Naming the version also continues a restore that took it as the newest.
            let source = SourceArgs { base: None, at: None, ..source.clone() };
            commands.push(Options { source, ..options.clone() });
        }
        for command in commands {
            let Ok(plan) = Plan::new(command, moment.clone()) else { continue };
            match control.begin(&plan.request(true)).await {
                Ok(Some(recorded)) => return Ok(Some((plan, recorded.id))),
                Err(failure) if failure.exit == Exit::Unreachable => return Err(failure),
                Ok(None) | Err(_) => {}
            }
        }
    }
    Ok(None)
}

/// Lists the bases and versions that an unfinished restore may have, newest first. `unfinished` is
/// `None` if the caller may not list operations.
fn candidates<'a>(
    unfinished: Option<Vec<u64>>,
    bases: &'a [BaseName],
    source: &SourceArgs,
) -> Vec<(&'a BaseName, u64)> {
    let complete = || bases.iter().rev().filter(|base| base.complete);
    let mut versions = unfinished.unwrap_or_else(|| {
        let newest = complete().take(BASES_SEARCHED_MAX).map(|base| base.version);
        newest.chain(source.at.and_then(At::version)).collect()
    });
    versions.sort_unstable();
    versions.dedup();
    let mut found = Vec::new();
    for version in versions.into_iter().rev() {
        let before = complete().filter(|base| base.version <= version).take(BASES_PER_MOMENT);
        for base in before.filter(|base| source.base.is_none() || base.version == version) {
            found.push((base, version));
            if base.version == version {
                break;
            }
        }
    }
    found
}

/// Refuses to continue in place with a moment that the command no longer means. Such a restore
/// closes nothing, so it is easily forgotten until a later incident.
fn check_not_outdated(
    plan: &Plan,
    id: OperationId,
    options: &Options,
    bases: &[BaseName],
) -> Result<(), Failure> {
    let wanted_ms = match (options.source.base, options.source.at) {
        _ if options.mode == Mode::Closed => return Ok(()),
        (None, None | Some(At::Latest)) => u64::MAX,
        (None, Some(At::Ago { ms, .. })) => ms,
        _ => return Ok(()),
    };
    let (moment, version) = (&plan.moment, plan.version());
    let chosen = catalog::choose(bases, Choice::AtOrBefore(wanted_ms));
    let newest = chosen.map_or(0, |chosen| chosen.base.version);
    let meant_ms = version_ms(newest).max(version_ms(moment.newest).min(wanted_ms));
    let (kind, flag, newer) = match moment.is_base() {
        true if newest > version => ("base", "--base", format!("base {newest} is newer")),
        false if meant_ms > version_ms(version) + OUTDATED_MS => {
            ("moment", "--at", "the command now means a much later moment".to_owned())
        }
        _ => return Ok(()),
    };
    let what = format!("restore {id} from {} is unfinished, and {newer}", moment.describe());
    let anew =
        format!("for the newer {kind}, coracle operation cancel {id} and run the same command");
    Err(Failure::new(Exit::Precondition, what).next(match wanted_ms {
        u64::MAX => format!("continue it by adding {flag} {version}; or {anew}"),
        _ => format!("{anew}; for the older one, cancel it and use {flag} {version}"),
    }))
}

/// Checks that each needed file exists with its size, while another base can still be used.
async fn check_present(plan: &Plan, bases: &[BaseName]) -> Result<(), Failure> {
    find_files(plan).await.map_err(|error| {
        let failure = source::failure("read the backup", &error);
        match older_than(bases, plan.moment.base.folder())
            .filter(|_| failure.exit == Exit::Unhealthy)
        {
            Some(older) => failure.next(format!(
                "nothing was changed: put back a good copy of the object, or use the base before \
                 it with --base {older}"
            )),
            None => failure,
        }
    })
}

async fn find_files(plan: &Plan) -> Result<(), BucketError> {
    let (base, bucket) = (&plan.moment.base, plan.moment.base.bucket());
    let listing = fetch(|| bucket.list(base.folder())).await?;
    let sizes: BTreeMap<String, u64> = listing.objects.into_iter().collect();
    let lists = plan.arcs().into_iter().map(|arc| fetch(move || base.files(arc)));
    let mut lists = stream::iter(lists.collect::<Vec<_>>()).buffered(LISTS_IN_FLIGHT);
    while let Some(files) = lists.try_next().await? {
        for file in files.iter().filter(|file| plan.needs(file)) {
            let (name, expected) = (&file.object.name, file.object.size);
            let object = bucket.url().object(name);
            match name.rsplit_once('/').and_then(|(_, last)| sizes.get(last)) {
                None => return Err(BucketError::Missing { object }),
                Some(size) if *size != expected => {
                    let why = format!("it has {size} bytes, but was written with {expected}");
                    return Err(BucketError::Damaged { object, why });
                }
                Some(_) => {}
            }
        }
    }
    Ok(())
}

/// Plans a new restore of the moment that the options name.
async fn choose(backup: &Location, options: &Options, output: &Output) -> Result<Plan, Failure> {
    let name = backup.choose(&options.source, output)?;
    let base = fetch(|| backup.base(&name)).await;
    let base = base.map_err(|error| source::failure("open the base", &error))?;
    source::check_current(&backup.bases, &base, &options.source)?;
    let base = Moment::of(backup, &name, base);
    let moment = fetch(|| base.select(&options.source)).await;
    let moment = moment.map_err(|error| source::failure("read the deltas", &error))?;
    moment.check(&options.source, output)?;
    moment.warn_if_superseded(backup, output).await;
    if moment.is_base() {
        check_has_records(&moment, options, &backup.bases)?;
    } else if let Some(name) = &options.keyspace {
        moment.check_not_deleted(name).await?;
    }
    Plan::new(options.clone(), moment)
}

/// Refuses an empty base that hides an older one: a new cluster may have been backed up before its
/// restore.
fn check_has_records(
    moment: &Moment,
    options: &Options,
    bases: &[BaseName],
) -> Result<(), Failure> {
    let manifest = moment.base.manifest();
    let is_empty = options.source.base.is_none() && manifest.records() == 0;
    let Some(older) = older_than(bases, moment.base.folder()).filter(|_| is_empty) else {
        return Ok(());
    };
    let what = format!("base {} has no records: nothing was restored", manifest.version);
    let next = format!(
        "select an earlier moment with --at, the previous base with --base {older}, or this one by \
         its version"
    );
    Err(Failure::new(Exit::Precondition, what).next(next))
}

/// Refuses an open keyspace with keys before it is closed, which would interrupt its clients.
async fn check_keyspaces(client: &Client, plan: &Plan) -> Result<(), Failure> {
    if plan.options.mode != Mode::Closed {
        return Ok(());
    }
    let admin = client.admin();
    let states = call(|| admin.keyspace_states()).await;
    for state in states.map_err(|error| Failure::call("list the keyspaces", &error))? {
        let name = &state.info.name;
        if !state.is_closed()
            && plan.needs_empty(name)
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
        .next(
            "restore beside it with -k NAME --as NEW_NAME, into it with --in-place, or over it \
             with --replace",
        )
}

fn older_than(bases: &[BaseName], folder: &str) -> Option<u64> {
    let before = bases.iter().take_while(|base| base.folder != folder);
    before.filter(|base| base.complete).last().map(|base| base.version)
}
