//! Writes an import's records concurrently, in file order per key, and advances the saved position.
//!
//! Consecutive records form a round, which `sender` divides among the shards. A round has as many
//! records as may be in flight, or those that have been read, if they are fewer. Rounds that share
//! a key run one after the other.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_cli_base::args::RecordFormat;
use coracle_cli_base::encoding::escape;
use coracle_cli_base::export_file::Position;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, Progress, count, count_of};
use coracle_cli_base::pace::Pace;
use coracle_cli_base::state;
use coracle_client::{Error, ErrorKind, Keyspace};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;

use super::ImportState;
use super::bad::BadRecords;
use super::options::{ImportOptions, OnBad};
use super::read_ahead::{self, ReadAhead};
use super::record::{Parsed, Record};
use super::repeats::SeenKeys;
use super::sender::{RecordResult, RecordStatus, Sender, now_ms};
use super::table::has_export_expiry;

/// Interval between state saves. Bounds the work that a resumed import repeats.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of full rounds at which no further one starts. The second takes each turn that the first
/// frees. A round is full with `--concurrency` records or [`read_ahead::BYTES_MAX`].
const FULL_ROUNDS_MAX: usize = 2;

/// Maximum number of bad records reported individually. Further ones are only counted.
const REPORTED_MAX: u64 = 20;

/// The rounds that have not completed.
#[derive(Default)]
struct InFlight {
    /// The started rounds, in file order.
    rounds: FuturesOrdered<BoxFuture<'static, (Round, Vec<RecordResult>)>>,
    /// Records of the started rounds, including bad ones.
    records: usize,
    bytes: usize,
    /// The round that starts next.
    next: Round,
    /// The keys of the started rounds.
    keys: HashSet<Bytes>,
}

/// Consecutive records.
#[derive(Default)]
struct Round {
    places: Vec<Place>,
    /// The records of the places that are to be sent.
    records: Vec<Record>,
    bytes: usize,
}

/// Where a record is in the file.
#[derive(Clone, Copy)]
struct Place {
    line: u64,
    start: u64,
    end: Position,
    /// The outcome of a record that is not sent.
    unsent: Option<RecordStatus>,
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
    /// Records that count against `--limit`.
    submitted: u64,
    /// Whether a write failed. The next run writes all later records again.
    failed: bool,
    in_flight: InFlight,
    sender: Arc<Sender>,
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
        let pace = Pace::new(options.concurrency, options.patience);
        ImportRun {
            options,
            keyspace,
            output,
            format,
            bad_found: state.skipped,
            submitted: state.records,
            state,
            bad,
            failed: false,
            in_flight: InFlight::default(),
            sender: Arc::new(Sender::new(keyspace, options.replace, pace)),
            seen: SeenKeys::default(),
            saved_at: Instant::now(),
            started: Instant::now(),
            progress: output.progress(),
        }
    }

    /// Writes the records up to the end of the input or the limit.
    pub(super) async fn write_all(&mut self, input: ReadAhead) -> Result<(), Failure> {
        let (concurrency, mut at_eof) = (self.options.concurrency, false);
        // With a concurrency of 1, no record overtakes another.
        let full_rounds_max = FULL_ROUNDS_MAX.min(concurrency);
        loop {
            let InFlight { records, bytes, .. } = self.in_flight;
            let full_rounds = (records / concurrency).max(bytes / read_ahead::BYTES_MAX);
            let has_capacity = !at_eof && self.wants_more() && full_rounds < full_rounds_max;
            let most = self.sender.pace.limit();
            // While the cluster has enough to do, waiting costs nothing and makes larger batches.
            let least = if full_rounds == 0 { 1 } else { most };
            tokio::select! {
                completed = self.in_flight.rounds.next(), if !self.in_flight.rounds.is_empty() => {
                    self.complete(completed.expect("a round is in flight"))?;
                }
                parsed = input.take(least, most), if has_capacity => {
                    at_eof = parsed.is_empty();
                    let result = self.submit_all(parsed).await;
                    self.start_round();
                    if result.is_err() {
                        // Wait for earlier writes so that they count as progress.
                        self.drain().await?;
                        return result;
                    }
                }
                else => { self.state.done = at_eof; return Ok(()) }
            }
        }
    }

    fn wants_more(&self) -> bool {
        self.options.limit.is_none_or(|limit| self.submitted < limit)
    }

    async fn submit_all(&mut self, records: Vec<io::Result<Parsed>>) -> Result<(), Failure> {
        for parsed in records {
            if !self.wants_more() {
                break;
            }
            let parsed = parsed.map_err(|error| Failure::io("read", &self.options.file, &error))?;
            self.submit(parsed).await?;
        }
        Ok(())
    }

    /// Adds a record to the next round.
    async fn submit(&mut self, parsed: Parsed) -> Result<(), Failure> {
        let Parsed { line, start, end, record, warning } = parsed;
        if let Some(warning) = warning {
            self.progress.clear();
            let location = format!("{}:{line}", self.options.file.display());
            self.output.note(&format!("warning: {location}: {warning}"));
        }
        let checked = record.and_then(|record| {
            let (now_ms, table) = (now_ms(self.keyspace), &self.options.table);
            let is_dump = table.expires_column.is_none() || has_export_expiry(self.format, table);
            record.lifetime.check(now_ms, self.format, is_dump)?;
            self.state.has_old_times |= record.lifetime.is_long_past(now_ms);
            Ok(record)
        });
        let unsent = match checked {
            Ok(record) if self.options.erased.covers(&record.key, 0) => Some(RecordStatus::Erased),
            Ok(record) => {
                // Writes to the same key must not race, because their order in the file decides.
                while self.in_flight.keys.contains(&record.key) {
                    let completed = self.in_flight.rounds.next().await;
                    self.complete(completed.expect("an in-flight key has a pending round"))?;
                }
                self.in_flight.next.bytes += record.key.len() + record.value.len();
                self.in_flight.next.records.push(record);
                self.submitted += 1;
                None
            }
            Err(why) => {
                self.bad(line, &why)?;
                Some(RecordStatus::Bad)
            }
        };
        self.in_flight.next.places.push(Place { line, start, end, unsent });
        Ok(())
    }

    /// Starts the next round, unless it is empty.
    fn start_round(&mut self) {
        let round = std::mem::take(&mut self.in_flight.next);
        if round.places.is_empty() {
            return;
        }
        self.in_flight.records += round.places.len();
        self.in_flight.bytes += round.bytes;
        self.in_flight.keys.extend(round.records.iter().map(|record| record.key.clone()));
        let sender = self.sender.clone();
        self.in_flight.rounds.push_back(Box::pin(async move {
            let results = sender.write(&round.records).await;
            (round, results)
        }));
    }

    fn complete(&mut self, (round, results): (Round, Vec<RecordResult>)) -> Result<(), Failure> {
        self.in_flight.records -= round.places.len();
        self.in_flight.bytes -= round.bytes;
        if self.failed {
            return Ok(());
        }
        let mut written = round.records.into_iter().zip(results);
        for place in round.places {
            let (key, result) = if let Some(status) = place.unsent {
                (Bytes::new(), Ok(status))
            } else {
                let (record, result) = written.next().expect("each sent place has a record");
                self.in_flight.keys.remove(&record.key);
                (record.key, result)
            };
            self.advance(place, &key, result).inspect_err(|_| self.failed = true)?;
        }
        if let Some(bad) = &mut self.bad {
            bad.release_before(self.state.position.offset);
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

    /// Counts a record, and moves the position past it.
    fn advance(&mut self, place: Place, key: &[u8], result: RecordResult) -> Result<(), Failure> {
        let status = match result.map_err(|error| write_failure(place.line, error.as_ref())) {
            // The record violates a cluster limit, so a retry would fail too.
            Err(failure) if self.options.on_bad != OnBad::Stop && failure.exit == Exit::Usage => {
                self.bad(place.line, &failure.what)?;
                RecordStatus::Bad
            }
            Err(mut failure) => {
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
                self.seen.add(key, place.line, &mut self.state.repeats);
            }
            RecordStatus::Expired => self.state.expired += 1,
            RecordStatus::Erased => self.state.erased += 1,
            RecordStatus::Exists => {
                self.exists(place.line, key)?;
                self.skip(place)?;
            }
            RecordStatus::Bad => self.skip(place)?,
        }
        self.state.position = place.end;
        Ok(())
    }

    /// Counts and saves a bad record.
    fn skip(&mut self, place: Place) -> Result<(), Failure> {
        self.state.skipped += 1;
        if let Some(bad) = &mut self.bad {
            bad.save(place.start..place.end.offset)?;
            self.state.bad_file = bad.path().map(Path::to_owned);
        }
        Ok(())
    }

    /// Reports a record whose key has another value, and fails unless bad records are skipped.
    fn exists(&mut self, line: u64, key: &[u8]) -> Result<(), Failure> {
        let place = match self.seen.has(key) {
            true => "an earlier record".to_owned(),
            false => format!("keyspace {}", self.keyspace.name()),
        };
        let why = format!("the key \"{}\" has another value or expiry in {place}", escape(key));
        self.bad(line, &why).map_err(|failure| {
            let next = "to replace such values, pass --replace; to keep them, pass --skip-bad";
            Failure { exit: Exit::Precondition, ..failure }.next(next)
        })
    }

    async fn drain(&mut self) -> Result<(), Failure> {
        while let Some(completed) = self.in_flight.rounds.next().await {
            self.complete(completed)?;
        }
        Ok(())
    }

    fn bad(&mut self, line: u64, why: &str) -> Result<(), Failure> {
        let text = format!("{}:{line}: {why}", self.options.file.display());
        if self.options.on_bad == OnBad::Stop {
            let failure = Failure::failed(format!("bad record at {text}"));
            return Err(failure.next(match why.contains(" --") {
                true => "repeat the command with that flag, or skip such lines with --skip-bad",
                false => "fix the line, or skip such lines with --skip-bad",
            }));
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

fn write_failure(line: u64, error: Option<&Error>) -> Failure {
    match error {
        Some(error) => {
            let failure = Failure::call(format!("write the record on line {line}"), error);
            match error.kind() {
                ErrorKind::NotAllowed => {
                    failure.next("an import needs the role write, and without --replace also read")
                }
                _ => failure,
            }
        }
        None => Failure::new(Exit::Unreachable, "the cluster acknowledges no writes"),
    }
}
