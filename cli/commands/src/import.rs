//! Implements `coracle import`: writes a file's records concurrently, in file order per key, and
//! can resume. `source` opens the file, `table` detects its format, `record` parses it, `pace`
//! adapts the writes to the cluster, and `state` saves progress. `json_list`, `dynamodb` and
//! `redis` parse the dumps of other stores.
//!
//! The saved position advances only when all earlier records are acknowledged, so a resumed import
//! misses nothing. It may write some records again, which is harmless.

mod options;
mod json_head;
mod redis_row;
pub mod table;
pub mod record;
mod json_list;
mod dynamodb;
mod redis;
mod bad;
mod source;
mod pace;
mod repeats;
#[cfg(test)]
mod dump_tests;

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use coracle_client::{Error, ErrorKind, Keyspace, Outcome};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::args::{Global, Import};
use crate::context::{EnvVars, resolve};
use crate::data::keyspace_name;
use crate::failure::{Exit, Failure};
use crate::output::{Output, count, count_of};
use crate::state;

pub use options::{ImportOptions, OnBad};
pub use repeats::Repeats;

use bad::BadRecords;
use dynamodb::Attributes;
use pace::Pace;
use record::{Lifetime, Parsed, Position, Record};
use repeats::SeenKeys;
use source::{Input, Source, open_source, records, skip_imported};
use table::Layout;

/// Interval between state saves. Bounds the work that a resumed import repeats.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Time without any acknowledgement after which an import fails. Long enough for a failover or a
/// rolling restart.
const PATIENCE: Duration = Duration::from_secs(60);

/// Backoff after the client's own retries have failed.
const BACKOFF: Duration = Duration::from_millis(250);

/// Longest backoff, whatever a node asks for. The record holds up the import meanwhile.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Maximum bytes in flight. Reduces concurrency for large values.
const BYTES_IN_FLIGHT_MAX: usize = 16 << 20;

/// Maximum number of bad records reported individually. Further ones are only counted.
const REPORTED_MAX: u64 = 20;

/// Number of records that the reader thread may buffer.
const READ_AHEAD: usize = 256;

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
    /// The file that holds the bad records, if any.
    #[serde(default)]
    pub bad_file: Option<PathBuf>,
    /// See [`state::origin`].
    #[serde(default)]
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

#[derive(Serialize)]
struct Summary {
    records: u64,
    skipped: u64,
    expired: u64,
    repeated: u64,
    #[serde(rename = "badFile", skip_serializing_if = "Option::is_none")]
    bad_file: Option<PathBuf>,
    seconds: f64,
}

/// Runs `coracle import`.
pub async fn run(import: Import, global: &Global, output: &Output) -> Result<(), Failure> {
    if let (Some(path), Some(bad_file)) = (&import.resume, &import.bad_file) {
        state::check_distinct(path, bad_file, "--bad-file")?;
    }
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client(global).await?;
    let keyspace = client.keyspace(keyspace_name(&target, import.keyspace.as_deref()));
    let origin = match &import.resume {
        Some(_) => state::origin(&client, keyspace.name()).await?,
        None => String::new(),
    };
    let options = ImportOptions {
        format: import.format,
        table: import.table,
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
    let ImportState { records, skipped, expired, repeats, .. } = state;
    let (repeated, bad_file) = (repeats.records, state.bad_file.clone());
    let view = Summary { records, skipped, expired, repeated, bad_file, seconds };
    output.item("Import", &view, || describe(&state, keyspace.name()))?;
    verdict(&state)
}

/// Formats the result of an import.
fn describe(state: &ImportState, keyspace: &str) -> String {
    let ImportState { records, skipped, expired, earlier, repeats, .. } = *state;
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
    ] {
        if number > 0 {
            text.push_str(&format!(", {what}"));
        }
    }
    if let Some(path) = &state.bad_file {
        text.push_str(&format!("; bad records saved to {}", path.display()));
    }
    text
}

/// Fails an import that found only bad records, which means that it misread the file.
fn verdict(state: &ImportState) -> Result<(), Failure> {
    if state.skipped == 0 || state.records + state.expired > 0 {
        return Ok(());
    }
    Err(Failure::failed(format!("every record of {} is bad", state.file))
        .next("check --format and the columns; coracle import --help lists the formats"))
}

/// Writes all records after the saved position. Returns when all are acknowledged.
pub async fn import_all(
    options: &ImportOptions,
    keyspace: &Keyspace,
    output: &Output,
) -> Result<ImportState, Failure> {
    let owned = options.clone();
    let Source { reader, layout, attributes, warning, spool } =
        run_blocking(move || open_source(&owned)).await??;
    if let Some(warning) = warning {
        output.note(&format!("{}: {warning}", options.file.display()));
    }
    let format = attributes.as_ref().map_or_else(|| layout.name(), Attributes::name);
    let (stored, fresh) = load_state(options, format, keyspace.name())?;
    let (file, position) = (options.file.clone(), stored.position);
    let (reader, is_unchanged) =
        run_blocking(move || skip_imported(reader, &file, position, layout.format)).await??;
    let initial = if is_unchanged { stored } else { fresh };
    if !is_unchanged {
        let file = options.file.display();
        output.note(&format!("{file} changed since the last import: starting over"));
    }
    let bad = open_bad_records(options, &initial, layout, spool)?;
    let input = read_ahead(records(reader, layout, attributes, initial.position))?;
    let mut run = ImportRun {
        options,
        keyspace,
        output,
        state: initial,
        bad,
        failed: false,
        in_flight: InFlight::default(),
        pace: Arc::new(Pace::new(options.concurrency, options.patience)),
        seen: SeenKeys::default(),
        saved_at: Instant::now(),
        started: Instant::now(),
        progress: output.progress(),
    };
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
    result.map(|()| run.state)
}

/// Sets up the file for bad records, if requested. A resumed import appends to the same file.
fn open_bad_records(
    options: &ImportOptions,
    initial: &ImportState,
    layout: Layout,
    spool: Option<File>,
) -> Result<Option<BadRecords>, Failure> {
    let OnBad::Keep(explicit) = &options.on_bad else { return Ok(None) };
    let mut bad = BadRecords::new(&options.file, spool, layout.format, layout.lines_before)?;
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

/// Parses records on a separate thread, ahead of the writes.
fn read_ahead(records: Input) -> Result<mpsc::Receiver<io::Result<Parsed>>, Failure> {
    let (tx, rx) = mpsc::channel(READ_AHEAD);
    spawn_detached(move || {
        for parsed in records {
            let failed = parsed.is_err();
            if tx.blocking_send(parsed).is_err() || failed {
                return;
            }
        }
    })?;
    Ok(rx)
}

/// The writes in flight, in file order.
#[derive(Default)]
struct InFlight {
    writes: FuturesOrdered<BoxFuture<'static, Completed>>,
    keys: HashSet<Bytes>,
    bytes: usize,
}

/// A completed record.
struct Completed {
    /// `None` for a skipped bad record.
    key: Option<Bytes>,
    bytes: usize,
    line: u64,
    start: u64,
    end: Position,
    result: Result<RecordStatus, Failure>,
}

/// The outcome of a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum RecordStatus {
    Stored,
    /// The record expired after it was exported.
    Expired,
    /// The record is bad and has been reported.
    Bad,
}

struct ImportRun<'a> {
    options: &'a ImportOptions,
    keyspace: &'a Keyspace,
    output: &'a Output,
    state: ImportState,
    bad: Option<BadRecords>,
    /// Whether a write failed. The next run writes all later records again.
    failed: bool,
    in_flight: InFlight,
    pace: Arc<Pace>,
    seen: SeenKeys,
    saved_at: Instant,
    started: Instant,
    progress: crate::output::Progress,
}

impl ImportRun<'_> {
    async fn write_all(
        &mut self,
        mut input: mpsc::Receiver<io::Result<Parsed>>,
    ) -> Result<(), Failure> {
        let mut submitted = self.state.records;
        let mut wants_more = self.options.limit.is_none_or(|limit| submitted < limit);
        let mut at_eof = false;
        loop {
            let has_capacity = wants_more
                && self.in_flight.writes.len() < self.options.concurrency
                && self.in_flight.bytes < BYTES_IN_FLIGHT_MAX;
            tokio::select! {
                completed = self.in_flight.writes.next(), if !self.in_flight.writes.is_empty() => {
                    self.complete(completed.expect("a write is in flight"))?;
                }
                parsed = input.recv(), if has_capacity => {
                    let parsed = match parsed {
                        Some(parsed) => {
                            parsed.map_err(|error| Failure::io("read", &self.options.file, &error))
                        }
                        None => { (wants_more, at_eof) = (false, true); continue }
                    };
                    let result = match parsed {
                        Ok(parsed) => self.submit(parsed).await,
                        Err(failure) => Err(failure),
                    };
                    match result {
                        Ok(more) => submitted += more,
                        // Wait for earlier writes so that they count as progress.
                        Err(failure) => { self.drain().await?; return Err(failure) }
                    }
                    wants_more = self.options.limit.is_none_or(|limit| submitted < limit);
                }
                else => { self.state.done = at_eof; return Ok(()) }
            }
        }
    }

    /// Starts writing a record. Returns the number of writes started.
    async fn submit(&mut self, parsed: Parsed) -> Result<u64, Failure> {
        let Parsed { line, start, end, record, warning } = parsed;
        if let Some(warning) = warning {
            self.progress.clear();
            let location = format!("{}:{line}", self.options.file.display());
            self.output.note(&format!("{location}: {warning}"));
        }
        let checked = record.and_then(|record| {
            record.lifetime.check(now_ms(self.keyspace))?;
            Ok(record)
        });
        let record = match checked {
            Ok(record) => record,
            Err(why) => {
                self.bad(line, &why)?;
                let result = Ok(RecordStatus::Bad);
                let skipped = Completed { key: None, bytes: 0, line, start, end, result };
                self.in_flight.writes.push_back(Box::pin(std::future::ready(skipped)));
                return Ok(0);
            }
        };
        // Writes to the same key must not race: the later record in the file wins.
        while self.in_flight.keys.contains(&record.key) {
            let completed = self.in_flight.writes.next().await;
            self.complete(completed.expect("an in-flight key has a pending write"))?;
        }
        self.in_flight.keys.insert(record.key.clone());
        let bytes = record.key.len() + record.value.len();
        self.in_flight.bytes += bytes;
        let (keyspace, pace) = (self.keyspace.clone(), self.pace.clone());
        self.in_flight.writes.push_back(Box::pin(async move {
            let key = Some(record.key.clone());
            let result = put(&keyspace, &pace, record, line).await;
            Completed { key, bytes, line, start, end, result }
        }));
        Ok(1)
    }

    fn complete(&mut self, completed: Completed) -> Result<(), Failure> {
        self.in_flight.bytes -= completed.bytes;
        if let Some(key) = &completed.key {
            self.in_flight.keys.remove(key);
        }
        if self.failed {
            return Ok(());
        }
        let status = match completed.result {
            // The record violates a cluster limit, so a retry would fail too.
            Err(failure) if self.options.on_bad != OnBad::Stop && failure.exit == Exit::Usage => {
                self.bad(completed.line, &failure.what)?;
                RecordStatus::Bad
            }
            Err(mut failure) => {
                self.failed = true;
                if failure.exit == Exit::Usage {
                    // The input file is at fault, so this is not a usage error.
                    failure.exit = Exit::Failed;
                    failure.next.get_or_insert("--skip-bad skips such records".to_owned());
                }
                return Err(failure);
            }
            Ok(status) => status,
        };
        match status {
            RecordStatus::Stored => {
                self.state.records += 1;
                let key = completed.key.unwrap_or_default();
                self.seen.add(&key, completed.line, &mut self.state.repeats);
            }
            RecordStatus::Expired => self.state.expired += 1,
            RecordStatus::Bad => {
                self.state.skipped += 1;
                if let Some(bad) = &mut self.bad {
                    bad.save(completed.start..completed.end.offset)?;
                    self.state.bad_file = bad.path().map(Path::to_owned);
                }
            }
        }
        self.state.position = completed.end;
        if let Some(bad) = &mut self.bad {
            bad.release_before(completed.end.offset);
        }
        let (state, started) = (&self.state, self.started);
        self.progress.update(|| {
            let rate =
                (state.records - state.earlier) as f64 / started.elapsed().as_secs_f64().max(0.001);
            format!("{}, {} per second", count_of(state.records, "record"), count(rate as u64))
        });
        if self.saved_at.elapsed() >= SAVE_INTERVAL {
            self.save()?;
        }
        Ok(())
    }

    async fn drain(&mut self) -> Result<(), Failure> {
        while let Some(completed) = self.in_flight.writes.next().await {
            self.complete(completed)?;
        }
        Ok(())
    }

    fn bad(&mut self, line: u64, why: &str) -> Result<(), Failure> {
        let text = format!("{}:{line}: {why}", self.options.file.display());
        if self.options.on_bad == OnBad::Stop {
            let failure = Failure::failed(format!("bad record at {text}"));
            return Err(failure.next("fix the line, or skip such lines with --skip-bad"));
        }
        self.progress.clear();
        match self.state.skipped {
            ..REPORTED_MAX => self.output.note(&format!("skipped {text}")),
            REPORTED_MAX => self.output.note("further bad records are only counted"),
            _ => {}
        }
        Ok(())
    }

    fn save(&mut self) -> Result<(), Failure> {
        self.saved_at = Instant::now();
        match &self.options.resume {
            Some(path) => state::save(path, &self.state),
            None => Ok(()),
        }
    }
}

/// Writes one record. Retrying after an unknown outcome is safe because the value is the same.
async fn put(
    keyspace: &Keyspace,
    pace: &Pace,
    record: Record,
    line: u64,
) -> Result<RecordStatus, Failure> {
    let failed = |error: &Error| Failure::call(format!("write the record on line {line}"), error);
    let (since, mut last_error) = (tokio::time::Instant::now(), None);
    while let Some(turn) = pace.turn().await {
        let now_ms = now_ms(keyspace);
        let ttl = match record.lifetime {
            Lifetime::Forever => None,
            Lifetime::Over => return Ok(RecordStatus::Expired),
            Lifetime::For(ttl) => Some(ttl),
            // The record expired after the export, so it must not reappear.
            Lifetime::UntilMs(ms) if ms <= now_ms => return Ok(RecordStatus::Expired),
            Lifetime::UntilMs(ms) => Some(Duration::from_millis(ms - now_ms)),
        };
        let mut call = keyspace.put(record.key.clone(), record.value.clone());
        if let Some(ttl) = ttl {
            call = call.ttl(ttl);
        }
        let Err(error) = call.await else {
            turn.acknowledged();
            return Ok(RecordStatus::Stored);
        };
        let is_transient = matches!(
            error.kind(),
            ErrorKind::Unavailable
                | ErrorKind::Overloaded
                | ErrorKind::TimedOut
                | ErrorKind::RateLimited
        ) || error.outcome() == Outcome::Unknown;
        if !is_transient {
            return Err(failed(&error));
        }
        turn.failed(since);
        tokio::time::sleep(error.retry_after().unwrap_or(BACKOFF).min(BACKOFF_MAX)).await;
        last_error = Some(error);
    }
    let untried = || Failure::new(Exit::Unreachable, "the cluster acknowledges no writes");
    Err(last_error.as_ref().map_or_else(untried, failed))
}

/// Returns the server time, which determines expiry. The local clock may be wrong.
fn now_ms(keyspace: &Keyspace) -> u64 {
    keyspace.server_time_ms().unwrap_or_else(|| {
        // A clock before 1970 expires nothing.
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    })
}

#[cfg(test)]
mod tests {
    use coracle_client::testing::{FakeCluster, Refusal};

    use super::*;
    use crate::args::Table;

    fn options(file: &str, resume: &Path) -> ImportOptions {
        ImportOptions {
            file: file.into(),
            format: None,
            table: Table::default(),
            resume: Some(resume.to_owned()),
            origin: String::new(),
            on_bad: OnBad::Stop,
            limit: None,
            concurrency: 1,
            patience: PATIENCE,
        }
    }

    #[tokio::test]
    async fn records_expire_by_the_servers_time() {
        let cluster = FakeCluster::start();
        cluster.advance(Duration::from_secs(10 * 365 * 24 * 3_600));
        let keyspace = cluster.client().await.keyspace("default");
        assert_eq!(keyspace.get("a").await.expect("the response carries the server time"), None);
        let now_ms = keyspace.server_time_ms().expect("the read above has set it");
        let write = async |expires_at_ms| {
            let (key, value) = (Bytes::from_static(b"a"), Bytes::from_static(b"1"));
            let lifetime = Lifetime::UntilMs(expires_at_ms);
            let pace = Pace::new(1, PATIENCE);
            put(&keyspace, &pace, Record { key, value, lifetime }, 1).await.expect("a put")
        };
        assert_eq!(write(now_ms - 1).await, RecordStatus::Expired);
        assert_eq!(write(now_ms + 60_000).await, RecordStatus::Stored);
        let entry = keyspace.get("a").await.expect("a get").expect("the key exists");
        let expires_at_ms = entry.expires_at_ms.expect("the key has an expiry time");
        assert!(expires_at_ms.abs_diff(now_ms + 60_000) < 10_000, "{expires_at_ms}, {now_ms}");
    }

    #[tokio::test]
    async fn a_record_outlasts_refusals_while_there_is_patience() {
        let cluster = FakeCluster::start();
        let keyspace = cluster.client().await.keyspace("default");
        let write = async |patience| {
            let (key, value) = (Bytes::from_static(b"a"), Bytes::from_static(b"1"));
            let record = Record { key, value, lifetime: Lifetime::Forever };
            put(&keyspace, &Pace::new(1, patience), record, 1).await
        };
        // The client itself does not wait beyond its timeout.
        let refusal = Refusal::rate_limited(Duration::from_secs(3_600));
        cluster.refuse(1, refusal.clone());
        assert_eq!(write(PATIENCE).await, Ok(RecordStatus::Stored));
        cluster.refuse(1, refusal);
        assert_eq!(write(Duration::ZERO).await.unwrap_err().exit, Exit::Overloaded);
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
        let position = Position { offset: 8, lines: 2, crc: 7 };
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
