//! Relays TCP traffic with an adjustable delay and bandwidth, in order and without loss. The target
//! is fixed, or chosen for each connection.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum buffered chunks per connection; far more than arrive during the longest delay. Beyond it
/// the sender blocks, as on a slow link.
const CHUNKS_MAX: usize = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// Bytes that a connection sends under a bandwidth before the next one has its turn.
const SEGMENT_BYTES: usize = 2 << 10;

/// A running relay. Dropping it closes its connections.
pub struct Relay {
    address: SocketAddr,
    link: Arc<Mutex<Link>>,
    /// The direction from the target.
    replies: Arc<Mutex<Link>>,
    _tasks: JoinSet<()>,
}

/// One direction, which all connections share.
#[derive(Default)]
struct Link {
    delay: Duration,
    bytes_per_second: Option<u64>,
    /// When the last segment that has begun will have passed.
    free_at: Option<Instant>,
}

impl Link {
    /// Queues the first of `bytes`. Returns how many, and when they will have passed; `None` if
    /// the bandwidth has no limit.
    fn queue(&mut self, bytes: usize) -> Option<(usize, Instant)> {
        let (rate, bytes) = (self.bytes_per_second?, bytes.min(SEGMENT_BYTES));
        let begins = self.free_at.map_or(Instant::now(), |at| at.max(Instant::now()));
        let passed_at = begins + Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        self.free_at = Some(passed_at);
        Some((bytes, passed_at))
    }
}

impl Relay {
    /// Starts a relay to `target`, initially without limits.
    pub async fn start(target: SocketAddr) -> std::io::Result<Relay> {
        Relay::start_choosing(move || Some(target)).await
    }

    /// Starts a relay that asks for the target of each connection. `None` closes the connection.
    pub async fn start_choosing(
        target: impl FnMut() -> Option<SocketAddr> + Send + 'static,
    ) -> std::io::Result<Relay> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let [link, replies]: [Arc<Mutex<Link>>; 2] = Default::default();
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, target, [link.clone(), replies.clone()]));
        Ok(Relay { address, link, replies, _tasks: tasks })
    }

    /// Returns the relay's listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the delay and the bandwidth for data received from now on.
    pub fn limit(&self, delay: Duration, bytes_per_second: Option<u64>) {
        *self.link.lock() = Link { delay, bytes_per_second, free_at: None };
    }

    /// Sets the bandwidth for what the target sends from now on.
    pub fn limit_replies(&self, bytes_per_second: u64) {
        self.replies.lock().bytes_per_second = Some(bytes_per_second);
    }
}

async fn accept(
    listener: TcpListener,
    mut target: impl FnMut() -> Option<SocketAddr>,
    links: [Arc<Mutex<Link>>; 2],
) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok((near, _)) = listener.accept().await else { continue };
        let Some(target) = target() else { continue };
        let [link, replies] = links.clone();
        connections.spawn(async move {
            // If the target is down, the dialler sees its connection close immediately.
            let Ok(far) = TcpStream::connect(target).await else { return };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let (near_read, near_write) = near.into_split();
            let (far_read, far_write) = far.into_split();
            tokio::select! {
                () = forward(near_read, far_write, &link) => {}
                () = forward(far_read, near_write, &replies) => {}
            }
        });
    }
}

/// Forwards data until either end closes.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, link: &Mutex<Link>) {
    let (sender, mut pieces) = mpsc::channel::<(Instant, Bytes)>(CHUNKS_MAX);
    let read = async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES);
            match from.read_buf(&mut buffer).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
            while !buffer.is_empty() {
                let segment = link.lock().queue(buffer.len());
                if let Some((_, passed_at)) = segment {
                    // Reading no more meanwhile makes the sender wait too.
                    tokio::time::sleep_until(passed_at).await;
                }
                let piece = buffer.split_to(segment.map_or(buffer.len(), |(bytes, _)| bytes));
                let due = Instant::now() + link.lock().delay;
                if sender.send((due, piece.freeze())).await.is_err() {
                    return;
                }
            }
        }
    };
    let write = async move {
        while let Some((due, piece)) = pieces.recv().await {
            // A timer would add up to a millisecond even without a delay.
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            if to.write_all(&piece).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_traffic_to_the_target_is_delayed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let target = listener.local_addr().expect("an address");
        let relay = Relay::start(target).await.expect("a relay");
        let mut near = TcpStream::connect(relay.address()).await.expect("the relay listens");
        let (mut far, _) = listener.accept().await.expect("the relay dials");
        let mut byte = [0];
        near.write_all(b"a").await.expect("open");
        far.read_exact(&mut byte).await.expect("a byte");
        let delay = Duration::from_millis(300);
        relay.limit(delay, None);
        let sent = Instant::now();
        near.write_all(b"b").await.expect("open");
        far.write_all(b"c").await.expect("open");
        near.read_exact(&mut byte).await.expect("a byte");
        assert_eq!(byte, *b"c");
        let back = sent.elapsed();
        far.read_exact(&mut byte).await.expect("a byte");
        assert_eq!(byte, *b"b");
        assert!(sent.elapsed() >= delay && back < sent.elapsed(), "{back:?}, {:?}", sent.elapsed());
        relay.limit(Duration::ZERO, Some(100_000));
        let sent = Instant::now();
        near.write_all(&[1; 10_000]).await.expect("open");
        far.read_exact(&mut [0; 10_000]).await.expect("all bytes");
        assert!(sent.elapsed() >= Duration::from_millis(100), "{:?}", sent.elapsed());
    }
}
