//! Runs three workloads through the clients of one language, and checks their results: counters,
//! registers, and reads in one process after writes in another.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::conformance::{Failure, Handle};
use coracle_client::{Client, Outcome, Version};
use coracle_jepsen_check::checker::search;
use coracle_jepsen_check::history::{EventKind, Recorder};
use coracle_jepsen_check::ledger::Ledger;
use coracle_jepsen_check::situation::Coverage;
use coracle_jepsen_check::trace::{Detail, Trace};
use coracle_jepsen_check::workload::register::{Caller, Load, Worker};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::testbed::counters;

/// Number of counters, and of increments in flight.
const COUNTERS: usize = 8;

/// Concurrent register clients; more would make the linearizability search expensive.
const REGISTER_CLIENTS: u32 = 4;
const REGISTERS: Load = Load { keys: 8, value_bytes: 16, pause_ms_max: 20, open_max: 1 };

/// Concurrent pairs of a write and a read, and the keys of each, enough to span all shards.
const MARK_WORKERS: u64 = 3;
const MARK_KEYS: u64 = 8;

/// Pause after a refused call, so that a client that refuses everything does not spin.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);

/// The workloads of one language, with what they have recorded.
pub(super) struct Workloads {
    /// The keyspace of the counters and registers, and the prefix of the keys with marks.
    name: String,
    writer: Handle,
    /// A client in another process than `writer`.
    reader: Handle,
    increments: Ledger,
    registers: Recorder,
    stale_reads: Mutex<Vec<String>>,
    marked_reads: AtomicU64,
}

/// The successful calls of each workload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub(super) increments: u64,
    pub(super) register_calls: u64,
    pub(super) marked_reads: u64,
}

/// The violations of one workload, with the rule that they break.
pub(super) type Violations = (&'static str, Vec<String>);

impl Workloads {
    /// Creates the keyspace `name`.
    pub(super) async fn create(
        admin: &Client,
        name: String,
        writer: Handle,
        reader: Handle,
    ) -> Result<Workloads, String> {
        let created = admin.admin().create_keyspace(NewKeyspace::new(name.as_str())).await;
        created.map_err(|error| format!("create the keyspace {name}: {error}"))?;
        Ok(Workloads {
            name,
            writer,
            reader,
            increments: Ledger::default(),
            registers: Recorder::default(),
            stale_reads: Mutex::default(),
            marked_reads: AtomicU64::new(0),
        })
    }

    /// Runs all workloads until the stop signal.
    pub(super) async fn run(&self, seed: u64, stop: watch::Receiver<bool>) {
        let trace = Trace::begin(Detail::Silent);
        let registers = (1..=REGISTER_CLIENTS).map(|number| {
            let (client, recorder) = (self.writer.keyspace(&self.name), self.registers.clone());
            let (trace, coverage) = (trace.clone(), Coverage::default());
            let caller = Caller { number, client, recorder, trace, coverage };
            let rng = SeededRng::new(seed << 8 | u64::from(number));
            Worker::new(caller, rng, REGISTERS).run(stop.clone())
        });
        tokio::join!(
            join_all(registers),
            join_all((0..COUNTERS).map(|worker| self.increment(worker, &stop))),
            join_all((0..MARK_WORKERS).map(|worker| self.read_after_writes(worker, &stop))),
        );
    }

    pub(super) fn progress(&self) -> Progress {
        Progress {
            increments: self.increments.acknowledged() as u64,
            register_calls: self.registers.count(EventKind::Ok),
            marked_reads: self.marked_reads.load(Ordering::Relaxed),
        }
    }

    /// Checks the workloads after they have stopped. The Rust client reads the final counters.
    pub(super) async fn check(&self, admin: &Client) -> Result<[Violations; 3], String> {
        let keyspace = admin.keyspace(self.name.as_str());
        let (_, miscounted) = counters::check(&keyspace, COUNTERS, &self.increments).await?;
        let unexplained = search::check(&self.registers.history());
        Ok([
            ("every increment counts once", miscounted),
            ("registers are linearizable", unexplained.iter().map(ToString::to_string).collect()),
            ("a read includes the write of its mark", self.stale_reads.lock().clone()),
        ])
    }

    async fn increment(&self, worker: usize, stop: &watch::Receiver<bool>) {
        let kv = self.writer.keyspace(&self.name);
        for counter in (0..COUNTERS).cycle().skip(worker).take_while(|_| !*stop.borrow()) {
            match counters::increment(&kv, &counters::key(counter), &self.increments).await {
                Ok(()) => {}
                Err(Outcome::NotApplied) => tokio::time::sleep(REFUSED_PAUSE).await,
                // The check reports it.
                Err(_) => return,
            }
        }
    }

    /// Writes in one process and hands the mark to the other, which reads nothing else.
    async fn read_after_writes(&self, worker: u64, stop: &watch::Receiver<bool>) {
        for number in (0..MARK_KEYS).cycle().take_while(|_| !*stop.borrow()) {
            let key = format!("{}-{worker}-{number}", self.name);
            match self.read_after_write(&key).await {
                Ok((written, read)) => {
                    self.marked_reads.fetch_add(1, Ordering::Relaxed);
                    if read < Some(written) {
                        let line = format!("{key}: wrote version {written}, read {read:?}");
                        self.stale_reads.lock().push(line);
                    }
                }
                Err(_) => tokio::time::sleep(REFUSED_PAUSE).await,
            }
        }
    }

    /// Returns the version written and the version read.
    async fn read_after_write(&self, key: &str) -> Result<(Version, Option<Version>), Failure> {
        let written = self.writer.put(key.to_owned(), "marked").await?;
        let mark = written.mark.unwrap_or_default();
        let entry = self.reader.get(key.to_owned()).after_write(&mark).await?;
        Ok((written.version, entry.map(|entry| entry.version)))
    }
}

impl Progress {
    /// Returns whether every workload has made `calls` successful calls since `before`.
    pub(super) fn is_ahead(self, before: Progress, calls: u64) -> bool {
        self.increments >= before.increments + calls
            && self.register_calls >= before.register_calls + calls
            && self.marked_reads >= before.marked_reads + calls
    }
}
