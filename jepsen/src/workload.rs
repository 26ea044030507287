//! Defines the workload trait and the per-client state. Each workload has its own file, and its
//! checker is in `checker`.

pub mod register;
pub mod set;
pub mod counter;
pub mod bank;
pub mod list;
pub mod session;
pub mod scan;
pub mod expiry;
pub mod range;

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, Error, Outcome};
use coracle_storage::fs::faulty::Dice;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::checker::Violation;
use crate::history::calls::{Call, Calls, End};

/// The state of one workload client.
pub struct Seat {
    /// The client's number in the history, from 1.
    pub number: u32,
    /// The cluster client, with its session.
    pub client: Client,
    /// The client's RNG.
    pub dice: Dice,
    /// The stop signal.
    pub stop: watch::Receiver<bool>,
    /// Mean pause between operations.
    pub pause: Duration,
}

impl Seat {
    /// Pauses; returns false if the client should stop.
    pub async fn goes_on(&mut self) -> bool {
        let most_us = 2 * self.pause.as_micros() as u64;
        tokio::time::sleep(Duration::from_micros(self.dice.below(most_us + 1))).await;
        !*self.stop.borrow()
    }

    /// Pauses likewise while polling the calls in `open`. First waits until fewer than `open_max`
    /// are in flight.
    pub async fn goes_on_beside<C: Future>(
        &mut self,
        open: &mut FuturesUnordered<C>,
        open_max: usize,
    ) -> bool {
        while open.len() >= open_max {
            open.next().await;
        }
        let mut pause = Box::pin(self.goes_on());
        loop {
            tokio::select! {
                biased;
                goes_on = &mut pause => return goes_on,
                Some(_) = open.next(), if !open.is_empty() => {}
            }
        }
    }

    /// Returns this client's `turn`-th number, unique among the workload's clients.
    fn own(&self, turn: u64) -> u64 {
        turn << 8 | u64::from(self.number)
    }
}

/// A checkable workload with its own keyspace.
pub trait Workload: 'static {
    /// The record of one call.
    type Act: Clone + Send + Serialize + DeserializeOwned + 'static;
    /// The name of the workload, its keyspace and its history.
    const NAME: &'static str;
    /// Number of clients.
    const CLIENTS: u32;
    /// Mean pause between a client's operations.
    const PAUSE: Duration;

    /// Returns the keyspace that the workload needs.
    fn keyspace() -> NewKeyspace {
        NewKeyspace::new(Self::NAME)
    }

    /// Runs one client until the stop signal.
    fn work(seat: Seat, calls: Calls<Self::Act>) -> impl Future<Output = ()> + Send;

    /// Reads the final state after all clients have stopped.
    fn look(
        client: Client,
        calls: Calls<Self::Act>,
    ) -> impl Future<Output = Result<(), String>> + Send;

    /// Returns the violations in a history.
    fn judge(calls: &[Call<Self::Act>]) -> Vec<Violation>;
}

/// Maps a write's error to its outcome.
fn end_of(error: &Error) -> End {
    match error.outcome() {
        Outcome::NotApplied => End::Fail,
        _ => End::Unknown,
    }
}
