//! Kills a leader whose data exceed the memory, on disks with slow reads. Callers read a key and
//! write it conditionally. The get warms only the leader, so the followers read each condition's
//! key from disk, and one of them must have applied everything before it can take over.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Cas, Client, Outcome, ShardId};
use coracle_jepsen_check::ledger::{Ack, Change, Fate, Ledger, Stop, Writers};
use futures_util::FutureExt;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use crate::cluster::process::Setup;
use crate::testbed::noise::noise;
use crate::testbed::servers::{Servers, put_all};
use crate::testbed::{Testbed, until};

/// The data, which are several times the caches of this budget.
const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 1_000;
const BUDGET: &str = "storage.memory_budget=64MiB";

/// With it, 500 writes a second stand for 5,000 on a disk with reads of 0.5 ms.
const READ_DELAY: Duration = Duration::from_millis(5);

/// The callers, which together start 500 writes a second. Each has keys of its own.
const CLIENTS: u64 = 100;
const CALLERS_PER_CLIENT: u64 = 2;
const CALLERS: u64 = CLIENTS * CALLERS_PER_CLIENT;
const PERIOD: Duration = Duration::from_millis(400);

/// Writes a second that the load must reach. A follower that reads one key at a time manages 200.
const RATE_MIN: f64 = 300.0;

/// Limit on the time without a write.
const GAP_MAX: Duration = Duration::from_secs(5);

/// Timeout of calls and waits; long enough to measure a failover that misses that limit.
const PATIENCE: Duration = Duration::from_secs(100);

/// Runs the load for `lasts`, and then kills the leader. Passes if writes resume in time, and none
/// fails or is lost.
pub(super) fn run(servers: &Servers, lasts: Duration) -> Result<bool, String> {
    let settings = vec![BUDGET.to_owned()];
    let setup = Setup { nodes: 3, shards: 1, settings, has_slow_io: true, ..Setup::default() };
    servers.run("failover-cold", setup, async |testbed| {
        let client = testbed.cluster.client().clone();
        put_all((0..KEYS).map(|it| client.put(key(it), noise(it, VALUE_BYTES)))).await?;
        testbed.say(&format!("wrote {KEYS} keys; each read from disk now takes {READ_DELAY:?}"));
        testbed.cluster.slow_io()?.delay_reads(READ_DELAY)?;
        let (ledger, mut callers) = (Arc::new(Ledger::default()), Writers::default());
        for first in (0..CALLERS).step_by(CALLERS_PER_CLIENT as usize) {
            let client = testbed.new_client()?;
            for caller in first..first + CALLERS_PER_CLIENT {
                callers.spawn(|stop| {
                    call(client.clone(), caller, ledger.clone(), stop).map(Result::err)
                });
            }
        }
        sleep(lasts).await;
        let rate = ledger.acknowledged() as f64 / lasts.as_secs_f64();
        let claim = format!("the load makes {rate:.0} writes a second, at least {RATE_MIN}");
        testbed.require(&claim, rate >= RATE_MIN);
        let reads = testbed.cluster.slow_io()?.delayed_reads()?;
        let claim = format!("the nodes read {reads} times from disk, at least once for each write");
        testbed.require(&claim, reads >= ledger.acknowledged() as u64);

        let gap = kill_leader(testbed, &ledger).await?;
        let claim = format!("with cold data, writes resume after {gap:.1?}, at most {GAP_MAX:?}");
        testbed.require(&claim, gap <= GAP_MAX);
        testbed.cluster.slow_io()?.delay_reads(Duration::ZERO)?;
        let failed_gets: Vec<String> = callers.stop().await.into_iter().flatten().collect();
        testbed.check("every get finds its key", &failed_gets);
        testbed.check("every conditional write succeeds", &ledger.failed());
        testbed.check("no acknowledged write is lost", &ledger.lost(&client).await?);
        Ok(())
    })
}

/// Kills the leader of the only data shard until writes resume, and returns the longest time without
/// one.
async fn kill_leader(testbed: &mut Testbed, ledger: &Ledger) -> Result<Duration, String> {
    let (ShardId(shard), victim) = until("the shard has a leader", PATIENCE, async || {
        let mut leaders = testbed.cluster.leaders().await.into_iter();
        leaders.find(|(shard, _)| shard.0 != 0).ok_or_else(|| "it has none".to_owned())
    })
    .await?;
    let began = Instant::now();
    testbed.cluster.kill(victim.at)?;
    // Each caller may still get one answer of the old leader.
    let gap = until("writes resume", PATIENCE, async || match ledger.since(shard, began) as u64 {
        writes if writes > CALLERS => Ok(ledger.longest_gap(shard, began, Instant::now())),
        writes => Err(format!("{writes} have succeeded")),
    })
    .await?;
    testbed.cluster.restart(victim.at)?;
    Ok(gap)
}

/// Reads and conditionally writes random keys of one caller. Fails if a get does.
async fn call(client: Client, caller: u64, ledger: Arc<Ledger>, stop: Stop) -> Result<(), String> {
    let mut due = interval_at(Instant::now() + PERIOD * caller as u32 / CALLERS as u32, PERIOD);
    due.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while !stop.is_set() {
        due.tick().await;
        let key = key(rand::random_range(0..KEYS / CALLERS) * CALLERS + caller);
        let found = client.get(key.clone()).timeout(PATIENCE).await;
        let found = found.map_err(|error| format!("read {key}: {error}"))?;
        let version = found.ok_or_else(|| format!("{key} is gone"))?.version;
        let value = noise(rand::random(), VALUE_BYTES);
        let began = ledger.begin(&key, Change::put(value.clone()).effect());
        let put = client.put(key.clone(), value).if_version(version).timeout(PATIENCE);
        let fate = match put.await {
            Ok(Cas::Applied(written)) => Fate::of(Ok(Ack::of(written.version, &written.served))),
            Ok(Cas::Mismatch { .. }) => {
                Fate::Failed(Outcome::NotApplied, "the version has changed".to_owned())
            }
            Err(error) => Fate::of(Err(&error)),
        };
        ledger.end(&key, began, fate);
    }
    Ok(())
}

fn key(number: u64) -> String {
    format!("cold-{number:06}")
}
