//! Charges one caller's operations to the limits that apply to them, and selects their queue.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Fault;
use tokio::time::Instant;

use super::fair::{QueueId, Scheduler, Turn};
use super::rule::{ALL_KEYSPACES, Cost, Rule};

/// The limits that can apply to one caller. It is valid until the limits are configured again.
///
/// For a keyspace without a rate limit, charging takes no lock and does not read the clock.
pub struct Account {
    rates: RuleSet,
    quotas: RuleSet,
    /// The keyspace and queue of each limit that names this caller, the most specific first.
    queues: Vec<(u32, QueueId)>,
    scheduler: Arc<Scheduler>,
}

impl Account {
    /// Creates an account from the rules that match a caller.
    pub(super) fn new(mut rules: Vec<Arc<Rule>>, scheduler: Arc<Scheduler>) -> Account {
        let rates = RuleSet::new(rules.iter().filter(|rule| rule.has_rate()));
        let quotas = RuleSet::new(rules.iter().filter(|rule| rule.limit().stored_bytes > 0));
        // A limit on everyone separates no callers, and its queue would join those of keyspaces.
        rules.retain(|rule| !matches!(rule.limit().principal.as_str(), "" | "anyone"));
        rules.sort_by_key(|rule| {
            let principal = &rule.limit().principal;
            (principal.ends_with('*'), Reverse(principal.len()), rule.keyspace() == ALL_KEYSPACES)
        });
        let queues =
            rules.iter().map(|rule| (rule.keyspace(), QueueId::of_limit(rule.slot()))).collect();
        Account { rates, quotas, queues, scheduler }
    }

    /// Charges a request to all limits that apply, or to none. `grows` says whether it can add
    /// data. Fails with `QUOTA_EXCEEDED` or `RATE_LIMITED`.
    ///
    /// A request of any size passes unless a limit is in debt. Concurrent requests may all pass
    /// before one is charged; later ones then wait correspondingly longer.
    pub fn charge(
        &self,
        keyspace: u32,
        operations: u64,
        bytes: u64,
        grows: bool,
    ) -> Result<(), Fault> {
        if grows && let Some(mut quotas) = self.quotas.matching(keyspace) {
            quotas.try_for_each(Rule::check_quota)?;
        }
        let Some(rules) = self.rates.matching(keyspace) else { return Ok(()) };
        let (cost, now) = (Cost { operations, bytes }, Instant::now());
        let refusals = rules.clone().filter_map(|rule| rule.refuse(cost, now));
        if let Some(refusal) = refusals.max_by_key(|refusal| refusal.retry_after) {
            return Err(refusal.to_fault());
        }
        rules.for_each(|rule| rule.charge(cost, now));
        Ok(())
    }

    /// Charges work whose size is known only afterwards, even if that leaves a limit in debt.
    pub fn charge_response(&self, keyspace: u32, operations: u64, bytes: u64) {
        let Some(rules) = self.rates.matching(keyspace) else { return };
        let (cost, now) = (Cost { operations, bytes }, Instant::now());
        rules.for_each(|rule| rule.charge_response(cost, now));
    }

    /// Returns how long a stream should pause before its next page. Shares change and other callers
    /// add debt, so the stream asks again after the pause, until the result is zero.
    pub fn debt(&self, keyspace: u32) -> Duration {
        let Some(rules) = self.rates.matching(keyspace) else { return Duration::ZERO };
        let now = Instant::now();
        rules.map(|rule| rule.pause(now)).max().unwrap_or_default()
    }

    /// Returns a turn if the operation need not wait. Otherwise call [`turn`](Self::turn).
    pub fn try_turn(&self, keyspace: u32) -> Option<Turn> {
        self.scheduler.try_turn(self.queue(keyspace))
    }

    /// Waits for a turn. Fails with `OVERLOADED` after half of the time until `deadline`, or
    /// immediately if too many operations wait. Cancel safe.
    pub async fn turn(&self, keyspace: u32, deadline: Instant) -> Result<Turn, Fault> {
        self.scheduler.turn(self.queue(keyspace), deadline).await
    }

    fn queue(&self, keyspace: u32) -> QueueId {
        let own = self.queues.iter().find(|(id, _)| *id == keyspace || *id == ALL_KEYSPACES);
        own.map_or(QueueId::of_keyspace(keyspace), |(_, queue)| *queue)
    }
}

/// Rules indexed by keyspace.
struct RuleSet {
    everywhere: Vec<(u32, Arc<Rule>)>,
    /// Sorted by keyspace id.
    by_keyspace: Vec<(u32, Arc<Rule>)>,
}

impl RuleSet {
    fn new<'a>(rules: impl Iterator<Item = &'a Arc<Rule>>) -> RuleSet {
        let (everywhere, mut by_keyspace): (Vec<_>, Vec<_>) = rules
            .map(|rule| (rule.keyspace(), rule.clone()))
            .partition(|(id, _)| *id == ALL_KEYSPACES);
        by_keyspace.sort_by_key(|(id, _)| *id);
        RuleSet { everywhere, by_keyspace }
    }

    /// Returns the rules that apply to `keyspace`, if there are any.
    fn matching(&self, keyspace: u32) -> Option<impl Iterator<Item = &Rule> + Clone> {
        let rest = &self.by_keyspace[self.by_keyspace.partition_point(|(id, _)| *id < keyspace)..];
        let own = &rest[..rest.iter().take_while(|(id, _)| *id == keyspace).count()];
        if self.everywhere.is_empty() && own.is_empty() {
            return None;
        }
        Some(self.everywhere.iter().chain(own).map(|(_, rule)| &**rule))
    }
}
