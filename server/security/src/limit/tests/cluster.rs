//! Runs nodes, a controller and callers in virtual time, and checks the rate of the whole cluster.

use std::time::Duration;

use tokio::time::advance;

use super::{SHOP, limit, node};
use crate::limit::{Account, divide};

const STEP_MS: u64 = 10;
/// Seconds before the demand counts as steady.
const WARM_UP: usize = 10;
/// Seconds of a run.
const RUN: usize = 30;
/// Bytes of a stream's page.
const PAGE_BYTES: u64 = 1_000;

/// The rates per second and the cluster sizes of all tests.
const CASES: [(u64, usize); 6] = [(10, 3), (10, 5), (10, 50), (200, 3), (200, 5), (200, 50)];

#[derive(Clone, Debug)]
enum Caller {
    /// Sends at a fixed rate to the first `nodes` nodes in turn, and never retries.
    Open { rate: u64, nodes: usize, sent: u64 },
    /// Sends to one node until it is refused, and then waits for the retry delay.
    Closed { node: usize, resume_ms: u64 },
    /// Reads pages from one node, and pauses for its debt.
    Stream { node: usize, resume_ms: u64 },
}

fn open(rate: u64, nodes: usize) -> Caller {
    Caller::Open { rate, nodes, sent: 0 }
}

fn closed(node: usize) -> Caller {
    Caller::Closed { node, resume_ms: 0 }
}

/// The operations of one second.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    passed: u64,
    refused: u64,
}

impl Caller {
    fn step(&mut self, accounts: &[Account], now_ms: u64, counts: &mut Counts) {
        // Returns the retry delay, or 0 if the operation passed.
        let mut send = |node: usize| {
            let result = accounts[node].charge(SHOP, 1, 0, false);
            counts.passed += u64::from(result.is_ok());
            counts.refused += u64::from(result.is_err());
            result.err().map_or(0, |fault| fault.retry_after_ms)
        };
        match self {
            Caller::Open { rate, nodes, sent } => {
                while *sent < *rate * now_ms / 1_000 {
                    send(*sent as usize % *nodes);
                    *sent += 1;
                }
            }
            Caller::Closed { node, resume_ms } => {
                while *resume_ms <= now_ms {
                    *resume_ms = now_ms + send(*node);
                }
            }
            Caller::Stream { node, resume_ms } => {
                while *resume_ms <= now_ms {
                    let pause = accounts[*node].debt(SHOP);
                    if pause.is_zero() {
                        accounts[*node].charge_response(SHOP, 0, PAGE_BYTES);
                        counts.passed += 1;
                    } else {
                        *resume_ms = now_ms + 1 + pause.as_millis() as u64;
                    }
                }
            }
        }
    }
}

/// Runs the callers under a limit of `rate` operations and `rate` pages per second. Returns the
/// seconds after the warm-up, and each node's account.
async fn run(rate: u64, nodes: usize, mut callers: Vec<Caller>) -> (Vec<Counts>, Vec<Account>) {
    let limits = [limit("a", "", 0, rate, rate * PAGE_BYTES)];
    let (cluster, accounts): (Vec<_>, Vec<_>) = (0..nodes).map(|_| node(&limits, nodes)).unzip();
    let (mut seconds, mut now_ms) = (vec![Counts::default(); RUN], 0);
    for counts in &mut seconds {
        for _ in 0..1_000 / STEP_MS {
            advance(Duration::from_millis(STEP_MS)).await;
            now_ms += STEP_MS;
            for caller in &mut callers {
                caller.step(&accounts, now_ms, counts);
            }
        }
        let demands: Vec<_> = cluster.iter().map(|node| node.take_demands()).collect();
        for (node, shares) in cluster.iter().zip(divide(&limits, &demands)) {
            node.set_shares(&shares);
        }
    }
    (seconds.split_off(WARM_UP), accounts)
}

/// Checks that 90 to 110 % of the limit pass in every 10 s, and returns each node's account.
async fn assert_limited(rate: u64, nodes: usize, callers: Vec<Caller>) -> Vec<Account> {
    let case = format!("{rate}/s, {nodes} nodes, {} like {:?}", callers.len(), callers[0]);
    let (seconds, accounts) = run(rate, nodes, callers).await;
    for window in seconds.windows(10) {
        let passed: u64 = window.iter().map(|counts| counts.passed).sum();
        assert!((9 * rate..=11 * rate).contains(&passed), "{case}: {passed} passed in 10 s");
    }
    accounts
}

#[tokio::test(start_paused = true)]
async fn demand_at_one_node_gets_the_limit_and_idle_nodes_still_serve() {
    for (rate, nodes) in CASES {
        assert_limited(rate, nodes, vec![open(rate * 12 / 10, 1)]).await;
        let accounts = assert_limited(rate, nodes, vec![open(3 * rate, 1)]).await;
        assert!(accounts[1..].iter().all(|idle| idle.charge(SHOP, 1, 100, false).is_ok()));
    }
}

#[tokio::test(start_paused = true)]
async fn demand_at_all_nodes_gets_the_limit() {
    for (rate, nodes) in CASES {
        assert_limited(rate, nodes, vec![open(3 * rate, nodes)]).await;
        let mut skewed = vec![open(rate / 2, nodes)];
        skewed.extend(vec![closed(0); 8]);
        assert_limited(rate, nodes, skewed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn callers_that_wait_as_asked_get_the_limit() {
    for (rate, nodes) in CASES {
        assert_limited(rate, nodes, vec![closed(0)]).await;
        assert_limited(rate, nodes, vec![closed(0); 40]).await;
        assert_limited(rate, nodes, (0..nodes).map(closed).collect()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_pauses_gets_the_limit() {
    for (rate, nodes) in CASES {
        assert_limited(rate, nodes, vec![Caller::Stream { node: 0, resume_ms: 0 }]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn callers_below_the_limit_are_not_refused() {
    for (rate, nodes) in CASES {
        let skewed = vec![open(rate * 7 / 10, 1), open(rate / 5, nodes)];
        for callers in [vec![open(rate * 9 / 10, 1)], vec![open(rate * 9 / 10, nodes)], skewed] {
            let case = format!("{rate}/s, {nodes} nodes, {callers:?}");
            let (seconds, _) = run(rate, nodes, callers).await;
            assert!(seconds.iter().all(|counts| counts.refused == 0), "{case}: {seconds:?}");
        }
    }
}
