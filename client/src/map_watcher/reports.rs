//! Reports the end of an attempt to its node's judge, with the facts that only the map has.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::MapWatcher;
use crate::node_health::{Event, Timeout};
use crate::pipeline::Pipeline;

impl MapWatcher {
    /// Awaits a request outside the pipeline, and reports how it ends. `None` after a timeout.
    pub(crate) async fn ask<T>(
        &self,
        node: &Pipeline,
        until: Instant,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Option<Result<T, Status>> {
        let (connection, sent_at) = (node.connection(), Instant::now());
        let result = timeout_at(until, request).await.ok();
        match &result {
            Some(Ok(_)) => connection.report(Event::Answered),
            // An operator may ask any address, which must not lead the client to another cluster.
            Some(Err(_)) if !self.is_own(connection.address()) => {}
            Some(Err(status)) => connection.report_error(status),
            None => self.report_timeout(node, sent_at, None),
        }
        result
    }

    /// Reports an attempt without a response. An operation's pipeline has been `still` for some
    /// time. Any other request moves while large responses arrive, because it waits behind them.
    pub(crate) fn report_timeout(
        &self,
        node: &Pipeline,
        sent_at: Instant,
        still: Option<Duration>,
    ) {
        let (connection, waited) = (node.connection(), sent_at.elapsed());
        let moved_at = connection.progress_at().max(connection.scan_progress_at());
        connection.report(Event::TimedOut(Timeout {
            waited,
            still: still.or(moved_at.map(|at| at.elapsed())).unwrap_or(waited),
            attempt_timeout: self.attempt_timeout(),
            has_window: node.limiter().has_window(),
            is_in_map: self.routes.table().has_address(connection.address()),
        }));
    }

    /// Returns whether the address is a seed or in the map.
    pub(super) fn is_own(&self, address: &str) -> bool {
        self.routes.table().has_address(address) || self.seeds.iter().any(|seed| seed == address)
    }
}
