//! Determines what a restore copies from one moment: its keyspaces, files and grants, and the
//! fingerprint by which another run finds the same restore.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::last_changes::LastChanges;
use coracle_backup::manifest::{ArcEntry, FileEntry, Manifest};
use coracle_backup::moment::Moment;
use coracle_cli_base::args::{At, SourceArgs};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::rings::Abroad;
use coracle_cli_base::world::Environment;
use coracle_client::EntityRule;
use coracle_client::admin::{BeginRestore, RestoreKeyspace};
use coracle_proto::credentials::Sha256;
use coracle_proto::feed_keys::{QUEUES, SUBSCRIPTIONS, is_name_in, name_in};
use coracle_proto::{ring, v1};

use crate::loads::Noted;

use super::ring::{TargetRing, source_ring};

/// Part of the fingerprint. It changes with the order of the files that are copied, so that no
/// release continues a restore that it would misread.
const ORDER_VERSION: u32 = 1;

/// The same for a restore of arcs, whose order leaves out the base's other arcs.
const ARCS_ORDER_VERSION: u32 = 2;

/// Pages of the last changes that count as one file: up to 8,192 keys. It decides the order of the
/// files.
pub(super) const PAGES_PER_FILE: usize = 64;

/// How a restore treats its keyspaces.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Mode {
    /// They are closed until they equal the backup.
    Closed,
    /// They stay open, and absent keys come back.
    InPlace,
    /// They stay open, and every key becomes what it was.
    Exact,
}

/// What the user asked for.
#[derive(Clone)]
pub(super) struct Options {
    pub(super) source: SourceArgs,
    /// A keyspace of the backup; `None` for all.
    pub(super) keyspace: Option<String>,
    pub(super) new_name: Option<String>,
    /// The ring to fill; `None` for the backup's.
    pub(super) ring: Option<String>,
    pub(super) abroad: Abroad,
    pub(super) prefix: Bytes,
    /// Arcs of the ring that wrote the backup; empty for all of it.
    pub(super) arcs: Vec<ring::Arc>,
    pub(super) mode: Mode,
    /// Whether closed keyspaces may hold keys.
    pub(super) replace: bool,
    pub(super) bytes_per_second: Option<u64>,
    pub(super) renew_ttl: bool,
    pub(super) lower_versions: bool,
    pub(super) with_grants: bool,
    pub(super) accept_alive: bool,
    pub(super) accept_lost: bool,
    pub(super) without_marker: bool,
    pub(super) dry_run: bool,
}

impl Options {
    /// Returns whether the restore closes its keyspaces, and fills them by loads.
    pub(super) fn closes(&self) -> bool {
        self.mode == Mode::Closed && !self.dry_run
    }

    /// Returns whether the keys that the backup lacks are deleted.
    pub(super) fn deletes_new_keys(&self) -> bool {
        self.mode == Mode::Exact || self.replace
    }

    /// Returns whether `--all` passes over a keyspace. In place, these would bring back finished
    /// tasks and removed subscriptions, and double the tasks that are leased. Emptied arcs have
    /// lost theirs, though.
    fn skips(&self, manifest: &Manifest, name: &str) -> bool {
        self.keyspace.is_none()
            && self.mode != Mode::Closed
            && self.arcs.is_empty()
            && [QUEUES, SUBSCRIPTIONS].iter().any(|it| is_name_in(it, source_ring(manifest), name))
    }
}

/// A keyspace of the backup, and the one that it fills.
pub(super) struct Selected {
    pub(super) source: v1::Keyspace,
    pub(super) target: RestoreKeyspace,
    /// Whether the base has only its settings. Keys that it holds here stay.
    pub(super) is_omitted: bool,
}

/// The deltas of a restore that loads them one by one.
#[derive(Default)]
pub(super) struct Replay {
    /// The ids in the backup of the keyspaces whose changes count.
    pub(super) keyspaces: BTreeSet<u32>,
    /// Bytes of the keys and values of all changes, whatever their keyspace.
    pub(super) bytes: u64,
    /// Number of change files.
    pub(super) files: u64,
    /// Whether a change may be selected.
    pub(super) has_changes: bool,
    /// See [`Plan::deleted`].
    pub(super) deleted: Vec<(String, u64)>,
}

/// The options, applied to one moment.
pub(super) struct Plan {
    pub(super) options: Options,
    pub(super) moment: Moment,
    pub(super) ring: TargetRing,
    pub(super) environment: Environment,
    /// Shared by the loaders of the check and of each attempt.
    pub(super) noted: Arc<Noted>,
    /// The selected changes since the base, if they are merged.
    pub(super) changes: Option<Arc<LastChanges>>,
    /// The deltas, if they are replayed instead.
    pub(super) replay: Option<Replay>,
    /// Sorted by their ids in the backup, like the records. Never empty.
    pub(super) keyspaces: Vec<Selected>,
    /// The moment's grants, or with `--with-grants` the last ones that the backup knows.
    pub(super) grants: Vec<v1::Grant>,
}

impl Plan {
    /// Selects the keyspaces. Fails if the moment lacks them.
    pub(super) fn new(options: Options, moment: Moment) -> Result<Plan, Failure> {
        let keyspaces = select(&moment, &options)?;
        Ok(Plan {
            ring: TargetRing::new(options.ring.as_deref(), &options.abroad, moment.manifest()),
            grants: moment.manifest().grants.clone(),
            options,
            moment,
            environment: Environment::current(),
            noted: Arc::default(),
            changes: None,
            replay: None,
            keyspaces,
        })
    }

    /// See [`Moment::manifest`].
    pub(super) fn manifest(&self) -> &Manifest {
        self.moment.manifest()
    }

    /// Returns the version of the moment.
    pub(super) fn version(&self) -> u64 {
        self.moment.version()
    }

    /// Returns the names of the keyspaces that are filled.
    pub(super) fn names(&self) -> Vec<String> {
        self.keyspaces.iter().map(|selected| selected.target.name.clone()).collect()
    }

    /// Returns the names of the keyspaces that `--all` cannot restore from this base.
    pub(super) fn left_out(&self) -> Vec<String> {
        match self.options.keyspace {
            None => self.manifest().without.clone(),
            Some(_) => Vec::new(),
        }
    }

    /// Returns the name and last moment of each requested keyspace that was deleted since the base.
    pub(super) fn deleted(&self) -> Vec<(String, u64)> {
        let merged = self.changes.as_ref().map(|it| &it.deleted);
        let replayed = self.replay.as_ref().map(|it| &it.deleted);
        let mut deleted = merged.or(replayed).cloned().unwrap_or_default();
        deleted.retain(|(name, _)| self.options.keyspace.as_ref().is_none_or(|it| it == name));
        deleted
    }

    /// Returns the names of the base's keyspaces that are restored in place only if they are named.
    pub(super) fn skipped(&self) -> Vec<String> {
        let names = self.manifest().keyspaces.iter().map(|keyspace| keyspace.name.clone());
        names.filter(|name| self.options.skips(self.manifest(), name)).collect()
    }

    /// Returns whether a closed keyspace must be empty before it is filled.
    pub(super) fn needs_empty(&self, name: &str) -> bool {
        let is_filled = |it: &Selected| it.target.name == name && !it.is_omitted;
        !self.options.replace && self.keyspaces.iter().any(is_filled)
    }

    /// Returns the ids in the backup of the selected keyspaces whose keys it holds.
    pub(super) fn filled_ids(&self) -> BTreeSet<u32> {
        self.keyspaces.iter().filter(|it| !it.is_omitted).map(|it| it.source.id).collect()
    }

    /// Finds a selected keyspace by its id in the backup.
    pub(super) fn index_of(&self, keyspace: u32) -> Option<usize> {
        self.keyspaces.binary_search_by_key(&keyspace, |selected| selected.source.id).ok()
    }

    /// Returns whether the keyspace with this index gets the backup's queues.
    pub(super) fn holds_queues(&self, index: usize) -> bool {
        let Selected { source, is_omitted, .. } = &self.keyspaces[index];
        !is_omitted && is_name_in(QUEUES, source_ring(self.manifest()), &source.name)
    }

    /// Returns the place of a record's keyspace among the selected ones, if the record is selected.
    pub(super) fn index_of_record(&self, keyspace: u32, key: &[u8]) -> Option<usize> {
        let Options { prefix, arcs, .. } = &self.options;
        let index = self.index_of(keyspace).filter(|_| key.starts_with(prefix))?;
        if arcs.is_empty() {
            return Some(index);
        }
        let rule = EntityRule::from_request(self.keyspaces[index].source.entity_rule.as_ref());
        let position = ring::position(self.manifest().hash_seed, keyspace, rule.ok()?.entity(key));
        arcs.iter().any(|arc| arc.contains(position)).then_some(index)
    }

    /// Returns the base's arcs that overlap the selected ones and have records of the selected
    /// keyspaces.
    pub(super) fn arcs(&self) -> Vec<&ArcEntry> {
        let wanted = &self.options.arcs;
        let is_needed = |arc: &&ArcEntry| {
            let (start, last) = (arc.start, arc.end.wrapping_sub(1));
            let overlaps = |it: &ring::Arc| it.start().0 <= last && start <= it.last().0;
            (wanted.is_empty() || wanted.iter().any(overlaps))
                && arc.keyspaces.iter().any(|total| self.index_of(total.keyspace).is_some())
        };
        self.manifest().arcs.iter().filter(is_needed).collect()
    }

    /// Returns the bytes of keys and values in the selected keyspaces, whatever their prefix. It
    /// includes the other keyspaces' changes if the deltas are replayed.
    pub(super) fn bytes_all(&self) -> u64 {
        self.base_bytes() + self.changed_bytes()
    }

    fn changed_bytes(&self) -> u64 {
        let merged = self.changes.as_ref().map_or(0, |changes| changes.bytes(0..changes.pages()));
        merged + self.replay.as_ref().map_or(0, |replay| replay.bytes)
    }

    /// Returns the number of files into which the last changes are divided.
    pub(super) fn changed_files(&self) -> usize {
        self.changes.as_ref().map_or(0, |changes| changes.pages().div_ceil(PAGES_PER_FILE))
    }

    fn base_bytes(&self) -> u64 {
        let totals = self.arcs().into_iter().flat_map(|arc| &arc.keyspaces);
        totals.filter(|it| self.index_of(it.keyspace).is_some()).map(|it| it.bytes).sum()
    }

    /// Estimates how much room bytes of the base take. Returns `None` in the restore of a part,
    /// whose size is unknown, and which must not be judged by that of its keyspace.
    fn compressed(&self, bytes: u64) -> Option<u64> {
        let arcs = &self.manifest().arcs;
        let stored: u64 = arcs.iter().map(|arc| arc.stored_bytes).sum();
        let plain: u64 = arcs.iter().map(ArcEntry::bytes).sum();
        let share = (u128::from(stored) * u128::from(bytes) / u128::from(plain.max(1))) as u64;
        (self.options.prefix.is_empty() && self.options.arcs.is_empty()).then_some(share)
    }

    /// Returns a warning if the base alone exceeds this limit's quota.
    pub(super) fn quota_warning(&self, limit: &v1::Limit) -> Option<String> {
        let (name, quota) = (&limit.keyspace.as_ref()?.name, limit.stored_bytes);
        let source = &self.keyspaces.iter().find(|it| it.target.name == *name)?.source;
        let totals = self.manifest().arcs.iter().flat_map(|arc| &arc.keyspaces);
        let bytes = totals.filter(|it| it.keyspace == source.id).map(|it| it.bytes).sum();
        let bytes = self.compressed(bytes).filter(|bytes| quota > 0 && *bytes > quota)?;
        Some(printable(&format!(
            "warning: keyspace {name} gets about {}, and limit {} allows {}, so it may refuse \
             puts: raise the quota with coracle limit set",
            output::bytes(bytes),
            limit.name,
            output::bytes(quota)
        )))
    }

    /// Returns a file's share of [`Plan::bytes_all`].
    pub(super) fn bytes_of(&self, file: &FileEntry) -> u64 {
        let parts = file.parts.iter().filter(|part| self.index_of(part.keyspace).is_some());
        parts.map(|part| part.bytes).sum()
    }

    /// Returns whether a file can hold a record to restore.
    pub(super) fn needs(&self, file: &FileEntry) -> bool {
        file.parts.iter().any(|part| {
            self.index_of(part.keyspace).is_some()
                && may_hold(&part.first_key, &part.last_key, &self.options.prefix)
        })
    }

    /// Builds the request that begins or continues the restore under a new fence.
    pub(super) fn request(&self, validate_only: bool) -> BeginRestore {
        let stored_bytes =
            self.compressed(self.base_bytes()).map_or(1, |base| base + self.changed_bytes());
        BeginRestore {
            url: self.moment.base.bucket().url().to_string(),
            version: self.version(),
            fingerprint: Bytes::copy_from_slice(&self.fingerprint().0),
            keyspaces: self.keyspaces.iter().map(|selected| selected.target.clone()).collect(),
            in_place: self.options.mode != Mode::Closed,
            // 0 means open, and `init --closed` uses 1.
            fence: self.environment.random().max(2),
            bytes_all: self.bytes_all(),
            stored_bytes,
            parts_all: self.arcs().iter().map(|arc| arc.files).sum::<u64>()
                + self.changed_files() as u64
                + self.replay.as_ref().map_or(0, |replay| replay.files),
            lower_versions: self.options.lower_versions,
            validate_only,
        }
    }

    /// Hashes all that decides which records are written. The URL is left out, so that a copy of
    /// the bucket continues a restore that met a damaged object. The choice is included, so that
    /// only the same command continues with a base that it would no longer choose.
    fn fingerprint(&self) -> Sha256 {
        let options = &self.options;
        // A distance from now stays the same command, although it means another time.
        let at = options.source.at.and_then(|at| match at {
            // With a base, it differs from that base alone.
            At::Latest => options.source.base.map(|_| u64::MAX),
            At::Version(number) | At::Time(number) | At::Ago { span_ms: number, .. } => {
                Some(number)
            }
        });
        let choice = (options.source.base, at);
        let mode = (options.mode != Mode::Closed, options.deletes_new_keys(), options.renew_ttl);
        let ids: Vec<u32> = self.keyspaces.iter().map(|selected| selected.source.id).collect();
        let (base, prefix) = (self.moment.base.folder(), &options.prefix[..]);
        let order = if options.arcs.is_empty() { ORDER_VERSION } else { ARCS_ORDER_VERSION };
        let work = (order, base, choice, ids, self.names(), prefix, mode);
        let mut work = serde_json::to_vec(&work).expect("numbers and strings are valid JSON");
        if !self.moment.is_base() {
            work.extend(self.version().to_be_bytes());
        }
        work.extend(options.arcs.iter().flat_map(|arc| arc.to_string().into_bytes()));
        Sha256::of(&work)
    }
}

fn select(moment: &Moment, options: &Options) -> Result<Vec<Selected>, Failure> {
    let manifest = moment.manifest();
    let held = || manifest.keyspaces.iter().filter(|it| !manifest.without.contains(&it.name));
    let is_named =
        |it: &&v1::Keyspace| options.keyspace.as_ref().is_none_or(|name| *name == it.name);
    let filled = held().filter(is_named).filter(|it| !options.skips(manifest, &it.name));
    let is_whole = options.keyspace.is_none() && options.mode == Mode::Closed;
    let omitted = manifest.omitted.iter().filter(|_| is_whole);
    let mut selected = Vec::new();
    for (source, is_omitted) in filled.map(|it| (it, false)).chain(omitted.map(|it| (it, true))) {
        let entity_rule =
            EntityRule::from_request(source.entity_rule.as_ref()).map_err(|error| {
                Failure::failed(printable(&format!(
                    "cannot restore keyspace {}: {error}",
                    source.name
                )))
            })?;
        let name = options.new_name.clone().unwrap_or_else(|| name_here(source, manifest, options));
        let history = Duration::from_millis(source.history_ms);
        let target = RestoreKeyspace { name, entity_rule, history };
        selected.push(Selected { source: source.clone(), target, is_omitted });
    }
    if selected.is_empty() {
        let names: Vec<&str> = held().map(|keyspace| keyspace.name.as_str()).collect();
        let what = match &options.keyspace {
            Some(name) if manifest.without.contains(name) => format!("leaves out keyspace {name}"),
            Some(name) => format!("has no keyspace {name}, only: {}", names.join(", ")),
            None => "has no keyspaces that --all restores".to_owned(),
        };
        let kind = if moment.is_base() { "base" } else { "moment" };
        let failure = Failure::failed(printable(&format!("{kind} {} {what}", manifest.version)));
        return Err(failure.next(
            "choose another one with --at; coracle backup changes URL -k NAME --after TIME shows \
             when a keyspace existed",
        ));
    }
    selected.sort_by_key(|selected| selected.source.id);
    Ok(selected)
}

/// Returns a keyspace's name in the ring that is filled. Those of a ring's queues and subscriptions
/// depend on the ring, which would not find them under another.
fn name_here(source: &v1::Keyspace, manifest: &Manifest, options: &Options) -> String {
    let is_own = |base: &&str| is_name_in(base, source_ring(manifest), &source.name);
    match [QUEUES, SUBSCRIPTIONS].into_iter().find(is_own).zip(options.ring.as_ref()) {
        Some((base, ring)) => name_in(base, ring),
        None => source.name.clone(),
    }
}

/// Returns whether a key with the prefix can lie between two keys, inclusive.
fn may_hold(first: &[u8], last: &[u8], prefix: &[u8]) -> bool {
    last >= prefix && (first < prefix || first.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_skipped_only_if_its_keys_lie_outside_the_prefix() {
        let holds = |first: &str, last: &str| may_hold(first.as_bytes(), last.as_bytes(), b"m/");
        assert!(holds("a", "z") && holds("a", "m/") && holds("m/9", "z") && holds("m/1", "m/2"));
        assert!(!holds("a", "m") && !holds("m0", "z"));
        assert!(may_hold(b"a", b"b", b""));
    }
}
