//! Holds a node's state of one limit, and words its errors.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_proto::feed_keys::{QUEUES, SUBSCRIPTIONS};
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::{peer, v1};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::bucket::Bucket;
use crate::access::quoted;

/// The keyspace id of a limit that applies to all keyspaces.
pub(super) const ALL_KEYSPACES: u32 = 0;

/// What a rate counts.
#[derive(Clone, Copy)]
enum Unit {
    Operations,
    Bytes,
}

impl Unit {
    fn name(self) -> &'static str {
        self.select("operations", "bytes")
    }

    /// Returns the argument that belongs to this unit.
    fn select<T>(self, operations: T, bytes: T) -> T {
        match self {
            Unit::Operations => operations,
            Unit::Bytes => bytes,
        }
    }

    fn rate_of(self, limit: &v1::Limit) -> u64 {
        self.select(limit.operations_per_second, limit.bytes_per_second)
    }
}

/// The size of a request or a response.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    pub(super) operations: u64,
    pub(super) bytes: u64,
}

impl Cost {
    fn amount(self, unit: Unit) -> f64 {
        unit.select(self.operations, self.bytes) as f64
    }
}

/// A rate that refuses a request.
pub(super) struct Refusal<'a> {
    limit: &'a v1::Limit,
    unit: Unit,
    pub(super) retry_after: Duration,
}

impl Refusal<'_> {
    /// Returns the `RATE_LIMITED` error.
    pub(super) fn to_fault(&self) -> Fault {
        let (name, rate) = (&self.limit.name, self.unit.rate_of(self.limit));
        let message = format!(
            "limit {name} allows {rate} {} per second in the cluster: send less, or run `{}` \
             with a higher {}",
            self.unit.name(),
            command(self.limit),
            self.unit.select("--ops", "--bytes")
        );
        Fault::new(Reason::RateLimited, message)
            .with(metadata::LIMIT, name)
            .with(metadata::MAX, rate)
            .with_retry_after(self.retry_after)
    }
}

/// Formats the command that sets a limit. It names every setting, because the command of release
/// 0.2.0 drops those that it omits.
fn command(limit: &v1::Limit) -> String {
    let mut command = format!("coracle limit set {}", limit.name);
    if !limit.principal.is_empty() {
        command += &format!(" --to {}", quoted(&limit.principal));
    }
    if let Some(keyspace) = &limit.keyspace {
        command += &format!(" --keyspace {}", quoted(&keyspace.name));
    }
    let amounts = [limit.operations_per_second, limit.bytes_per_second, limit.stored_bytes];
    for (flag, amount) in ["--ops", "--bytes", "--stored"].into_iter().zip(amounts) {
        if amount > 0 {
            command += &format!(" {flag} {amount}");
        }
    }
    command
}

/// One limit of the policy with its state, which all matching callers share.
pub(super) struct Rule {
    limit: v1::Limit,
    slot: usize,
    over_quota: AtomicBool,
    /// A bucket for each limited rate.
    buckets: Mutex<Vec<(Unit, Bucket)>>,
}

impl Rule {
    /// Creates the state of `limit`. `slot` is a small number that no other current rule has.
    pub(super) fn new(limit: v1::Limit, slot: usize, now: Instant) -> Rule {
        let buckets = [Unit::Operations, Unit::Bytes]
            .into_iter()
            .filter(|unit| unit.rate_of(&limit) > 0)
            .map(|unit| (unit, Bucket::new(unit.rate_of(&limit), now)))
            .collect();
        Rule { limit, slot, over_quota: AtomicBool::new(false), buckets: Mutex::new(buckets) }
    }

    /// Returns the limit as the policy states it.
    pub(super) fn limit(&self) -> &v1::Limit {
        &self.limit
    }

    /// Returns the number that identifies the limit's queue.
    pub(super) fn slot(&self) -> usize {
        self.slot
    }

    /// Returns the keyspace's id, or [`ALL_KEYSPACES`].
    pub(super) fn keyspace(&self) -> u32 {
        self.limit.keyspace.as_ref().map_or(ALL_KEYSPACES, |keyspace| keyspace.id)
    }

    /// Returns whether the limit restricts operations or bytes per second.
    pub(super) fn has_rate(&self) -> bool {
        self.limit.operations_per_second > 0 || self.limit.bytes_per_second > 0
    }

    /// Sets the size of the cluster.
    pub(super) fn set_nodes(&self, nodes: usize, now: Instant) {
        self.each_bucket(now, |_, bucket| bucket.set_nodes(nodes));
    }

    /// Sets this node's share.
    pub(super) fn set_share(&self, share: &peer::LimitRate, now: Instant) {
        self.each_bucket(now, |unit, bucket| {
            bucket.set_share(unit.select(share.operations, share.bytes));
        });
    }

    /// Sets whether the keyspace is above this limit's quota.
    pub(super) fn set_over_quota(&self, over_quota: bool) {
        self.over_quota.store(over_quota, Ordering::Relaxed);
    }

    /// Fails with `QUOTA_EXCEEDED` if the keyspace is above this limit's quota.
    pub(super) fn check_quota(&self) -> Result<(), Fault> {
        if !self.over_quota.load(Ordering::Relaxed) {
            return Ok(());
        }
        let v1::Limit { name, stored_bytes, keyspace, .. } = &self.limit;
        let keyspace = keyspace.as_ref().map_or("", |keyspace| keyspace.name.as_str());
        let remedy = match keyspace {
            QUEUES => "it takes no new tasks: let the workers catch up",
            SUBSCRIPTIONS => "it takes no new subscriptions: remove those that are unused",
            _ => "only reads and deletes pass: free space with `coracle delete-range`",
        };
        let message = format!(
            "keyspace {keyspace} stores more than the {stored_bytes} bytes that limit {name} \
             allows, so {remedy}, or run `{}` with a higher --stored",
            command(&self.limit)
        );
        Err(Fault::new(Reason::QuotaExceeded, message)
            .with(metadata::LIMIT, name)
            .with(metadata::KEYSPACE, keyspace)
            .with(metadata::MAX, stored_bytes))
    }

    /// Returns the refusal with the longest delay, if a rate is in debt. Charges nothing.
    pub(super) fn refuse(&self, cost: Cost, now: Instant) -> Option<Refusal<'_>> {
        let mut longest: Option<Refusal<'_>> = None;
        self.each_bucket(now, |unit, bucket| {
            if let Some(retry_after) = bucket.refuse(cost.amount(unit))
                && longest.as_ref().is_none_or(|other| other.retry_after < retry_after)
            {
                longest = Some(Refusal { limit: &self.limit, unit, retry_after });
            }
        });
        longest
    }

    /// Charges a request.
    pub(super) fn charge(&self, cost: Cost, now: Instant) {
        self.each_bucket(now, |unit, bucket| bucket.charge(cost.amount(unit)));
    }

    /// Charges a response.
    pub(super) fn charge_response(&self, cost: Cost, now: Instant) {
        self.each_bucket(now, |unit, bucket| bucket.charge_response(cost.amount(unit)));
    }

    /// Returns how long a stream pauses for this limit.
    pub(super) fn pause(&self, now: Instant) -> Duration {
        let mut longest = Duration::ZERO;
        self.each_bucket(now, |_, bucket| longest = longest.max(bucket.pause()));
        longest
    }

    /// Returns the recent demand.
    pub(super) fn take_demand(&self, now: Instant) -> peer::LimitRate {
        let (mut operations, mut bytes) = (0.0, 0.0);
        self.each_bucket(now, |unit, bucket| {
            *unit.select(&mut operations, &mut bytes) = bucket.take_demand();
        });
        peer::LimitRate { name: self.limit.name.clone(), operations, bytes }
    }

    /// Returns each limited rate's unit, and the fraction of its share that was recently used.
    pub(super) fn used(&self, now: Instant) -> Vec<(&'static str, f64)> {
        let mut used = Vec::new();
        self.each_bucket(now, |unit, bucket| used.push((unit.name(), bucket.used())));
        used
    }

    fn each_bucket(&self, now: Instant, mut visit: impl FnMut(Unit, &mut Bucket)) {
        for (unit, bucket) in self.buckets.lock().iter_mut() {
            bucket.advance(now);
            visit(*unit, bucket);
        }
    }
}
