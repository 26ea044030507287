//! Loads, reads and overwrites the data of one node, and checks every response.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::{RECORD_BYTES, VALUE_BYTES};
use crate::answer_check::{self, AnswerChecker};
use crate::binding::Binding;
use crate::cluster::{Cluster, ClusterOptions};
use crate::failure::Failure;
use crate::load::put_with_retry;
use crate::metrics::{disk_read_bytes, output_bytes};
use crate::report::Row;
use crate::suite::CALLERS;
use crate::systems::scan;
use crate::tally::Tally;
use crate::workload::{Distribution, Generator, Mix, Workload, key};

/// Callers of the gets.
const READERS: usize = 64;

/// Seconds between two lines of progress.
const PROGRESS_SECONDS: usize = 10;
/// The number of slowest seconds whose times are reported.
const SLOW_SECONDS_SHOWN: usize = 8;

/// The node has no compactions left once it writes fewer bytes than this in that time.
const IDLE_BYTES_MAX: u64 = 8 << 20;
const IDLE_TIME: Duration = Duration::from_secs(2);
const IDLE_WAIT_MAX: Duration = Duration::from_secs(1_800);

/// A cluster of one node.
pub(super) struct Node<'a> {
    pub(super) cluster: Cluster,
    keys: u64,
    progress: &'a dyn Fn(&str),
}

/// One whole second of writing.
pub(super) struct Second {
    pub(super) puts: u64,
    pub(super) memory_bytes: u64,
}

/// The counters of seconds that tell what a slow second went into.
const TIMES: [(&str, &str); 5] = [
    ("processor", "process_cpu_seconds_total"),
    ("log syncs", "coracle_log_fsync_duration_seconds_sum"),
    ("apply", "coracle_stage_duration_seconds_sum{stage=\"apply\"}"),
    ("throttle", "coracle_store_throttle_seconds_total"),
    ("flushes", "coracle_store_flush_wait_seconds_total"),
];

/// A load of gets, and what one of them cost the node.
pub(super) struct Gets {
    pub(super) row: Row,
    pub(super) micros: f64,
    pub(super) disk_bytes: f64,
}

impl<'a> Node<'a> {
    pub(super) async fn start(
        opts: &ClusterOptions,
        progress: &'a dyn Fn(&str),
    ) -> Result<Node<'a>, Failure> {
        let cluster = Cluster::start(opts).await?;
        Ok(Node { cluster, keys: 0, progress })
    }

    fn generator(&self, seed: u64) -> Result<Generator, Failure> {
        let mix = Mix::reads(0);
        Ok(Workload::new(mix, Distribution::Uniform, self.keys, VALUE_BYTES, seed)?.generator(0))
    }

    fn binding(&self) -> Binding {
        Binding::Coracle(self.cluster.client().keyspace("default"))
    }

    /// Adds keys until there are `keys`, and waits for the compactions that this causes.
    pub(super) async fn grow_to(&mut self, keys: u64) -> Result<(), Failure> {
        (self.progress)(&format!("loading up to {} MiB", (keys * RECORD_BYTES) >> 20));
        let first = std::mem::replace(&mut self.keys, keys);
        self.write(first..keys, usize::MAX).await?;
        // When a read releases its snapshot, RocksDB rewrites the files that it has only moved to
        // the last level. After a load in key order, those are nearly all.
        self.read(&mut self.generator(4)?, IDLE_TIME, false).await?;
        (self.progress)("waiting for compactions");
        let began = Instant::now();
        while began.elapsed() < IDLE_WAIT_MAX {
            let before = self.cluster.total(output_bytes);
            tokio::time::sleep(IDLE_TIME).await;
            if self.cluster.total(output_bytes).saturating_sub(before) < IDLE_BYTES_MAX {
                return Ok(());
            }
        }
        Err(Failure::new(format!("the node still compacts after {IDLE_WAIT_MAX:?}")))
    }

    /// Overwrites random keys as fast as the node allows, and reports the slowest seconds.
    pub(super) async fn overwrite(&self, seconds: u64) -> Result<Vec<Second>, Failure> {
        (self.progress)(&format!("overwriting for {seconds} s"));
        let mut choices = self.generator(2)?;
        let writing = self.write(std::iter::repeat_with(|| choices.number()), seconds as usize);
        let (written, times) = tokio::try_join!(writing, self.read_times(seconds + 1))?;
        let mut slowest: Vec<_> = written.iter().enumerate().collect();
        slowest.sort_by_key(|(_, second)| second.puts);
        for (at, second) in slowest.into_iter().take(SLOW_SECONDS_SHOWN) {
            // A wait counts when it ends, which may be in the next second.
            let spent = |kind: usize| times[at + 2][kind] - times[at][kind];
            let kinds = TIMES.iter().enumerate();
            let spent: Vec<_> =
                kinds.map(|(kind, (name, _))| format!("{name} {:.2} s", spent(kind))).collect();
            let (at, puts, spent) = (at + 1, second.puts, spent.join(", "));
            (self.progress)(&format!("second {at} had {puts} puts; with the next one: {spent}"));
        }
        Ok(written)
    }

    /// Reads the [`TIMES`] now, and after each of the next `seconds`.
    async fn read_times(&self, seconds: u64) -> Result<Vec<[f64; TIMES.len()]>, Failure> {
        let (began, mut times) = (tokio::time::Instant::now(), Vec::new());
        for at in 0..=seconds {
            tokio::time::sleep_until(began + Duration::from_secs(at)).await;
            let metrics = self.cluster.metrics().await?;
            times.push(TIMES.map(|(_, series)| metrics.sum(series)));
        }
        Ok(times)
    }

    /// Writes keys until they or the seconds run out.
    async fn write(
        &self,
        numbers: impl Iterator<Item = u64>,
        seconds_max: usize,
    ) -> Result<Vec<Second>, Failure> {
        let (mut values, puts) = (self.generator(1)?, Cell::new(0_u64));
        let writes = numbers.map(|number| {
            let entry = (key(number), values.value(&answer_check::loaded(number)));
            let (mut binding, puts) = (self.binding(), &puts);
            async move {
                let done = put_with_retry(&mut binding, vec![entry]).await;
                done.map(|()| puts.set(puts.get() + 1))
            }
        });
        let writes = stream::iter(writes).buffer_unordered(CALLERS).try_collect::<()>();
        let mut seconds = Vec::new();
        let sampling = async {
            let (began, mut total) = (tokio::time::Instant::now(), 0);
            while seconds.len() < seconds_max {
                let at = seconds.len() + 1;
                tokio::time::sleep_until(began + Duration::from_secs(at as u64)).await;
                let (puts, memory_bytes) = (puts.take(), self.cluster.memory_bytes());
                seconds.push(Second { puts, memory_bytes });
                total += puts;
                if at % PROGRESS_SECONDS == 0 {
                    let (put, memory) = ((total * RECORD_BYTES) >> 20, memory_bytes >> 20);
                    (self.progress)(&format!(
                        "{at} s: {put} MiB put, now {puts}/s, memory {memory} MiB"
                    ));
                }
            }
        };
        tokio::select! {
            written = writes => written.map_err(Failure::of("write the keys"))?,
            () = sampling => {}
        }
        Ok(seconds)
    }

    /// Reads random keys after a warm-up.
    pub(super) async fn gets(&self, window: Duration, absent: bool) -> Result<Gets, Failure> {
        let mut choices = self.generator(3)?;
        self.read(&mut choices, window / 2, absent).await?;
        let (began, before) = (Instant::now(), self.cluster.cpu_time());
        let read_before = self.cluster.total(disk_read_bytes);
        let tally = self.read(&mut choices, window, absent).await?;
        let used = self.cluster.cpu_time().saturating_sub(before);
        let read = self.cluster.total(disk_read_bytes).saturating_sub(read_before);
        Ok(Gets {
            row: Row::new("get", &tally, began.elapsed()),
            micros: used.as_secs_f64() * 1e6 / tally.ok as f64,
            disk_bytes: read as f64 / tally.ok as f64,
        })
    }

    async fn read(
        &self,
        choices: &mut Generator,
        window: Duration,
        absent: bool,
    ) -> Result<Tally, Failure> {
        let (end, checker) = (Instant::now() + window, &AnswerChecker::new(self.keys));
        let numbers = std::iter::from_fn(|| (Instant::now() < end).then(|| choices.number()));
        let read = |number: u64| async move {
            // An absent key sorts between two present ones.
            let suffix: &[u8] = if absent { b"-" } else { b"" };
            let (key, began) = (Bytes::from([&key(number)[..], suffix].concat()), Instant::now());
            let error = match self.binding().get(key).await {
                Ok(found) if absent => found.map(|_| "wrong: an unwritten key".to_owned()),
                Ok(found) => checker.check(number, 0, found.as_deref()).err().map(str::to_owned),
                Err(error) => Some(error),
            };
            (began.elapsed(), error)
        };
        let mut reads = stream::iter(numbers.map(read)).buffer_unordered(READERS);
        let mut tally = Tally::default();
        while let Some((latency, error)) = reads.next().await {
            tally.record(latency, error);
        }
        match tally.ok {
            0 => Err(Failure::new(format!("no get succeeded: {:?}", tally.errors))),
            _ => Ok(tally),
        }
    }

    /// Scans all keys once, and returns the bytes per second.
    pub(super) async fn scan(&self) -> Result<f64, Failure> {
        let began = Instant::now();
        let (keys, bytes) = scan(self.cluster.client()).await?;
        match keys == self.keys {
            true => Ok(bytes as f64 / began.elapsed().as_secs_f64()),
            false => Err(Failure::new(format!("a scan found {keys} of {} keys", self.keys))),
        }
    }

    pub(super) async fn stop(self) {
        self.cluster.stop().await;
    }
}
