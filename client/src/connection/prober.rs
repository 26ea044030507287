//! Sends all probes of a node. A probe asks whether the node lives, so that calls need not: while
//! the node is down, when a socket that owes a response is silent (see `liveness`), during a long
//! attempt, and before a change that cannot be repeated.

use std::pin::pin;

use coracle_proto::v1::WatchMapRequest;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use futures_util::future::{BoxFuture, join3};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::{ClusterChannel, Connection, refusal_of};
use crate::liveness::PING_TIMEOUT;
use crate::node_health::Event;

/// The cheapest request: the node accepts it immediately and has no such map to send.
const PROBE: WatchMapRequest = WatchMapRequest { from_epoch: u64::MAX };

impl Connection {
    /// Probes the node while it is down or silent. `is_waiting` tells whether the pipeline has
    /// operations in flight. Never returns.
    pub(crate) async fn keep_probing(&self, is_waiting: impl Fn() -> bool) {
        let calls = self.liveness.close_when_silent(is_waiting, || self.probe());
        let scans = self.scan_liveness.close_when_silent(|| false, || send_probe(&self.scans));
        join3(calls, scans, self.probe_while_down()).await;
    }

    /// Completes when the node responds, even with an error, or the connection breaks.
    pub(crate) fn probe(&self) -> BoxFuture<'static, Result<(), Status>> {
        send_probe(&self.channel)
    }

    /// Returns whether the node has responded since `since`, if necessary to a probe.
    pub(crate) async fn shows_life_since(&self, since: Instant) -> bool {
        let _probing = self.probing.lock().await;
        if self.is_silent_since(since) && self.answers_probe().await {
            self.report(Event::Answered);
        }
        !self.is_silent_since(since)
    }

    async fn probe_while_down(&self) {
        loop {
            let mut went_down = pin!(self.went_down.notified());
            went_down.as_mut().enable();
            let delay = self.health.lock().probe_delay();
            match delay {
                Some(delay) => {
                    sleep(delay).await;
                    self.report(Event::Probed { is_answered: self.answers_probe().await });
                }
                None => went_down.await,
            }
        }
    }

    async fn answers_probe(&self) -> bool {
        match timeout(PING_TIMEOUT, self.probe()).await {
            Ok(Err(status)) => {
                self.cluster_header.observe_error(&self.address, &status);
                refusal_of(&status).is_some()
            }
            answer => answer.is_ok(),
        }
    }
}

fn send_probe(channel: &ClusterChannel) -> BoxFuture<'static, Result<(), Status>> {
    let mut client = ClusterServiceClient::new(channel.clone());
    Box::pin(async move { client.watch_map(PROBE).await.map(drop) })
}
