//! Implements `coracle backup export`: writes one keyspace of a moment in the format of
//! `coracle export`, one data file at a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_backup::Error;
use coracle_backup::base::Base;
use coracle_backup::data::Record;
use coracle_backup::erasures::Erased;
use coracle_backup::last_changes::LastChanges;
use coracle_backup::manifest::{Manifest, Part};
use coracle_backup::merge::Merged;
use coracle_backup::moment::Moment;
use coracle_cli_base::args::{Addressing, ExportBackup, Global};
use coracle_cli_base::encoding::decode_argument;
use coracle_cli_base::export_file::{Sink, choose_format};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, bytes, count, count_of};
use coracle_cli_base::quote::printable;
use coracle_cli_base::rings::Abroad;
use coracle_cli_base::source::{self, failure};
use coracle_cli_base::world::now_ms;
use coracle_proto::v1;
use serde::Serialize;

use super::merge::{deletion_warning, last_changes};
use super::moment;

#[derive(Default, Serialize)]
struct Summary {
    records: u64,
    bytes: u64,
    version: String,
    /// Records that were left out because their prefix is erased.
    erased: u64,
    /// Records that were left out because their time to live has ended.
    expired: u64,
}

/// The records to export.
struct Selection<'a> {
    keyspace: u32,
    prefix: &'a [u8],
    erased: Erased,
    now_ms: u64,
}

/// An export's output.
struct Writer<'a> {
    sink: Sink<'a>,
    summary: Summary,
}

/// Runs `coracle backup export`.
pub(super) async fn run(
    args: &ExportBackup,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let format = choose_format(&args.file, args.format, output);
    let addressing = Addressing { keyspace: None, encoding: args.encoding };
    let prefix = decode_argument(&addressing, "--prefix", &args.prefix)?;
    // Created first, so that a pipe also learns of a base that cannot be opened.
    let sink = Sink::create(&args.file, format, output)?;
    let is_stdout = sink.is_stdout();
    let mut writer = Writer { sink, summary: Summary::default() };
    let backup = source::locate(&args.source.location).await?;
    let name = source::choose(&backup, &args.source, output)?;
    let base = source::accept(&backup, &name, backup.base(&name).await, &args.source)?;
    let moment = Moment::of(&backup, &name, base).select(args.source.wanted()).await;
    let moment = moment.map_err(|error| failure("read the deltas", &error))?;
    moment::check(&moment, &args.source, output)?;
    source::check_none_lost(&backup, (&name, moment.version()), &args.source).await?;
    if let Some(ring) = &moment.manifest().ring {
        Abroad::new(args.accept_abroad, global).check_command(&ring.name, &ring.regions, output)?;
    }
    moment::check_not_deleted(&moment, &backup, &args.keyspace).await?;
    let keyspace = find_keyspace(moment.manifest(), &args.keyspace)?;
    let erasures = moment.erasures(&backup).await;
    let erasures = erasures.map_err(|error| failure("read the erasures", &error))?;
    source::check_keys(&erasures, &args.source)?;
    erasures.warnings().iter().for_each(|warning| output.note(&printable(warning)));
    let erased = erasures.of(keyspace, None);
    let selection = Selection { keyspace: keyspace.id, prefix: &prefix, erased, now_ms: now_ms() };
    let changes = last_changes(&moment, BTreeSet::from([keyspace.id]), &prefix, output).await?;
    let deleted = changes.iter().flat_map(|changes| &changes.deleted);
    for (name, last) in deleted.filter(|(name, _)| *name == args.keyspace) {
        output.note(&deletion_warning(name, *last));
    }
    let copied = copy(&moment.base, changes, &selection, &mut writer, output).await;
    copied.map_err(|failure| source::past_damage(&backup, failure, name.version, &args.source))?;
    let summary = Summary { version: moment.version().to_string(), ..writer.finish()? };
    if is_stdout {
        output.note(&summary.text());
        return Ok(());
    }
    output.item("Export", &summary, || summary.text())
}

fn find_keyspace<'a>(manifest: &'a Manifest, name: &str) -> Result<&'a v1::Keyspace, Failure> {
    manifest.keyspaces.iter().find(|keyspace| keyspace.name == name).ok_or_else(|| {
        let names: Vec<&str> = manifest.keyspaces.iter().map(|it| it.name.as_str()).collect();
        Failure::failed(format!("the base has no keyspace {name:?}"))
            .next(printable(&format!("pass -k with one of: {}", names.join(", "))))
    })
}

async fn copy(
    base: &Base,
    changes: Option<Arc<LastChanges>>,
    selection: &Selection<'_>,
    writer: &mut Writer<'_>,
    output: &Output,
) -> Result<(), Failure> {
    let failed = |error: Error| failure("export", &error);
    let mut progress = output.progress();
    let mut write = |merged: Merged| {
        for record in merged {
            writer.offer(&record.map_err(failed)?, selection)?;
        }
        let Summary { records, bytes: size, .. } = writer.summary;
        progress.update(|| format!("{}, {}", count_of(records, "record"), bytes(size)));
        Ok::<(), Failure>(())
    };
    for arc in &base.manifest().arcs {
        if !arc.keyspaces.iter().any(|total| total.keyspace == selection.keyspace) {
            continue;
        }
        let files = base.files(arc).await.map_err(failed)?;
        for file in files.iter().filter(|file| file.parts.iter().any(|it| selection.overlaps(it))) {
            write(Merged::base(base.read(file).await.map_err(failed)?, changes.clone()))?;
        }
    }
    if let Some(changes) = changes {
        for page in 0..changes.pages() {
            write(Merged::changed(changes.clone(), page..page + 1))?;
        }
    }
    Ok(())
}

impl Selection<'_> {
    /// Returns whether a part of a file may hold a selected record.
    fn overlaps(&self, part: &Part) -> bool {
        let (first, last): (&[u8], &[u8]) = (&part.first_key, &part.last_key);
        part.keyspace == self.keyspace
            && last >= self.prefix
            && (first < self.prefix || first.starts_with(self.prefix))
    }
}

impl Writer<'_> {
    /// Writes a record if it is selected, and neither erased nor expired.
    fn offer(&mut self, found: &Record, selection: &Selection<'_>) -> Result<(), Failure> {
        if found.keyspace != selection.keyspace || !found.key.starts_with(selection.prefix) {
            return Ok(());
        }
        if selection.erased.covers(&found.key, found.version) {
            self.summary.erased += 1;
            return Ok(());
        }
        let expires_at_ms = (found.expires_at_ms != 0).then_some(found.expires_at_ms);
        if expires_at_ms.is_some_and(|at_ms| at_ms <= selection.now_ms) {
            self.summary.expired += 1;
            return Ok(());
        }
        self.sink.record(&found.key, &found.value, expires_at_ms)?;
        self.summary.records += 1;
        self.summary.bytes = self.sink.bytes();
        Ok(())
    }

    fn finish(mut self) -> Result<Summary, Failure> {
        self.sink.finish()?;
        Ok(Summary { bytes: self.sink.bytes(), ..self.summary })
    }
}

impl Summary {
    fn text(&self) -> String {
        let (records, size) = (count_of(self.records, "record"), bytes(self.bytes));
        let mut text = format!("{records}, {size}, at version {}", self.version);
        for (number, why) in [(self.erased, "erased"), (self.expired, "expired")] {
            if number > 0 {
                text.push_str(&format!("; {} left out as {why}", count(number)));
            }
        }
        text
    }
}
