//! Checks histories of a subscription: every change is acknowledged, dead or in a reported gap, and
//! those of an entity come in order.
//!
//! A member that cannot write its cursors has its changes delivered again, so a repeat after an
//! acknowledgement is a violation only once all faults have ended.
//!
//! A shard whose disks are mostly full gives up held changes, and the history does not show
//! the disks. So a gap is allowed once the keyspace's own history has passed the cursor.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Violation;
use super::queues::ATTEMPTS_MAX;
use crate::history::calls::{Call, CallEnd};

const DELIVERED: &str = "a change is delivered until it is acknowledged or has failed ten times";
const WRITTEN: &str = "only written changes are delivered";
const ORDER: &str = "changes of an entity are delivered in order";
const AGAIN: &str = "an acknowledged change does not come again while its member lives";
const TEN: &str = "a change has at most ten attempts";
const GAP: &str = "a gap skips only changes that history has passed";

/// The history of the workload's keyspace, below which alone a shard drops changes.
pub const HISTORY_MS: u64 = 60_000;
/// Lead of a shard's clock over the versions that other shards assign: twice the sum of the clock
/// bound and the lead of a read at a future version.
const CLOCK_LEAD_MS: u64 = 2_000;
/// Time by which a gap soon after another may skip ahead of the history.
const GAP_MARGIN_MS: u64 = 32_000;
/// A version's upper bits are milliseconds.
const COUNTER_BITS: u32 = 16;

/// An operation of the subscription workload. Each key is an entity.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubscriptionOp {
    /// Writes a key.
    Write {
        /// The key's number.
        key: u64,
        /// The acknowledged version; 0 without a response.
        version: u64,
    },
    /// Starts a member, in place of the client's previous one. Client 0 runs after the faults.
    Join,
    /// Receives a change.
    Deliver {
        /// The key's number.
        key: u64,
        /// The change's version.
        version: u64,
        /// The attempt.
        attempt: u32,
        /// Whether the member acknowledges it.
        is_acknowledged: bool,
    },
    /// Receives a gap.
    Gap {
        /// The version after which changes are missing.
        after: u64,
        /// The version up to which they are.
        oldest: u64,
    },
    /// Finds a dead letter.
    Dead {
        /// The key's number.
        key: u64,
        /// The change's version.
        version: u64,
    },
    /// Completes the final read.
    Final,
}

/// Returns the indexes of the acknowledged writes that the subscription still has to deliver.
pub fn outstanding(calls: &[Call<SubscriptionOp>]) -> Vec<usize> {
    let (mut settled, mut gaps) = (BTreeSet::new(), BTreeSet::new());
    for call in calls {
        match call.act {
            SubscriptionOp::Deliver { key, version, is_acknowledged: true, .. }
            | SubscriptionOp::Dead { key, version } => {
                settled.insert((key, version));
            }
            SubscriptionOp::Gap { after, oldest } => {
                gaps.insert((after, oldest));
            }
            _ => {}
        }
    }
    let is_outstanding = |at: &usize| {
        let SubscriptionOp::Write { key, version } = calls[*at].act else { return false };
        let is_in_gap = gaps.iter().any(|(after, oldest)| *after < version && version <= *oldest);
        calls[*at].is_ok() && !is_in_gap && !settled.contains(&(key, version))
    };
    (0..calls.len()).filter(is_outstanding).collect()
}

/// Returns the indexes of the gaps that begin or end too late for the keyspace's history.
fn early_gaps(calls: &[Call<SubscriptionOp>]) -> Vec<usize> {
    // Acknowledged versions give an upper bound of the cluster's time at the start of the run.
    let starts_ms = calls.iter().filter_map(|call| match call.act {
        SubscriptionOp::Write { version, .. } if call.is_ok() => {
            Some((version >> COUNTER_BITS).saturating_sub(call.began_us / 1_000))
        }
        _ => None,
    });
    let Some(start_ms) = starts_ms.max() else { return Vec::new() };
    let is_early = |at: &usize| {
        let SubscriptionOp::Gap { after, oldest } = calls[*at].act else { return false };
        let now_ms = start_ms + calls[*at].ended_us / 1_000 + CLOCK_LEAD_MS;
        (after >> COUNTER_BITS) + HISTORY_MS > now_ms
            || (oldest >> COUNTER_BITS) + HISTORY_MS > now_ms + GAP_MARGIN_MS
    };
    (0..calls.len()).filter(is_early).collect()
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<SubscriptionOp>]) -> Vec<Violation> {
    if !calls.iter().any(|call| call.act == SubscriptionOp::Final) {
        return vec![Violation::no_final_read("no member ran after the faults")];
    }
    let violation = |rule, at: usize| {
        let key = match calls[at].act {
            SubscriptionOp::Write { key, .. } | SubscriptionOp::Deliver { key, .. } => key,
            _ => 0,
        };
        let why = format!("{:?}", calls[at].act);
        Violation { rule, key: key.to_string(), why, calls: vec![at as u64] }
    };
    let mut violations: Vec<Violation> =
        outstanding(calls).into_iter().map(|at| violation(DELIVERED, at)).collect();
    violations.extend(early_gaps(calls).into_iter().map(|at| violation(GAP, at)));
    let (mut written, mut unknown) = (BTreeSet::new(), BTreeSet::new());
    for call in calls {
        let SubscriptionOp::Write { key, version } = call.act else { continue };
        if call.is_ok() {
            written.insert((key, version));
        } else if call.end == CallEnd::Unknown {
            unknown.insert(key);
        }
    }
    let mut delivered: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    let mut acknowledged_in_calm = BTreeSet::new();
    for (at, call) in calls.iter().enumerate() {
        if call.act == SubscriptionOp::Join {
            acknowledged_in_calm.clear();
        }
        let SubscriptionOp::Deliver { key, version, attempt, is_acknowledged } = call.act else {
            continue;
        };
        let versions = delivered.entry(key).or_default();
        let is_late = versions.insert(version) && versions.last() != Some(&version);
        let broken = [
            (WRITTEN, !written.contains(&(key, version)) && !unknown.contains(&key)),
            (ORDER, is_late),
            (TEN, attempt > ATTEMPTS_MAX),
            (AGAIN, acknowledged_in_calm.contains(&(key, version))),
        ];
        violations.extend(broken.iter().filter(|it| it.1).map(|it| violation(it.0, at)));
        if call.client == 0 && is_acknowledged {
            acknowledged_in_calm.insert((key, version));
        }
    }
    violations
}
