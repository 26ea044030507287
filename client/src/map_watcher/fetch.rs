//! Fetches a map for a call that finds its route stale, its keyspace missing, or its clock changed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Code;

use super::{BACKOFF_FIRST, BACKOFF_MAX, MapWatcher};
use crate::attempts::{AttemptError, Effect};
use crate::connection::rejection_of;
use crate::in_turn::InTurn;
use crate::retry::Failure;
use crate::route::RouteTable;

/// Nodes whose maps must lack a keyspace before the client reports it missing. One is not enough:
/// a node that is cut off from its peers keeps serving its old map.
const KEYSPACE_SOURCES: usize = 2;

impl MapWatcher {
    /// Fetches a map, unless more than `maps_seen` maps have arrived by now. Asks `preferred`
    /// first: the node that reported the stale route has a newer one.
    pub(crate) async fn refresh(&self, maps_seen: u64, preferred: Option<&str>, until: Instant) {
        let Ok(_guard) = timeout_at(until, self.refresh_lock.lock()).await else {
            return;
        };
        if self.routes.table().maps_received() > maps_seen {
            return;
        }
        // Another node may have answered in its place.
        let preferred = preferred.filter(|address| self.pool.is_usable(address));
        let mut addresses = self.candidates();
        addresses.sort_by_key(|address| Some(address.as_str()) != preferred);
        drop(self.fetch_in_turn(addresses, until, &|_| true).await);
    }

    /// Fetches a map, and with it the cluster time, whatever has arrived before. Waits out an
    /// outage, but fails at once if a round over all nodes brings a rejection and no map.
    pub(crate) async fn fetch_new(&self, until: Instant) -> Result<(), Fault> {
        let mut backoff = BACKOFF_FIRST;
        while Instant::now() < until {
            self.idleness.record_call(Instant::now());
            self.check_seeds(until).await?;
            if self.fetch_in_turn(self.candidates(), until, &|_| true).await? > 0 {
                return Ok(());
            }
            let pause = backoff.mul_f64(0.5 + self.random() / 2.0);
            sleep_until(until.min(Instant::now() + pause)).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
        Err(no_answer())
    }

    /// Fetches maps until one has the keyspace or [`KEYSPACE_SOURCES`] nodes have answered without
    /// it. Fails if the keyspace is still unknown and no node returned a map.
    pub(crate) async fn look_up_keyspace(&self, name: &str, until: Instant) -> Result<(), Fault> {
        let is_known = || self.routes.table().has_keyspace(name);
        let misses = self.lookup_misses.load(Ordering::Relaxed);
        let Ok(_guard) = timeout_at(until, self.lookup_lock.lock()).await else {
            return if is_known() { Ok(()) } else { Err(no_answer()) };
        };
        // The first miss may have begun before this call; the second cannot have.
        if is_known() || self.lookup_misses.load(Ordering::Relaxed) >= misses + 2 {
            return Ok(());
        }
        let is_enough = |maps| is_known() || maps == KEYSPACE_SOURCES;
        let maps = self.fetch_in_turn(self.candidates(), until, &is_enough).await;
        if is_known() {
            return Ok(());
        }
        if maps? == 0 {
            return Err(no_answer());
        }
        self.lookup_misses.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Waits until the map has a keyspace that is known to exist. Polls other nodes as well, since
    /// the watched node may be cut off.
    pub(crate) async fn wait_for_keyspace(&self, name: &str, until: Instant) -> bool {
        let mut backoff = BACKOFF_FIRST;
        let polling = async {
            while Instant::now() + backoff < until {
                sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
                drop(self.look_up_keyspace(name, until).await);
            }
            sleep_until(until).await;
        };
        tokio::select! {
            biased;
            () = self.routes.wait(|table| table.has_keyspace(name).then_some(())) => true,
            () = polling => false,
        }
    }

    /// Fetches maps until the table satisfies `condition`. Returns false if `until` comes first.
    pub(crate) async fn poll_until(
        &self,
        until: Instant,
        condition: impl Fn(&RouteTable) -> bool,
    ) -> bool {
        let mut backoff = Duration::ZERO;
        while !condition(&self.routes.table()) {
            if Instant::now() + backoff >= until {
                return false;
            }
            sleep(backoff).await;
            backoff = (backoff * 2).clamp(BACKOFF_FIRST, BACKOFF_MAX);
            self.refresh(self.routes.table().maps_received(), None, until).await;
        }
        true
    }

    /// Installs the maps of one node after another, until their number `is_enough`, and returns
    /// that number. Fails if there is none, and a node has rejected this client.
    fn fetch_in_turn<'a>(
        &'a self,
        addresses: Vec<String>,
        until: Instant,
        is_enough: &'a (dyn Fn(usize) -> bool + Sync),
    ) -> BoxFuture<'a, Result<usize, Fault>> {
        Box::pin(async move {
            let mut turn = InTurn::new(self, &addresses, Effect::Read, until);
            let (mut maps, mut rejection) = (0, None);
            while let Some(address) = turn.begin() {
                let Err(status) = self.fetch(address, until).await else {
                    maps += 1;
                    if is_enough(maps) {
                        break;
                    }
                    turn.advance();
                    continue;
                };
                let failed = match rejection_of(&status, address) {
                    Some(fault) => {
                        rejection = Some(fault.clone());
                        AttemptError::new(Failure::Unauthenticated, fault)
                    }
                    None if status.code() == Code::DeadlineExceeded => {
                        AttemptError::timed_out(status.message().to_owned())
                    }
                    None => AttemptError::new(Failure::ReplicaFailed, Fault::from_status(&status)),
                };
                turn.failed(failed).await;
            }
            rejection.filter(|_| maps == 0).map_or(Ok(maps), Err)
        })
    }
}

fn no_answer() -> Fault {
    Fault::new(Reason::Unreachable, "no node answers")
}
