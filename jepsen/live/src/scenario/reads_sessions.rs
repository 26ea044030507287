//! Checks sessions that write at the leader and read at followers. Each session has a writing
//! client and a reading client that imports its session mark, as a second process would.
//!
//! Readers cannot reach the leader, so any read it serves was forwarded by a follower that waited
//! and still lagged. Most readers reach only the lagging follower: they read immediately after a
//! write, and again once it must have caught up. The others reach both followers, so they can hit
//! the lagging one after the up-to-date one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::{Client, Consistency, NodeId, Served};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::reads_bounded::{COUNTERS, Ticker, tick_key, value_of};
use super::reads_checker::SessionChecker;
use super::reads_setup::{FOLLOWER, LAGGING, LEADER, Options, reader};
use crate::cluster::process::Cluster;
use crate::cluster::proxy::Proxies;

/// Minimum percentage of session reads served by followers.
const FOLLOWERS_MIN: f64 = 90.0;

/// Read timeout; long enough for the follower to catch up.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads of a key immediately after writing it.
const READS_AT_ONCE: u32 = 4;

/// Subsequent reads, for sessions that reach only the lagging follower and for those that reach
/// both.
const READS_LAGGING: u32 = 200;
const READS_BOTH: u32 = 10;

/// One session in this many reaches both followers.
const BOTH_ONE_IN: u32 = 6;

/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(10);

/// Statistics of all sessions.
#[derive(Default)]
struct SessionStats {
    checks: AtomicU64,
    own: AtomicU64,
    wrong: Mutex<Vec<String>>,
    failed: Mutex<Vec<String>>,
    /// Read counts by node and by whether it was the leader.
    served: Mutex<BTreeMap<(NodeId, bool), u64>>,
}

/// Runs the sessions until enough reads are checked, and returns whether all passed.
pub(super) async fn check(
    opts: &Options,
    cluster: &Cluster,
    proxies: &Proxies,
    ticker: &Ticker,
) -> Result<bool, String> {
    let (counts, began) = (Arc::new(SessionStats::default()), Instant::now());
    let mut sessions = JoinSet::new();
    for number in 0..opts.sessions {
        let (reached, reads, pause): (&[usize], u32, _) = match number % BOTH_ONE_IN {
            0 => (&[FOLLOWER, LAGGING], READS_BOTH, Duration::ZERO),
            // Longer than the delay, because appends also queue on the delayed link.
            _ => (&[LAGGING], READS_LAGGING, opts.delay().mul_f64(1.75)),
        };
        let writer = Client::builder().seeds(cluster.addresses()).name("coracle-jepsen-writer");
        let worker = SessionWorker {
            number,
            writer: writer.connect_lazy().map_err(|error| error.to_string())?,
            reader: reader(cluster, proxies, reached)?,
            reads,
            pause,
            checks: opts.checks,
            counts: counts.clone(),
        };
        sessions.spawn(worker.run());
    }
    let progress = tokio::spawn(print_progress(counts.clone(), began));
    while let Some(ended) = sessions.join_next().await {
        ended.map_err(|error| format!("a session: {error}"))?;
    }
    progress.abort();
    println!("{} counter writes so far", ticker.written());
    Ok(summary(opts, &counts, began.elapsed()))
}

async fn print_progress(counts: Arc<SessionStats>, began: Instant) {
    loop {
        tokio::time::sleep(PROGRESS).await;
        let checks = counts.checks.load(Ordering::Relaxed);
        println!("{:>5.0} s: {checks} session reads", began.elapsed().as_secs_f64());
    }
}

/// One session.
struct SessionWorker {
    number: u32,
    writer: Client,
    reader: Client,
    reads: u32,
    pause: Duration,
    checks: u64,
    counts: Arc<SessionStats>,
}

impl SessionWorker {
    async fn run(self) {
        let (own, mut session) = (format!("session-{}", self.number), SessionChecker::default());
        let mut value = 0;
        while self.counts.checks.load(Ordering::Relaxed) < self.checks {
            value += 1;
            let put = self.writer.put(own.clone(), value.to_string()).timeout(READ_TIMEOUT);
            if let Err(error) = put.await {
                self.counts.failed.lock().push(format!("{own}: {error}"));
                continue;
            }
            session.wrote(&own, value);
            let taken = self.reader.take_in(&self.writer.session_mark());
            taken.expect("a fresh session mark is valid");
            for _ in 0..READS_AT_ONCE {
                self.read(&own, &mut session).await;
            }
            tokio::time::sleep(self.pause).await;
            for number in 0..self.reads {
                let tick = (self.number + number) as usize % COUNTERS;
                match number % 2 {
                    0 => self.read(&own, &mut session).await,
                    _ => self.read(&tick_key(tick), &mut session).await,
                }
            }
        }
    }

    async fn read(&self, key: &str, session: &mut SessionChecker) {
        let counts = &self.counts;
        let get = self.reader.get(key.to_owned()).consistency(Consistency::Session);
        let read = match get.timeout(READ_TIMEOUT).read().await {
            Ok(read) => read,
            Err(error) => {
                counts.failed.lock().push(format!("{key}: {error}"));
                return;
            }
        };
        let Served { node, leader, .. } = read.served;
        *counts.served.lock().entry((node, leader)).or_default() += 1;
        counts.checks.fetch_add(1, Ordering::Relaxed);
        counts.own.fetch_add(u64::from(key.starts_with("session")), Ordering::Relaxed);
        let wrong = session.read(key, value_of(read.entry.as_ref()));
        counts.wrong.lock().extend(wrong.map(|wrong| format!("session {}, {wrong}", self.number)));
    }
}

fn summary(opts: &Options, counts: &SessionStats, took: Duration) -> bool {
    // One read in a hundred must have waited at a follower and then been forwarded.
    let moved_min = opts.checks / 100;
    let checks = counts.checks.load(Ordering::Relaxed);
    let (served, wrong) = (counts.served.lock(), counts.wrong.lock());
    let followers: u64 =
        served.iter().filter(|((_, leader), _)| !leader).map(|(_, count)| count).sum();
    // Readers cannot reach the leader, so these reads were forwarded.
    let moved: u64 = served.iter().filter(|((_, leader), _)| *leader).map(|(_, count)| count).sum();
    let share = followers as f64 * 100.0 / checks.max(1) as f64;
    println!(
        "session reads: {checks} checked (required {}), {} of the session's own keys, in {:.0} s",
        opts.checks,
        counts.own.load(Ordering::Relaxed),
        took.as_secs_f64()
    );
    for ((node, leader), count) in served.iter() {
        let role = if *leader { "leads" } else { "follows" };
        println!("  served by n{node}, which {role}: {count}");
    }
    println!(
        "  by followers: {share:.1} % (required {FOLLOWERS_MIN}); readers reach only n{} and n{}, \
         not n{}",
        FOLLOWER + 1,
        LAGGING + 1,
        LEADER + 1
    );
    println!(
        "  forwarded to the leader after waiting at a lagging follower: {moved} (required {})",
        moved_min
    );
    let failed = counts.failed.lock();
    println!("  session guarantee violations: {}; failed: {}", wrong.len(), failed.len());
    wrong.iter().chain(failed.iter()).take(10).for_each(|line| println!("  {line}"));
    let enough = checks >= opts.checks && share >= FOLLOWERS_MIN && moved >= moved_min;
    if !enough {
        println!("FAIL: fewer reads than required");
    }
    enough && wrong.is_empty() && failed.is_empty()
}
