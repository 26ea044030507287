//! Relays TCP traffic to one node's peer listener with an adjustable delay, in order and without
//! loss.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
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

/// A running relay. Dropping it closes its connections.
pub(crate) struct Relay {
    address: SocketAddr,
    delay_ms: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl Relay {
    /// Starts a relay to `target`, initially without delay.
    pub(crate) async fn start(target: SocketAddr) -> std::io::Result<Relay> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let delay_ms = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, target, delay_ms.clone()));
        Ok(Relay { address, delay_ms, _tasks: tasks })
    }

    /// Returns the relay's listen address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the delay for data received from now on.
    pub(crate) fn set_delay(&self, delay: Duration) {
        self.delay_ms.store(delay.as_millis() as u64, Ordering::Relaxed);
    }
}

async fn accept(listener: TcpListener, target: SocketAddr, delay_ms: Arc<AtomicU64>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok((near, _)) = listener.accept().await else { continue };
        let delay_ms = delay_ms.clone();
        connections.spawn(async move {
            // If the target is down, the dialler sees its connection close immediately.
            let Ok(far) = TcpStream::connect(target).await else { return };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let (near_read, near_write) = near.into_split();
            let (far_read, far_write) = far.into_split();
            let no_delay = AtomicU64::new(0);
            tokio::select! {
                () = forward(near_read, far_write, &delay_ms) => {}
                () = forward(far_read, near_write, &no_delay) => {}
            }
        });
    }
}

/// Forwards data until either end closes.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay_ms: &AtomicU64) {
    let (sender, mut pieces) = mpsc::channel::<(Instant, Bytes)>(CHUNKS_MAX);
    let read = async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES);
            match from.read_buf(&mut buffer).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
            let due = Instant::now() + Duration::from_millis(delay_ms.load(Ordering::Relaxed));
            if sender.send((due, buffer.split().freeze())).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, piece)) = pieces.recv().await {
            tokio::time::sleep_until(due).await;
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
        relay.set_delay(delay);
        let sent = Instant::now();
        near.write_all(b"b").await.expect("open");
        far.write_all(b"c").await.expect("open");
        near.read_exact(&mut byte).await.expect("a byte");
        assert_eq!(byte, *b"c");
        let back = sent.elapsed();
        far.read_exact(&mut byte).await.expect("a byte");
        assert_eq!(byte, *b"b");
        assert!(sent.elapsed() >= delay && back < sent.elapsed(), "{back:?}, {:?}", sent.elapsed());
    }
}
