//! Provides an in-memory network for the transport tests.
//!
//! Links between named hosts record their frames, and a test can make them drop, delay or corrupt
//! data.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_server_base::net::{Accepted, Listener, Net, Stream};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The faults and recorded frames of one direction of a link.
#[derive(Clone, Default)]
pub(crate) struct Link {
    /// Whether data is dropped without breaking the connection.
    pub(crate) silent: bool,
    /// Whether new connections are refused; applies only to the outbound direction.
    pub(crate) refused: bool,
    /// Whether a write of over 1,400 bytes blocks its direction of the connection for ever.
    pub(crate) drops_large: bool,
    pub(crate) delay: Duration,
    /// Whether to flip one bit of the next data.
    pub(crate) damage: bool,
    /// Bodies of all delivered frames, except keep-alives.
    pub(crate) frames: Vec<Vec<u8>>,
}

#[derive(Default)]
struct NetState {
    listeners: BTreeMap<String, mpsc::UnboundedSender<Accepted>>,
    /// By dialling host and address dialled, then direction: `true` from the dialler.
    links: BTreeMap<(String, String, bool), Link>,
    breaks: BTreeMap<String, u64>,
    /// Names that resolve to several addresses.
    names: BTreeMap<String, Vec<String>>,
    /// The time that the name server takes.
    lookup_delay: Duration,
    lookups: u64,
    /// By host: its bytes per second, and when it will have sent what is queued.
    uplinks: BTreeMap<String, (u64, Instant)>,
}

/// All hosts and links.
#[derive(Clone, Default)]
pub(crate) struct MemoryNet(Arc<Mutex<NetState>>);

impl MemoryNet {
    /// Returns one host's handle to the network.
    pub(crate) fn host(&self, name: &str) -> Arc<dyn Net> {
        Arc::new(MemoryHost { net: self.clone(), name: name.to_owned() })
    }

    /// Accesses one direction of the connections that `from` dials to `address`.
    pub(crate) fn link<T>(
        &self,
        from: &str,
        address: &str,
        outbound: bool,
        of: impl FnOnce(&mut Link) -> T,
    ) -> T {
        let key = (from.to_owned(), address.to_owned(), outbound);
        of(self.0.lock().links.entry(key).or_default())
    }

    /// Accesses both directions of the connections that `from` dials to `address`.
    pub(crate) fn links(&self, from: &str, address: &str, mut of: impl FnMut(&mut Link)) {
        for outbound in [true, false] {
            self.link(from, address, outbound, &mut of);
        }
    }

    /// Breaks all connections to `address`, as a process crash does. New connections succeed.
    pub(crate) fn break_connections(&self, address: &str) {
        *self.0.lock().breaks.entry(address.to_owned()).or_default() += 1;
    }

    /// Makes a name resolve to these addresses.
    pub(crate) fn set_name(&self, name: &str, addresses: &[&str]) {
        let addresses = addresses.iter().map(|address| (*address).to_owned()).collect();
        self.0.lock().names.insert(name.to_owned(), addresses);
    }

    /// Makes each lookup take this long.
    pub(crate) fn delay_lookups(&self, delay: Duration) {
        self.0.lock().lookup_delay = delay;
    }

    /// Returns the number of lookups so far.
    pub(crate) fn lookups(&self) -> u64 {
        self.0.lock().lookups
    }

    /// Makes all that `host` sends wait in one queue, which empties at this rate.
    pub(crate) fn set_uplink(&self, host: &str, bytes_per_second: u64) {
        self.0.lock().uplinks.insert(host.to_owned(), (bytes_per_second, Instant::now()));
    }

    /// Queues bytes on a host's uplink, if it is limited. Returns when they will have left.
    fn queue(&self, host: &str, bytes: usize) -> Option<Instant> {
        let mut state = self.0.lock();
        let (rate, free_at) = state.uplinks.get_mut(host)?;
        let busy = Duration::from_secs_f64(bytes as f64 / *rate as f64);
        *free_at = Instant::now().max(*free_at) + busy;
        Some(*free_at)
    }

    fn breaks(&self, address: &str) -> u64 {
        self.0.lock().breaks.get(address).copied().unwrap_or_default()
    }
}

struct MemoryHost {
    net: MemoryNet,
    name: String,
}

impl MemoryHost {
    /// Resolves a name. The host's own address comes first, as with glibc.
    fn addresses(&self, address: &str) -> Vec<String> {
        let known = self.net.0.lock().names.get(address).cloned();
        let mut addresses = known.unwrap_or_else(|| vec![address.to_owned()]);
        addresses.sort_by_key(|address| address.split(':').next() != Some(&self.name));
        addresses
    }
}

impl Net for MemoryHost {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let (net, name) = (self.net.clone(), self.name.clone());
        let address = self.addresses(address).swap_remove(0);
        Box::pin(async move {
            if net.link(&name, &address, true, |link| link.silent) {
                std::future::pending::<()>().await;
            }
            let listener = net.0.lock().listeners.get(&address).cloned();
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            if net.link(&name, &address, true, |link| link.refused) {
                return Err(refused());
            }
            let listener = listener.ok_or_else(refused)?;
            let (near, near_end) = tokio::io::duplex(64 << 10);
            let (far_end, far) = tokio::io::duplex(64 << 10);
            listener.send((Box::new(far), format!("{name}:1"))).map_err(|_| refused())?;
            tokio::spawn(relay(net, name, address, near_end, far_end));
            Ok(Box::new(near) as Box<dyn Stream>)
        })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (sender, incoming) = mpsc::unbounded_channel();
        self.net.0.lock().listeners.insert(address.to_owned(), sender);
        let listener = MemoryListener { incoming, address: address.to_owned() };
        Box::pin(async move { Ok(Box::new(listener) as Box<dyn Listener>) })
    }

    fn resolve(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        self.net.0.lock().lookups += 1;
        let addresses = self.addresses(address);
        let delay = self.net.0.lock().lookup_delay;
        Box::pin(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            Ok(addresses)
        })
    }
}

struct MemoryListener {
    incoming: mpsc::UnboundedReceiver<Accepted>,
    address: String,
}

impl Listener for MemoryListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            self.incoming.recv().await.ok_or_else(|| io::ErrorKind::BrokenPipe.into())
        })
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

/// Relays one connection until it is closed or broken.
async fn relay(
    net: MemoryNet,
    name: String,
    address: String,
    near: DuplexStream,
    far: DuplexStream,
) {
    let breaks_before = net.breaks(&address);
    let (near_read, near_write) = tokio::io::split(near);
    let (far_read, far_write) = tokio::io::split(far);
    let broken = async {
        while net.breaks(&address) == breaks_before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = carry(&net, &name, &address, true, near_read, far_write) => {}
        () = carry(&net, &name, &address, false, far_read, near_write) => {}
        () = broken => {}
    }
}

async fn carry(
    net: &MemoryNet,
    name: &str,
    address: &str,
    outbound: bool,
    mut from: impl AsyncReadExt + Unpin,
    mut into: impl AsyncWriteExt + Unpin,
) {
    let (mut seen, mut is_blocked) = (Vec::new(), false);
    let mut bytes = vec![0; 64 << 10];
    loop {
        let Ok(len @ 1..) = from.read(&mut bytes).await else {
            return;
        };
        let (silent, delay) = net.link(name, address, outbound, |link| {
            if std::mem::take(&mut link.damage) {
                bytes[len - 1] ^= 0x10;
            }
            is_blocked |= link.drops_large && len > 1_400;
            if !link.silent && !is_blocked {
                seen.extend_from_slice(&bytes[..len]);
                link.frames.extend(whole_frames(&mut seen));
            }
            (link.silent || is_blocked, link.delay)
        });
        let sender = if outbound { name } else { address.split(':').next().unwrap_or(address) };
        if let Some(sent_at) = net.queue(sender, len) {
            tokio::time::sleep_until(sent_at).await;
        }
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if !silent && into.write_all(&bytes[..len]).await.is_err() {
            return;
        }
    }
}

fn whole_frames(seen: &mut Vec<u8>) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    while let Some(length) = seen.first_chunk::<4>() {
        let end = 8 + u32::from_be_bytes(*length) as usize;
        if seen.len() < end {
            break;
        }
        let frame: Vec<u8> = seen.drain(..end).skip(8).collect();
        if !frame.is_empty() {
            frames.push(frame);
        }
    }
    frames
}
