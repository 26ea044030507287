//! Writes an import's records concurrently, in file order per key, and advances the saved position.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use coracle_client::{Error, ErrorKind, Keyspace, Outcome};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use tokio::sync::mpsc;

use super::ImportState;
use super::bad::BadRecords;
use super::options::{ImportOptions, OnBad};
use super::pace::Pace;
use super::record::{Lifetime, Parsed, Position, Record};
use super::repeats::SeenKeys;
use super::table::has_export_columns;
use crate::args::RecordFormat;
use crate::failure::{Exit, Failure};
use crate::output::{Output, Progress, count, count_of};
use crate::state;

/// Interval between state saves. Bounds the work that a resumed import repeats.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Backoff after the client's own retries have failed.
const BACKOFF: Duration = Duration::from_millis(250);

/// Longest backoff, whatever a node asks for. The record holds up the import meanwhile.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Maximum bytes in flight. Reduces concurrency for large values.
const BYTES_IN_FLIGHT_MAX: usize = 16 << 20;

/// Maximum number of bad records reported individually. Further ones are only counted.
const REPORTED_MAX: u64 = 20;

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
    /// Stored with an expiry.
    Expiring,
    /// The record expired after it was exported.
    Expired,
    /// The record is bad and has been reported.
    Bad,
}

/// One run of an import.
pub(super) struct ImportRun<'a> {
    options: &'a ImportOptions,
    keyspace: &'a Keyspace,
    output: &'a Output,
    format: RecordFormat,
    pub(super) state: ImportState,
    bad: Option<BadRecords>,
    /// Bad records found. `state` counts them only once all earlier writes have completed.
    bad_found: u64,
    /// Whether a write failed. The next run writes all later records again.
    failed: bool,
    in_flight: InFlight,
    pace: Arc<Pace>,
    seen: SeenKeys,
    saved_at: Instant,
    started: Instant,
    progress: Progress,
}

impl<'a> ImportRun<'a> {
    pub(super) fn new(
        options: &'a ImportOptions,
        keyspace: &'a Keyspace,
        output: &'a Output,
        format: RecordFormat,
        state: ImportState,
        bad: Option<BadRecords>,
    ) -> Self {
        ImportRun {
            options,
            keyspace,
            output,
            format,
            bad_found: state.skipped,
            state,
            bad,
            failed: false,
            in_flight: InFlight::default(),
            pace: Arc::new(Pace::new(options.concurrency, options.patience)),
            seen: SeenKeys::default(),
            saved_at: Instant::now(),
            started: Instant::now(),
            progress: output.progress(),
        }
    }

    /// Writes the records up to the end of the input or the limit.
    pub(super) async fn write_all(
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
            self.output.note(&format!("warning: {location}: {warning}"));
        }
        let checked = record.and_then(|record| {
            let (now_ms, table) = (now_ms(self.keyspace), &self.options.table);
            let is_dump = table.expires_column.is_none()
                || (self.format == RecordFormat::Tsv && has_export_columns(table));
            record.lifetime.check(now_ms, self.format, is_dump)?;
            self.state.has_old_times |= record.lifetime.is_long_past(now_ms);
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
            RecordStatus::Stored | RecordStatus::Expiring => {
                self.state.expiring += u64::from(status == RecordStatus::Expiring);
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
        match self.bad_found {
            ..REPORTED_MAX => self.output.note(&format!("skipped {text}")),
            REPORTED_MAX => self.output.note("further bad records are only counted"),
            _ => {}
        }
        self.bad_found += 1;
        Ok(())
    }

    pub(super) fn save(&mut self) -> Result<(), Failure> {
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
            return Ok(if ttl.is_some() { RecordStatus::Expiring } else { RecordStatus::Stored });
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
    use crate::import::PATIENCE;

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
        assert_eq!(write(now_ms + 60_000).await, RecordStatus::Expiring);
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
}
