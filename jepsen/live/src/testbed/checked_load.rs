//! Runs a checked open-loop load of reads, writes, scans and increments, and collects statistics by
//! phase. Each request is one client call with a short deadline, and each response is checked
//! against a ledger.
//!
//! Requests are due at a fixed rate, and latency counts from the due time. A key has at most one
//! write in flight: a read or scan may return any write from the last one acknowledged before it
//! started to the last one sent before it ended. The increments are judged when the load stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Cas, Client, Outcome, Served, Version};
use coracle_jepsen_check::ledger::{
    Ack, Change, Effect, Fate, Ledger, counters, fingerprint, last_ack, reads, times,
};
use futures_util::TryStreamExt;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument;

use super::attempts::{Attempt, Attempts};
use super::noise::noise;
use super::steal_time::CpuTicks;

pub use super::checked_report::{LoadReport, Phase};

/// The usual percentage of requests that are scans.
pub const SCANS: u32 = 4;

/// The key that the increments share, outside the ranges of the scans.
const COUNTER: &str = "counter";
/// Writes per ten requests, not counting scans and increments.
const WRITES_OF_TEN: u32 = 3;
/// Keys per scan.
const SCAN_KEYS: u64 = 40;
/// Maximum draws to find a key that has no write in flight.
const DRAWS: u32 = 16;
/// Concurrency and timeout of the preload and of the final reads.
const FILLERS: usize = 64;
const FILL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of slow requests reported per phase.
const SLOWEST_MAX: usize = 200;

/// Parameters of the load.
#[derive(Clone, Copy, Debug)]
pub struct LoadShape {
    /// Number of keys.
    pub keys: u64,
    /// Value size.
    pub value_bytes: usize,
    /// Requests per second.
    pub rate: u32,
    /// Percentage of requests that are scans.
    pub scans: u32,
    /// Percentage of requests that increment one shared counter.
    pub increments: u32,
    /// Each request's deadline.
    pub deadline: Duration,
    /// Random seed.
    pub seed: u64,
}

impl LoadShape {
    /// A light load with every kind of request, and the client's default deadline.
    pub const LIGHT: LoadShape = LoadShape {
        keys: 1_000,
        value_bytes: 256,
        rate: 200,
        scans: SCANS,
        increments: 10,
        deadline: Duration::from_secs(5),
        seed: 1,
    };

    /// Returns the load of the tests that move replicas, whose requests have a short deadline.
    pub const fn during_moves(rate: u32, keys: u64, seed: u64) -> LoadShape {
        let deadline = Duration::from_secs(2);
        LoadShape { keys, rate, increments: 0, deadline, seed, ..LoadShape::LIGHT }
    }
}

/// Time and CPU counters at the start of a phase.
struct PhaseStart {
    at: Instant,
    cpu: CpuTicks,
}

struct LoadState {
    shape: LoadShape,
    began: Instant,
    /// The clients that take turns, each with its name in reports.
    clients: Mutex<Vec<(&'static str, Client)>>,
    attempts: Attempts,
    ledger: Ledger,
    /// Hot keys for single-key requests; if empty, all keys are equally likely.
    hot: Mutex<Vec<u64>>,
    phases: Mutex<(Vec<Phase>, PhaseStart)>,
}

/// The running load.
pub struct CheckedLoad {
    state: Arc<LoadState>,
    /// The end of the preload.
    started: Instant,
    stop: watch::Sender<bool>,
    requests: tokio::task::JoinHandle<()>,
}

/// Outcome of any request: the replicas that served it and the violations, or an error.
type RequestResult = Result<(Vec<Served>, Vec<String>), String>;

fn key(number: u64) -> String {
    format!("m{number:09}")
}

fn number(key: &[u8]) -> Option<u64> {
    std::str::from_utf8(key).ok()?.strip_prefix('m')?.parse().ok()
}

/// Returns the value that the request `seq` gives a key.
fn value(shape: &LoadShape, key: u64, seq: u64) -> String {
    let head = format!("{key}-{seq}-");
    // Pad with random data, so that the value does not compress away.
    let noise = noise(shape.seed ^ key << 24 ^ seq, shape.value_bytes);
    let tail = noise.iter().map(|byte| char::from(b'0' + byte % 64));
    let mut value = head;
    value.extend(tail.take(shape.value_bytes.saturating_sub(value.len())));
    value
}

impl CheckedLoad {
    /// Preloads every key, then starts the load. A process runs one at a time, because their
    /// requests would share numbers.
    pub async fn start(client: &Client, shape: LoadShape) -> Result<CheckedLoad, String> {
        let state = Arc::new(LoadState {
            shape,
            began: Instant::now(),
            clients: Mutex::new(vec![("the client", client.clone())]),
            attempts: Attempts::of_process()?,
            ledger: Ledger::default(),
            hot: Mutex::default(),
            phases: Mutex::new((Vec::new(), PhaseStart::now())),
        });
        state.fill().await?;
        state.enter("");
        let (stop, stopped) = watch::channel(false);
        let requests = tokio::spawn(state.clone().run(stopped));
        Ok(CheckedLoad { state, started: Instant::now(), stop, requests })
    }

    /// Starts a new phase, to which subsequent requests belong.
    pub fn enter(&self, name: &str) {
        self.state.enter(name);
    }

    /// Spreads subsequent requests over other clients, each with its name in reports. Requests in
    /// flight finish on their own client.
    pub fn set_clients(&self, clients: Vec<(&'static str, Client)>) {
        assert!(!clients.is_empty(), "the load needs a client");
        *self.state.clients.lock() = clients;
    }

    /// Directs 80 % of subsequent single-key requests to `keys`.
    pub fn set_hot_keys(&self, keys: Vec<u64>) {
        *self.state.hot.lock() = keys;
    }

    /// Returns a copy of the current phase's statistics.
    pub fn phase(&self) -> Phase {
        let phases = self.state.phases.lock();
        let mut last = phases.0.last().cloned().unwrap_or_default();
        phases.1.until_now(&mut last);
        last
    }

    /// Resets the current phase's counts by node and by shard.
    pub fn reset_counts(&self) {
        let mut phases = self.state.phases.lock();
        if let Some(last) = phases.0.last_mut() {
            (last.nodes, last.shards) = Default::default();
        }
    }

    /// Lists the keys on a shard.
    pub async fn keys_of(&self, shard: u64) -> Result<Vec<u64>, String> {
        let of = (0..self.state.shape.keys).map(|number| async move {
            let (_, client) = self.state.client(number);
            let read = client.get(key(number)).timeout(FILL_TIMEOUT).read().await;
            let served = read.map_err(|error| error.to_string())?.served;
            Ok::<_, String>((served.shard.0 == shard).then_some(number))
        });
        let found: Vec<_> = stream::iter(of).buffer_unordered(FILLERS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Runs `steps` as a phase, reads every key back while the load goes on, and prints the
    /// phase's line. Fails if the steps do, or if a key is wrong.
    pub async fn run_phase<T>(
        &self,
        name: &str,
        steps: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        self.enter(name);
        let result = steps.await.map_err(|why| format!("{name}: {why}"))?;
        let lost = self.state.read_back().await.map_err(|why| format!("{name}: {why}"))?;
        println!("{}", self.phase().line());
        match lost.first() {
            None => Ok(result),
            Some(first) => Err(format!("{name}: {} keys are wrong, such as {first}", lost.len())),
        }
    }

    /// Stops the load, waits for requests in flight, and reads every key back.
    pub async fn stop(self) -> Result<LoadReport, String> {
        self.stop.send_replace(true);
        self.requests.await.map_err(|error| error.to_string())?;
        self.state.close_phase();
        let (ledger, now) = (&self.state.ledger, Instant::now());
        let write_gap = times::longest_gap(ledger.record().values().flatten(), self.started, now);
        let mut lost = self.state.read_back().await?;
        lost.extend(self.state.check_counter().await?);
        let mut phases = std::mem::take(&mut self.state.phases.lock().0);
        phases.retain(|phase| !phase.took.is_empty());
        Ok(LoadReport { phases, lost, write_gap })
    }
}

impl LoadState {
    fn client(&self, turn: u64) -> (&'static str, Client) {
        let clients = self.clients.lock();
        clients[turn as usize % clients.len()].clone()
    }

    async fn fill(&self) -> Result<(), String> {
        let writes = (0..self.shape.keys).map(|number| async move {
            let (keyspace, key) = (self.client(number).1.keyspace("default"), key(number));
            let put = Change::put(value(&self.shape, number, 0));
            let written = self.ledger.write(&keyspace, &key, put, Some(FILL_TIMEOUT)).await;
            written.map(drop).map_err(|error| error.to_string())
        });
        stream::iter(writes).buffer_unordered(FILLERS).try_collect().await
    }

    async fn read_back(&self) -> Result<Vec<String>, String> {
        let reads = (0..self.shape.keys).map(|number| async move {
            let began = Instant::now();
            let read = self.client(number).1.get(key(number)).timeout(FILL_TIMEOUT).await;
            let entry = read.map_err(|error| format!("read {} back: {error}", key(number)))?;
            let shown = entry.as_ref().map(|entry| (&entry.value[..], entry.version));
            Ok::<_, String>(self.misread(number, began, shown))
        });
        let found: Vec<_> = stream::iter(reads).buffer_unordered(FILLERS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Judges the increments, none of which may be in flight.
    async fn check_counter(&self) -> Result<Vec<String>, String> {
        let entry = self.client(0).1.get(COUNTER).timeout(FILL_TIMEOUT).await;
        let entry = entry.map_err(|error| format!("read the counter back: {error}"))?;
        let total = entry.as_ref().map(|entry| &entry.value[..]);
        Ok(self.ledger.of(COUNTER, |increments| counters::violations(COUNTER, increments, total)))
    }

    fn enter(&self, name: &str) {
        self.close_phase();
        let mut phases = self.phases.lock();
        phases.0.push(Phase { name: name.to_owned(), ..Phase::default() });
        phases.1 = PhaseStart::now();
    }

    fn close_phase(&self) {
        let (phases, began) = &mut *self.phases.lock();
        phases.last_mut().into_iter().for_each(|phase| began.until_now(phase));
    }

    async fn run(self: Arc<Self>, stopped: watch::Receiver<bool>) {
        let mut random = StdRng::seed_from_u64(self.shape.seed);
        let (began, mut made) = (Instant::now(), 0_u32);
        let mut requests = JoinSet::new();
        while !*stopped.borrow() {
            let due = began + Duration::from_secs(1) * made / self.shape.rate;
            tokio::time::sleep_until(due).await;
            // Number 0 is the preload's.
            made += 1;
            let number = u64::from(made);
            let phase = self.phases.lock().0.len() - 1;
            let request = self.clone().request(number, random.random(), phase, due);
            requests.spawn(request.instrument(Attempts::span(number)));
            while requests.try_join_next().is_some() {}
        }
        while requests.join_next().await.is_some() {}
    }

    async fn request(self: Arc<Self>, number: u64, seed: u64, phase: usize, due: Instant) {
        let mut random = StdRng::seed_from_u64(seed);
        let of_hundred: u32 = random.random_range(0..100);
        let is_write = random.random_range(0..10) < WRITES_OF_TEN;
        let (sender, client) = self.client(number);
        let (kind, answered) = match of_hundred.checked_sub(self.shape.scans) {
            None => ("a scan", self.scan(&client, &mut random).await),
            Some(rest) if rest < self.shape.increments => {
                ("an increment", self.increment(&client).await)
            }
            Some(_) if is_write => ("a write", self.write(&client, number, &mut random).await),
            Some(_) => ("a read", self.read(&client, &mut random).await),
        };
        let (took, tried) = (due.elapsed(), self.attempts.take(number));
        let mut phases = self.phases.lock();
        let phase = &mut phases.0[phase];
        phase.took.push(took);
        *phase.attempts.entry(tried.len() + usize::from(answered.is_ok())).or_default() += 1;
        for attempt in &tried {
            *phase.causes.entry(cause(&attempt.details)).or_default() += 1;
        }
        let slower = phase.slowest.len() < SLOWEST_MAX || took > phase.slowest[0].0;
        if answered.is_ok() && slower {
            let served = answered.iter().flat_map(|(served, _)| served);
            let by: Vec<String> =
                served.map(|at| format!(", shard {} by n{}", at.shard, at.node)).collect();
            let at = (due - self.began).as_secs_f64();
            let text =
                format!("due at {at:.3} s, {kind}{}{}", by.concat(), format_attempts(&tried, due));
            phase.slowest.push((took, text));
            phase.slowest.sort();
            let surplus = phase.slowest.len().saturating_sub(SLOWEST_MAX);
            phase.slowest.drain(..surplus);
        }
        match answered {
            Ok((served, wrong)) => {
                for served in served {
                    *phase.nodes.entry(served.node.0).or_default() += 1;
                    *phase.shards.entry(served.shard.0).or_default() += 1;
                }
                phase.wrong.extend(wrong);
            }
            Err(why) => {
                let attempts_text = format_attempts(&tried, due);
                let took = took.as_secs_f64();
                let request = format!("request {number}, {kind} by {sender}");
                phase.failed.push(format!("{request}, {took:.3} s: {why}{attempts_text}"));
            }
        }
    }

    fn draw(&self, random: &mut StdRng) -> u64 {
        let hot = self.hot.lock();
        if !hot.is_empty() && random.random_range(0..10) < 8 {
            return hot[random.random_range(0..hot.len())];
        }
        random.random_range(0..self.shape.keys)
    }

    /// Describes the violation if a read that has just ended cannot have shown this.
    fn misread(
        &self,
        number: u64,
        began: Instant,
        shown: Option<(&[u8], Version)>,
    ) -> Option<String> {
        let (key, shown) = (key(number), shown.map(|(value, version)| (value, version.0)));
        self.ledger.of(&key, |writes| reads::misread(&key, writes, began, shown))
    }

    async fn read(&self, client: &Client, random: &mut StdRng) -> RequestResult {
        let (number, began) = (self.draw(random), Instant::now());
        let get = client.get(key(number)).timeout(self.shape.deadline);
        let get = if random.random_range(0..3) == 0 { get.from_any_replica() } else { get };
        let read = get.read().await.map_err(|error| error.to_string())?;
        let shown = read.entry.as_ref().map(|entry| (&entry.value[..], entry.version));
        Ok((vec![read.served], self.misread(number, began, shown).into_iter().collect()))
    }

    async fn scan(&self, client: &Client, random: &mut StdRng) -> RequestResult {
        let first = random.random_range(0..self.shape.keys.saturating_sub(SCAN_KEYS).max(1));
        let last = (first + SCAN_KEYS).min(self.shape.keys);
        let began = Instant::now();
        let scan = client.scan(key(first)..key(last)).timeout(self.shape.deadline).stream();
        let scanned = tokio::time::timeout(self.shape.deadline, scan.try_collect::<Vec<_>>()).await;
        let scanned = scanned.map_err(|_| "the scan timed out".to_owned())?;
        let scanned = scanned.map_err(|error| error.to_string())?;
        let mut wrong = Vec::new();
        let mut shown = BTreeMap::new();
        for entry in &scanned {
            let at = number(&entry.key).filter(|number| (first..last).contains(number));
            match at {
                Some(at) if shown.insert(at, entry).is_none() => {}
                Some(at) => wrong.push(format!("a scan returned key {at} twice")),
                None => wrong.push(format!("a scan returned unexpected key {:?}", entry.key)),
            }
        }
        for number in first..last {
            let shown = shown.get(&number).map(|entry| (&entry.value[..], entry.version));
            wrong.extend(self.misread(number, began, shown).map(|why| format!("a scan: {why}")));
        }
        Ok((Vec::new(), wrong))
    }

    async fn increment(&self, client: &Client) -> RequestResult {
        let (keyspace, deadline) = (client.keyspace("default"), Some(self.shape.deadline));
        let written = self.ledger.write(&keyspace, COUNTER, Change::Increment(1), deadline).await;
        Ok((vec![written.map_err(|error| error.to_string())?.served], Vec::new()))
    }

    /// Writes a key that has no write in flight, and none of unknown outcome. Half of the writes
    /// are conditional on the last version, so that applying one twice causes a mismatch.
    async fn write(&self, client: &Client, seq: u64, random: &mut StdRng) -> RequestResult {
        let reserved = (0..DRAWS).find_map(|_| {
            let number = self.draw(random);
            let (key, value) = (key(number), value(&self.shape, number, seq));
            let effect = Effect::Put { value: fingerprint(value.as_bytes()), ttl_ms: None };
            self.ledger.begin_if_settled(&key, effect).map(|began| (key, value, began))
        });
        let (key, value, began) = reserved.ok_or("the harness found no key to write")?;
        let version = self.ledger.of(&key, last_ack).version;
        let put = client.put(key.clone(), value).timeout(self.shape.deadline);
        let written = match random.random_range(0..2) {
            0 => put.if_version(Version(version)).await,
            _ => put.await.map(Cas::Applied),
        };
        let (fate, result) = match written {
            Ok(Cas::Applied(written)) => {
                let ack = Ack::of(written.version, &written.served);
                (Fate::Acknowledged(ack), Ok((vec![written.served], Vec::new())))
            }
            Ok(Cas::Mismatch { current, served }) => {
                let found = current.map_or(0, |current| current.version.0);
                let wrong =
                    format!("{key}: a write conditional on version {version} found {found}");
                // An earlier attempt may have been applied.
                (Fate::Failed(Outcome::Unknown, wrong.clone()), Ok((vec![served], vec![wrong])))
            }
            Err(error) => (Fate::of(Err(&error)), Err(error.to_string())),
        };
        self.ledger.end(&key, began, fate);
        result
    }
}

/// Extracts the cause of a failed attempt, with request-specific numbers masked.
fn cause(details: &str) -> String {
    let failure = details.split("failure=").nth(1).unwrap_or(details);
    let words = failure.split(" step=").next().unwrap_or(failure);
    words.chars().map(|letter| if letter.is_ascii_digit() { '#' } else { letter }).collect()
}

fn format_attempts(tried: &[Attempt], due: Instant) -> String {
    let line = |attempt: &Attempt| {
        format!("\n      at {:.3} s: {}", (attempt.at - due).as_secs_f64(), attempt.details)
    };
    tried.iter().map(line).collect()
}

impl PhaseStart {
    fn now() -> PhaseStart {
        PhaseStart { at: Instant::now(), cpu: CpuTicks::now() }
    }

    fn until_now(&self, phase: &mut Phase) {
        phase.lasted = self.at.elapsed();
        phase.stolen = CpuTicks::now().stolen_since(self.cpu);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_identifies_its_write() {
        let of = |key, seq| value(&LoadShape::LIGHT, key, seq);
        assert_eq!(of(7, 31).len(), LoadShape::LIGHT.value_bytes);
        assert!(of(7, 31) != of(8, 31) && of(7, 31) != of(7, 32));
        assert_eq!(number(key(12).as_bytes()), Some(12));
    }

    #[test]
    fn causes_are_grouped_without_numbers() {
        let one = cause("shard=3 failure=node 7 no longer leads step=Step { .. }");
        assert_eq!(one, "node # no longer leads");
        assert_eq!(one, cause("shard=4 failure=node 9 no longer leads step=Step { .. }"));
    }
}
