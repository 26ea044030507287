//! Simulates the network: opaque byte streams between named hosts. `pipe` models one connection,
//! and `host` opens connections. Callers inject link and host faults here.
//!
//! Behaves like TCP: data arrives in order or not at all. A blocked link holds data back until it
//! is healed. A host without power is silent, and resets unknown connections once it is back. A
//! killed process resets its connections immediately.
//!
//! Messages are therefore duplicated or reordered only across connections: by resends after a
//! reset, by links of different speed, and by half-open connections.

mod limit;
mod pipe;
mod stream;
mod regions;
mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Waker};

use coracle_jepsen_check::trace::Trace;
use coracle_server_base::net::Accepted;
pub use host::SimHost;
use limit::LimitedLink;
pub use limit::LinkLimit;
use parking_lot::Mutex;
pub use pipe::LinkSpeed;
use pipe::{Connection, EndState, Pull, Push};
use regions::Regions;
use tokio::sync::{mpsc, watch};

use crate::observer::Observer;

/// The port of every node's client listener.
pub(super) const CLIENT_PORT: u16 = 7400;
/// The port of every node's peer listener.
pub(super) const PEER_PORT: u16 = 7500;

/// How a host goes down.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Down {
    /// The process dies, and its peers get a reset.
    Process,
    /// The host loses power, and its peers get no signal.
    Power,
}

/// The simulated network. Clones share it.
#[derive(Clone)]
pub struct SimNet {
    state: Arc<Mutex<NetState>>,
    /// Changes when links are healed or hosts come back.
    changes: Arc<watch::Sender<u64>>,
}

struct NetState {
    seed: u64,
    speed: LinkSpeed,
    trace: Trace,
    listeners: BTreeMap<String, (String, mpsc::UnboundedSender<Accepted>)>,
    /// The host that last listened on each address.
    owners: BTreeMap<String, String>,
    /// How often each host went down.
    generations: BTreeMap<String, u64>,
    /// Hosts without power.
    powered_off: BTreeSet<String>,
    blocked: BTreeSet<(String, String)>,
    slowdowns: BTreeMap<(String, String), u64>,
    limits: BTreeMap<(String, String), LimitedLink>,
    regions: Regions,
    /// Dial counts by host and address; they seed each connection's RNG.
    dial_counts: BTreeMap<(String, String), u64>,
    connections: BTreeMap<u64, Connection>,
    last_connection_id: u64,
    /// Messages sent to a host without power.
    half_open: u64,
    observer: Observer,
}

impl SimNet {
    /// Creates a network without faults.
    pub fn new(seed: u64, speed: LinkSpeed, trace: Trace) -> SimNet {
        let state = NetState {
            seed,
            speed,
            trace,
            listeners: BTreeMap::new(),
            owners: BTreeMap::new(),
            generations: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            blocked: BTreeSet::new(),
            slowdowns: BTreeMap::new(),
            limits: BTreeMap::new(),
            regions: Regions::default(),
            dial_counts: BTreeMap::new(),
            connections: BTreeMap::new(),
            last_connection_id: 0,
            half_open: 0,
            observer: Observer::default(),
        };
        SimNet { state: Arc::new(Mutex::new(state)), changes: Arc::new(watch::Sender::new(0)) }
    }

    /// Returns the observer of the connections.
    pub(super) fn observer(&self) -> Observer {
        self.state.lock().observer.clone()
    }

    /// Blocks traffic in one direction until it is healed.
    pub fn block(&self, from: &str, to: &str) {
        self.state.lock().blocked.insert((from.to_owned(), to.to_owned()));
    }

    /// Sets the latency multiplier of one direction; 1 is normal.
    pub fn slow(&self, from: &str, to: &str, slowdown: u64) {
        self.state.lock().slowdowns.insert((from.to_owned(), to.to_owned()), slowdown);
    }

    /// Limits one direction until [`SimNet::lift_limits`].
    pub fn limit(&self, from: &str, to: &str, limit: LinkLimit) {
        self.state.lock().limits.insert((from.to_owned(), to.to_owned()), LimitedLink::new(limit));
    }

    /// Removes the limits of all links.
    pub fn lift_limits(&self) {
        self.state.lock().limits.clear();
    }

    /// Returns whether no link is blocked or slow.
    pub fn is_healthy(&self) -> bool {
        let state = self.state.lock();
        state.blocked.is_empty()
            && state.limits.is_empty()
            && state.slowdowns.values().all(|slowdown| *slowdown <= 1)
    }

    /// Unblocks all links and retransmits held data. Slow links stay slow.
    pub fn heal(&self) {
        self.unblock(|_, _| true);
    }

    /// Unblocks the directions that match the predicate.
    pub fn unblock(&self, filter: impl Fn(&str, &str) -> bool) {
        let woken = {
            let mut state = self.state.lock();
            let all = std::mem::take(&mut state.blocked);
            let (blocked, others): (BTreeSet<_>, BTreeSet<_>) =
                all.into_iter().partition(|(from, to)| filter(from, to));
            state.blocked = others;
            let mut woken = Vec::new();
            for connection in state.connections.values_mut() {
                for side in 0..2 {
                    if blocked.contains(&connection.directions[side]) {
                        woken.extend(connection.pipes[side].retransmit());
                    }
                }
            }
            woken
        };
        self.notify(woken);
    }

    /// Resets every connection between two hosts, at both ends.
    pub fn reset(&self, one: &str, other: &str) {
        let mut woken = Vec::new();
        {
            let mut state = self.state.lock();
            for connection in state.connections.values_mut() {
                let hosts = [connection.hosts[0].as_str(), connection.hosts[1].as_str()];
                if hosts == [one, other] || hosts == [other, one] {
                    connection.ends = [EndState::Reset; 2];
                    woken.extend(connection.wakers());
                }
            }
        }
        self.notify(woken);
    }

    /// Takes a host down with its listeners and connections. Its remaining streams can neither send
    /// nor receive.
    pub fn take_down(&self, host: &str, how: Down) {
        let mut woken = Vec::new();
        {
            let mut state = self.state.lock();
            *state.generations.entry(host.to_owned()).or_default() += 1;
            state.listeners.retain(|_, (owner, _)| owner != host);
            if how == Down::Power {
                state.powered_off.insert(host.to_owned());
            }
            for connection in state.connections.values_mut() {
                for side in 0..2 {
                    if connection.hosts[side] == host {
                        woken.extend(connection.kill_end(side, how == Down::Process));
                    }
                }
            }
            state.remove_closed();
        }
        self.notify(woken);
    }

    /// Restores a host's power. It answers traffic on its old connections with resets.
    pub fn bring_up(&self, host: &str) {
        let mut woken = Vec::new();
        {
            let mut state = self.state.lock();
            if state.powered_off.remove(host) {
                for connection in state.connections.values_mut() {
                    for side in 0..2 {
                        if connection.hosts[side] == host && connection.ends[side] == EndState::Dead
                        {
                            woken.extend(connection.answer_with_reset(side));
                        }
                    }
                }
            }
        }
        self.notify(woken);
    }

    /// Returns how many messages were sent to a host without power.
    pub fn half_open(&self) -> u64 {
        self.state.lock().half_open
    }

    fn notify(&self, woken: Vec<Waker>) {
        woken.into_iter().for_each(Waker::wake);
        self.changes.send_modify(|changes| *changes += 1);
    }

    fn pull(&self, id: u64, side: usize, capacity: usize, context: &mut Context<'_>) -> Pull {
        let mut state = self.state.lock();
        let state = &mut *state;
        let Some(connection) = state.connections.get_mut(&id) else {
            return Pull::Broken;
        };
        let inbound = &connection.directions[1 - side];
        let (is_blocked, link) = (state.blocked.contains(inbound), state.limits.get_mut(inbound));
        let (pulled, woken) = connection.pull(side, capacity, is_blocked, link, context);
        if let (Pull::Bytes(bytes, _), Some(wire)) = (&pulled, &mut connection.wire) {
            wire.received(side, bytes.len());
        }
        if let Pull::Bytes(_, true) = &pulled {
            // Trace neither sizes nor read counts: a change in the length of a message alone
            // should not change the hash.
            state.trace.message(&[id, side as u64]);
        }
        if let Some(waker) = woken {
            waker.wake();
        }
        pulled
    }

    fn push(&self, id: u64, side: usize, data: &[u8], context: &mut Context<'_>) -> Push {
        let mut state = self.state.lock();
        let state = &mut *state;
        let Some(connection) = state.connections.get_mut(&id) else {
            return Push::Broken;
        };
        let (outbound, inbound) = (&connection.directions[side], &connection.directions[1 - side]);
        let is_reachable = !state.blocked.contains(outbound) && !state.blocked.contains(inbound);
        let is_off = state.powered_off.contains(&outbound.1);
        state.half_open += u64::from(is_off);
        let slowdown = state.slowdowns.get(outbound).copied().unwrap_or(1);
        let bytes = state.limits.get(outbound).map_or(data.len(), |link| link.accepts(data.len()));
        state.regions.inspect(outbound, &data[..bytes]);
        let (pushed, woken) =
            connection.push(side, &data[..bytes], slowdown, is_reachable, is_off, context);
        if let (Push::Accepted(bytes), Some(wire)) = (&pushed, &mut connection.wire) {
            wire.sent(side, &data[..*bytes]);
        }
        if let Some(waker) = woken {
            waker.wake();
        }
        pushed
    }

    fn finish(&self, id: u64, side: usize) {
        let mut state = self.state.lock();
        let woken = match state.connections.get_mut(&id) {
            Some(connection) => connection.finish(side),
            None => None,
        };
        drop(state);
        if let Some(waker) = woken {
            waker.wake();
        }
    }

    fn close(&self, id: u64, side: usize) {
        self.finish(id, side);
        let mut state = self.state.lock();
        let mut woken = None;
        if let Some(connection) = state.connections.get_mut(&id) {
            woken = connection.close(side);
        }
        state.remove_closed();
        drop(state);
        if let Some(waker) = woken {
            waker.wake();
        }
    }
}

impl NetState {
    /// Removes connections whose ends are both closed or dead.
    fn remove_closed(&mut self) {
        self.connections.retain(|_, connection| !connection.is_closed());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_jepsen_check::trace::Detail;
    use coracle_server_base::net::Net;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_share_the_bandwidth_of_a_link() {
        let speed = LinkSpeed { latency_ms_min: 1, latency_ms_max: 1, slow_one_in: u64::MAX };
        let net = SimNet::new(1, speed, Trace::begin(Detail::Silent));
        let (server, client) = (net.host("server"), net.host("client"));
        let mut listener = Net::listen(&*server, "server:1").await.expect("a free port");
        let mut connect = async || {
            let near = Net::connect(&*client, "server:1").await.expect("the server listens");
            (near, listener.accept().await.expect("a connection is pending").0)
        };
        let (mut bulk, mut small) = (connect().await, connect().await);
        let delay = Duration::from_millis(100);
        net.limit("client", "server", LinkLimit { delay, bytes_per_second: Some(100_000) });
        bulk.0.write_all(&vec![1; 100_000]).await.expect("the connection is open");
        small.0.write_all(b"ping").await.expect("the connection is open");
        let began = tokio::time::Instant::now();
        let read = async |far: &mut (dyn tokio::io::AsyncRead + Unpin), bytes: usize| {
            far.read_exact(&mut vec![0; bytes]).await.expect("the connection is open");
            began.elapsed().as_millis()
        };
        let (bulk_ms, small_ms) = tokio::join!(read(&mut bulk.1, 100_000), read(&mut small.1, 4));
        assert!((1_100..1_200).contains(&bulk_ms), "{bulk_ms} ms");
        assert!((100..150).contains(&small_ms), "{small_ms} ms");
    }

    /// A write to a closed end must not discard the data that this end sent before it closed.
    #[test]
    fn data_sent_before_close_is_delivered() {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(async {
            let speed = LinkSpeed { latency_ms_min: 5, latency_ms_max: 5, slow_one_in: u64::MAX };
            let net = SimNet::new(1, speed, Trace::begin(Detail::Silent));
            let (server, client) = (net.host("server"), net.host("client"));
            let mut listener = Net::listen(&*server, "server:1").await.expect("a free port");
            let mut client_end =
                Net::connect(&*client, "server:1").await.expect("the server listens");
            let (mut server_end, _) = listener.accept().await.expect("a connection is pending");
            server_end.write_all(b"answer").await.expect("the connection is open");
            drop(server_end);
            client_end.write_all(b"ping").await.expect("the close has not arrived yet");
            let mut answer = Vec::new();
            client_end.read_to_end(&mut answer).await.expect("all data, then EOF");
            assert_eq!(answer, b"answer");
            tokio::time::sleep(Duration::from_millis(10)).await;
            assert!(client_end.write_all(b"ping").await.is_err(), "the reset has arrived");
        });
    }
}
