//! Tests nodes that start, join, lead and restart with clocks that are off by seconds to days. One
//! wrong clock of three must not affect availability. After all clocks are corrected, writes must
//! succeed and keys must expire on time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use super::supervised::{CaseError, Layout, RESUME_MAX, Steps, Supervised, case};
use crate::case::Case;
use crate::machines::{Hardware, clock};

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

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "init-ahead",
        "bootstrap with one clock of three 2 s ahead",
        with_clocks(&[0, 0, 2]),
        |testbed| Box::pin(init(testbed, 2, 2)),
    ),
    case(
        "init-behind",
        "bootstrap with one clock of three a day behind",
        with_clocks(&[-DAY, 0, 0]),
        |testbed| Box::pin(init(testbed, 0, -DAY)),
    )
    .long(),
    case(
        "leads",
        "the clock of an established leader of all shards jumps a day ahead; later one \
         jumps back",
        with_clocks(&[0; 3]),
        |testbed| Box::pin(leads(testbed)),
    )
    .long(),
    case(
        "jumps",
        "all clocks jump at run time, then a majority of them; each time they are corrected",
        with_clocks(&[0; 3]),
        |testbed| Box::pin(jumps(testbed)),
    )
    .long(),
    case("restarts", "nodes restart and join with wrong clocks", with_clocks(&[0; 3]), |testbed| {
        Box::pin(restarts(testbed))
    })
    .long(),
    case(
        "all-ahead",
        "all clocks are two hours ahead and are corrected during a restart",
        with_clocks(&[2 * HOUR; 3]),
        |testbed| Box::pin(all_wrong(testbed, 2 * HOUR)),
    ),
    // The handling of backward jumps must not break forward jumps.
    case(
        "all-behind",
        "all clocks are a day behind and are corrected during a restart",
        with_clocks(&[-DAY; 3]),
        |testbed| Box::pin(all_wrong(testbed, -DAY)),
    )
    .long(),
    case(
        "alone",
        "a single node's clock is three days ahead and is corrected during a restart",
        with_clocks(&[3 * DAY]),
        |testbed| Box::pin(all_wrong(testbed, 3 * DAY)),
    )
    .long(),
];

/// Returns a cluster with one node for each offset. Its case starts the load.
const fn with_clocks(clocks_s: &'static [i64]) -> Layout {
    Layout { nodes: clocks_s.len(), clocks_s, is_loaded: false, ..Layout::PLAIN }
}

fn set_clock(testbed: &Supervised, at: usize, seconds: i64) -> Result<(), CaseError> {
    testbed.machines.clocks[at].set(seconds).map_err(CaseError::Inconclusive)
}

/// Waits until the node detects its skew; otherwise the case is inconclusive.
async fn wait_detected(testbed: &Supervised, at: usize, seconds: i64) -> Result<(), CaseError> {
    let noticed = clock::wait_detected(testbed.cluster.http(at), seconds, DETECT_MAX).await;
    noticed.map_err(CaseError::Inconclusive)
}

/// Checks that versions follow real time on every shard, as they must while most clocks are
/// correct.
async fn check_versions(testbed: &mut Supervised, when: &str) -> Result<(), CaseError> {
    let off = version_offsets_ms(testbed).await.map_err(|why| format!("{when}: {why}"))?;
    if off.iter().any(|ms| ms.abs() > VERSION_SKEW_MS) {
        testbed.violation(format!("{when}: versions are off by {off:?} ms"));
    }
    Ok(())
}

/// Returns how far new versions are ahead of the machine's clock.
async fn version_offsets_ms(testbed: &Supervised) -> Result<Vec<i64>, String> {
    let now_ms = || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.map_or(0, |now| now.as_millis() as i64)
    };
    let mut off = Vec::new();
    for number in 0..KEYS {
        let before = now_ms();
        let put = testbed.cluster.client().put(format!("stamp-{number}"), "x");
        let put = put.timeout(RESUME_MAX).await.map_err(|error| error.to_string())?;
        // A version is the time in milliseconds, followed by a counter of 16 bits.
        let (timestamp, after) = ((put.version.0 >> 16) as i64, now_ms());
        off.push(timestamp - timestamp.clamp(before, after.max(before)));
    }
    Ok(off)
}

/// Expects a cluster in which one clock is off by `seconds`.
async fn init(testbed: &mut Supervised, at: usize, seconds: i64) -> Result<(), CaseError> {
    wait_detected(testbed, at, seconds).await?;
    testbed.check_reported(at, "clock_skew").await?;
    testbed.start_load().await?;
    let when = "with one wrong clock of three";
    testbed.check_available(when, DURATION).await?;
    check_versions(testbed, when).await?;
    for at in 0..3 {
        set_clock(testbed, at, 0)?;
    }
    check_recovered(testbed).await
}

async fn leads(testbed: &mut Supervised) -> Result<(), CaseError> {
    lead_then_jump(testbed, 2, DAY).await?;
    // Start the load only now: forwarded requests give the leader clock samples.
    testbed.start_load().await?;
    check_tolerated(testbed, 2, DAY).await?;
    lead_then_jump(testbed, 0, -HOUR).await?;
    check_tolerated(testbed, 0, -HOUR).await
}

/// Lets a node lead all shards for a while, then shifts its clock.
async fn lead_then_jump(
    testbed: &mut Supervised,
    at: usize,
    seconds: i64,
) -> Result<(), CaseError> {
    testbed.cluster.lead_all(at).await?;
    testbed.run_for(LEAD_TIME).await?;
    set_clock(testbed, at, seconds)
}

/// Checks that the skew is detected, reported and harmless, then corrects the clock.
async fn check_tolerated(
    testbed: &mut Supervised,
    at: usize,
    seconds: i64,
) -> Result<(), CaseError> {
    let when = format!("with n{}'s clock {seconds:+} s off", at + 1);
    wait_detected(testbed, at, seconds).await?;
    testbed.wait_available(&when, RESUME_MAX).await?;
    testbed.check_reported(at, "clock_skew").await?;
    testbed.check_available(&when, DURATION).await?;
    check_versions(testbed, &when).await?;
    set_clock(testbed, at, 0)?;
    check_recovered(testbed).await
}

/// A majority of wrong clocks is undetectable: cluster time follows them, and must keep advancing
/// after they are corrected.
async fn jumps(testbed: &mut Supervised) -> Result<(), CaseError> {
    testbed.start_load().await?;
    for clocks in [[2 * HOUR; 3], [-DAY; 3], [0, HOUR, HOUR], [-HOUR, 0, -HOUR]] {
        for (at, seconds) in clocks.into_iter().enumerate() {
            set_clock(testbed, at, seconds)?;
        }
        let when = format!("with clocks {clocks:?} s off");
        testbed.wait_available(&when, RESUME_MAX).await?;
        testbed.check_available(&when, DURATION).await?;
        for at in 0..3 {
            set_clock(testbed, at, 0)?;
        }
        check_recovered(testbed).await?;
    }
    Ok(())
}

async fn restarts(testbed: &mut Supervised) -> Result<(), CaseError> {
    testbed.start_load().await?;
    for (at, seconds) in [(0, HOUR), (1, -3)] {
        testbed.kill_node(at)?;
        set_clock(testbed, at, seconds)?;
        testbed.start_node(at)?;
        let when = format!("with n{} back {seconds:+} s off", at + 1);
        testbed.wait_available(&when, RESUME_MAX).await?;
        wait_detected(testbed, at, seconds).await?;
        testbed.check_available(&when, DURATION).await?;
        check_versions(testbed, &when).await?;
        set_clock(testbed, at, 0)?;
        check_recovered(testbed).await?;
    }
    let at = testbed.join(Hardware { clock_s: Some(7 * DAY), ..Hardware::default() })?;
    testbed.start_node(at)?;
    let when = "with a new node a week ahead";
    // Clock injection has worked for the other nodes, so a miss here is a violation.
    let noticed = clock::wait_detected(testbed.cluster.http(at), 7 * DAY, DETECT_MAX).await;
    noticed.unwrap_or_else(|why| testbed.violation(format!("{when}: {why}")));
    testbed.check_available(when, 3 * DURATION).await?;
    check_versions(testbed, when).await?;
    set_clock(testbed, at, 0)?;
    check_recovered(testbed).await
}

/// Expects a cluster in which all clocks are off by `seconds`.
async fn all_wrong(testbed: &mut Supervised, seconds: i64) -> Result<(), CaseError> {
    let (nodes, off_ms) = (testbed.cluster.len(), seconds * 1_000);
    testbed.start_load().await?;
    testbed.check_available("with all clocks wrong", DURATION).await?;
    let off = version_offsets_ms(testbed).await?;
    if off.iter().any(|ms| (ms - off_ms).abs() > VERSION_SKEW_MS) {
        let why = format!("clocks are off by {off_ms} ms, but versions by {off:?}");
        return Err(CaseError::Inconclusive(why));
    }
    for at in 0..nodes {
        testbed.kill_node(at)?;
        set_clock(testbed, at, 0)?;
    }
    for at in 0..nodes {
        testbed.start_node(at)?;
    }
    check_recovered(testbed).await
}

/// Checks that, with correct clocks, writes succeed, keys expire and the cluster is healthy.
async fn check_recovered(testbed: &mut Supervised) -> Result<(), CaseError> {
    let when = "with correct clocks";
    testbed.wait_available(when, RESUME_MAX).await?;
    testbed.check_available(when, DURATION / 2).await?;
    check_expiry(testbed).await?;
    testbed.wait_healthy(when).await
}

/// Checks that keys expire on all shards.
async fn check_expiry(testbed: &mut Supervised) -> Result<(), CaseError> {
    let client = testbed.cluster.client().clone();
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
            testbed.violation(format!(
                "with correct clocks: {count} of {} keys with TTL {TTL:?} remain after {:.0} s",
                keys.len(),
                began.elapsed().as_secs_f64()
            ));
            return Ok(());
        }
        testbed.run_for(POLL).await?;
    }
}
