//! Abstracts all of a node's sockets, and implements them over TCP.
//!
//! The simulation supplies its own implementation. Framing is in `transport`; gRPC and HTTP run on
//! their own listeners.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

mod free;
mod probe;
pub mod strangers;
pub mod peek;
pub mod distances;

pub use free::{QUIET_PORTS, free_addresses, is_free};
pub use probe::{http_get, http_get_over};

/// Both directions of one connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Time for the other end to read a last reply and close the connection.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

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

    /// Resolves `host:port` to all of its addresses. The caller must apply a timeout.
    fn resolve(&self, address: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let itself = vec![address.to_owned()];
        Box::pin(std::future::ready(Ok(itself)))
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

/// The operating system's TCP. Names are resolved again for every connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealNet;

impl Net for RealNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let address = address.to_owned();
        Box::pin(async move {
            #[allow(clippy::disallowed_methods, reason = "real implementation of the env")]
            let stream = TcpStream::connect(address).await?;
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
            let found = tokio::net::lookup_host(address).await?;
            let mut addresses: Vec<String> = Vec::new();
            for address in found.map(|address| address.to_string()) {
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
            Ok(addresses)
        })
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
