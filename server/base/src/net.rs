//! Abstracts all of a node's sockets, and implements them over TCP.
//!
//! The simulation supplies its own implementation. Framing is in `transport`; gRPC and HTTP run on
//! their own listeners.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

mod free;
mod names;
mod probe;
pub mod strangers;
pub mod peek;
pub mod distances;

pub use free::{QUIET_PORTS, free_addresses, is_free};
pub use names::{Names, Resolved};
pub use probe::{http_get, http_get_over};

/// Both directions of one connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Time for the other end to read a last reply and close the connection.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// How long a silent address of a name holds up the next one, as in RFC 8305.
const HEAD_START: Duration = Duration::from_millis(250);

/// Payload of a full TCP packet at the usual MTU of 1,500 bytes.
const SEGMENT_BYTES: usize = 1460;

/// The largest such payload on any connection of this process to another machine.
static SEGMENT_BYTES_SEEN: AtomicUsize = AtomicUsize::new(SEGMENT_BYTES);

/// Waits for the first byte of `stream`. Returns it, and a stream that still begins with it.
pub async fn peek(stream: Box<dyn Stream>) -> io::Result<(u8, Box<dyn Stream>)> {
    let (first, stream) = peek::Peeked::new(stream).await?;
    Ok((first, Box::new(stream)))
}

/// Closes a connection after discarding its input. Unread input would cause a TCP reset, which can
/// destroy the reply before the other end reads it.
pub async fn close_after_reply(mut stream: Box<dyn Stream>) {
    let close = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // The connection ends either way.
    let _ = tokio::time::timeout(CLOSE_WAIT, close).await;
}

/// The network part of the env. Addresses are `host:port`.
pub trait Net: Send + Sync + 'static {
    /// Connects to `address`. The caller must apply a timeout.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;

    /// Listens; port 0 takes a free one.
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>>;

    /// Resolves `host:port` to all of its addresses. The caller must apply a timeout. `NotFound`
    /// means that the name has none. The lookup must go on after its first poll; see [`Names`].
    fn resolve(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let itself = vec![address.to_owned()];
        Box::pin(std::future::ready(Ok(itself)))
    }

    /// Returns the bytes that fill a packet on any connection so far.
    fn segment_bytes(&self) -> usize {
        SEGMENT_BYTES
    }
}

/// An accepted connection and its remote address.
pub type Accepted = (Box<dyn Stream>, String);

/// One listening socket; dropping it closes it.
pub trait Listener: Send {
    /// Accepts the next connection. Cancel safe. Errors affect one connection or are transient,
    /// such as descriptor exhaustion; the listener stays open.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>>;

    /// The address bound, with the port that the system chose.
    fn local_address(&self) -> String;
}

/// The operating system's TCP. Names are resolved again for every connection, as [`Names`]
/// describes. The connection goes to the address that answers first.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealNet;

impl Net for RealNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        static NAMES: Names = Names::new();
        let address = address.to_owned();
        Box::pin(async move {
            let Resolved { addresses, .. } = NAMES.resolve(&RealNet, &address).await?;
            #[allow(clippy::disallowed_methods, reason = "real implementation of the env")]
            let attempts: Vec<_> = addresses.into_iter().map(TcpStream::connect).collect();
            let stream = first_to_open(attempts).await?;
            tune(&stream)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let address = address.to_owned();
        Box::pin(async move {
            // tokio sets SO_REUSEADDR, so a node that restarts gets its port back at once.
            #[allow(clippy::disallowed_methods, reason = "real implementation of the env")]
            let listener = TcpListener::bind(address).await?;
            let local_address = listener.local_addr()?.to_string();
            Ok(Box::new(RealListener { listener, local_address }) as Box<dyn Listener>)
        })
    }

    fn resolve(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let address = address.to_owned();
        Box::pin(async move {
            #[allow(clippy::disallowed_methods, reason = "real implementation of the env")]
            let found = tokio::net::lookup_host(address).await.map_err(names::classify)?;
            let mut addresses: Vec<String> = Vec::new();
            for address in found.map(|address| address.to_string()) {
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
            Ok(addresses)
        })
    }

    fn segment_bytes(&self) -> usize {
        SEGMENT_BYTES_SEEN.load(Ordering::Relaxed)
    }
}

/// Returns the first connection that opens, or the last error. Each attempt begins after the head
/// start of the one before it, or after a failure.
async fn first_to_open<T>(attempts: Vec<impl Future<Output = io::Result<T>>>) -> io::Result<T> {
    let (mut attempts, mut begun) = (attempts.into_iter(), FuturesUnordered::new());
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        begun.extend(attempts.next());
        tokio::select! {
            biased;
            ended = begun.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = tokio::time::sleep(HEAD_START), if attempts.len() > 0 => {}
        }
    }
}

fn tune(stream: &TcpStream) -> io::Result<()> {
    // Frames are written whole and callers wait for responses, so Nagle's algorithm only adds
    // latency.
    stream.set_nodelay(true)?;
    // Use linear instead of exponential backoff for the first retransmissions, to recover quickly
    // from a short outage. Best effort.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_thin_linear_timeouts(true);
    if stream.peer_addr().is_ok_and(|peer| !peer.ip().to_canonical().is_loopback())
        && let Ok(bytes) = socket2::SockRef::from(stream).tcp_mss()
    {
        SEGMENT_BYTES_SEEN.fetch_max(bytes as usize, Ordering::Relaxed);
    }
    Ok(())
}

struct RealListener {
    listener: TcpListener,
    local_address: String,
}

impl Listener for RealListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let (stream, from) = self.listener.accept().await?;
            tune(&stream)?;
            Ok((Box::new(stream) as Box<dyn Stream>, from.to_string()))
        })
    }

    fn local_address(&self) -> String {
        self.local_address.clone()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_does_not_hide_the_next() {
        let attempt = async |answer: &'static str| match answer {
            "silent" => std::future::pending().await,
            "refused" => Err(io::Error::other(answer)),
            _ => Ok(answer),
        };
        let opening = first_to_open(["silent", "refused", "open"].map(attempt).into());
        let opened = tokio::time::timeout(Duration::from_secs(60), opening).await;
        assert_eq!(opened.expect("the silent address is passed over").unwrap(), "open");
        let refused = first_to_open(vec![attempt("refused")]).await;
        assert_eq!(refused.unwrap_err().to_string(), "refused");
    }
}
