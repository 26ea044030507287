//! Implements `coracle import`: writes a file's records concurrently, in file order per key, and
//! can resume. `source` opens the file, `table` detects its format, `record` parses it,
//! `read_ahead` queues the records, `writes` orders them, `sender` sends them, and `state` saves
//! progress. `json_list`, `dynamodb` and `redis` parse the dumps of other stores, and `members` an
//! application's JSON lines. `row_checks` refuses a row that may be misread, `cuts` a file that is
//! cut off, and `erased` fetches the prefixes to skip.
//!
//! The saved position advances only when all earlier records are acknowledged, so a resumed import
//! misses nothing. It may send some records again, which then find their own values.

mod options;
mod cuts;
mod erased;
mod json_head;
mod redis_row;
pub mod table;
mod row_checks;
pub mod record;
mod members;
mod json_list;
mod dynamodb;
mod redis;
mod bad;
mod source;
mod read_ahead;
mod writes;
mod sender;
mod repeats;
#[cfg(test)]
mod dump_tests;

use std::fs::File;
use std::path::PathBuf;
use std::time::Instant;

use coracle_backup::erasures::Erased;
use coracle_cli_base::args::{Global, Import};
use coracle_cli_base::context::{EnvVars, keyspace_name, resolve};
use coracle_cli_base::export_file::Position;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, count, count_of};
use coracle_cli_base::state;
use coracle_client::Keyspace;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

pub(crate) use options::PATIENCE;
pub use options::{ImportOptions, OnBad};
pub use repeats::Repeats;

use bad::BadRecords;
use read_ahead::ReadAhead;
use source::{Source, open_source, records, skip_imported};
use table::Layout;
use writes::ImportRun;

/// Saved progress of an import.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportState {
    /// The input path as given.
    pub file: String,
    /// The keyspace.
    pub keyspace: String,
    /// The format name.
    pub format: String,
    /// Position before which all records are acknowledged.
    pub position: Position,
    /// Records written.
    pub records: u64,
    /// Bad records skipped.
    pub skipped: u64,
    /// Records that had expired since they were exported.
    #[serde(default)]
    pub expired: u64,
    /// Records skipped because their prefix is erased.
    #[serde(default)]
    pub erased: u64,
    /// Records written with an expiry.
    #[serde(default)]
    pub expiring: u64,
    /// Whether a record had expired so long ago that its column is in doubt.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_old_times: bool,
    /// The file that holds the bad records, if any.
    #[serde(default)]
    pub bad_file: Option<PathBuf>,
    /// See [`state::origin`].
    pub origin: String,
    /// Whether the end of the input was reached.
    pub done: bool,
    /// Records written by earlier runs.
    #[serde(skip)]
    pub earlier: u64,
    /// The repeated keys of this run.
    #[serde(skip)]
    pub repeats: Repeats,
}

impl ImportState {
    /// Returns the format as `--format` names it, without the columns.
    fn format_name(&self) -> &str {
        self.format.split(' ').next().unwrap_or_default()
    }
}

#[derive(Serialize)]
struct Summary<'a> {
    format: &'a str,
    records: u64,
    skipped: u64,
    expired: u64,
    erased: u64,
    expiring: u64,
    repeated: u64,
    #[serde(rename = "badFile", skip_serializing_if = "Option::is_none")]
    bad_file: Option<PathBuf>,
    seconds: f64,
}

/// Runs `coracle import`.
pub async fn run(import: Import, global: &Global, output: &Output) -> Result<(), Failure> {
    if let Some(path) = &import.resume {
        state::check_distinct(path, &import.file, "the input file")?;
        import.bad_file.iter().try_for_each(|it| state::check_distinct(path, it, "--bad-file"))?;
    }
    let target = resolve(global, &EnvVars::read())?;
    let client = target.lasting_client(global).await?;
    let keyspace = client.keyspace(keyspace_name(&target, import.keyspace.as_deref()));
    let origin = match &import.resume {
        Some(_) => state::origin(&client, keyspace.name()).await?,
        None => String::new(),
    };
    let erased = match import.accept.erased {
        true => Erased::default(),
        false => erased::fetch(&client, keyspace.name()).await?,
    };
    let options = ImportOptions {
        format: import.format,
        table: import.table,
        replace: import.replace,
        accept: import.accept,
        erased,
        file: import.file,
        resume: import.resume,
        origin,
        on_bad: if import.skip_bad { OnBad::Keep(import.bad_file) } else { OnBad::Stop },
        limit: import.limit,
        concurrency: import.concurrency.into(),
        patience: PATIENCE.max(global.timeout.unwrap_or_default()),
    };
    let started = Instant::now();
    let state = import_all(&options, &keyspace, output).await?;
    let seconds = started.elapsed().as_secs_f64();
    let ImportState { records, skipped, expired, erased, expiring, repeats, .. } = state;
    let (repeated, bad_file) = (repeats.records, state.bad_file.clone());
    let format = state.format_name();
    let view = Summary {
        format,
        records,
        skipped,
        expired,
        erased,
        expiring,
        repeated,
        bad_file,
        seconds,
    };
    output.item("Import", &view, || describe(&state, keyspace.name()))?;
    verdict(&state, import.skip_bad)
}

/// Formats the result of an import.
fn describe(state: &ImportState, keyspace: &str) -> String {
    let ImportState { records, skipped, expired, erased, earlier, repeats, .. } = *state;
    let repeated = format!(
        "{}{} of them with a repeated key (first on line {})",
        if repeats.is_partial { "at least " } else { "" },
        count(repeats.records),
        repeats.first_line
    );
    let mut text = format!("{} in keyspace {keyspace}", count_of(records, "record"));
    for (number, what) in [
        (earlier, format!("{} of them by earlier runs", count(earlier))),
        (repeats.records, repeated),
        (skipped, format!("{} skipped", count_of(skipped, "bad record"))),
        (expired, format!("{} skipped", count_of(expired, "expired record"))),
        (erased, format!("{} skipped", count_of(erased, "erased record"))),
    ] {
        if number > 0 {
            text.push_str(&format!(", {what}"));
        }
    }
    let format = state.format_name();
    let expiring = count_of(state.expiring, "key");
    text.push_str(&format!("; read as {format}; {expiring} got an expiry"));
    if let Some(path) = &state.bad_file {
        text.push_str(&format!("; bad records saved to {}", path.display()));
    }
    text
}

/// Fails an import that has left out erased keys unasked, or that found only bad records, which means
/// that it misread the file.
fn verdict(state: &ImportState, skips_bad: bool) -> Result<(), Failure> {
    if state.erased > 0 && !skips_bad {
        let what = format!("left out {} with an erased prefix", count_of(state.erased, "record"));
        return Err(Failure::new(Exit::Precondition, what).next(
            "if they were written after the erasure, import again with --accept-erased; otherwise \
             the import is complete, and --skip-bad makes it succeed",
        ));
    }
    if state.skipped == 0 || state.records + state.expired + state.erased > 0 {
        return Ok(());
    }
    Err(Failure::failed(format!("every record of {} is bad", state.file))
        .next("see the reasons above; coracle import --help lists the formats and flags"))
}

/// Writes all records after the saved position. Returns when all are acknowledged.
pub async fn import_all(
    options: &ImportOptions,
    keyspace: &Keyspace,
    output: &Output,
) -> Result<ImportState, Failure> {
    let owned = options.clone();
    let Source { reader, layout, selection, warning, spool } =
        run_blocking(move || open_source(&owned)).await??;
    if let Some(warning) = warning {
        output.note(&format!("warning: {}: {warning}", options.file.display()));
    }
    let format = selection.name(&layout);
    let (stored, fresh) = load_state(options, format, keyspace.name())?;
    let (file, position) = (options.file.clone(), stored.position);
    let (reader, is_unchanged) =
        run_blocking(move || skip_imported(reader, &file, position, layout)).await??;
    let initial = if is_unchanged { stored } else { fresh };
    if !is_unchanged {
        let file = options.file.display();
        output.note(&format!("{file} changed since the last import: starting over"));
    }
    let bad = open_bad_records(options, &initial, layout, spool)?;
    let records = records(reader, layout, selection, initial.position);
    let (queue, input) = ReadAhead::pair(options.concurrency);
    spawn_detached(move || queue.fill(records))?;
    let mut run = ImportRun::new(options, keyspace, output, layout.format, initial, bad);
    let mut result = run.write_all(input).await;
    if let Err(failure) = &mut result {
        let next = match &options.resume {
            Some(state) => format!("rerun the command to resume from {}", state.display()),
            None => "use --resume STATE to make an import resumable".to_owned(),
        };
        failure.next.get_or_insert(next);
    }
    // Save after a failure too, so that acknowledged records are not written again.
    run.save()?;
    let state = result.map(|()| run.state)?;
    check_expiry(options, &state, layout)?;
    Ok(state)
}

/// Fails an import whose `--expires-column` seems to be the wrong one.
fn check_expiry(
    options: &ImportOptions,
    state: &ImportState,
    layout: Layout,
) -> Result<(), Failure> {
    let Some(column) = options.table.expires_column.as_ref().filter(|_| state.done) else {
        return Ok(());
    };
    let is_export = table::has_export_expiry(layout.format, &options.table);
    if state.records == 0 && state.expired > 0 && (state.has_old_times || !is_export) {
        let what =
            format!("every time in --expires-column {column} has passed: nothing was imported");
        return Err(Failure::failed(what).next("check that the column holds expiry times"));
    }
    let has_none = state.records > 0 && state.expiring + state.expired == 0;
    if has_none && !is_export && !options.accept.no_expiry {
        let what = format!(
            "no record has a time in --expires-column {column}, so the keys were written without \
             expiry"
        );
        return Err(Failure::failed(what).next(
            "import again with the right column and --replace; if no key is to expire, pass \
             --accept-no-expiry",
        ));
    }
    Ok(())
}

/// Sets up the file for bad records, if requested. A resumed import appends to the same file.
fn open_bad_records(
    options: &ImportOptions,
    initial: &ImportState,
    layout: Layout,
    spool: Option<File>,
) -> Result<Option<BadRecords>, Failure> {
    let OnBad::Keep(explicit) = &options.on_bad else { return Ok(None) };
    let mut bad = BadRecords::new(&options.file, spool, layout)?;
    let stored = initial.bad_file.as_ref().filter(|path| path.exists());
    if let Some(path) = explicit.as_ref().or(stored) {
        bad.set_output(&options.file, path, initial.position.offset > 0)?;
    }
    Ok(Some(bad))
}

/// Returns the saved state, validated against the current options, and an initial state.
fn load_state(
    options: &ImportOptions,
    format: String,
    keyspace: &str,
) -> Result<(ImportState, ImportState), Failure> {
    let fresh = ImportState {
        file: options.file.display().to_string(),
        keyspace: keyspace.to_owned(),
        format,
        origin: options.origin.clone(),
        ..ImportState::default()
    };
    let Some(path) = &options.resume else {
        return Ok((fresh.clone(), fresh));
    };
    let Some(state) = state::load::<ImportState>(path)? else {
        return Ok((fresh.clone(), fresh));
    };
    for (what, stored, current) in [
        ("file", &state.file, &fresh.file),
        ("keyspace", &state.keyspace, &fresh.keyspace),
        ("format", &state.format, &fresh.format),
    ] {
        if stored != current {
            let text = format!(
                "{} belongs to an import with {what} {stored}, not {current}",
                path.display()
            );
            return Err(Failure::usage(text).next("use a separate state file for each import"));
        }
    }
    state::check_origin(path, &state.origin, &fresh.origin)?;
    let origin = fresh.origin.clone();
    Ok((ImportState { earlier: state.records, done: false, origin, ..state }, fresh))
}

/// Runs `work` on a detached thread, because a pipe read can block indefinitely and cannot be
/// cancelled.
fn spawn_detached(work: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    let thread = std::thread::Builder::new().name("import-read".to_owned()).spawn(work);
    thread.map(drop).map_err(|error| Failure::failed(format!("cannot start a thread: {error}")))
}

/// Awaits a blocking read on a detached thread, so that Ctrl-C still works.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let (tx, rx) = oneshot::channel();
    spawn_detached(move || drop(tx.send(work())))?;
    rx.await.map_err(|_| Failure::failed("the file reader thread exited"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn options(file: &str, resume: &Path) -> ImportOptions {
        ImportOptions { resume: Some(resume.to_owned()), ..ImportOptions::of(file) }
    }

    #[test]
    fn a_state_of_another_import_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let load_state = |file: &str, keyspace: &str| {
            load_state(&options(file, &path), "tsv".to_owned(), keyspace)
        };
        let (initial, _) = load_state("a.tsv", "default").unwrap();
        assert_eq!(initial.position, Position::default());
        let position = Position { offset: 8, lines: 2, crc: 7, open_exports: 1 };
        state::save(&path, &ImportState { position, records: 2, ..initial }).unwrap();
        let (again, fresh) = load_state("a.tsv", "default").unwrap();
        assert_eq!((again.position, again.earlier), (position, 2));
        assert_eq!(fresh.position, Position::default());
        for (file, keyspace) in [("b.tsv", "default"), ("a.tsv", "other")] {
            let failure = load_state(file, keyspace).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage, "{failure:?}");
        }
    }
}
