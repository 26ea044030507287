//! Tests reads on followers in two clusters: an undisturbed one, and one in which a follower lags.
//! `reads_record` checks the results.
//!
//! Beside the lagging follower, each session has a writing client and a reading client that imports
//! its session mark, as a second process would. Readers cannot reach the leader, so any read that
//! it serves was forwarded by a follower that waited and still lagged. Most readers reach only the
//! lagging follower: they read immediately after a write, and again once it must have caught up.
//! The others reach both followers, so they can hit the lagging one after the up-to-date one.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Consistency};
use coracle_jepsen_check::ledger::Writers;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::reads_record::{Traffic, number_of};
use crate::cluster::process::Setup;
use crate::cluster::proxy::{FaultRates, Proxies};
use crate::testbed::servers::{Servers, with_progress};
use crate::testbed::{Quantiles, Testbed};

/// Keys of the undisturbed cluster, and the number of times that each kind of read follows a write.
const KEYS: u64 = 200;
const PAIRS: u64 = 3 * KEYS;
/// Staleness bound there; followers meet it even on a busy machine.
const LOOSE_BOUND: Duration = Duration::from_millis(200);
/// A TTL that outlasts the test.
const LONG_TTL: Duration = Duration::from_secs(600);

/// Process indexes of the leader of all shards, an up-to-date follower, and a lagging follower.
const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const LAGGING: usize = 2;
/// An address with no listener.
const NOWHERE: &str = "127.0.0.1:1";

/// Number of keys that are written all the time, and the pause between two writes of one.
const TICKERS: u32 = 4;
const TICK: Duration = Duration::from_millis(5);
/// Number of reads for measuring the follower's lag.
const SAMPLES: u32 = 400;

/// Reads of a session's key immediately after writing it.
const READS_AT_ONCE: u32 = 4;
/// Subsequent reads, for sessions that reach only the lagging follower and for those that reach
/// both.
const READS_LAGGING: u32 = 200;
const READS_BOTH: u32 = 10;
/// One session in this many reaches both followers.
const BOTH_ONE_IN: u32 = 6;
/// Minimum percentage of session reads served by followers.
const FOLLOWERS_MIN: u64 = 90;

/// Staleness bound of the bounded reads beside the lagging follower.
const BOUND: Duration = Duration::from_millis(100);
/// Number of their readers, each with one read in flight. Half can reach all nodes, half only the
/// followers.
const READERS: u32 = 16;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Minimum number of session reads to check
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub checks: u64,
    /// Minimum number of bounded reads to check; if both are 0, no follower is made to lag
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    pub bounded: u64,
    /// Delay of one follower's incoming peer traffic, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2_000)]
    pub delay: u64,
    /// Number of sessions, each with a writing and a reading client
    #[arg(long, value_name = "N", default_value_t = 48)]
    pub sessions: u32,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test until a cluster fails it, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let setup = Setup { nodes: 3, shards: 3, ..Setup::default() };
    let mut passed =
        opts.servers.run("reads", setup, async |testbed| undisturbed(testbed).await)?;
    if passed && (opts.checks > 0 || opts.bounded > 0) {
        let setup = Setup { nodes: 3, relayed: vec![LAGGING], ..Setup::default() };
        passed = opts.servers.run("reads", setup, async |testbed| lagging(opts, testbed).await)?;
    }
    Ok(passed)
}

/// Reads each write at once, at every consistency level. Followers must serve many of the reads.
async fn undisturbed(testbed: &mut Testbed) -> Result<(), String> {
    let (record, bounded) = (Traffic::new(), Consistency::Bounded(LOOSE_BOUND));
    let mut newest = vec![0; KEYS as usize];
    // A bounded read can be too old only if its key changes often.
    for (level, keys) in
        [(Consistency::Session, KEYS), (bounded, 1), (Consistency::Linearizable, KEYS)]
    {
        let client = testbed.new_client()?;
        for key in (0..PAIRS).map(|pair| pair % keys) {
            // Expiry is evaluated at a version that the leader fixes.
            let ttl = (level == Consistency::Linearizable && key % 4 == 0).then_some(LONG_TTL);
            newest[key as usize] = record.write(&client, 0, key, ttl).await;
            record.read(&client, 0, key, level).await;
            if level == bounded {
                record.write(&client, 0, KEYS, Some(Duration::from_millis(1))).await;
            }
        }
        let count = record.take_served().iter().filter(|served| !served.leader).count() as u64;
        let claim = format!("followers serve {count} of {PAIRS} {level:?} reads, over a third");
        testbed.require(&claim, count > PAIRS / 3);
    }
    let (client, other) = (testbed.cluster.client().clone(), testbed.new_client()?);
    let all = client.multi_get((0..KEYS).map(|key| key.to_string())).from_any_replica().await;
    let all = all.map_err(|error| format!("read all keys: {error}"))?;
    let is_newest = all.iter().map(|entry| number_of(entry.as_ref())).eq(newest);
    testbed.require("a multi-get from any replica finds the newest values", is_newest);
    for key in 0..KEYS {
        record.write(&client, 0, key, None).await;
        other.take_in(&client.session_mark()).map_err(|error| error.to_string())?;
        record.read(&other, 0, key, Consistency::Session).await;
    }
    sleep(2 * LOOSE_BOUND).await;
    // Enough reads to reach every replica.
    let gets = (0..20).map(|_| client.get(KEYS.to_string()).consistency(bounded).into_future());
    let found = try_join_all(gets).await.map_err(|error| format!("the expired key: {error}"))?;
    testbed.require("bounded reads do not find an expired key", found.iter().all(Option::is_none));
    record.judge(testbed);
    Ok(())
}

/// Checks session and bounded reads with a lagging follower.
async fn lagging(opts: &Options, testbed: &mut Testbed) -> Result<(), String> {
    testbed.cluster.lead_all(LEADER).await?;
    let addresses = testbed.cluster.addresses();
    let proxies = Proxies::start(&addresses, FaultRates::default(), opts.seed).await?;
    let (record, mut tickers) = (Arc::new(Traffic::new()), Writers::<()>::default());
    for ticker in 0..TICKERS {
        let (client, record) = (testbed.cluster.client().clone(), record.clone());
        tickers.spawn(|stop| async move {
            while !stop.is_set() {
                record.write(&client, ticker, u64::from(ticker), None).await;
                sleep(TICK).await;
            }
        });
    }
    let delay = Duration::from_millis(opts.delay);
    let steps = Lagging { opts, delay, testbed, proxies, record: &record }.steps().await;
    tickers.stop().await;
    record.judge(testbed);
    steps
}

/// A cluster with a lagging follower.
struct Lagging<'a> {
    opts: &'a Options,
    delay: Duration,
    testbed: &'a mut Testbed,
    proxies: Proxies,
    record: &'a Traffic,
}

impl Lagging<'_> {
    async fn steps(mut self) -> Result<(), String> {
        self.delay_by(self.delay).await?;
        // The leader's window takes some round trips to fit the longer route. The lag is then
        // little more than the delay.
        let deadline = Instant::now() + 40 * self.delay;
        while self.lag().await?.p50 > 2 * self.delay {
            if Instant::now() >= deadline {
                return Err(format!("n{} does not keep up over the delayed link", LAGGING + 1));
            }
            sleep(self.delay).await;
        }
        let terms = self.testbed.cluster.terms().await?;
        self.require_lag().await?;
        if self.opts.checks > 0 {
            self.sessions().await?;
        }
        self.bounded().await?;
        self.require_lag().await?;
        // With a lag close to the bound, the follower is only sometimes fresh enough.
        self.delay_by(BOUND / 2).await?;
        self.bounded().await?;
        let elections = self.testbed.cluster.terms().await?.saturating_sub(terms);
        self.testbed.say(&format!("elections meanwhile: {elections}"));
        Ok(())
    }

    async fn delay_by(&self, delay: Duration) -> Result<(), String> {
        self.testbed.cluster.delay_node(delay).await?;
        // Wait until all traffic in flight has this delay.
        sleep(2 * self.delay).await;
        self.testbed.say(&format!("traffic to n{} is delayed by {delay:?}", LAGGING + 1));
        Ok(())
    }

    /// Creates a client that can reach only the nodes in `reached`, through their proxies.
    fn reader(&self, reached: &[usize]) -> Result<Client, String> {
        let (cluster, mut table) = (&self.testbed.cluster, self.proxies.table());
        for at in (0..cluster.len()).filter(|at| !reached.contains(at)) {
            table.insert(cluster.address(at).to_owned(), NOWHERE.to_owned());
        }
        let builder = Client::builder().seeds(cluster.addresses()).name("coracle-jepsen-reader");
        builder.address_map(table).connect_lazy().map_err(|error| error.to_string())
    }

    /// Measures the age of the lagging follower's values with unbounded reads.
    async fn lag(&self) -> Result<Quantiles, String> {
        let (client, mut ages) = (self.reader(&[LAGGING])?, Vec::new());
        for key in (0..SAMPLES).map(|sample| u64::from(sample % TICKERS)) {
            let age = self.record.read(&client, 0, key, Consistency::Any).await;
            ages.push(age.ok_or("the lagging follower does not answer")?);
        }
        self.record.take_served();
        Ok(Quantiles::of(&ages))
    }

    /// Requires a lag that is large enough for a meaningful test.
    async fn require_lag(&mut self) -> Result<(), String> {
        let (lag, delay) = (self.lag().await?, self.delay);
        let claim = format!("n{} lags by at least {delay:?}: {lag}", LAGGING + 1);
        self.testbed.require(&claim, lag.p50 >= delay);
        Ok(())
    }

    /// Runs the sessions until they have read enough.
    async fn sessions(&mut self) -> Result<(), String> {
        let sessions = try_join_all((0..self.opts.sessions).map(|number| self.session(number)));
        with_progress(sessions, || format!("{} session reads", self.record.reads())).await?;
        let (served, wanted) = (self.record.take_served(), self.opts.checks);
        let reads = served.len() as u64;
        let forwarded = served.iter().filter(|served| served.leader).count() as u64;
        self.testbed.require(&format!("{reads} session reads, at least {wanted}"), reads >= wanted);
        let percent = (reads - forwarded) * 100 / reads.max(1);
        let claim = format!("followers serve {percent} % of them, at least {FOLLOWERS_MIN}");
        self.testbed.require(&claim, percent >= FOLLOWERS_MIN);
        let claim =
            format!("a follower waited and forwarded {forwarded}, at least {}", wanted / 100);
        self.testbed.require(&claim, forwarded >= wanted / 100);
        Ok(())
    }

    async fn session(&self, number: u32) -> Result<(), String> {
        let (reached, reads, pause): (&[usize], u32, _) = match number % BOTH_ONE_IN {
            0 => (&[FOLLOWER, LAGGING], READS_BOTH, Duration::ZERO),
            // Longer than the delay, because appends also queue on the delayed link.
            _ => (&[LAGGING], READS_LAGGING, self.delay.mul_f64(1.75)),
        };
        let (writer, reader) = (self.testbed.new_client()?, self.reader(reached)?);
        let (record, session) = (self.record, TICKERS + number);
        let own = u64::from(session);
        while record.wants_more(self.opts.checks) {
            record.write(&writer, session, own, None).await;
            reader.take_in(&writer.session_mark()).map_err(|error| error.to_string())?;
            for _ in 0..READS_AT_ONCE {
                record.read(&reader, session, own, Consistency::Session).await;
            }
            sleep(pause).await;
            for read in 0..reads {
                let key = if read % 2 == 0 { own } else { u64::from((number + read) % TICKERS) };
                record.read(&reader, session, key, Consistency::Session).await;
            }
        }
        Ok(())
    }

    /// Makes the required number of bounded reads.
    async fn bounded(&self) -> Result<(), String> {
        try_join_all((0..READERS).map(|number| self.bounded_reader(number))).await?;
        let served = self.record.take_served();
        let late = self.testbed.cluster.status(LAGGING).await?.node.id;
        self.testbed.say(&format!(
            "{} reads bounded to {BOUND:?}: {} by leaders, {} by n{late}",
            served.len(),
            served.iter().filter(|served| served.leader).count(),
            served.iter().filter(|served| served.node == late).count(),
        ));
        Ok(())
    }

    async fn bounded_reader(&self, number: u32) -> Result<(), String> {
        let client = match number % 2 {
            0 => self.reader(&[LEADER, FOLLOWER, LAGGING])?,
            _ => self.reader(&[FOLLOWER, LAGGING])?,
        };
        while self.record.wants_more(self.opts.bounded) {
            for key in 0..u64::from(TICKERS) {
                self.record.read(&client, 0, key, Consistency::Bounded(BOUND)).await;
            }
        }
        Ok(())
    }
}
