//! Imitates the distance between regions on one machine, for the demo and the fault harness.
//!
//! A node advertises the address of a relay, which reads the dialler's region from its Hello. So
//! the nodes must not use TLS. Unlike a real link, a relay hides TCP's handshake and windows.

use std::io;
use std::time::Duration;

use coracle_proto::peer::Hello;
use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::{Listener, Net, RealNet, Stream};

/// Size of one read.
const CHUNK_BYTES: usize = 64 << 10;
/// Chunks on their way in one direction; more than a node's windows. Beyond it the sender waits.
const CHUNKS_MAX: usize = 1 << 10;
/// A frame's length and checksum, which precede its message.
const HEADER_BYTES: usize = 8;
/// The longest Hello that a node accepts. A longer one closes the connection.
const HELLO_BYTES_MAX: usize = 1 << 20;

/// The links between regions, which all have one round trip. Clones share them.
#[derive(Clone)]
pub struct Distances {
    one_way: Duration,
    cut_off: watch::Sender<Option<String>>,
}

impl Distances {
    /// Creates links without a fault.
    pub fn new(round_trip: Duration) -> Distances {
        Distances { one_way: round_trip / 2, cut_off: watch::Sender::new(None) }
    }

    /// Silently holds back all traffic between a region and the others; `None` ends that.
    pub fn cut_off(&self, region: Option<&str>) {
        self.cut_off.send_replace(region.map(str::to_owned));
    }

    /// Passes the connections of other nodes on to the peer listener `target` in `region`. Never
    /// returns.
    pub async fn relay(self, mut listener: Box<dyn Listener>, target: String, region: String) {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                // The dialler notices a failure, because its connection closes.
                Some(_) = connections.next() => {}
                accepted = listener.accept() => {
                    if let Ok((near, _)) = accepted {
                        connections.push(self.pass_on(near, &target, &region));
                    }
                }
            }
        }
    }

    async fn pass_on(
        &self,
        mut near: Box<dyn Stream>,
        target: &str,
        region: &str,
    ) -> io::Result<()> {
        let mut frame = vec![0; HEADER_BYTES];
        near.read_exact(&mut frame).await?;
        let bytes = u32::from_be_bytes([frame[0], frame[1], frame[2], frame[3]]) as usize;
        if bytes > HELLO_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        frame.resize(HEADER_BYTES + bytes, 0);
        near.read_exact(&mut frame[HEADER_BYTES..]).await?;
        let hello = Hello::decode(&frame[HEADER_BYTES..]).map_err(io::Error::other)?;
        let dialler = hello.from.unwrap_or_default().region;
        let far = RealNet.connect(target).await?;
        self.carry(&frame, [near, far], [dialler.as_str(), region]).await;
        Ok(())
    }

    /// Joins two streams in these regions until either closes. `read` has come from the first.
    pub async fn carry(&self, read: &[u8], streams: [Box<dyn Stream>; 2], regions: [&str; 2]) {
        let [near, far] = streams;
        let (near_read, near_write) = tokio::io::split(near);
        let (far_read, far_write) = tokio::io::split(far);
        tokio::select! {
            biased;
            () = self.forward(AsyncReadExt::chain(read, near_read), far_write, regions) => {}
            () = self.forward(far_read, near_write, regions) => {}
        }
    }

    async fn forward(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        regions: [&str; 2],
    ) {
        let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
        let read = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
                // The receiver outlives this future.
                let _ = sender.send((Instant::now(), buffer[..bytes].to_vec())).await;
            }
            drop(sender);
            std::future::pending::<()>().await;
        };
        let mut cut_off = self.cut_off.subscribe();
        let write = async move {
            while let Some((sent_at, chunk)) = chunks.recv().await {
                if regions[0] != regions[1] {
                    sleep_until(sent_at + self.one_way).await;
                    while is_cut(&mut cut_off, regions) && cut_off.changed().await.is_ok() {}
                }
                if to.write_all(&chunk).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = write => {}
            () = read => {}
        }
    }
}

fn is_cut(cut_off: &mut watch::Receiver<Option<String>>, regions: [&str; 2]) -> bool {
    let cut_off = cut_off.borrow_and_update();
    regions.iter().any(|region| cut_off.as_deref() == Some(*region))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_traffic_between_regions_is_delayed_or_held() {
        let distances = Distances::new(Duration::from_millis(100));
        let arrives = async |regions: [&str; 2], within: Duration| {
            let (_near, near_end) = tokio::io::duplex(64);
            let (mut far, far_end) = tokio::io::duplex(64);
            let (began, mut byte) = (Instant::now(), [0]);
            let streams: [Box<dyn Stream>; 2] = [Box::new(near_end), Box::new(far_end)];
            tokio::select! {
                biased;
                () = distances.carry(b"x", streams, regions) => None,
                _ = far.read_exact(&mut byte) => Some(began.elapsed()),
                () = tokio::time::sleep(within) => None,
            }
        };
        let long = Duration::from_secs(30);
        assert!(arrives(["a", "b"], long).await >= Some(Duration::from_millis(50)));
        distances.cut_off(Some("a"));
        assert_eq!(arrives(["b", "a"], Duration::from_millis(150)).await, None);
        assert!(arrives(["a", "a"], long).await.is_some());
        assert!(arrives(["b", "c"], long).await.is_some());
    }
}
