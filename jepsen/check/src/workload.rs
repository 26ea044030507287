//! Defines the workload trait and the per-client state. Each workload has its own file, and its
//! checker is in `checker`.

pub mod register;
pub mod set;
pub mod counter;
pub mod bank;
pub mod list;
pub mod session;
pub mod model;
pub mod expiry;
pub mod range;
pub mod feed;
pub mod snapshot;
pub mod cached;
pub mod queue;
pub mod subscription;
pub mod append;
pub mod transfer;
pub mod ticket;
pub mod busy;
pub mod index;

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Builder, Client, Error, Outcome};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::checker::Violation;
use crate::history::calls::{Call, CallEnd, Calls};
use crate::ring;
use crate::situation::Situation;

/// The state of one workload client.
pub struct Actor {
    /// The client's number in the history, from 1.
    pub number: u32,
    /// The cluster client, with its session.
    pub client: Client,
    /// The client's RNG.
    pub rng: SeededRng,
    /// The stop signal.
    pub stop: watch::Receiver<bool>,
    /// Mean pause between operations.
    pub pause: Duration,
}

impl Actor {
    /// Pauses; returns false if the client should stop.
    pub async fn proceed(&mut self) -> bool {
        let max_us = 2 * self.pause.as_micros() as u64;
        tokio::time::sleep(Duration::from_micros(self.rng.below(max_us + 1))).await;
        !*self.stop.borrow()
    }

    /// Pauses likewise while polling the calls in `in_flight`. First waits until fewer than `in_flight_max`
    /// are in flight.
    pub async fn proceed_polling<C: Future>(
        &mut self,
        in_flight: &mut FuturesUnordered<C>,
        in_flight_max: usize,
    ) -> bool {
        while in_flight.len() >= in_flight_max {
            in_flight.next().await;
        }
        let mut pause = Box::pin(self.proceed());
        loop {
            tokio::select! {
                biased;
                proceed = &mut pause => return proceed,
                Some(_) = in_flight.next(), if !in_flight.is_empty() => {}
            }
        }
    }

    /// Returns this client's `sequence`-th number, unique among the workload's clients.
    fn unique(&self, sequence: u64) -> u64 {
        sequence << 8 | u64::from(self.number)
    }
}

/// A checkable workload with its own keyspace.
pub trait Workload: 'static {
    /// The record of one call.
    type Op: Clone + Send + Serialize + DeserializeOwned + 'static;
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

    /// Creates what the workload needs in the cluster; by default its keyspace.
    fn set_up(client: Client) -> impl Future<Output = Result<(), Error>> + Send {
        let keyspace = Self::keyspace();
        async move { ring::create_keyspace(&client, keyspace).await }
    }

    /// Adds the workload's options to one of its clients.
    fn configure(builder: Builder) -> Builder {
        builder
    }

    /// Runs one client until the stop signal.
    fn work(actor: Actor, calls: Calls<Self::Op>) -> impl Future<Output = ()> + Send;

    /// Like [`Workload::work`], where the actor can build further clients like its own.
    fn work_with(
        actor: Actor,
        _builder: Builder,
        calls: Calls<Self::Op>,
    ) -> impl Future<Output = ()> + Send {
        Self::work(actor, calls)
    }

    /// Reads the final state after all clients have stopped.
    fn read_final(
        client: Client,
        calls: Calls<Self::Op>,
    ) -> impl Future<Output = Result<(), String>> + Send;

    /// Returns the violations in a history.
    fn check(calls: &[Call<Self::Op>]) -> Vec<Violation>;

    /// Returns the situations that a history shows, each as often as it does.
    fn situations(_calls: &[Call<Self::Op>]) -> Vec<Situation> {
        Vec::new()
    }
}

/// Runs `work` until the stop signal cancels it.
async fn until_stopped(mut stop: watch::Receiver<bool>, work: impl Future<Output = ()>) {
    let stopped = async {
        // A dropped sender also means stop.
        let _ = stop.wait_for(|is_stopped| *is_stopped).await;
    };
    tokio::select! {
        biased;
        () = stopped => {}
        () = work => {}
    }
}

/// Parses a decimal number. Other data give a number that no client writes, which checkers report.
fn number_in(text: &[u8]) -> u64 {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
}

/// Maps a write's error to its outcome.
fn outcome_of(error: &Error) -> CallEnd {
    match error.outcome() {
        Outcome::NotApplied => CallEnd::Fail,
        _ => CallEnd::Unknown,
    }
}
