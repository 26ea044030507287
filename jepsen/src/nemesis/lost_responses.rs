//! Drops responses just before a split or merge. Clients retry, and the keys' new shard must
//! recognize the writes that were already applied.

use std::time::Duration;

use coracle_storage::Failpoint;
use tokio::time::Instant;

use super::Injector;
use crate::situation::Situation;

/// Maximum wait for a split or merge to start.
const RESHAPE_WAIT: Duration = Duration::from_secs(4);
/// Delay of the reshape, during which writes are applied but not acknowledged.
const LOST_FOR: Duration = Duration::from_millis(300);
/// Maximum wait for the reshape to complete.
const DONE_WITHIN: Duration = Duration::from_millis(1_500);

impl Injector<'_> {
    /// Lets writes through but drops all responses, from the split or freeze command until the keys
    /// have moved.
    pub(super) async fn drop_responses_in_reshape(&self, end: Instant) {
        let passed_since = |since: Instant, points: &[Failpoint]| {
            let last = points.iter().filter_map(|point| self.cluster.points.last_hit(*point));
            last.max().is_some_and(|last| last >= since)
        };
        let (began, orders) = (Instant::now(), [Failpoint::Split, Failpoint::Freeze]);
        self.cluster.points.delay(&orders, LOST_FOR);
        let is_due = self.wait(RESHAPE_WAIT, end, || passed_since(began, &orders)).await;
        self.cluster.points.delay(&[], LOST_FOR);
        if !is_due {
            return;
        }
        // Earlier completions belong to an earlier command.
        let ordered = Instant::now();
        self.count("responses lost before a reshape");
        let (nodes, clients) = (self.names(), &self.clients);
        self.trace.event(format_args!("responses to clients are blocked"));
        for node in &nodes {
            clients.iter().for_each(|client| self.cluster.net.block(node, client));
        }
        let done = [Failpoint::SplitDone, Failpoint::Absorbed];
        if self.wait(DONE_WITHIN, end, || passed_since(ordered, &done)).await {
            self.cluster.points.coverage.record(Situation::AnswersLostBeforeAReshape);
        }
        // Reset the connections, or the held responses would only be delayed.
        for node in &nodes {
            clients.iter().for_each(|client| self.cluster.net.reset(node, client));
        }
        self.cluster.net.unblock(|from, to| {
            nodes.iter().any(|node| node == from) && clients.iter().any(|client| client == to)
        });
        self.trace.event(format_args!("responses reach clients again"));
    }

    /// Polls the condition every millisecond; returns false on timeout.
    pub(super) async fn wait(
        &self,
        within: Duration,
        end: Instant,
        holds: impl Fn() -> bool,
    ) -> bool {
        let until = end.min(Instant::now() + within);
        while !holds() {
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        true
    }
}
