//! Provides what a case works with: its relay, its keys and files, clients in the language under
//! test, and assertions.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_client::testing::conformance::Failure;
use coracle_client::{ErrorKind, Keyspace, Outcome};
use coracle_proto::reason::{Fault, Reason};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::sleep;
use tonic::transport::Channel;

use super::relay::{Call, Relay};
use crate::testbed::driver::{Mode, Pipe};

/// The keyspace of the cases. Its entities end at `/`.
pub(super) const KEYSPACE: &str = "rules";

/// A queue that exists.
pub(super) const QUEUE: &str = "rules";

/// A free port on loopback.
pub(super) const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Timeout of a call that only a defect makes fail.
pub(super) const PATIENCE_MS: u64 = 30_000;

const POLL: Duration = Duration::from_millis(20);

/// Ends a case as broken unless a condition holds.
macro_rules! ensure {
    ($holds:expr, $($why:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)+).into());
        }
    };
}
pub(super) use ensure;

/// Why a case has not passed.
pub(super) enum Stop {
    /// The client has broken the rule.
    Broken(String),
    /// This machine cannot run the case.
    Skipped(String),
}

pub(super) type Checked<T = ()> = Result<T, Stop>;

/// The result of a driver's call.
pub(super) type Answered = Result<Value, Failure>;

/// One run of a case in one language.
pub(super) struct Case {
    pub(super) mode: Mode,
    /// The address of each node, and a channel to it.
    pub(super) nodes: Vec<(String, Channel)>,
    pub(super) cluster_id: String,
    pub(super) relay: Relay,
    /// [`KEYSPACE`], by a client that goes around the relay.
    pub(super) direct: Keyspace,
    pub(super) dir: TempDir,
    pub(super) pipe: Pipe,
    /// The file with the standard error of the driver.
    pub(super) log: PathBuf,
    /// The start of its keys, which no other run has.
    pub(super) prefix: String,
    /// The clients to close afterwards.
    pub(super) clients: Mutex<Vec<Client>>,
}

/// A client in a driver, on [`KEYSPACE`].
#[derive(Clone)]
pub(super) struct Client {
    pipe: Pipe,
    number: u64,
}

impl<T: Display> From<T> for Stop {
    fn from(why: T) -> Stop {
        Stop::Broken(why.to_string())
    }
}

impl Case {
    /// Returns a key of this run.
    pub(super) fn key(&self, name: impl Display) -> String {
        format!("{}-{name}", self.prefix)
    }

    /// Returns two keys of this run that lie on different shards.
    pub(super) async fn keys_of_two_shards(&self) -> Checked<(String, String)> {
        let (near, mut far) = (self.key("near"), self.key("far"));
        let shard = self.direct.get(near.clone()).read().await?.served.shard;
        while self.direct.get(far.clone()).read().await?.served.shard == shard {
            far.push('r');
        }
        Ok((near, far))
    }

    /// Opens a client with the default settings.
    pub(super) async fn open(&self) -> Result<Client, Failure> {
        self.open_with(json!({})).await
    }

    /// Opens a client that has these settings, and reaches the nodes through the relay.
    pub(super) async fn open_with(&self, settings: Value) -> Result<Client, Failure> {
        self.open_within(PATIENCE_MS, settings).await
    }

    /// Is [`Case::open_with`] with a timeout.
    pub(super) async fn open_within(
        &self,
        timeout_ms: u64,
        settings: Value,
    ) -> Result<Client, Failure> {
        let seeds: Vec<&str> = self.nodes.iter().map(|(address, _)| address.as_str()).collect();
        let defaults = json!({ "seeds": seeds.join(","), "address_map": self.relay.address_map });
        let client = Client::open(&self.pipe, timeout_ms, merged(defaults, settings)).await?;
        self.clients.lock().push(client.clone());
        Ok(client)
    }

    /// Makes the maps name no round trip, so that clients have their shortest timeouts.
    pub(super) fn shorten_timeouts(&self) {
        self.relay.edit_maps(|_, map| map.round_trip_ms = 0);
    }

    /// Makes the maps name the first node as every leader, in a term that no news can exceed.
    pub(super) fn pin_leader(&self) {
        let address = self.nodes[0].0.clone();
        self.relay.edit_maps(move |_, map| {
            let first = map.nodes.iter().find(|node| node.address == address);
            for shard in &mut map.shards {
                shard.leader_node = first.map_or(0, |node| node.id);
                shard.leader_term = u32::MAX.into();
            }
        });
    }

    /// Waits until the script has got `count` calls that match. The case's deadline ends the wait.
    pub(super) async fn await_calls(&self, count: usize, matches: impl Fn(&Call) -> bool) {
        until(|| self.relay.calls().iter().filter(|call| matches(call)).count() >= count).await;
    }

    /// Returns the first attempt under each request id that the script has got.
    pub(super) fn writes(&self) -> Vec<Call> {
        let (mut calls, mut seen) = (self.relay.calls(), BTreeSet::new());
        calls.retain(|call| call.id().is_some_and(|id| seen.insert((id.client, id.sequence))));
        calls
    }
}

impl Client {
    /// Opens a client in a driver, and waits until it has a map.
    pub(super) async fn open(
        pipe: &Pipe,
        timeout_ms: u64,
        settings: Value,
    ) -> Result<Client, Failure> {
        let client = Client { pipe: pipe.clone(), number: pipe.number() };
        let request = json!({ "call": "open", "settings": settings, "timeout_ms": timeout_ms });
        client.ask(request).await.map(|_| client)
    }

    /// Sends a request.
    pub(super) async fn ask(&self, request: Value) -> Answered {
        let own = json!({ "client": self.number, "keyspace": KEYSPACE });
        self.pipe.ask_json(merged(own, request)).await
    }

    /// Sends a request with a timeout.
    pub(super) async fn ask_within(&self, timeout_ms: u64, request: Value) -> Answered {
        self.ask(merged(request, json!({ "timeout_ms": timeout_ms }))).await
    }

    /// Returns the request that asks a new watch for its next event, each time that it is sent.
    pub(super) fn watch(&self, prefix: &str) -> Value {
        merged(on_range("watch", prefix), json!({ "stream": self.pipe.number() }))
    }

    /// Reads a watch up to its next change, which must be that of `key`.
    pub(super) async fn await_change(&self, watch: &Value, key: &str) -> Checked {
        loop {
            if let Some(changed) = self.ask(watch.clone()).await?.get("change") {
                ensure!(*changed == base64(key), "the watch has the change {changed}");
                return Ok(());
            }
        }
    }

    /// Waits for a lock, and returns its number.
    pub(super) async fn lock(&self, key: &str, ttl_ms: u64) -> Result<u64, Failure> {
        let lock = self.pipe.number();
        let request = json!({ "call": "lock", "lock": lock, "key": base64(key), "ttl_ms": ttl_ms });
        self.ask(request).await.map(|_| lock)
    }

    pub(super) async fn close(&self) -> Answered {
        self.pipe.ask_json(json!({ "call": "close", "client": self.number })).await
    }
}

pub(super) fn get(key: &str) -> Value {
    json!({ "call": "get", "key": base64(key) })
}

pub(super) fn put(key: &str, value: &str) -> Value {
    json!({ "call": "put", "key": base64(key), "value": base64(value) })
}

pub(super) fn batch(operations: &[Value]) -> Value {
    json!({ "call": "batch", "operations": operations })
}

/// Returns a transaction that reads one key.
pub(super) fn transact(key: &str, operations: &[Value]) -> Value {
    json!({ "call": "transact", "keys": [base64(key)], "operations": operations })
}

pub(super) fn on_range(call: &str, prefix: &str) -> Value {
    json!({ "call": call, "prefix": base64(prefix) })
}

pub(super) fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

/// Returns an error for a script.
pub(super) fn fault(reason: Reason) -> Fault {
    Fault::new(reason, "the relay says so")
}

/// Checks that a call has failed in this way.
pub(super) fn fails<T>(result: Result<T, Failure>, kind: ErrorKind, outcome: Outcome) -> Checked {
    let error = result.err();
    let is_expected = error.as_ref().is_some_and(|it| it.is(kind) && it.outcome == outcome);
    ensure!(is_expected, "expected {kind:?} and {outcome:?}, got the error {error:?}");
    Ok(())
}

/// Returns the time from each call to the next.
pub(super) fn gaps(calls: &[Call]) -> Vec<Duration> {
    calls.windows(2).map(|pair| pair[1].at - pair[0].at).collect()
}

/// Checks that pauses are random. If ten are drawn from up to 500 ms, or eight from up to a second,
/// they fail this in fewer than one of a million runs.
pub(super) fn are_random(pauses: &[Duration]) -> Checked {
    let extremes = pauses.iter().min().zip(pauses.iter().max());
    let is_spread = extremes.is_some_and(|(min, max)| *max - *min > Duration::from_millis(70));
    ensure!(is_spread, "the pauses are all alike: {pauses:?}");
    Ok(())
}

/// Waits until a condition holds. The case's deadline ends the wait.
pub(super) async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(POLL).await;
    }
}

/// Returns an object with the fields of both. Those of the second win.
pub(super) fn merged(mut first: Value, second: Value) -> Value {
    for (name, value) in second.as_object().into_iter().flatten() {
        first[name] = value.clone();
    }
    first
}
