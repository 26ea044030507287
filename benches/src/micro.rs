//! Runs in-process microbenchmarks: the best-case cost of one call, in time and in instructions.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response;
use coracle_storage::state::{KeyRange, OpenState, ReplicaState, RocksEngines, StateOptions};
use coracle_storage::{Log, LogEntry, LogOptions, ReplicaId};
use coracle_storage_env::{RealExec, RealFs};
use prost::Message;

use crate::failure::Failure;
use crate::workload::{Distribution, Generator, Mix, Workload, key};

mod access;
mod instructions;

/// Length and number of timing samples. The fastest counts, because noise only adds time.
const SAMPLE: Duration = Duration::from_millis(if cfg!(test) { 2 } else { 100 });
const SAMPLES: usize = 5;

/// Number of keys in the store for the read benchmarks.
const KEYS: u64 = if cfg!(test) { 1_000 } else { 100_000 };

/// Operations per frame, write batch or view.
const BATCH: usize = 100;

/// Native run time of the operations whose instructions are counted.
const COUNT_WINDOW: Duration = Duration::from_millis(50);

/// Per-operation cost of one microbenchmark.
#[derive(Clone, Debug)]
pub struct MicroResult {
    /// Benchmark name; also the key in a baseline file.
    pub name: String,
    /// Nanoseconds per operation.
    pub nanos: f64,
    /// Instructions per operation, over all threads; `None` without `valgrind`.
    pub instructions: Option<f64>,
}

impl MicroResult {
    /// Headings of [`MicroResult::cells`].
    pub const HEADING: [&str; 3] = ["benchmark", "ns", "instructions"];

    /// Formats a table row.
    pub fn cells(&self) -> Vec<String> {
        let instructions =
            self.instructions.map_or("–".to_owned(), |count| format!("{count:.0}"));
        vec![self.name.clone(), format!("{:.0}", self.nanos), instructions]
    }
}

/// Runs all microbenchmarks.
pub async fn run(dir: &Path) -> Result<Vec<MicroResult>, Failure> {
    let mut parts = Vec::new();
    for group in GROUPS {
        let mut timed = Runner::default();
        timed.measure_all(&[group], dir)?;
        // The benchmarks of a group have the same setup cost.
        let mut without = None;
        for (name, nanos) in timed.found {
            let operations = (COUNT_WINDOW.as_nanos() as f64 / nanos).ceil() as u64;
            let instructions =
                instructions::per_operation(dir, name, operations, &mut without).await?;
            parts.push(MicroResult { name: name.to_owned(), nanos, instructions });
        }
    }
    Ok(parts)
}

/// Runs at least `operations` operations of one benchmark, for an external instruction counter.
/// Returns the number run.
pub fn run_one(dir: &Path, part: &str, operations: u64) -> Result<u64, Failure> {
    let mut parts = Runner { only: Some((part.to_owned(), operations)), found: Vec::new() };
    parts.measure_all(&GROUPS, dir)?;
    let done = parts.found.first().map(|(_, done)| *done as u64);
    done.ok_or_else(|| Failure::new(format!("unknown microbenchmark {part:?}")))
}

/// Returns the nanoseconds for authorizing and charging a get that is alone in its message.
pub fn access_nanos(dir: &Path) -> Result<f64, Failure> {
    let mut timed = Runner::default();
    timed.measure_all(&[authorization], dir)?;
    Ok(timed.found[0].1)
}

/// A group of benchmarks that share their setup.
type BenchGroup = fn(&mut Runner, &Path, &Workload) -> Result<(), Failure>;

/// The most expensive setup comes last: running one benchmark also sets up all earlier groups.
const GROUPS: [BenchGroup; 5] = [routing, frames, authorization, appends, state];

/// Runner that collects the results.
#[derive(Default)]
struct Runner {
    /// Name and operation count, if only one benchmark is to run.
    only: Option<(String, u64)>,
    /// Nanoseconds per operation, or the operation count if `only` is set.
    found: Vec<(&'static str, f64)>,
}

impl Runner {
    fn measure_all(&mut self, groups: &[BenchGroup], dir: &Path) -> Result<(), Failure> {
        let workload = Workload::new(Mix::reads(50), Distribution::Uniform, KEYS, 256, 1)?;
        for group in groups {
            if self.only.is_none() || self.found.is_empty() {
                tokio::task::block_in_place(|| group(self, dir, &workload))?;
            }
        }
        Ok(())
    }

    /// Runs one benchmark. `step` returns the number of operations it performed.
    fn measure(&mut self, name: &'static str, mut step: impl FnMut() -> u64) {
        let figure = match &self.only {
            None => nanos(step),
            Some((only, operations)) if only == name => {
                let mut done = 0;
                while done < *operations {
                    done += step();
                }
                done as f64
            }
            Some(_) => return,
        };
        self.found.push((name, figure));
    }
}

/// Returns nanoseconds per operation in the fastest sample. `step` returns its operation count.
fn nanos(mut step: impl FnMut() -> u64) -> f64 {
    let slice = |_| {
        let (began, mut done) = (Instant::now(), 0);
        while began.elapsed() < SAMPLE {
            done += step();
        }
        began.elapsed().as_nanos() as f64 / done.max(1) as f64
    };
    (0..SAMPLES).map(slice).fold(f64::MAX, f64::min)
}

fn routing(parts: &mut Runner, _: &Path, workload: &Workload) -> Result<(), Failure> {
    for (name, shards) in [("key to shard, 16 shards", 16), ("key to shard, 1,024 shards", 1_024)] {
        let map = ShardMap::from_proto(&map(shards)).map_err(Failure::of("make a map"))?;
        let keyspace = map.keyspace("default").ok_or_else(|| Failure::new("no keyspace"))?;
        let mut choices = workload.generator(0);
        let keys: Vec<Bytes> = (0..1_024).map(|_| key(choices.number())).collect();
        parts.measure(name, || {
            keys.iter().for_each(|key| {
                black_box(map.locate_key(keyspace, key).id);
            });
            keys.len() as u64
        });
    }
    Ok(())
}

/// Builds a shard map with `shards` equal shards on three nodes.
fn map(shards: u64) -> v1::ShardMap {
    let width = u64::MAX / shards + 1;
    let replicas = |shard: u64| {
        let replica = |node: u64| v1::Replica {
            id: shard * 3 + node,
            node,
            role: v1::ReplicaRole::Voter.into(),
            ..Default::default()
        };
        (1..=3).map(replica).collect()
    };
    let arc = |shard: u64| {
        let (start, end) = ((shard - 1).wrapping_mul(width), shard.wrapping_mul(width));
        v1::Shard {
            id: shard,
            start,
            end,
            epoch: 1,
            replicas: replicas(shard),
            ..Default::default()
        }
    };
    let meta = v1::Shard { epoch: 1, replicas: replicas(0), ..Default::default() };
    let rule = coracle_proto::entity::EntityRule::Whole;
    v1::ShardMap {
        cluster_id: "bench".to_owned(),
        epoch: 1,
        shards: std::iter::once(meta).chain((1..=shards).map(arc)).collect(),
        nodes: (1..=3).map(|id| v1::Node { id, ..Default::default() }).collect(),
        keyspaces: vec![v1::Keyspace {
            id: 1,
            name: "default".to_owned(),
            entity_rule: Some(rule.into()),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn put_request(choices: &mut Generator, id: u64) -> v1::PipelineRequest {
    let put = v1::PutRequest {
        keyspace: "default".to_owned(),
        key: key(choices.number()),
        value: choices.value(&[]),
        request_id: Some(v1::RequestId {
            client: u64::MAX,
            sequence: id,
            birth: 1 << 40,
            lowest_unanswered: id,
        }),
        route: Some(v1::Route { shard: 7, shard_epoch: 1 }),
        ..Default::default()
    };
    v1::PipelineRequest {
        id,
        timeout_ms: 1_000,
        needs: 0,
        keyspace_id: 0,
        trace_context: Default::default(),
        operation: Some(Operation::Put(put)),
    }
}

fn get_response(choices: &mut Generator, id: u64) -> v1::PipelineResponse {
    let entry = v1::Entry { value: choices.value(&[]), version: 1 << 56, expires_at_ms: 0 };
    let served = v1::Served {
        shard: 7,
        term: 3,
        index: 1 << 20,
        node: 2,
        leader: true,
        server_time_ms: 1 << 40,
        ..Default::default()
    };
    let get = v1::GetResponse { entry: Some(entry), served: Some(served) };
    v1::PipelineResponse { id, result: Some(pipeline_response::Result::Get(get)) }
}

fn frames(parts: &mut Runner, _: &Path, workload: &Workload) -> Result<(), Failure> {
    let mut choices = workload.generator(0);
    let requests = (0..BATCH as u64).map(|id| put_request(&mut choices, id)).collect();
    let requests = v1::PipelineRequests { requests };
    let responses = (0..BATCH as u64).map(|id| get_response(&mut choices, id)).collect();
    let responses = v1::PipelineResponses { responses, window: 0 };
    frame(
        parts,
        ["frame of puts, encoded, per item", "frame of puts, decoded, per item"],
        &requests,
    );
    let names =
        ["frame of get responses, encoded, per item", "frame of get responses, decoded, per item"];
    frame(parts, names, &responses);
    Ok(())
}

/// Measures encoding and decoding of a message with [`BATCH`] operations.
fn frame<M: Message + Default>(parts: &mut Runner, [there, back]: [&'static str; 2], message: &M) {
    let encoded = Bytes::from(message.encode_to_vec());
    parts.measure(there, || {
        black_box(message.encode_to_vec());
        BATCH as u64
    });
    parts.measure(back, || {
        black_box(M::decode(encoded.clone()).is_ok());
        BATCH as u64
    });
}

fn authorization(parts: &mut Runner, dir: &Path, workload: &Workload) -> Result<(), Failure> {
    let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir);
    let dir = dir.map_err(Failure::of("make a directory"))?;
    let caller = access::caller(dir.path())?;
    let (mut choices, mut failed) = (workload.generator(0), Ok(()));
    let keys: Vec<Bytes> = (0..BATCH).map(|_| key(choices.number())).collect();
    for (name, per_message) in
        [("authorize and charge a get", 1), ("authorize and charge, 100 gets per message", BATCH)]
    {
        parts.measure(name, || {
            let admitted = keys.chunks(per_message).try_for_each(|it| access::admit(&caller, it));
            if let Err(fault) = admitted {
                failed = Err(Failure::new(format!("authorize a get: {}", fault.message)));
            }
            BATCH as u64
        });
    }
    failed
}

/// Opens a store with a node's options.
fn open_store(dir: &Path) -> Result<ReplicaState, Failure> {
    let on_fatal = |error: &coracle_storage::Error| eprintln!("the store failed: {error}");
    let engines = RocksEngines::on_disk(&StateOptions::default(), Arc::new(on_fatal));
    let engines = engines.map_err(Failure::of("prepare RocksDB"))?;
    let store = ReplicaState::open(&engines, &dir.join("state"), OpenState { create: true });
    store.map_err(Failure::of("open a store"))
}

fn state(parts: &mut Runner, dir: &Path, workload: &Workload) -> Result<(), Failure> {
    let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir);
    let dir = dir.map_err(Failure::of("make a directory"))?;
    let store = open_store(dir.path())?;
    let (mut choices, mut failed) = (workload.generator(0), None);
    let mut version = 0;
    let mut batch_of = |numbers: &[u64], choices: &mut Generator| {
        let mut batch = store.indexed_batch();
        for number in numbers {
            version += 1;
            batch.put(1, &key(*number), version, &choices.value(&[]), 0);
        }
        batch.into_batch()
    };
    let numbers: Vec<u64> = (0..workload.keys).collect();
    for numbers in numbers.chunks(BATCH) {
        let batch = batch_of(numbers, &mut choices);
        store.write(batch).map_err(Failure::of("load a store"))?;
    }
    store.flush().map_err(Failure::of("flush"))?;
    let mut note = |result: Result<(), coracle_storage::Error>| {
        if let Err(error) = result {
            failed = Some(error.to_string());
        }
    };
    parts.measure("point read", || {
        note(store.get_at(1, &key(choices.number()), u64::MAX).map(|found| {
            black_box(found);
        }));
        1
    });
    parts.measure("point read, 100 per view", || {
        note(store.data_reader().and_then(|reader| {
            for _ in 0..BATCH {
                black_box(reader.get_at(1, &key(choices.number()), u64::MAX)?);
            }
            Ok(())
        }));
        BATCH as u64
    });
    parts.measure("scan, per key", || {
        let mut count = 0;
        note(store.data_reader().and_then(|reader| {
            let range = KeyRange { start: key(choices.number()).to_vec(), end: None };
            for found in reader.scan(1, range, false, u64::MAX)?.take(1_000) {
                black_box(found?);
                count += 1;
            }
            Ok(())
        }));
        count.max(1)
    });
    parts.measure("put, 100 per write batch", || {
        let numbers: Vec<u64> = (0..BATCH).map(|_| choices.number()).collect();
        note(store.write(batch_of(&numbers, &mut choices)));
        BATCH as u64
    });
    match failed {
        Some(failed) => Err(Failure::new(format!("measure a store: {failed}"))),
        None => Ok(()),
    }
}

fn appends(parts: &mut Runner, dir: &Path, workload: &Workload) -> Result<(), Failure> {
    let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir);
    let dir = dir.map_err(Failure::of("make a directory"))?;
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let opened = Log::open(Arc::new(RealFs), exec, &dir.path().join("log"), LogOptions::default());
    let (log, _) = opened.map_err(Failure::of("open a log"))?;
    let replicas: Vec<ReplicaId> = (1..=16).map(ReplicaId).collect();
    let wait = |count: usize, queue: &mut dyn FnMut(usize, coracle_storage::Done)| {
        let (sender, receiver) = mpsc::channel();
        for at in 0..count {
            let sender = sender.clone();
            queue(at, Box::new(move |done| drop(sender.send(done.map_err(|e| e.to_string())))));
        }
        drop(sender);
        let first_error = receiver.iter().find_map(Result::err);
        first_error.map_or(Ok(()), |error| Err(Failure::new(format!("append: {error}"))))
    };
    wait(replicas.len(), &mut |at, done| log.create(replicas[at], done))?;
    let (mut choices, mut failed) = (workload.generator(0), Ok(()));
    let mut last = vec![0; replicas.len()];
    for (name, groups) in
        [("log append and sync, one group", 1), ("log append, 16 groups per sync", 16)]
    {
        parts.measure(name, || {
            let done = wait(groups, &mut |at, done| {
                last[at] += 1;
                let (index, payload) = (last[at], choices.value(&[]));
                log.append(replicas[at], vec![LogEntry { index, id: [0; 16], payload }], done);
            });
            if done.is_err() {
                failed = done;
            }
            groups as u64
        });
    }
    failed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn every_microbenchmark_runs() {
        let dir = tempfile::tempdir().unwrap();
        let found = run(dir.path()).await.unwrap();
        assert!(found.iter().all(|part| part.nanos > 0.0 && part.nanos < 1e9), "{found:?}");
        assert!(found.len() >= 10);
        for part in found {
            let done = run_one(dir.path(), &part.name, 5).unwrap();
            assert!((5..=1_024).contains(&done), "{done} of {part:?}");
        }
        assert!(run_one(dir.path(), "something else", 5).is_err());
    }
}
