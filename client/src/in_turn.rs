//! Walks through a list of nodes until one serves a request, for administration and for maps.
//!
//! Each node is asked once, so the call fails at once if none can serve it. An empty retry budget
//! only slows it down: an overloaded cluster needs its operator, and other calls wait for the map.

use std::slice;
use std::time::Duration;

use coracle_proto::reason::Reason;
use tokio::time::{Instant, sleep};

use crate::attempts::{AttemptError, Attempts, Effect, Target};
use crate::map_watcher::MapWatcher;
use crate::retry::Failure;

/// One call's walk.
pub(crate) struct InTurn<'a> {
    pub(crate) attempts: Attempts<'a>,
    /// The nodes that are left. The first gets the next attempt.
    addresses: &'a [String],
    /// Pauses after which a node whose connection broke is asked again. None by default.
    pub(crate) pauses: slice::Iter<'a, Duration>,
    /// Generation of the current attempt's credentials.
    generation: u64,
}

impl<'a> InTurn<'a> {
    pub(crate) fn new(
        watcher: &'a MapWatcher,
        addresses: &'a [String],
        effect: Effect,
        deadline: Instant,
    ) -> InTurn<'a> {
        let attempts = Attempts::new(watcher, Target::InTurn, effect, deadline);
        InTurn { attempts, addresses, pauses: [].iter(), generation: 0 }
    }

    /// Begins an attempt, and returns its address. `None` if the call is over.
    pub(crate) fn begin(&mut self) -> Option<&'a str> {
        let address = self.addresses.first()?;
        self.attempts.count += 1;
        self.generation = self.attempts.watcher.pool.dialer().generation();
        Some(address)
    }

    /// Returns whether no node is left after the current one.
    pub(crate) fn is_last(&self) -> bool {
        self.addresses.len() == 1
    }

    /// Goes on to the next node.
    pub(crate) fn advance(&mut self) {
        self.addresses = &self.addresses[1..];
    }

    /// Prepares the next attempt. A node that has refused the credentials is asked again if they
    /// have been renewed. After [`Failure::Fatal`], no node is.
    pub(crate) async fn failed(&mut self, mut failed: AttemptError) {
        let (addresses, dialer) = (self.addresses, self.attempts.watcher.pool.dialer());
        let pause = match failed.failure {
            Failure::Unauthenticated => {
                let is_renewed = dialer.renew(self.generation, self.attempts.deadline).await;
                is_renewed.then_some(Duration::ZERO)
            }
            _ if failed.fault.reason == Reason::Unreachable => self.pauses.next().copied(),
            _ => None,
        };
        if pause.is_none() {
            self.advance();
        }
        failed.failure = match failed.failure {
            _ if self.addresses.is_empty() => Failure::Fatal,
            failure @ (Failure::Fatal | Failure::TimedOut) => failure,
            _ => Failure::ReplicaFailed,
        };
        match self.attempts.failed(&addresses[0], failed).await {
            Some(step) => match step.wait.max(pause.unwrap_or_default()) {
                Duration::ZERO => {}
                wait => sleep(wait).await,
            },
            None => self.addresses = &[],
        }
    }
}
