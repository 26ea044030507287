//! Exhausts a simulated node's connection limit with idle clients. New clients are refused and must
//! try another node.

use std::time::Duration;

use coracle_client::net::Net;
use coracle_jepsen_check::situation::Situation;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{Fault, Injector};
use crate::cluster::CONNECTIONS_MAX;

/// Connect timeout; beyond it the node is unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

impl Injector<'_> {
    /// Exhausts the connections of one node at a time until `end`.
    pub(super) async fn exhaust_connections(&self, end: Instant) {
        if !self.mix.has(Fault::Crowds) {
            return;
        }
        while self.pause(2_000, 9_000, end).await {
            let at = if self.one_in(2) { self.some_leader() } else { self.any_node() };
            let (host, address) = (self.cluster.net.host("crowd"), self.cluster.client_address(at));
            let connect = || tokio::time::timeout(CONNECT_TIMEOUT, Net::connect(&*host, &address));
            let idle = join_all((0..CONNECTIONS_MAX).map(|_| connect())).await;
            // Connections beyond the limit were closed immediately.
            let connected = idle.iter().filter(|one| matches!(one, Ok(Ok(_)))).count();
            self.trace.event(format_args!("{connected} idle clients connect to n{}", at + 1));
            if connected == CONNECTIONS_MAX {
                self.count("connections exhausted");
                self.cluster.failpoints.coverage.record(Situation::ConnectionsRunOut);
            }
            self.pause(1_000, 6_000, end).await;
            drop(idle);
            self.trace.event(format_args!("the idle clients leave n{}", at + 1));
        }
    }
}
