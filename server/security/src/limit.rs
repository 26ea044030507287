//! Enforces rate limits and quotas on a node, and shares an overloaded node among its callers.
//!
//! Each second the controller collects every node's demand ([`Limits::take_demands`]), divides each
//! limit ([`divide`]) and sends the shares back ([`Limits::set_shares`]). Requests never wait for
//! the controller: they are charged to the node's share through the caller's [`Account`].

mod bucket;
mod rule;
mod fair;
mod account;
mod share;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Fault;
use coracle_proto::{peer, v1};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use account::Account;
use fair::Scheduler;
pub use fair::Turn;
use rule::Rule;
pub use share::divide;

/// Time for which a keyspace counts as above its quota without a new report. It outlasts a change
/// of the controller. Beyond: writes pass, since nobody would report that keys were deleted.
const OVER_QUOTA_LIFETIME: Duration = Duration::from_secs(30);

/// A node's rate limits, quotas and queues.
pub struct Limits {
    state: Mutex<State>,
    scheduler: Arc<Scheduler>,
}

#[derive(Default)]
struct State {
    /// The policy's limits by name.
    rules: BTreeMap<String, Arc<Rule>>,
    /// The keyspaces that the controller last reported above their quota.
    over_quota: BTreeSet<u32>,
    /// The time of that report; `None` once it has expired.
    reported_at: Option<Instant>,
}

impl Limits {
    /// Creates the state of a node without limits.
    pub fn new() -> Arc<Limits> {
        Arc::new(Limits { state: Mutex::default(), scheduler: Scheduler::new() })
    }

    /// Applies the policy's limits in a cluster of `nodes`. Accounts must then be created again.
    ///
    /// An unchanged limit keeps its state. A new or changed one starts without debt, and has an
    /// equal share until the controller sends one.
    pub fn configure(&self, limits: &[v1::Limit], nodes: usize) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let wanted: BTreeMap<_, _> = limits.iter().map(|limit| (&limit.name, limit)).collect();
        state.rules.retain(|name, rule| wanted.get(name) == Some(&rule.limit()));
        let taken: BTreeSet<_> = state.rules.values().map(|rule| rule.slot()).collect();
        let mut free = (0..).filter(|slot| !taken.contains(slot));
        for (name, limit) in wanted {
            let rule = state.rules.entry(name.clone()).or_insert_with(|| {
                Arc::new(Rule::new(limit.clone(), free.next().unwrap_or_default(), now))
            });
            rule.set_nodes(nodes, now);
        }
        state.apply_quotas();
    }

    /// Sets this node's shares. A limit that `shares` omits keeps the share that it has.
    pub fn set_shares(&self, shares: &[peer::LimitRate]) {
        let now = Instant::now();
        let state = self.state.lock();
        for share in shares {
            if let Some(rule) = state.rules.get(&share.name) {
                rule.set_share(share, now);
            }
        }
    }

    /// Replaces the set of keyspaces that are above their quota.
    pub fn set_over_quota(&self, keyspaces: &[u32]) {
        let mut state = self.state.lock();
        state.over_quota = keyspaces.iter().copied().collect();
        state.reported_at = Some(Instant::now());
        state.apply_quotas();
    }

    /// Forgets which keyspaces are above their quota, if no controller has renewed that in time.
    pub fn expire_over_quota(&self) {
        let mut state = self.state.lock();
        if state.reported_at.take_if(|at| at.elapsed() >= OVER_QUOTA_LIFETIME).is_some() {
            state.over_quota.clear();
            state.apply_quotas();
        }
    }

    /// Fails with `QUOTA_EXCEEDED` if a keyspace is above its quota. This is for the node's own work,
    /// which has no [`Account`].
    pub fn check_quota(&self, keyspace: u32) -> Result<(), Fault> {
        let state = self.state.lock();
        let mut rules = state.rules.values().filter(|rule| rule.keyspace() == keyspace);
        rules.try_for_each(|rule| rule.check_quota())
    }

    /// Returns the recent demand for each rate limit that has any. May be called at any interval.
    pub fn take_demands(&self) -> Vec<peer::LimitRate> {
        let now = Instant::now();
        let state = self.state.lock();
        let demands = state.rules.values().map(|rule| rule.take_demand(now));
        demands.filter(|demand| demand.operations > 0.0 || demand.bytes > 0.0).collect()
    }

    /// Returns the limit's name, `operations` or `bytes`, and the fraction of this node's share
    /// that was recently used, from 0 to 1, for each limited rate.
    pub fn used(&self) -> Vec<(String, &'static str, f64)> {
        let now = Instant::now();
        let mut used = Vec::new();
        for (name, rule) in &self.state.lock().rules {
            used.extend(rule.used(now).into_iter().map(|(unit, part)| (name.clone(), unit, part)));
        }
        used
    }

    /// Returns the account of a caller. `matches` says whether a principal pattern, which is never
    /// empty, covers that caller.
    pub fn account(&self, matches: impl Fn(&str) -> bool) -> Account {
        let mut rules: Vec<_> = self.state.lock().rules.values().cloned().collect();
        rules.retain(|rule| rule.limit().principal.is_empty() || matches(&rule.limit().principal));
        Account::new(rules, self.scheduler.clone())
    }

    /// Detects overload until `stop` is cancelled. No operation waits unless this runs. It sets no
    /// timer while fewer than two queues are busy.
    pub async fn watch_load(self: Arc<Self>, stop: CancellationToken) {
        stop.run_until_cancelled(self.scheduler.watch_load()).await;
    }
}

impl State {
    /// Marks the lowest quota of each keyspace that is above it.
    fn apply_quotas(&self) {
        let mut quotas: Vec<_> =
            self.rules.values().filter(|rule| rule.limit().stored_bytes > 0).collect();
        quotas.sort_by_key(|rule| rule.limit().stored_bytes);
        let mut unmarked = self.over_quota.clone();
        for rule in quotas {
            rule.set_over_quota(unmarked.remove(&rule.keyspace()));
        }
    }
}
