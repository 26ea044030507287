//! Does all that precedes a restore's first change: chooses the base, collects the erasures, and
//! checks that the keyspaces can take the records.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_backup::Error as BucketError;
use coracle_backup::catalog::{self, BaseName, Choice};
use coracle_client::admin::OperationId;
use coracle_client::{Client, Keyspace, Version};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::args::SourceArgs;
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
        Some((plan, id)) => {
            check_not_outdated(&plan, id, options, &backup.bases)?;
            let verb = if options.dry_run { "found" } else { "continuing" };
            output.note(&format!("{verb} unfinished restore {id} from {}", describe(&plan)));
            if options.mode != Mode::Closed {
                output.note("to compare the keys that it has passed, run it again when it is done");
            }
            plan
        }
        None => {
            let plan = choose(backup, options, output).await?;
            if control.begin(&plan.request(true)).await?.is_none() {
                check_keyspaces(client, &plan).await?;
            }
            check_present(&plan, &backup.bases).await?;
            output.note(&format!("using {}", describe(&plan)));
            plan
        }
    };
    let Location { bucket, keys, bases } = backup;
    let erasures = fetch(|| Erasures::read(bucket, keys, bases, &plan.base)).await;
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
        let mut commands = vec![options.clone()];
        if options.source.base == Some(name.version) {
            // Naming the base also continues a restore that took it as the newest.
            let source = SourceArgs { base: None, ..options.source.clone() };
            commands.push(Options { source, ..options.clone() });
        }
        for command in commands {
            let Ok(plan) = Plan::new(command, base.clone()) else { continue };
            match control.begin(&plan.request(true)).await {
                Ok(Some(recorded)) => return Ok(Some((plan, recorded.id))),
                Err(failure) if failure.exit == Exit::Unreachable => return Err(failure),
                Ok(None) | Err(_) => {}
            }
        }
    }
    Ok(None)
}

/// Refuses to continue in place with a base that is no longer the newest, unless it is named. Such
/// a restore closes nothing, so it is easily forgotten until a later incident.
fn check_not_outdated(
    plan: &Plan,
    id: OperationId,
    options: &Options,
    bases: &[BaseName],
) -> Result<(), Failure> {
    let wants_newest = options.source.base.is_none() && options.source.at_ms.is_none();
    let newest = catalog::choose(bases, Choice::Newest).map_or(0, |chosen| chosen.base.version);
    if options.mode == Mode::Closed || !wants_newest || newest <= plan.version() {
        return Ok(());
    }
    let (base, version) = (describe(plan), plan.version());
    let what = format!("restore {id} from {base} is unfinished, and base {newest} is newer");
    Err(Failure::new(Exit::Precondition, what).next(format!(
        "continue it by adding --base {version}; or for the newer base, coracle operation cancel \
         {id} and run the same command"
    )))
}

/// Checks that each needed file exists with its size, while another base can still be used.
async fn check_present(plan: &Plan, bases: &[BaseName]) -> Result<(), Failure> {
    find_files(plan).await.map_err(|error| {
        let failure = source::failure("read the backup", &error);
        match older_than(bases, plan.base.folder()).filter(|_| failure.exit == Exit::Unhealthy) {
            Some(older) => failure.next(format!(
                "nothing was changed: put back a good copy of the object, or use the base before \
                 it with --base {older}"
            )),
            None => failure,
        }
    })
}

async fn find_files(plan: &Plan) -> Result<(), BucketError> {
    let (base, bucket) = (&plan.base, plan.base.bucket());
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

/// Plans a new restore of the base that the options name.
async fn choose(backup: &Location, options: &Options, output: &Output) -> Result<Plan, Failure> {
    let name = backup.choose(&options.source, output)?;
    let base = fetch(|| backup.base(&name)).await;
    let base = base.map_err(|error| source::failure("open the base", &error))?;
    source::check_current(&backup.bases, &base, &options.source)?;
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

fn describe(plan: &Plan) -> String {
    format!("base {} of {}", plan.version(), timestamp(plan.base.manifest().taken_at_ms))
}
