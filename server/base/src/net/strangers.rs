//! Limits a port's connections that are not authenticated yet.
//!
//! At the limit a new connection evicts the oldest. Refusing it instead would let idle strangers
//! lock out every client, node and probe, since each starts as a stranger.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The unauthenticated connections.
#[derive(Clone)]
pub struct Strangers {
    max: usize,
    state: Arc<Mutex<StrangersState>>,
}

#[derive(Default)]
struct StrangersState {
    arrivals: u64,
    /// Eviction signals in order of arrival.
    open: BTreeMap<u64, CancellationToken>,
}

impl Strangers {
    /// Creates an empty set that is full at `max` connections.
    pub fn new(max: usize) -> Strangers {
        Strangers { max, state: Arc::default() }
    }

    /// Evicts the oldest connection. Returns false if there is none.
    pub fn evict_oldest(&self) -> bool {
        let oldest = self.state.lock().open.pop_first();
        oldest.inspect(|(_, evicted)| evicted.cancel()).is_some()
    }

    /// Returns whether a new connection needs an eviction first.
    pub fn is_full(&self) -> bool {
        self.state.lock().open.len() >= self.max
    }

    /// Like [`Strangers::add`], after an eviction if one is needed.
    pub fn add_evicting(&self) -> Stranger {
        if self.is_full() {
            self.evict_oldest();
        }
        self.add()
    }

    /// Counts a connection until the result is dropped or evicted.
    pub fn add(&self) -> Stranger {
        let (mut state, evicted) = (self.state.lock(), CancellationToken::new());
        state.arrivals += 1;
        let arrival = state.arrivals;
        state.open.insert(arrival, evicted.clone());
        Stranger { all: self.clone(), arrival, evicted: Box::pin(evicted.cancelled_owned()) }
    }
}

/// One unauthenticated connection. As a future, it completes when the connection must close.
pub struct Stranger {
    all: Strangers,
    arrival: u64,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Future for Stranger {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.evicted.as_mut().poll(context)
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        self.all.state.lock().open.remove(&self.arrival);
    }
}
