//! Implements the `Net` traits of server and client for one host: listens, dials and opens
//! connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_server_base::net::{Accepted, Listener, Net, Stream};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use super::pipe::{Connection, Pipe};
use super::stream::SimStream;
use super::{CLIENT_PORT, NetState, PEER_PORT, SimNet};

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
        let mut state = self.net.state.lock();
        if state.generation(&self.name) != self.generation {
            return Box::pin(std::future::ready(Err(io::ErrorKind::NetworkDown.into())));
        }
        state.owners.insert(address.to_owned(), self.name.clone());
        state.listeners.insert(address.to_owned(), (self.name.clone(), sender));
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

impl SimNet {
    /// Returns a host's handle to the network. It is valid until the host goes down.
    pub fn host(&self, name: &str) -> Arc<SimHost> {
        let generation = self.state.lock().generation(name);
        Arc::new(SimHost { net: self.clone(), name: name.to_owned(), generation })
    }

    async fn connect(
        self,
        from: String,
        generation: u64,
        address: String,
    ) -> io::Result<SimStream> {
        let mut changes = self.changes.subscribe();
        let (number, round_trip) = self.state.lock().begin_dial(&from, &address);
        tokio::time::sleep(round_trip).await;
        loop {
            changes.borrow_and_update();
            let result = {
                let mut state = self.state.lock();
                match state.generation(&from) == generation {
                    true => state.open(&self, &from, &address, number),
                    false => DialResult::NoAnswer,
                }
            };
            match result {
                DialResult::Connected(stream) => return Ok(stream),
                DialResult::Refused => return Err(io::ErrorKind::ConnectionRefused.into()),
                // The caller's own timeout ends the wait.
                DialResult::NoAnswer => {
                    let _ = changes.changed().await;
                }
            }
        }
    }
}

enum DialResult {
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
        let number = self.dial_counts.entry((from.to_owned(), address.to_owned())).or_default();
        *number += 1;
        let number = *number;
        let mut rng = self.pipe_rng(from, address, number, 2);
        let ms = self.speed.draw(&mut rng) + self.speed.draw(&mut rng);
        let owner = self.owners.get(address).map_or("", String::as_str);
        let distance_ms = self.regions.delay_ms(from, owner) + self.regions.delay_ms(owner, from);
        (number, Duration::from_millis(ms + distance_ms))
    }

    fn open(&mut self, net: &SimNet, from: &str, address: &str, number: u64) -> DialResult {
        let Some(owner) = self.owners.get(address).cloned() else {
            return DialResult::Refused;
        };
        let is_cut = self.blocked.contains(&(from.to_owned(), owner.clone()))
            || self.blocked.contains(&(owner.clone(), from.to_owned()));
        if is_cut || self.powered_off.contains(&owner) {
            return DialResult::NoAnswer;
        }
        // A stopping node has dropped its listener.
        let listening = self.listeners.get(address).filter(|(_, incoming)| !incoming.is_closed());
        let Some((_, incoming)) = listening else {
            return DialResult::Refused;
        };
        let incoming = incoming.clone();
        self.last_connection_id += 1;
        let id = self.last_connection_id;
        let delays_ms = [self.regions.delay_ms(from, &owner), self.regions.delay_ms(&owner, from)];
        let pipe = |side: u64| {
            Pipe::new(
                self.pipe_rng(from, address, number, side),
                self.speed,
                delays_ms[side as usize],
            )
        };
        let wire = match address.rsplit(':').next().and_then(|port| port.parse().ok()) {
            Some(port @ (CLIENT_PORT | PEER_PORT)) => self.observer.wire(port == PEER_PORT),
            _ => None,
        };
        let connection = Connection::new([from.to_owned(), owner], [pipe(0), pipe(1)], wire);
        self.connections.insert(id, connection);
        self.trace.detail(format_args!("connection {id}: from {from} to {address}"));
        let remote = SimStream::new(net.clone(), id, 1);
        let sent = incoming.send((Box::new(remote), format!("{from}:1")));
        assert!(sent.is_ok(), "a listener cannot close within one simulation step");
        DialResult::Connected(SimStream::new(net.clone(), id, 0))
    }

    /// Returns the RNG for one direction of one connection, independent of all other traffic.
    fn pipe_rng(&self, from: &str, address: &str, number: u64, side: u64) -> SeededRng {
        let mut seed = self.seed ^ number.rotate_left(32) ^ side;
        for byte in from.bytes().chain(*b">").chain(address.bytes()) {
            seed = SeededRng::new(seed ^ u64::from(byte)).next_u64();
        }
        SeededRng::new(seed)
    }
}
