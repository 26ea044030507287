//! Simulates the network: opaque byte streams between named hosts, for the `Net` traits of server
//! and client. `pipe` models one connection. Callers inject link and host faults here.
//!
//! Behaves like TCP: data arrives in order or not at all. A blocked link holds data back until it
//! is healed. A host without power is silent, and resets unknown connections once it is back. A
//! killed process resets its connections immediately.

mod pipe;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use coracle_server::net::{Accepted, Listener, Net, Stream};
use coracle_storage::fs::faulty::SeededRng;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::pipe::{Connection, EndState, Packet, Pipe, Pull, Push};
use self::stream::SimStream;
use crate::trace::Trace;

/// Latency of a link.
#[derive(Clone, Copy, Debug)]
pub struct LinkSpeed {
    /// Minimum latency.
    pub latency_ms_min: u64,
    /// Maximum latency, except for slow messages.
    pub latency_ms_max: u64,
    /// One in this many messages takes ten times as long.
    pub slow_one_in: u64,
}

/// How a host goes down.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Down {
    /// The process dies, and its peers get a reset.
    Process,
    /// The host loses power, and its peers get no signal.
    Power,
}

/// Network counters of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetStats {
    /// Connections established.
    pub connections: u64,
    /// Connections reset by an injected fault.
    pub resets: u64,
    /// Messages sent to a host without power.
    pub half_open: u64,
}

/// The simulated network. Clones share it.
#[derive(Clone)]
pub struct SimNet {
    world: Arc<Mutex<NetState>>,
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
    slow: BTreeMap<(String, String), u64>,
    /// Dial counts by host and address; they seed each connection's RNG.
    dialled: BTreeMap<(String, String), u64>,
    connections: BTreeMap<u64, Connection>,
    last: u64,
    stats: NetStats,
}

impl SimNet {
    /// Creates a network without faults.
    pub fn new(seed: u64, speed: LinkSpeed, trace: Trace) -> SimNet {
        let world = NetState {
            seed,
            speed,
            trace,
            listeners: BTreeMap::new(),
            owners: BTreeMap::new(),
            generations: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            blocked: BTreeSet::new(),
            slow: BTreeMap::new(),
            dialled: BTreeMap::new(),
            connections: BTreeMap::new(),
            last: 0,
            stats: NetStats::default(),
        };
        SimNet { world: Arc::new(Mutex::new(world)), changes: Arc::new(watch::Sender::new(0)) }
    }

    /// Returns a host's handle to the network. It is valid until the host goes down.
    pub fn host(&self, name: &str) -> Arc<SimHost> {
        let generation = self.world.lock().generation(name);
        Arc::new(SimHost { net: self.clone(), name: name.to_owned(), generation })
    }

    /// Blocks traffic in one direction until it is healed.
    pub fn block(&self, from: &str, to: &str) {
        self.world.lock().blocked.insert((from.to_owned(), to.to_owned()));
    }

    /// Sets the latency multiplier of one direction; 1 is normal.
    pub fn slow(&self, from: &str, to: &str, times: u64) {
        self.world.lock().slow.insert((from.to_owned(), to.to_owned()), times);
    }

    /// Returns whether no link is blocked or slow.
    pub fn is_healthy(&self) -> bool {
        let world = self.world.lock();
        world.blocked.is_empty() && world.slow.values().all(|times| *times == 1)
    }

    /// Unblocks all links and retransmits held data. Slow links stay slow.
    pub fn heal(&self) {
        self.unblock(|_, _| true);
    }

    /// Unblocks the directions that match the predicate.
    pub fn unblock(&self, filter: impl Fn(&str, &str) -> bool) {
        let woken = {
            let mut world = self.world.lock();
            let all = std::mem::take(&mut world.blocked);
            let (blocked, others): (BTreeSet<_>, BTreeSet<_>) =
                all.into_iter().partition(|(from, to)| filter(from, to));
            world.blocked = others;
            let mut woken = Vec::new();
            for connection in world.connections.values_mut() {
                for side in 0..2 {
                    let way = connection.direction(side);
                    if blocked.contains(&way) {
                        woken.extend(connection.pipes[side].retransmit());
                    }
                }
            }
            woken
        };
        self.changed(woken);
    }

    /// Resets every connection between two hosts, at both ends.
    pub fn reset(&self, one: &str, other: &str) {
        let mut woken = Vec::new();
        {
            let mut world = self.world.lock();
            let mut resets = 0;
            for connection in world.connections.values_mut() {
                let hosts = [connection.hosts[0].as_str(), connection.hosts[1].as_str()];
                if hosts == [one, other] || hosts == [other, one] {
                    connection.ends = [EndState::Reset; 2];
                    woken.extend(connection.wakers());
                    resets += 1;
                }
            }
            world.stats.resets += resets;
        }
        self.changed(woken);
    }

    /// Takes a host down with its listeners and connections. Its remaining streams can neither send
    /// nor receive.
    pub fn take_down(&self, host: &str, how: Down) {
        let mut woken = Vec::new();
        {
            let mut world = self.world.lock();
            *world.generations.entry(host.to_owned()).or_default() += 1;
            world.listeners.retain(|_, (owner, _)| owner != host);
            if how == Down::Power {
                world.powered_off.insert(host.to_owned());
            }
            for connection in world.connections.values_mut() {
                for side in 0..2 {
                    if connection.hosts[side] == host {
                        woken.extend(connection.die(side, how == Down::Process));
                    }
                }
            }
            world.sweep();
        }
        self.changed(woken);
    }

    /// Restores a host's power. It answers traffic on its old connections with resets.
    pub fn bring_up(&self, host: &str) {
        let mut woken = Vec::new();
        {
            let mut world = self.world.lock();
            if world.powered_off.remove(host) {
                for connection in world.connections.values_mut() {
                    for side in 0..2 {
                        if connection.hosts[side] == host && connection.ends[side] == EndState::Dead
                        {
                            woken.extend(connection.answer_with_reset(side));
                        }
                    }
                }
            }
        }
        self.changed(woken);
    }

    /// Returns the current counters.
    pub fn stats(&self) -> NetStats {
        self.world.lock().stats
    }

    fn changed(&self, woken: Vec<Waker>) {
        woken.into_iter().for_each(Waker::wake);
        self.changes.send_modify(|changes| *changes += 1);
    }

    async fn connect(
        self,
        from: String,
        generation: u64,
        address: String,
    ) -> io::Result<SimStream> {
        let mut changes = self.changes.subscribe();
        let (number, round_trip) = self.world.lock().begin_dial(&from, &address);
        tokio::time::sleep(round_trip).await;
        loop {
            changes.borrow_and_update();
            let dialled = {
                let mut world = self.world.lock();
                match world.generation(&from) == generation {
                    true => world.open(&self, &from, &address, number),
                    false => Dialled::NoAnswer,
                }
            };
            match dialled {
                Dialled::Connected(stream) => return Ok(stream),
                Dialled::Refused => return Err(io::ErrorKind::ConnectionRefused.into()),
                // The caller's own timeout ends the wait.
                Dialled::NoAnswer => {
                    let _ = changes.changed().await;
                }
            }
        }
    }

    fn pull(&self, number: u64, side: usize, capacity: usize, context: &mut Context<'_>) -> Pull {
        let mut world = self.world.lock();
        let world = &mut *world;
        let Some(connection) = world.connections.get_mut(&number) else {
            return Pull::Broken;
        };
        let is_blocked = world.blocked.contains(&connection.direction(1 - side));
        let (pulled, woken) = connection.pull(side, capacity, is_blocked, context);
        if let Pull::Bytes(_, true) = &pulled {
            // Trace neither sizes nor read counts: gRPC responses carry the real time of day,
            // compressed, so their length varies by a byte.
            world.trace.message(&[number, side as u64]);
        }
        if let Some(waker) = woken {
            waker.wake();
        }
        pulled
    }

    fn push(&self, number: u64, side: usize, data: &[u8], context: &mut Context<'_>) -> Push {
        let mut world = self.world.lock();
        let world = &mut *world;
        let Some(connection) = world.connections.get_mut(&number) else {
            return Push::Broken;
        };
        let (there, back) = (connection.direction(side), connection.direction(1 - side));
        let is_reachable = !world.blocked.contains(&there) && !world.blocked.contains(&back);
        let is_off = world.powered_off.contains(&there.1);
        world.stats.half_open += u64::from(is_off);
        let times = world.slow.get(&there).copied().unwrap_or(1);
        let item = Packet::Data(Bytes::copy_from_slice(data));
        let (pushed, woken) = connection.push(side, item, times, is_reachable, is_off, context);
        if let Some(waker) = woken {
            waker.wake();
        }
        pushed
    }

    fn finish(&self, number: u64, side: usize) {
        let mut world = self.world.lock();
        let woken = match world.connections.get_mut(&number) {
            Some(connection) => connection.finish(side),
            None => None,
        };
        drop(world);
        if let Some(waker) = woken {
            waker.wake();
        }
    }

    fn close(&self, number: u64, side: usize) {
        self.finish(number, side);
        let mut world = self.world.lock();
        let mut woken = None;
        if let Some(connection) = world.connections.get_mut(&number) {
            woken = connection.close(side);
        }
        world.sweep();
        drop(world);
        if let Some(waker) = woken {
            waker.wake();
        }
    }
}

enum Dialled {
    Connected(SimStream),
    Refused,
    NoAnswer,
}

impl NetState {
    fn generation(&self, host: &str) -> u64 {
        self.generations.get(host).copied().unwrap_or(0)
    }

    /// Returns the dial's sequence number and round-trip time.
    fn begin_dial(&mut self, from: &str, address: &str) -> (u64, Duration) {
        let number = self.dialled.entry((from.to_owned(), address.to_owned())).or_default();
        *number += 1;
        let number = *number;
        let mut rng = self.pipe_rng(from, address, number, 2);
        let ms = self.speed.draw(&mut rng) + self.speed.draw(&mut rng);
        (number, Duration::from_millis(ms))
    }

    fn open(&mut self, net: &SimNet, from: &str, address: &str, number: u64) -> Dialled {
        let Some(owner) = self.owners.get(address).cloned() else {
            return Dialled::Refused;
        };
        let is_cut = self.blocked.contains(&(from.to_owned(), owner.clone()))
            || self.blocked.contains(&(owner.clone(), from.to_owned()));
        if is_cut || self.powered_off.contains(&owner) {
            return Dialled::NoAnswer;
        }
        // A stopping node has dropped its listener.
        let listening = self.listeners.get(address).filter(|(_, incoming)| !incoming.is_closed());
        let Some((_, incoming)) = listening else {
            return Dialled::Refused;
        };
        let incoming = incoming.clone();
        self.last += 1;
        let id = self.last;
        let pipe = |side| Pipe::new(self.pipe_rng(from, address, number, side), self.speed);
        let connection = Connection::new([from.to_owned(), owner], [pipe(0), pipe(1)]);
        self.connections.insert(id, connection);
        self.stats.connections += 1;
        self.trace.detail(format_args!("connection {id}: from {from} to {address}"));
        let far = SimStream::new(net.clone(), id, 1);
        let sent = incoming.send((Box::new(far), format!("{from}:1")));
        assert!(sent.is_ok(), "a listener cannot close within one simulation step");
        Dialled::Connected(SimStream::new(net.clone(), id, 0))
    }

    /// Returns the RNG for one direction of one connection, independent of all other traffic.
    fn pipe_rng(&self, from: &str, address: &str, number: u64, side: u64) -> SeededRng {
        let mut seed = self.seed ^ number.rotate_left(32) ^ side;
        for byte in from.bytes().chain([b'>']).chain(address.bytes()) {
            seed = SeededRng::new(seed ^ u64::from(byte)).next_u64();
        }
        SeededRng::new(seed)
    }

    /// Removes connections whose ends are both closed or dead.
    fn sweep(&mut self) {
        self.connections.retain(|_, connection| !connection.is_over());
    }
}

impl LinkSpeed {
    fn draw(&self, rng: &mut SeededRng) -> u64 {
        let span = self.latency_ms_max.saturating_sub(self.latency_ms_min);
        let ms = self.latency_ms_min + rng.below(span + 1);
        if rng.one_in(self.slow_one_in) { ms * 10 } else { ms }
    }
}

/// One host's handle to the network. Implements the `Net` traits of server and client.
pub struct SimHost {
    net: SimNet,
    name: String,
    generation: u64,
}

impl SimHost {
    fn dial(&self, address: &str) -> impl Future<Output = io::Result<SimStream>> + use<> {
        self.net.clone().connect(self.name.clone(), self.generation, address.to_owned())
    }
}

impl Net for SimHost {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let dialling = self.dial(address);
        Box::pin(async move { Ok(Box::new(dialling.await?) as Box<dyn Stream>) })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (sender, incoming) = mpsc::unbounded_channel();
        let mut world = self.net.world.lock();
        if world.generation(&self.name) != self.generation {
            return Box::pin(std::future::ready(Err(io::ErrorKind::NetworkDown.into())));
        }
        world.owners.insert(address.to_owned(), self.name.clone());
        world.listeners.insert(address.to_owned(), (self.name.clone(), sender));
        let listener = SimListener { incoming, address: address.to_owned() };
        Box::pin(std::future::ready(Ok(Box::new(listener) as Box<dyn Listener>)))
    }
}

impl coracle_client::net::Net for SimHost {
    fn connect(&self, address: &str) -> coracle_client::net::Connecting {
        let dialling = self.dial(address);
        Box::pin(
            async move { Ok(Box::new(dialling.await?) as Box<dyn coracle_client::net::Stream>) },
        )
    }
}

struct SimListener {
    incoming: mpsc::UnboundedReceiver<Accepted>,
    address: String,
}

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            match self.incoming.recv().await {
                Some(accepted) => Ok(accepted),
                // The host is down: no connection will arrive.
                None => std::future::pending().await,
            }
        })
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

fn at(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::trace::Detail;

    #[test]
    fn data_sent_before_close_is_delivered() {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(async {
            let speed = LinkSpeed { latency_ms_min: 5, latency_ms_max: 5, slow_one_in: u64::MAX };
            let net = SimNet::new(1, speed, Trace::begin(Detail::Silent));
            let (server, client) = (net.host("server"), net.host("client"));
            let mut listener = Net::listen(&*server, "server:1").await.expect("a free port");
            let mut asks = Net::connect(&*client, "server:1").await.expect("the server listens");
            let (mut answers, _) = listener.accept().await.expect("a connection is pending");
            answers.write_all(b"answer").await.expect("the connection is open");
            drop(answers);
            asks.write_all(b"ping").await.expect("the close has not arrived yet");
            let mut answer = Vec::new();
            asks.read_to_end(&mut answer).await.expect("all data, then EOF");
            assert_eq!(answer, b"answer");
            tokio::time::sleep(Duration::from_millis(10)).await;
            assert!(asks.write_all(b"ping").await.is_err(), "the reset has arrived");
        });
    }
}
