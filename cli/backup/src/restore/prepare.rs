//! Does all that precedes a restore's first change: chooses the moment, reads its deltas, collects
//! the erasures, and checks that the keyspaces can take the records.

use std::sync::Arc;

use coracle_backup::catalog::BaseName;
use coracle_backup::delta::Change;
use coracle_backup::erasures::{Erasures, version_ms};
use coracle_backup::location::Location;
use coracle_backup::manifest::FileEntry;
use coracle_backup::moment::Moment;
use coracle_backup::{Error as BucketError, Keys, data};
use coracle_cli_base::args::{At, SourceArgs};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, count_of};
use coracle_cli_base::quote::printable;
use coracle_cli_base::retries::{OUTAGE_MAX, call};
use coracle_cli_base::source;
use coracle_client::admin::OperationId;
use coracle_client::{Client, Keyspace, Version};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::backup::merge::{deletion_warning, last_changes, logged};
use crate::backup::moment::{self, at_words, describe};
use crate::loads::Loader;

use super::control::{Control, Recorded};
use super::plan::{Mode, Options, Plan};
use super::predecessor::Predecessor;
use super::replay::{check_files, survey};

/// Newest bases that are searched for an unfinished restore if the caller may not list operations.
/// Beyond: the restore is not continued.
const BASES_SEARCHED_MAX: usize = 16;

/// Bases before a moment on which its unfinished restore may rest. The later one may have been
/// running when the restore began.
const BASES_PER_MOMENT: usize = 2;

/// How much later the moment that a command means today may be than that of its unfinished restore
/// in place. Beyond: it is taken for another incident, and the restore is not continued.
const OUTDATED_MS: u64 = 3_600_000;

/// Versions before the moment of a restore in place whose deletions are counted: a minute. One
/// mistake deletes at many versions, and a longer time would mostly count rightful deletions.
const DELETIONS_SPAN: u64 = 60_000 << 16;

/// File lists that are read at once. They are small, so latency dominates.
const LISTS_IN_FLIGHT: usize = 8;

/// Files whose sizes are asked for at once. At 20 ms for each, a terabyte takes 40 seconds.
const SIZES_IN_FLIGHT: usize = 32;

/// Size of the deltas, in bases, up to which they are replayed. Beyond: they are mostly overwrites,
/// which a merge drops at a sixth of the cost.
const REPLAYED_BASES_MAX: u64 = 4;

/// Seconds that one file may take under `--rate`: half the history that a closed keyspace keeps for
/// a load's version. Beyond: the rate is refused.
const LOAD_SECONDS_MAX: u64 = 1_800;

/// A restore that the cluster would accept.
pub(super) struct Prepared {
    pub(super) plan: Arc<Plan>,
    pub(super) erasures: Erasures,
    pub(super) keys: Keys,
    /// The flags that reach the same moment from the base before this one.
    pub(super) older: Option<String>,
    pub(super) predecessor: Option<Predecessor>,
}

/// Prepares a restore, changing nothing.
pub(super) async fn prepare(
    client: &Client,
    control: &impl Control,
    backup: &Location,
    options: &Options,
    output: &Output,
) -> Result<Prepared, Failure> {
    let admin = client.admin();
    let rings = call(|| admin.rings()).await;
    let rings = rings.map_err(|error| Failure::call("read the shard map", &error))?;
    let mut plan = match find_unfinished(control, backup, options).await? {
        Some((mut plan, recorded)) => {
            let id = recorded.id;
            plan.ring.check(&rings, output)?;
            check_rate(&plan)?;
            check_not_outdated(&plan, id, options, backup)?;
            let verb = if options.dry_run { "found" } else { "continuing" };
            output.note(&format!("{verb} unfinished restore {id} from {}", describe(&plan.moment)));
            if options.mode != Mode::Closed {
                output.note("to compare the keys that it has passed, run it again when it is done");
            }
            read_deltas(&mut plan, Some(recorded), control, backup, output).await?;
            plan
        }
        None => {
            let mut plan = choose(backup, &admin.cached_map().cluster_id, options, output).await?;
            plan.ring.check(&rings, output)?;
            check_rate(&plan)?;
            let recorded = control.begin(&plan.request(true), &plan.ring).await?;
            if recorded.is_none() {
                check_keyspaces(client, &plan).await?;
            }
            check_present(&plan, backup).await?;
            output.note(&format!("using {}", describe(&plan.moment)));
            read_deltas(&mut plan, recorded, control, backup, output).await?;
            if plan.changes.as_ref().is_some_and(|changes| changes.pages() == 0)
                || plan.replay.as_ref().is_some_and(|replay| !replay.has_changes)
            {
                check_has_records(&plan.moment, options, backup)?;
            }
            if let Some(warning) = earlier_deletions(&plan, backup).await {
                output.note(&warning);
            }
            plan
        }
    };
    let erasures = plan.moment.erasures(backup).await;
    let mut erasures = erasures.map_err(|error| source::failure("read the erasures", &error))?;
    source::check_keys(&erasures, &options.source)?;
    for warning in erasures.warnings() {
        output.note(&printable(&warning));
    }
    match control.erasures().await? {
        Some(known) => erasures.add(known),
        None => output.note(
            "warning: without the monitor role, only the erasures in the bucket are repeated",
        ),
    }
    if options.with_grants {
        let sources: Vec<_> = plan.keyspaces.iter().map(|it| it.source.clone()).collect();
        let grants = plan.moment.last_grants(backup, &sources).await;
        plan.grants = grants.map_err(|error| source::failure("read the grants", &error))?;
    }
    let limits = control.policy().await?.unwrap_or_default().limits;
    limits.iter().filter_map(|it| plan.quota_warning(it)).for_each(|it| output.note(&it));
    let older = source::older_flags(backup, plan.moment.base.manifest().version, &options.source);
    let predecessor = Predecessor::find(client, &plan, backup, output).await?;
    Ok(Prepared { plan: Arc::new(plan), erasures, keys: backup.keys.clone(), older, predecessor })
}

/// Reads the plan's deltas, so that damage in them is found before anything changes.
async fn read_deltas(
    plan: &mut Plan,
    recorded: Option<Recorded>,
    control: &impl Control,
    backup: &Location,
    output: &Output,
) -> Result<(), Failure> {
    let position = recorded.map(|it| it.decode_position()).transpose()?.flatten();
    if plan.options.closes() && !plan.moment.is_base() {
        match position.and_then(|position| position.loads) {
            Some(loads) if loads.merges => {}
            Some(_) => plan.replay = survey(plan, u64::MAX, output).await?,
            None => try_replay(plan, control, backup, output).await?,
        }
    }
    if plan.replay.is_some() {
        logged(&plan.moment, plan.filled_ids(), output);
    } else {
        let prefix = &plan.options.prefix;
        plan.changes = last_changes(&plan.moment, plan.filled_ids(), prefix, output).await?;
    }
    for (name, last) in plan.deleted() {
        output.note(&deletion_warning(&name, last));
    }
    Ok(())
}

/// Refuses a rate at which a load could outlast its version.
fn check_rate(plan: &Plan) -> Result<(), Failure> {
    let all_max = plan.manifest().bytes().saturating_mul(REPLAYED_BASES_MAX);
    let rate_min = all_max.min(data::FULL_BYTES) / LOAD_SECONDS_MAX;
    let Options { mode, bytes_per_second, .. } = plan.options;
    if mode != Mode::Closed || bytes_per_second.is_none_or(|rate| rate >= rate_min) {
        return Ok(());
    }
    let what = format!(
        "--rate is too low to load each file of this backup within {} minutes: this run changed \
         nothing",
        LOAD_SECONDS_MAX / 60
    );
    let next =
        format!("run the same command with --rate {}KiB or more", rate_min.div_ceil(1 << 10));
    Err(Failure::usage(what).next(next))
}

/// Plans to replay the deltas and checks their files, unless they are too large.
async fn try_replay(
    plan: &mut Plan,
    control: &impl Control,
    backup: &Location,
    output: &Output,
) -> Result<(), Failure> {
    let merging = "merging the deltas in a temporary file, because";
    let bytes_max = plan.manifest().bytes().saturating_mul(REPLAYED_BASES_MAX);
    plan.replay = survey(plan, bytes_max, output).await?;
    let Some(replay) = &plan.replay else {
        output.note(&format!("{merging} they are much larger than the base"));
        return Ok(());
    };
    match control.begin(&plan.request(true), &plan.ring).await {
        // A lack of disk space has this exit code. A merge needs less, and mends no other refusal.
        Err(failure) if failure.exit == Exit::Overloaded => {
            output.note(&format!("{merging} the cluster refuses a replay ({})", failure.what));
            plan.replay = None;
            Ok(())
        }
        Err(failure) => Err(failure),
        Ok(_) => {
            let (bucket, keys) = (backup.bucket.clone(), backup.keys.clone());
            let note = |text: &str| output.note(text);
            let loader = Loader::new(control.cluster(), bucket, keys, OUTAGE_MAX, &note);
            let loader = loader.in_ring(&plan.ring.name).with_noted(plan.noted.clone());
            check_files(plan, replay, &loader, output).await
        }
    }
}

/// Warns a restore in place whose moment may lie within the mistake that it is to undo. One of arcs
/// undoes the loss of shards, for which the last moment is the best.
pub(super) async fn earlier_deletions(plan: &Plan, backup: &Location) -> Option<String> {
    if plan.options.mode == Mode::Closed || !plan.options.arcs.is_empty() {
        return None;
    }
    let is_selected = |it: &Change| plan.index_of_record(it.keyspace, &it.key).is_some();
    let after = plan.version().saturating_sub(DELETIONS_SPAN);
    let (count, first) = plan.moment.deletions_since(backup, after, is_selected).await?;
    Some(format!(
        "warning: the minute before that moment has {} of selected keys, which this restore does \
         not undo. If they belong to the mistake, use {}",
        count_of(count, "deletion"),
        at_words(first - 1)
    ))
}

/// Finds the restore that the same command began earlier, whose moment may no longer be the newest.
async fn find_unfinished(
    control: &impl Control,
    backup: &Location,
    options: &Options,
) -> Result<Option<(Plan, Recorded)>, Failure> {
    let source = &options.source;
    for (name, version) in candidates(control.unfinished().await?, backup, source) {
        let open =
            async { Moment::of(backup, name, backup.base(name).await?).towards(version).await };
        // A moment that this command cannot use is that of another restore.
        let moment = match open.await {
            Ok(moment) if moment.version() == version => moment,
            Err(error @ BucketError::Unavailable { .. }) => {
                return Err(source::failure("read the backup", &error));
            }
            Ok(_) | Err(_) => continue,
        };
        let mut commands = vec![options.clone()];
        if source.is_base_alone() || source.at == Some(At::Version(version)) {
            // Naming the version also continues a restore that took it as the newest.
            let source = SourceArgs { base: None, at: None, ..source.clone() };
            commands.push(Options { source, ..options.clone() });
        }
        if source.base.is_some() && source.at == Some(At::Version(version)) {
            let source = SourceArgs { at: Some(At::Latest), ..source.clone() };
            commands.push(Options { source, ..options.clone() });
        }
        for command in commands {
            let Ok(plan) = Plan::new(command, moment.clone()) else { continue };
            match control.begin(&plan.request(true), &plan.ring).await {
                Ok(Some(recorded)) => return Ok(Some((plan, recorded))),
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
    backup: &'a Location,
    source: &SourceArgs,
) -> Vec<(&'a BaseName, u64)> {
    let is_meant = |base: &&BaseName| match source.base {
        Some(version) => base.version == version,
        None => !backup.is_stale(base),
    };
    let complete = || backup.bases.iter().rev().filter(|base| base.complete).filter(is_meant);
    let mut versions = unfinished.unwrap_or_else(|| {
        let newest = complete().take(BASES_SEARCHED_MAX).map(|base| base.version);
        newest.chain(source.at.and_then(At::version)).collect()
    });
    versions.sort_unstable();
    versions.dedup();
    let mut found = Vec::new();
    for version in versions.into_iter().rev() {
        let before = complete().filter(|base| base.version <= version).take(BASES_PER_MOMENT);
        for base in before.filter(|base| !source.is_base_alone() || base.version == version) {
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
    backup: &Location,
) -> Result<(), Failure> {
    let source = &options.source;
    let wanted_ms = match source.at {
        _ if options.mode == Mode::Closed || source.is_base_alone() => return Ok(()),
        None | Some(At::Latest) => u64::MAX,
        Some(At::Ago { ms, .. }) => ms,
        Some(At::Version(_) | At::Time(_)) => return Ok(()),
    };
    let (moment, version) = (&plan.moment, plan.version());
    let chosen = backup.usable().rfind(|base| source.base.is_none() && base.time_ms() <= wanted_ms);
    let newest = chosen.map_or(0, |base| base.version);
    let meant_ms = version_ms(newest).max(version_ms(moment.newest).min(wanted_ms));
    let (kind, flag, newer) = match moment.is_base() {
        true if newest > version => ("base", "--base", format!("base {newest} is newer")),
        false if meant_ms > version_ms(version) + OUTDATED_MS => {
            ("moment", "--at", "the command now means a much later moment".to_owned())
        }
        _ => return Ok(()),
    };
    let what = format!("restore {id} from {} is unfinished, and {newer}", describe(moment));
    let anew =
        format!("for the newer {kind}, coracle operation cancel {id} and run the same command");
    Err(Failure::new(Exit::Precondition, what).next(match wanted_ms {
        u64::MAX => format!("continue it by adding {flag} {version}; or {anew}"),
        _ => format!("{anew}; for the older one, cancel it and use {flag} {version}"),
    }))
}

/// Checks that each needed file exists with its size, while another base can still be used.
async fn check_present(plan: &Plan, backup: &Location) -> Result<(), Failure> {
    find_files(plan).await.map_err(|error| {
        let failure = source::failure("read the backup", &error);
        source::past_damage(
            backup,
            failure,
            plan.moment.base.manifest().version,
            &plan.options.source,
        )
    })
}

/// Asks for each file, because a listing of their folder would grow with the base.
async fn find_files(plan: &Plan) -> Result<(), BucketError> {
    let base = &plan.moment.base;
    let lists = plan.arcs().into_iter().map(|arc| base.files(arc));
    stream::iter(lists.collect::<Vec<_>>())
        .buffered(LISTS_IN_FLIGHT)
        .map_ok(|files| stream::iter(files).map(Ok::<_, BucketError>))
        .try_flatten()
        .map_ok(|file| find_file(plan, file))
        .try_buffered(SIZES_IN_FLIGHT)
        .try_collect::<()>()
        .await
}

async fn find_file(plan: &Plan, file: FileEntry) -> Result<(), BucketError> {
    if !plan.needs(&file) {
        return Ok(());
    }
    let (bucket, name, expected) = (plan.moment.base.bucket(), &file.object.name, file.object.size);
    let object = bucket.url().object(name);
    let size = match bucket.size(name).await {
        // Ceph denies access to a missing object if the right to list is limited to a prefix.
        Err(BucketError::Denied { .. }) if is_unlisted(plan, name).await => None,
        result => result?,
    };
    match size {
        None => Err(BucketError::Missing { object }),
        Some(size) if size != expected => {
            let why = format!("it has {size} bytes, but was written with {expected}");
            Err(BucketError::Damaged { object, why })
        }
        Some(_) => Ok(()),
    }
}

async fn is_unlisted(plan: &Plan, name: &str) -> bool {
    let (folder, last) = name.rsplit_once('/').unwrap_or(("", name));
    let listing = plan.moment.base.bucket().list(folder).await;
    listing.is_ok_and(|listing| listing.objects.iter().all(|(object, _)| object != last))
}

/// Plans a new restore, into the cluster with the id `own`, of the moment that the options name.
async fn choose(
    backup: &Location,
    own: &str,
    options: &Options,
    output: &Output,
) -> Result<Plan, Failure> {
    let name = source::choose(backup, &options.source, output)?;
    check_own(backup, &name, own, &options.source)?;
    let base = source::accept(backup, &name, backup.base(&name).await, &options.source)?;
    let base = Moment::of(backup, &name, base);
    let moment = base.select(options.source.wanted()).await;
    let moment = moment.map_err(|error| source::failure("read the deltas", &error))?;
    moment::check(&moment, &options.source, output)?;
    source::check_none_lost(backup, (&name, moment.version()), &options.source).await?;
    if let Some(name) = &options.keyspace {
        moment::check_not_deleted(&moment, backup, name).await?;
    }
    if moment.is_base() {
        check_has_records(&moment, options, backup)?;
    }
    Plan::new(options.clone(), moment)
}

/// Refuses another cluster's base that was selected only because it is newer than one of `own`.
fn check_own(
    backup: &Location,
    chosen: &BaseName,
    own: &str,
    args: &SourceArgs,
) -> Result<(), Failure> {
    let hidden = backup.usable().rfind(|it| it.cluster_id == own && it.version < chosen.version);
    let Some(hidden) = hidden.filter(|_| args.base.is_none() && chosen.cluster_id != own) else {
        return Ok(());
    };
    let what = format!(
        "cluster {} has written to this cluster's backup, and its base is newer: nothing was restored",
        chosen.cluster_id
    );
    let at = if args.at.is_none() { " --at latest" } else { "" };
    Err(Failure::new(Exit::Precondition, printable(&what)).next(format!(
        "for this cluster's data, add --base {}{at}; for the other's, --base {}{at}. Give each \
         cluster's backup its own URL",
        hidden.version, chosen.version
    )))
}

/// Refuses an empty base that hides an older one: a new cluster may have been backed up before its
/// restore.
fn check_has_records(moment: &Moment, options: &Options, backup: &Location) -> Result<(), Failure> {
    let manifest = moment.base.manifest();
    let is_empty = options.source.base.is_none() && manifest.records() == 0;
    let Some(older) = backup.before(manifest.version).filter(|_| is_empty) else {
        return Ok(());
    };
    let what = format!("base {} has no records: nothing was restored", manifest.version);
    let next = format!(
        "select an earlier moment with --at, the previous base and its deltas with --base {} --at \
         latest, or this one by its version",
        older.version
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
pub(super) struct KeyspaceProbe {
    /// A version that is fixed on all shards, above every acknowledged write.
    pub(super) version: Version,
    pub(super) has_keys: bool,
}

/// Scans a keyspace for its first key.
pub(super) async fn probe(handle: &Keyspace, name: &str) -> Result<KeyspaceProbe, Failure> {
    let pages = call(|| handle.scan(..).keys_only().limit(1).pages().try_collect::<Vec<_>>()).await;
    let pages = pages.map_err(|error| Failure::call(format!("scan keyspace {name}"), &error))?;
    let version = pages.first().map(|page| page.version).unwrap_or_default();
    Ok(KeyspaceProbe { version, has_keys: pages.iter().any(|page| !page.entries.is_empty()) })
}

/// Builds the error for a keyspace that holds keys.
pub(super) fn not_empty(name: &str) -> Failure {
    Failure::new(Exit::Precondition, format!("keyspace {name} holds keys: nothing was restored"))
        .next(
            "restore beside it with -k NAME --as NEW_NAME, into it with --in-place, or over it \
             with --replace",
        )
}
