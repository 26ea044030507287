//! Generates load. Each caller runs one operation at a time, back to back (closed loop) or at a
//! constant rate (open loop). `workload` chooses the operations; `answer_check` checks responses.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_client::Client;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::answer_check::{self, AnswerChecker, TrackedWrite};
use crate::binding::{Binding, Entry, System};
use crate::failure::Failure;
use crate::schedule::{latency_start, offset};
use crate::tally::Tally;
use crate::workload::{Generator, OpKind, Workload, key, scattered};

/// Concurrent writers during the preload. Fewer run if their values would exceed `FILL_BYTES` in
/// flight, which nodes would refuse.
const FILLERS: usize = 1_024;
const FILL_BYTES: usize = 16 << 20;

/// Preload writers for systems that accept many keys per call; etcd allows 128.
const FILLERS_IN_BATCHES: usize = 16;
const FILL_BATCH: usize = 128;

/// Concurrent maximum-size batch gets when reading all keys.
const READERS: usize = 8;

/// Retries per preload write: a new cluster may still be electing leaders.
const FILL_TRIES_MAX: u32 = 20;

/// Error label for operations that were due but not started before the run ended.
pub const NOT_STARTED: &str = "not started";

/// Number of lock stripes for the statistics: enough to avoid contention on a few cores.
const TALLIES: usize = 16;

/// Number of threads that have chosen a stripe.
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The stripe of this thread, whose histogram then stays in one core's cache.
    static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % TALLIES;
}

/// Options of a load run.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Number of callers, each with one operation in flight.
    pub callers: usize,
    /// Total operations per second; 0 for a closed loop.
    pub rate: u64,
    /// Warm-up time, not measured.
    pub warmup: Duration,
    /// Measurement time.
    pub window: Duration,
    /// Keys per get or put call.
    pub batch: usize,
}

/// Statistics of a run.
#[derive(Clone, Debug, Default)]
pub struct Tallies {
    /// Operations that started, or were due, within the window.
    by_kind: BTreeMap<OpKind, Tally>,
    /// Operations that succeeded within the window, whenever they started. This is the goodput
    /// under overload, when every operation queues for a long time.
    pub answered: u64,
}

impl Tallies {
    /// Returns the statistics of one operation type.
    pub fn of(&self, kind: OpKind) -> Tally {
        self.by_kind.get(&kind).cloned().unwrap_or_default()
    }

    /// Iterates over the operation types that occurred.
    pub fn each(&self) -> impl Iterator<Item = (OpKind, &Tally)> {
        self.by_kind.iter().map(|(kind, tally)| (*kind, tally))
    }

    /// Returns the statistics of all types combined.
    pub fn all(&self) -> Tally {
        let mut all = Tally::default();
        self.by_kind.values().for_each(|tally| all.add(tally));
        all
    }

    fn add(&mut self, other: &Tallies) {
        for (kind, tally) in &other.by_kind {
            self.by_kind.entry(*kind).or_default().add(tally);
        }
        self.answered += other.answered;
    }
}

/// Executor of one caller's operations. An operation returns an error label, or `None` on success.
trait Operate: Send + 'static {
    fn operate(&mut self, kind: OpKind) -> impl Future<Output = Option<String>> + Send;
    fn next_kind(&mut self) -> OpKind;
}

/// One caller of the system under test.
struct Caller {
    binding: Binding,
    checker: Arc<AnswerChecker>,
    choices: Generator,
    at: usize,
    callers: usize,
    batch: usize,
}

impl Operate for Caller {
    async fn operate(&mut self, kind: OpKind) -> Option<String> {
        let done = match kind {
            OpKind::Get if self.batch > 1 => self.get_many().await,
            OpKind::Put if self.batch > 1 => self.put_many().await,
            OpKind::Get => {
                let number = self.choices.number();
                self.get(number).await
            }
            OpKind::Put => {
                let write = self.begin();
                self.put(write).await
            }
            OpKind::Insert => {
                let number = self.choices.new_number();
                let value = self.choices.value(&answer_check::loaded(number));
                self.binding.put(key(number), value).await
            }
            OpKind::Replace => {
                let write = self.begin();
                let value = self.choices.value(&write.head());
                let done = self.binding.replace(key(write.number), value).await;
                self.checker.end(&write, done.is_ok());
                done
            }
            OpKind::Scan => self.scan().await,
            OpKind::Modify => {
                let write = self.begin();
                match self.get(write.number).await {
                    Ok(()) => self.put(write).await,
                    Err(error) => {
                        self.checker.end(&write, false);
                        Err(error)
                    }
                }
            }
        };
        done.err()
    }

    fn next_kind(&mut self) -> OpKind {
        self.choices.next_kind()
    }
}

impl Caller {
    fn begin(&mut self) -> TrackedWrite {
        let number = self.choices.number();
        self.checker.begin(number, self.at, self.callers)
    }

    async fn get(&mut self, number: u64) -> Result<(), String> {
        let min_seq = self.checker.min_seq(number);
        let found = self.binding.get(key(number)).await?;
        Ok(self.checker.check(number, min_seq, found.as_deref())?)
    }

    async fn put(&mut self, write: TrackedWrite) -> Result<(), String> {
        let value = self.choices.value(&write.head());
        let done = self.binding.put(key(write.number), value).await;
        self.checker.end(&write, done.is_ok());
        done
    }

    async fn scan(&mut self) -> Result<(), String> {
        let (number, keys) = (self.choices.number(), self.choices.scan_keys());
        let from = key(number);
        let found = self.binding.scan(from.clone(), keys).await?;
        let ascend = found.windows(2).all(|pair| pair[0].0 < pair[1].0);
        if !ascend || found.len() as u64 > keys || found.first().is_none_or(|(key, _)| *key < from)
        {
            return Err("wrong: scan result does not match the requested range".to_owned());
        }
        Ok(())
    }

    async fn get_many(&mut self) -> Result<(), String> {
        let numbers: Vec<u64> = (0..self.batch).map(|_| self.choices.number()).collect();
        let min_seqs: Vec<u64> =
            numbers.iter().map(|number| self.checker.min_seq(*number)).collect();
        let found =
            self.binding.get_many(numbers.iter().map(|number| key(*number)).collect()).await?;
        if found.len() != numbers.len() {
            return Err("wrong: responses are missing".to_owned());
        }
        for ((number, min_seq), found) in numbers.into_iter().zip(min_seqs).zip(found) {
            self.checker.check(number, min_seq, found.as_deref())?;
        }
        Ok(())
    }

    async fn put_many(&mut self) -> Result<(), String> {
        // etcd rejects duplicate keys in one call.
        let mut writes: BTreeMap<u64, TrackedWrite> = BTreeMap::new();
        while writes.len() < self.batch {
            let number = self.choices.number();
            let write = self.checker.begin(number, self.at, self.callers);
            // Replaces any earlier write of this key, which is then never sent.
            writes.insert(write.number, write);
        }
        let writes: Vec<TrackedWrite> = writes.into_values().collect();
        let entry = |write: &TrackedWrite| (key(write.number), self.choices.value(&write.head()));
        let entries: Vec<Entry> = writes.iter().map(entry).collect();
        let done = self.binding.put_many(entries).await;
        writes.iter().for_each(|write| self.checker.end(write, done.is_ok()));
        done
    }
}

/// Runs a load. The system's bindings are assigned to callers round-robin.
pub async fn run(
    system: &System,
    workload: &Workload,
    opts: LoadOptions,
) -> Result<Tallies, Failure> {
    if system.bindings.is_empty() || opts.callers == 0 || opts.window.is_zero() || opts.batch == 0 {
        return Err(Failure::new("need at least one client, one connection and one second"));
    }
    let workload = workload.with_insert_count(system.added.clone());
    let before = system.callers.fetch_add(opts.callers as u64, Ordering::Relaxed) as usize;
    let caller = |at: usize| Caller {
        binding: system.bindings[at % system.bindings.len()].clone(),
        checker: system.checker.clone(),
        choices: workload.generator(before + at),
        at,
        callers: opts.callers,
        batch: opts.batch,
    };
    Ok(operate((0..opts.callers).map(caller).collect(), opts).await)
}

/// Returns the number of concurrent single puts with which to preload values of this size.
pub fn fillers(value_bytes: usize) -> usize {
    (FILL_BYTES / value_bytes.max(1)).clamp(1, FILLERS)
}

/// Writes every key once.
pub async fn fill(system: &System, workload: &Workload) -> Result<(), Failure> {
    write_all(system, workload, |position, _| position).await
}

/// Writes every key once, and reports the rate.
pub async fn preload(
    system: &System,
    workload: &Workload,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let began = Instant::now();
    fill(system, workload).await?;
    let seconds = began.elapsed().as_secs_f64();
    let per_second = workload.keys as f64 / seconds;
    let (name, keys) = (system.name, workload.keys);
    progress(&format!("{name}: {keys} keys in {seconds:.0} s, {per_second:.0} per second"));
    Ok(())
}

/// Writes every key once more, in scattered order. Call it before any load, because it writes
/// preloaded values.
pub async fn overwrite(system: &System, workload: &Workload) -> Result<(), Failure> {
    write_all(system, workload, scattered).await
}

/// Writes every key once. `order` maps a position and the number of keys to a key's number.
async fn write_all(
    system: &System,
    workload: &Workload,
    order: fn(u64, u64) -> u64,
) -> Result<(), Failure> {
    let in_batches = system.bindings.first().is_some_and(Binding::needs_batches);
    let (writers, batch) = match in_batches {
        true => (FILLERS_IN_BATCHES, FILL_BATCH),
        false => (fillers(workload.value_bytes()), 1),
    };
    let next = Arc::new(AtomicU64::new(0));
    let mut filling = JoinSet::new();
    for at in 0..writers {
        let (next, mut choices) = (next.clone(), workload.generator(at));
        let (mut binding, keys) =
            (system.bindings[at % system.bindings.len()].clone(), workload.keys);
        filling.spawn(async move {
            loop {
                let first = next.fetch_add(batch as u64, Ordering::Relaxed);
                if first >= keys {
                    return Ok(());
                }
                let numbers = (first..(first + batch as u64).min(keys)).map(|at| order(at, keys));
                let entry = |number| (key(number), choices.value(&answer_check::loaded(number)));
                let entries: Vec<Entry> = numbers.map(entry).collect();
                put_with_retry(&mut binding, entries).await?;
            }
        });
    }
    while let Some(written) = filling.join_next().await {
        let written: Result<(), String> = written.map_err(Failure::of("preload the keys"))?;
        written.map_err(Failure::of("preload the keys"))?;
    }
    Ok(())
}

/// Reads every key once with point reads, to warm the caches as in a long-running cluster.
pub async fn read_all(system: &System, workload: &Workload) -> Result<(), Failure> {
    let firsts = (0..workload.keys).step_by(FILL_BATCH).enumerate();
    let reads = firsts.map(|(at, first)| {
        let mut binding = system.bindings[at % system.bindings.len()].clone();
        let end = (first + FILL_BATCH as u64).min(workload.keys);
        async move { binding.get_many((first..end).map(key).collect()).await.map(drop) }
    });
    let reads = stream::iter(reads).buffer_unordered(READERS);
    reads.try_collect::<()>().await.map_err(Failure::of("read the keys"))
}

/// Scans all keys. Returns the key count and the bytes of keys and values.
pub async fn scan(client: &Client) -> Result<(u64, u64), Failure> {
    let mut pages = client.scan(..).pages();
    let (mut keys, mut bytes) = (0, 0);
    while let Some(page) = pages.try_next().await.map_err(Failure::of("scan"))? {
        keys += page.entries.len() as u64;
        bytes += page.entries.iter().map(|e| (e.key.len() + e.value.len()) as u64).sum::<u64>();
    }
    Ok((keys, bytes))
}

/// Writes entries of a preload, and repeats the write if it fails.
pub async fn put_with_retry(binding: &mut Binding, entries: Vec<Entry>) -> Result<(), String> {
    let mut tries = 0;
    loop {
        let done = match &entries[..] {
            [(key, value)] => binding.put(key.clone(), value.clone()).await,
            _ => binding.put_many(entries.clone()).await,
        };
        match done {
            Err(_) if tries < FILL_TRIES_MAX => tries += 1,
            done => return done,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// State shared by all callers of a run.
struct LoadRun {
    opts: LoadOptions,
    begin: Instant,
    /// The measurement time.
    window: Range<Instant>,
    /// Number of the next unclaimed operation of an open loop.
    next: AtomicU64,
    tallies: Vec<Stripe>,
}

/// A part of the statistics, on cache lines of its own.
#[derive(Default)]
#[repr(align(128))]
struct Stripe(Mutex<Tallies>);

async fn operate<O: Operate>(operators: Vec<O>, opts: LoadOptions) -> Tallies {
    let begin = Instant::now();
    let run = Arc::new(LoadRun {
        opts,
        begin,
        window: begin + opts.warmup..begin + opts.warmup + opts.window,
        next: AtomicU64::new(0),
        tallies: (0..TALLIES).map(|_| Stripe::default()).collect(),
    });
    let mut callers = JoinSet::new();
    for operator in operators {
        let run = run.clone();
        callers.spawn(async move {
            match run.opts.rate {
                0 => run.closed_loop(operator).await,
                rate => run.open_loop(operator, rate).await,
            }
        });
    }
    callers.join_all().await;
    let mut all = Tallies::default();
    for Stripe(tallies) in &run.tallies {
        all.add(&tallies.lock().unwrap_or_else(PoisonError::into_inner));
    }
    all
}

impl LoadRun {
    async fn closed_loop(&self, mut operator: impl Operate) {
        let (end, mut began) = (self.window.end, Instant::now());
        while began < end {
            let kind = operator.next_kind();
            let error = operator.operate(kind).await;
            let ended = Instant::now();
            self.record(kind, began, ended, error);
            began = ended;
        }
    }

    async fn open_loop(&self, mut operator: impl Operate, rate: u64) {
        let end = self.window.end;
        loop {
            let due = self.begin + offset(self.next.fetch_add(1, Ordering::Relaxed), rate);
            if due >= end {
                return;
            }
            let slept = due > Instant::now();
            if slept {
                tokio::time::sleep_until(due).await;
            }
            let now = Instant::now();
            let kind = operator.next_kind();
            if now >= end && !slept {
                // Record the wait so far; omitting it would hide the worst latencies.
                self.record(kind, due, end, Some(NOT_STARTED.to_owned()));
                continue;
            }
            let error = operator.operate(kind).await;
            self.record(kind, latency_start(due, now, slept), Instant::now(), error);
        }
    }

    /// Records an operation that started or succeeded within the window.
    fn record(&self, kind: OpKind, began: Instant, ended: Instant, error: Option<String>) {
        let window = &self.window;
        let (is_answered, is_counted) =
            (error.is_none() && window.contains(&ended), began >= window.start);
        if !is_answered && !is_counted {
            return;
        }
        let tallies = self.tallies[STRIPE.with(|stripe| *stripe)].0.lock();
        let mut tallies = tallies.unwrap_or_else(PoisonError::into_inner);
        let batched = matches!(kind, OpKind::Get | OpKind::Put);
        let count = if batched { self.opts.batch as u64 } else { 1 };
        if is_answered {
            tallies.answered += count;
        }
        if is_counted {
            let latency = ended.duration_since(began);
            tallies.by_kind.entry(kind).or_default().record_many(latency, count, error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A service that responds in 1 ms, except during one stall.
    struct Stalling {
        begin: Instant,
        stall: Range<Duration>,
    }

    impl Operate for Stalling {
        async fn operate(&mut self, _: OpKind) -> Option<String> {
            if self.stall.contains(&self.begin.elapsed()) {
                tokio::time::sleep_until(self.begin + self.stall.end).await;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            None
        }

        fn next_kind(&mut self) -> OpKind {
            OpKind::Put
        }
    }

    async fn with_stall(rate: u64, callers: usize) -> Tally {
        all_with_stall(rate, callers).await.of(OpKind::Put)
    }

    async fn all_with_stall(rate: u64, callers: usize) -> Tallies {
        let stall = Duration::from_secs(5)..Duration::from_secs(6);
        let begin = Instant::now();
        let one = |_| Stalling { begin, stall: stall.clone() };
        let opts = LoadOptions {
            callers,
            rate,
            warmup: Duration::from_secs(2),
            window: Duration::from_secs(10),
            batch: 1,
        };
        operate((0..callers).map(one).collect(), opts).await
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_loop_sees_the_whole_stall() {
        for callers in [1, 8] {
            let tally = with_stall(100, callers).await;
            assert!((995..=1_001).contains(&tally.operations()), "{}", tally.operations());
            // A tenth of the operations are due in the stall; half of those wait over half of it.
            let p95 = tally.quantile(0.95).as_millis();
            assert!((400..=600).contains(&p95), "{callers}: {p95}");
            assert!(tally.quantile(0.99) >= Duration::from_millis(850));
            assert!(tally.quantile(0.8) < Duration::from_millis(5));
            assert!(tally.errors.is_empty(), "{:?}", tally.errors);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_loop_sends_back_to_back() {
        let tally = with_stall(0, 1).await;
        // 9 s at 1 to 2 ms each.
        assert!((4_000..=9_001).contains(&tally.ok), "{}", tally.ok);
        assert!(tally.quantile(0.999) < Duration::from_millis(5), "the stall is counted once");
        assert!(tally.max() >= Duration::from_millis(950));
    }

    #[tokio::test(start_paused = true)]
    async fn unstarted_operations_are_counted() {
        // One caller completes at most 1,000 operations per second.
        let tally = with_stall(3_000, 1).await;
        let missed = tally.errors[NOT_STARTED];
        assert_eq!(tally.errors.len(), 1);
        // At most 11,000 of 36,000 operations complete in the 12 s run.
        assert!(missed >= 25_000, "{missed}");
        assert!(tally.max() >= Duration::from_secs(7), "{:?}", tally.max());
        assert_eq!(tally.ok + missed, tally.operations());
    }

    #[tokio::test(start_paused = true)]
    async fn goodput_counts_responses_within_the_window() {
        // Eight callers complete at most 8,000 of 16,000 per second, during 9 of the 10 s.
        let tallies = all_with_stall(16_000, 8).await;
        assert!((35_000..=72_000).contains(&tallies.answered), "{}", tallies.answered);
        // Most of those were due before the window, or are too late for it.
        assert!(tallies.of(OpKind::Put).ok < tallies.answered, "{}", tallies.of(OpKind::Put).ok);
    }
}
