//! Keeps one pipeline per node, and replaces it when the credentials or the cluster change.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::v1::ShardMap;
use parking_lot::Mutex;

use super::{Pipeline, Tasks};
use crate::cluster_header::Era;
use crate::connection::{Connection, Dialer};
use crate::node_health::{Event, Verdict};
use crate::node_limiter::NodeLimiter;
use crate::stats::Counters;

/// The connections to all nodes, each with its pipeline, by address.
pub(crate) struct Pool {
    dialer: Dialer,
    in_flight_max: usize,
    tasks: Tasks,
    /// Counters of the whole client.
    pub(crate) counters: Arc<Counters>,
    by_address: Mutex<BTreeMap<String, Arc<Pipeline>>>,
}

impl Pool {
    pub(crate) fn new(dialer: Dialer, in_flight_max: usize, tasks: Tasks) -> Pool {
        let (counters, by_address) = (Arc::default(), Mutex::default());
        Pool { dialer, in_flight_max, tasks, counters, by_address }
    }

    /// Returns the pool's dialer.
    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Returns the pipeline to `address`, creating it if none has the current credentials.
    /// `None` if `address` is not a `host:port`.
    pub(crate) fn get(&self, address: &str) -> Option<Arc<Pipeline>> {
        let mut by_address = self.by_address.lock();
        let old = by_address.get(address);
        if let Some(pipeline) = old
            && pipeline.connection().generation() == self.dialer.generation()
        {
            return Some(pipeline.clone());
        }
        let connection = self.dialer.dial(address)?;
        if old.is_some_and(|old| !old.connection().is_usable()) {
            connection.report(Event::Broke);
        }
        let limiter = match old {
            Some(old) => old.inner.limiter.clone(),
            None => Arc::new(NodeLimiter::new(self.in_flight_max)),
        };
        let counters = self.counters.clone();
        let pipeline = Arc::new(Pipeline::new(connection, limiter, &self.tasks, counters));
        by_address.insert(address.to_owned(), pipeline.clone());
        Some(pipeline)
    }

    /// Replaces the pipelines that have old credentials, so that idle connections close too.
    pub(crate) fn replace_outdated(&self) {
        let addresses: Vec<String> = self.by_address.lock().keys().cloned().collect();
        addresses.iter().for_each(|address| drop(self.get(address)));
    }

    /// Drops all pipelines, and addresses new ones to another cluster. Returns their era. Calls in
    /// flight still finish.
    pub(crate) fn switch_to(&self, map: &ShardMap) -> Era {
        let mut by_address = self.by_address.lock();
        by_address.clear();
        self.dialer.switch_to(map)
    }

    /// Returns whether the node at `address` is believed to be reachable.
    pub(crate) fn is_usable(&self, address: &str) -> bool {
        self.verdict(address) != Verdict::Down
    }

    pub(crate) fn verdict(&self, address: &str) -> Verdict {
        self.by_address.lock().get(address).map_or(Verdict::Serving, |it| it.connection().verdict())
    }

    /// Returns whether the client has been closed or dropped.
    pub(crate) fn is_closed(&self) -> bool {
        self.tasks.stop.is_cancelled()
    }

    /// Returns the sorted addresses whose connection `selects` accepts.
    pub(crate) fn addresses(&self, selects: impl Fn(&Connection) -> bool) -> Vec<String> {
        let by_address = self.by_address.lock();
        let selected = by_address.iter().filter(|(_, pipeline)| selects(pipeline.connection()));
        selected.map(|(address, _)| address.clone()).collect()
    }

    /// Returns the address that has responded last, among those that `selects` accepts.
    pub(crate) fn last_to_respond(&self, selects: impl Fn(&str) -> bool) -> Option<String> {
        let by_address = self.by_address.lock();
        let responded = by_address.iter().filter(|(address, _)| selects(address)).filter_map(
            |(address, pipeline)| Some((pipeline.connection().last_response()?, address)),
        );
        responded.max().map(|(_, address)| address.clone())
    }

    /// Drops the pipelines whose address `keep` rejects. Calls in flight still finish.
    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.by_address.lock().retain(|address, _| keep(address));
    }
}
