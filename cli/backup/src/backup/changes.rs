//! Implements `coracle backup changes`: lists what the deltas hold of a keyspace, oldest first, so
//! that the user finds the moment to restore.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_backup::Error;
use coracle_backup::catalog::BaseName;
use coracle_backup::delta::{Batch, Chain, Change, Series};
use coracle_backup::erasures::{Erased, Erasures, version_ms};
use coracle_backup::location::Location;
use coracle_backup::moment::Moment;
use coracle_cli_base::args::{Addressing, At, BackupChanges, Format, SourceArgs};
use coracle_cli_base::encoding::{Text, decode_argument, escape};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{DAY_MS, Output, count_of, timestamp};
use coracle_cli_base::quote::printable;
use coracle_cli_base::source::{self, failure};
use coracle_proto::utc::rfc3339;
use serde::Serialize;

use super::moment::at_words;

/// The versions of a millisecond.
const VERSIONS_PER_MS: u64 = 1 << 16;

/// Versions that are listed without `--after`. A day has up to 43,200 deltas to read.
const DEFAULT_SPAN: u64 = DAY_MS * VERSIONS_PER_MS;

/// Bytes of one delta's changes that are sorted at once. Beyond: they are listed in several runs.
const SORTED_BYTES_MAX: u64 = 64 << 20;

/// What a change costs in memory besides its key and value.
const CHANGE_OVERHEAD_BYTES: u64 = 200;

/// Bytes of a value that the text shows. JSON has all.
const SHOWN_BYTES_MAX: usize = 40;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ChangeView {
    time: String,
    version: String,
    /// The last version without this change, for `--at`.
    before: String,
    change: &'static str,
    key: Text,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

/// The part of a series whose changes can be listed.
struct Stretch {
    series: Series,
    /// The versions of its usable bases, ascending. Never empty.
    bases: Vec<u64>,
    /// The end of its last delta.
    end: u64,
    /// The version after which the recovery that has ended it may have lost writes.
    kept_upto: Option<u64>,
}

/// A listing in progress.
struct Lister<'a> {
    args: &'a BackupChanges,
    output: &'a Output,
    /// The key, or the prefix.
    wanted: Bytes,
    erasures: Erasures,
    /// The keyspace's id in the current delta, and its erased prefixes.
    keyspace: Option<(u32, Erased)>,
    /// Whether any delta had the keyspace.
    has_existed: bool,
    /// Whether the current delta holds all of the keyspace's changes.
    is_complete: bool,
    /// The end of the last delta that was read.
    reached: u64,
    /// The current delta's changes by version and key, since it has them in any order.
    pending: BTreeMap<(u64, Bytes), Change>,
    pending_bytes: u64,
    listed: u64,
    erased: u64,
}

/// Runs `coracle backup changes`.
pub(super) async fn run(args: &BackupChanges, output: &Output) -> Result<(), Failure> {
    let addressing = Addressing { keyspace: None, encoding: args.encoding };
    let wanted = match &args.key {
        Some(key) => decode_argument(&addressing, "--key", key)?,
        None => {
            decode_argument(&addressing, "--prefix", args.prefix.as_deref().unwrap_or_default())?
        }
    };
    let backup = source::locate(&args.location).await?;
    let (at, ignore_lost_keys) = (args.before, args.ignore_lost_keys);
    let source = SourceArgs { location: args.location.clone(), at, base: None, ignore_lost_keys };
    let name = source::choose(&backup, &source, output)?;
    let failed = |error: Error| failure("list the changes", &error);
    let base = Moment::of(&backup, &name, backup.base(&name).await.map_err(failed)?);
    let stretches = stretches(&backup, &name.cluster_id).await.map_err(failed)?;
    let Some(newest) = stretches.iter().map(|it| it.end).max() else {
        return Err(Failure::new(Exit::Precondition, "the backup has only bases, and no deltas")
            .next(
                "if it has just become continuous, repeat the command in a few seconds; otherwise \
                 coracle backup create NAME --continuous makes it record changes",
            ));
    };
    let mut erasures = base.erasures(&backup).await.map_err(failed)?;
    source::check_keys(&erasures, &source)?;
    erasures.warnings().iter().for_each(|warning| output.note(&printable(warning)));
    // Each erasure then covers only the changes before it.
    erasures.taken_at_ms = u64::MAX;

    let (after, end) = range(args, stretches[0].bases[0], newest)?;
    let mut lister = Lister::new(args, output, wanted, erasures);
    if output.format() == Format::Json {
        output.list_begin("BackupChangeList")?;
    }
    let result = lister.list_all(&stretches, after, end).await;
    if output.format() == Format::Json {
        output.list_end()?;
    }
    output.flush()?;
    result?;
    lister.conclude(after, end)
}

/// Lists the series of a cluster that have a base and deltas, oldest first.
async fn stretches(backup: &Location, cluster_id: &str) -> Result<Vec<Stretch>, Error> {
    let mut own = BTreeMap::<&str, Vec<u64>>::new();
    for BaseName { series, version, .. } in backup.usable().filter(|it| it.cluster_id == cluster_id)
    {
        own.entry(series).or_default().push(*version);
    }
    let mut stretches = Vec::<Stretch>::new();
    for (folder, bases) in own {
        // Without a readable marker, this alone ends the deltas that lost nodes add.
        if let Some(previous) = stretches.last_mut() {
            previous.end = previous.end.min(bases[0]);
        }
        let series = Series::new(backup.bucket.clone(), folder, backup.keys.clone());
        let Some(newest) = series.newest().await? else { continue };
        let end = newest.to.min(backup.markers.last_version(folder));
        let kept_upto = backup.markers.recovery(folder).map(|it| it.kept_upto);
        stretches.push(Stretch { series, bases, end, kept_upto });
    }
    Ok(stretches)
}

/// Returns the versions above and up to which to list, for deltas from `first` to `newest`.
fn range(args: &BackupChanges, first: u64, newest: u64) -> Result<(u64, u64), Failure> {
    let end = args.before.and_then(At::version).unwrap_or(u64::MAX).min(newest);
    let after = args.after.map_or(end.saturating_sub(DEFAULT_SPAN), |it| lower_bound(it, end));
    if after > end {
        let (after, last) = (rfc3339(version_ms(after)), rfc3339(version_ms(end)));
        let ends = if end == newest { "the deltas end" } else { "--before ends the list" };
        return Err(Failure::new(Exit::Precondition, format!("{ends} at {last}, before {after}"))
            .next("pass an earlier --after; a change reaches the backup after a few seconds"));
    }
    Ok((after.max(first), end))
}

/// Returns the version above which `--after` lists. A time in whole seconds includes that second.
fn lower_bound(after: At, end: u64) -> u64 {
    match after {
        At::Time(ms) if ms % 1_000 == 999 => (ms - 999).saturating_mul(VERSIONS_PER_MS),
        other => other.version().unwrap_or(end),
    }
}

impl<'a> Lister<'a> {
    fn new(args: &'a BackupChanges, output: &'a Output, wanted: Bytes, erasures: Erasures) -> Self {
        Lister {
            args,
            output,
            wanted,
            erasures,
            keyspace: None,
            has_existed: false,
            is_complete: true,
            reached: 0,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            listed: 0,
            erased: 0,
        }
    }

    /// Lists the changes above `after` and up to `end`, series by series.
    async fn list_all(&mut self, all: &[Stretch], after: u64, end: u64) -> Result<(), Failure> {
        let (mut result, mut listed_to) = (Ok(()), after);
        for stretch in all.iter().filter(|it| it.bases[0] < end && it.end > after) {
            let (from, to) = (listed_to.max(stretch.bases[0]), end.min(stretch.end));
            if from > listed_to {
                self.warn_unlisted(listed_to, from, "the backup began anew");
            }
            result = result.and(self.list(stretch, from, to).await?);
            if let Some(kept) = stretch.kept_upto.filter(|kept| *kept < to) {
                let (kept, to) = (at_words(kept.max(from)), at_words(to));
                self.warn(&format!("a recovery may have lost the changes from {kept} to {to}"));
            }
            listed_to = listed_to.max(to);
        }
        if listed_to < end {
            self.warn_unlisted(listed_to, end, "the backup began anew");
        }
        result
    }

    /// Lists those of one series. After a hole, it goes on at the next base, and returns the inner
    /// error if a delta is missing.
    async fn list(
        &mut self,
        stretch: &Stretch,
        mut after: u64,
        end: u64,
    ) -> Result<Result<(), Failure>, Failure> {
        let failed = |error: Error| failure("list the changes", &error);
        let (Stretch { series, bases, .. }, earlier) = (stretch, self.reached);
        let mut result = Ok(());
        while after < end {
            let chain = series.chain(after, end).await.map_err(failed)?;
            self.list_chain(series, &chain).await?;
            let Some(hole) = chain.hole else { break };
            after = bases.iter().copied().find(|base| *base > chain.end).unwrap_or(end).min(end);
            self.warn_unlisted(chain.end, after, &hole.to_string());
            // Before the first delta, a hole is what pruning leaves.
            if matches!(hole, Error::Missing { .. }) && self.reached > earlier {
                result = Err(failed(hole));
            }
        }
        Ok(result)
    }

    async fn list_chain(&mut self, series: &Series, chain: &Chain) -> Result<(), Failure> {
        let (mut batches, mut progress) = (series.changes(chain, None), self.output.progress());
        let failed = |error: Error| failure("list the changes", &error);
        let mut from = chain.after;
        while let Some(batch) = batches.next().await.map_err(failed)? {
            self.follow_keyspace(&batch, from);
            batch.changes.iter().for_each(|change| self.offer(change));
            let is_due = batch.complete_to > from || self.pending_bytes > SORTED_BYTES_MAX;
            if is_due && !self.pending.is_empty() {
                progress.clear();
                self.print()?;
            }
            (from, self.reached) = (batch.complete_to, batch.complete_to);
            progress.update(|| format!("read up to {}", timestamp(version_ms(from))));
        }
        Ok(())
    }

    /// Finds the keyspace in a delta that begins after `from`, and says when changes are lacking.
    fn follow_keyspace(&mut self, batch: &Batch, from: u64) {
        let (args, state) = (self.args, &batch.state);
        let name = &args.keyspace;
        let found = state.keyspaces.iter().find(|it| it.name == *name);
        if found.map(|it| it.id) != self.keyspace.as_ref().map(|(id, _)| *id) {
            if self.keyspace.is_some() {
                let last = at_words(from);
                self.warn(&format!("keyspace {name} was deleted or left out after {last}"));
            }
            self.keyspace = found.map(|it| (it.id, self.erasures.of(it, None)));
            self.has_existed |= found.is_some();
        }
        let is_complete = found.is_none_or(|it| state.since(it.id).is_some_and(|at| at <= from));
        if self.is_complete && !is_complete {
            let time = timestamp(version_ms(from));
            self.warn(&format!("after {time}, keyspace {name} has a gap or no change log"));
        }
        self.is_complete = is_complete;
    }

    fn offer(&mut self, change: &Change) {
        let Some((id, erased)) = &self.keyspace else { return };
        let is_wanted = match self.args.key {
            Some(_) => change.key == self.wanted,
            None => change.key.starts_with(&self.wanted),
        };
        if change.keyspace != *id || !is_wanted {
            return;
        }
        // An erasure's own deletions come after it, and would show its keys.
        if erased.covers(&change.key, if change.value.is_some() { change.version } else { 0 }) {
            self.erased += 1;
            return;
        }
        // The copies free the block that they came from.
        let key = Bytes::copy_from_slice(&change.key);
        let value = change.value.as_deref().map(Bytes::copy_from_slice);
        self.pending_bytes += change.bytes() + CHANGE_OVERHEAD_BYTES;
        self.pending.insert((change.version, key.clone()), Change { key, value, ..*change });
    }

    fn print(&mut self) -> Result<(), Failure> {
        self.pending_bytes = 0;
        for change in std::mem::take(&mut self.pending).into_values() {
            let view = ChangeView::of(&change);
            match self.output.format() {
                Format::Json => self.output.list_item(self.listed == 0, &view)?,
                Format::Jsonl => self.output.json_line(&view)?,
                Format::Table | Format::Wide => self.output.line(&view.text(&change))?,
            }
            self.listed += 1;
        }
        self.output.flush()
    }

    fn warn_unlisted(&self, from: u64, to: u64, why: &str) {
        let (from, to) = (timestamp(version_ms(from)), timestamp(version_ms(to)));
        self.warn(&format!("the changes from {from} to {to} are not listed: {why}"));
    }

    fn warn(&self, text: &str) {
        self.output.note(&printable(&format!("warning: {text}")));
    }

    fn conclude(&self, after: u64, end: u64) -> Result<(), Failure> {
        let (from, to) = (timestamp(version_ms(after.min(end))), timestamp(version_ms(end)));
        if self.reached > 0 && !self.has_existed {
            let name = &self.args.keyspace;
            let what = format!("the backup has no keyspace {name} from {from} to {to}");
            return Err(Failure::failed(printable(&what))
                .next("coracle backup show URL lists the keyspaces, and --after looks earlier"));
        }
        let mut text = format!("{} from {from} to {to}", count_of(self.listed, "change"));
        if self.erased > 0 {
            text.push_str(&format!("; {} left out", count_of(self.erased, "erased change")));
        }
        if self.args.after.is_none() && end.saturating_sub(after) >= DEFAULT_SPAN {
            text.push_str("; --after lists earlier ones");
        }
        self.output.note(&text);
        Ok(())
    }
}

impl ChangeView {
    fn of(change: &Change) -> ChangeView {
        ChangeView {
            time: rfc3339(version_ms(change.version)),
            version: change.version.to_string(),
            before: change.version.saturating_sub(1).to_string(),
            change: if change.value.is_some() { "put" } else { "delete" },
            key: Text::of(&change.key),
            value: change.value.as_deref().map(Text::of),
            expires_at_ms: (change.expires_at_ms != 0).then_some(change.expires_at_ms),
        }
    }

    fn text(&self, change: &Change) -> String {
        let value = match change.value.as_deref() {
            None => String::new(),
            Some(value) if value.len() <= SHOWN_BYTES_MAX => format!(" = {}", escape(value)),
            Some(value) => format!(" = {}…", escape(&value[..SHOWN_BYTES_MAX])),
        };
        let ChangeView { time, before, change: kind, .. } = self;
        format!("{time}  before: --at {before}  {kind:<6}  {}{value}", escape(&change.key))
    }
}
