//! Tests nodes that start, join, lead and restart with clocks that are off by seconds to days. One
//! wrong clock of three must not affect availability. After all clocks are corrected, writes must
//! succeed and keys must expire on time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use super::case::{Case, CaseContext, CaseError, CaseReport};
use super::scenario::{RESUME_MAX, Scenario, ScenarioSetup};
use crate::chaos::clock;

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
/// Time for which a clock stays wrong.
const DURATION: Duration = Duration::from_secs(5);
/// Time for which a node leads before its clock jumps, so that the clock samples from the start of
/// its term have expired.
const LEAD_TIME: Duration = Duration::from_secs(16);
/// TTL of the test keys, and how much later they must be gone.
const TTL: Duration = Duration::from_secs(1);
const EXPIRY_MAX: Duration = Duration::from_secs(5);
/// Timeout for detecting skew. A node compares clocks as soon as it reaches its peers.
const DETECT_MAX: Duration = Duration::from_secs(10);
/// Allowed offset between versions and real time: clocks may differ by half a second, and a new
/// leader starts above the previous version ceiling.
const VERSION_SKEW_MS: i64 = 1_000;
/// Enough keys to cover all shards.
const KEYS: usize = 16;
const POLL: Duration = Duration::from_millis(100);

pub(super) const CASES: &[Case] = &[
    Case {
        name: "init-ahead",
        about: "bootstrap with one clock of three 2 s ahead",
        is_quick: true,
        run: |ctx| Box::pin(init(ctx, [0, 0, 2])),
    },
    Case {
        name: "init-behind",
        about: "bootstrap with one clock of three a day behind",
        is_quick: false,
        run: |ctx| Box::pin(init(ctx, [-DAY, 0, 0])),
    },
    Case {
        name: "leads",
        about: "the clock of an established leader of all shards jumps a day ahead; later one \
             jumps back",
        is_quick: false,
        run: |ctx| Box::pin(leads(ctx)),
    },
    Case {
        name: "jumps",
        about: "all clocks jump at run time, then a majority of them; each time they are corrected",
        is_quick: false,
        run: |ctx| Box::pin(jumps(ctx)),
    },
    Case {
        name: "restarts",
        about: "nodes restart and join with wrong clocks",
        is_quick: false,
        run: |ctx| Box::pin(restarts(ctx)),
    },
    Case {
        name: "all-ahead",
        about: "all clocks are two hours ahead and are corrected during a restart",
        is_quick: true,
        run: |ctx| Box::pin(all_wrong(ctx, vec![2 * HOUR; 3])),
    },
    // The handling of backward jumps must not break forward jumps.
    Case {
        name: "all-behind",
        about: "all clocks are a day behind and are corrected during a restart",
        is_quick: false,
        run: |ctx| Box::pin(all_wrong(ctx, vec![-DAY; 3])),
    },
    Case {
        name: "alone",
        about: "a single node's clock is three days ahead and is corrected during a restart",
        is_quick: false,
        run: |ctx| Box::pin(all_wrong(ctx, vec![3 * DAY])),
    },
];

fn setup(clocks: Vec<i64>) -> ScenarioSetup {
    ScenarioSetup { nodes: clocks.len(), clocks, ..ScenarioSetup::default() }
}

fn set_clock(scenario: &Scenario, at: usize, seconds: i64) -> Result<(), CaseError> {
    scenario.clocks[at].set(seconds).map_err(CaseError::Inconclusive)
}

/// Waits until the node detects its skew; otherwise the case is inconclusive.
async fn wait_detected(scenario: &Scenario, at: usize, seconds: i64) -> Result<(), CaseError> {
    let noticed = clock::wait_detected(scenario.cluster.http(at), seconds, DETECT_MAX).await;
    noticed.map_err(CaseError::Inconclusive)
}

/// Checks that versions follow real time on every shard, as they must while most clocks are
/// correct.
async fn check_versions(scenario: &mut Scenario, when: &str) -> Result<(), CaseError> {
    let off = version_offsets_ms(scenario).await.map_err(|why| format!("{when}: {why}"))?;
    if off.iter().any(|ms| ms.abs() > VERSION_SKEW_MS) {
        scenario.wrong(format!("{when}: versions are off by {off:?} ms"));
    }
    Ok(())
}

/// Returns how far new versions are ahead of the machine's clock.
async fn version_offsets_ms(scenario: &Scenario) -> Result<Vec<i64>, String> {
    let now_ms = || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.map_or(0, |now| now.as_millis() as i64)
    };
    let mut off = Vec::new();
    for number in 0..KEYS {
        let before = now_ms();
        let put = scenario.cluster.client().put(format!("stamp-{number}"), "x");
        let put = put.timeout(RESUME_MAX).await.map_err(|error| error.to_string())?;
        // A version is the time in milliseconds, followed by a counter of 16 bits.
        let (timestamp, after) = ((put.version.0 >> 16) as i64, now_ms());
        off.push(timestamp - timestamp.clamp(before, after.max(before)));
    }
    Ok(off)
}

async fn init(ctx: CaseContext, clocks: [i64; 3]) -> Result<CaseReport, CaseError> {
    let mut scenario = Scenario::open(&ctx, &setup(clocks.to_vec())).await?;
    let result = async {
        for (at, seconds) in clocks.into_iter().enumerate().filter(|(_, seconds)| *seconds != 0) {
            wait_detected(&scenario, at, seconds).await?;
            scenario.check_reported(at, "clock_skew").await?;
        }
        scenario.start_load(&ctx).await?;
        let when = "with one wrong clock of three";
        scenario.check_available(when, DURATION).await?;
        check_versions(&mut scenario, when).await?;
        for at in 0..3 {
            set_clock(&scenario, at, 0)?;
        }
        check_recovered(&mut scenario).await
    };
    let result = result.await;
    scenario.finish(result).await
}

async fn leads(ctx: CaseContext) -> Result<CaseReport, CaseError> {
    let mut scenario = Scenario::open(&ctx, &setup(vec![0; 3])).await?;
    let result = async {
        lead_then_jump(&mut scenario, 2, DAY).await?;
        // Start the load only now: forwarded requests give the leader clock samples.
        scenario.start_load(&ctx).await?;
        check_tolerated(&mut scenario, 2, DAY).await?;
        lead_then_jump(&mut scenario, 0, -HOUR).await?;
        check_tolerated(&mut scenario, 0, -HOUR).await
    };
    let result = result.await;
    scenario.finish(result).await
}

/// Lets a node lead all shards for a while, then shifts its clock.
async fn lead_then_jump(scenario: &mut Scenario, at: usize, seconds: i64) -> Result<(), CaseError> {
    scenario.cluster.lead_all(at).await?;
    scenario.run_for(LEAD_TIME).await?;
    set_clock(scenario, at, seconds)
}

/// Checks that the skew is detected, reported and harmless, then corrects the clock.
async fn check_tolerated(
    scenario: &mut Scenario,
    at: usize,
    seconds: i64,
) -> Result<(), CaseError> {
    let when = format!("with n{}'s clock {seconds:+} s off", at + 1);
    wait_detected(scenario, at, seconds).await?;
    scenario.wait_available(&when, RESUME_MAX).await?;
    scenario.check_reported(at, "clock_skew").await?;
    scenario.check_available(&when, DURATION).await?;
    check_versions(scenario, &when).await?;
    set_clock(scenario, at, 0)?;
    check_recovered(scenario).await
}

/// A majority of wrong clocks is undetectable: cluster time follows them, and must keep advancing
/// after they are corrected.
async fn jumps(ctx: CaseContext) -> Result<CaseReport, CaseError> {
    let mut scenario = Scenario::open(&ctx, &setup(vec![0; 3])).await?;
    let result = async {
        scenario.start_load(&ctx).await?;
        for clocks in [[2 * HOUR; 3], [-DAY; 3], [0, HOUR, HOUR], [-HOUR, 0, -HOUR]] {
            for (at, seconds) in clocks.into_iter().enumerate() {
                set_clock(&scenario, at, seconds)?;
            }
            let when = format!("with clocks {clocks:?} s off");
            scenario.wait_available(&when, RESUME_MAX).await?;
            scenario.check_available(&when, DURATION).await?;
            for at in 0..3 {
                set_clock(&scenario, at, 0)?;
            }
            check_recovered(&mut scenario).await?;
        }
        Ok::<(), CaseError>(())
    };
    let result = result.await;
    scenario.finish(result).await
}

async fn restarts(ctx: CaseContext) -> Result<CaseReport, CaseError> {
    let mut scenario = Scenario::open(&ctx, &setup(vec![0; 3])).await?;
    let result = async {
        scenario.start_load(&ctx).await?;
        for (at, seconds) in [(0, HOUR), (1, -3)] {
            scenario.kill(at)?;
            set_clock(&scenario, at, seconds)?;
            scenario.start(at)?;
            let when = format!("with n{} back {seconds:+} s off", at + 1);
            scenario.wait_available(&when, RESUME_MAX).await?;
            wait_detected(&scenario, at, seconds).await?;
            scenario.check_available(&when, DURATION).await?;
            check_versions(&mut scenario, &when).await?;
            set_clock(&scenario, at, 0)?;
            check_recovered(&mut scenario).await?;
        }
        let at = scenario.join(&ctx, &setup(vec![0, 0, 0, 7 * DAY]))?;
        scenario.start(at)?;
        let when = "with a new node a week ahead";
        // Clock injection has worked for the other nodes, so a miss here is a violation.
        let noticed = clock::wait_detected(scenario.cluster.http(at), 7 * DAY, DETECT_MAX).await;
        noticed.unwrap_or_else(|why| scenario.wrong(format!("{when}: {why}")));
        scenario.check_available(when, 3 * DURATION).await?;
        check_versions(&mut scenario, when).await?;
        set_clock(&scenario, at, 0)?;
        check_recovered(&mut scenario).await
    };
    let result = result.await;
    scenario.finish(result).await
}

async fn all_wrong(ctx: CaseContext, clocks: Vec<i64>) -> Result<CaseReport, CaseError> {
    let (nodes, off_ms) = (clocks.len(), clocks[0] * 1_000);
    let mut scenario = Scenario::open(&ctx, &setup(clocks)).await?;
    let result = async {
        scenario.start_load(&ctx).await?;
        scenario.check_available("with all clocks wrong", DURATION).await?;
        let off = version_offsets_ms(&scenario).await?;
        if off.iter().any(|ms| (ms - off_ms).abs() > VERSION_SKEW_MS) {
            let why = format!("clocks are off by {off_ms} ms, but versions by {off:?}");
            return Err(CaseError::Inconclusive(why));
        }
        for at in 0..nodes {
            scenario.kill(at)?;
            set_clock(&scenario, at, 0)?;
        }
        for at in 0..nodes {
            scenario.start(at)?;
        }
        check_recovered(&mut scenario).await
    };
    let result = result.await;
    scenario.finish(result).await
}

/// Checks that, with correct clocks, writes succeed, keys expire and the cluster is healthy.
async fn check_recovered(scenario: &mut Scenario) -> Result<(), CaseError> {
    let when = "with correct clocks";
    scenario.wait_available(when, RESUME_MAX).await?;
    scenario.check_available(when, DURATION / 2).await?;
    check_expiry(scenario).await?;
    scenario.wait_healthy(when).await
}

/// Checks that keys expire on all shards.
async fn check_expiry(scenario: &mut Scenario) -> Result<(), CaseError> {
    let client = scenario.cluster.client().clone();
    let keys: Vec<String> = (0..KEYS).map(|number| format!("expires-{number}")).collect();
    for key in &keys {
        let put = client.put(key.clone(), "x").ttl(TTL).timeout(RESUME_MAX).await;
        put.map_err(|error| format!("with correct clocks: cannot write {key}: {error}"))?;
    }
    let began = Instant::now();
    loop {
        let mut left = Vec::new();
        for key in &keys {
            let read = client.get(key.clone()).timeout(RESUME_MAX).await;
            let read = read.map_err(|error| format!("cannot read {key}: {error}"))?;
            left.extend(read.map(|_| key));
        }
        if left.is_empty() {
            return Ok(());
        }
        if began.elapsed() >= TTL + EXPIRY_MAX {
            let count = left.len();
            scenario.wrong(format!(
                "with correct clocks: {count} of {} keys with TTL {TTL:?} remain after {:.0} s",
                keys.len(),
                began.elapsed().as_secs_f64()
            ));
            return Ok(());
        }
        scenario.run_for(POLL).await?;
    }
}
