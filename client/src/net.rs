//! Abstracts how the client opens connections and which addresses it dials. All traffic uses this
//! interface, so a simulation can supply its own network.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// An open bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The future that [`Net::connect`] returns.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>>;

/// Opens connections to nodes.
pub trait Net: Send + Sync + 'static {
    /// Connects to `address`, a `host:port`. Resolves the name on every call, because a node may
    /// come back at another IP address. The caller applies the connect timeout.
    fn connect(&self, address: &str) -> Connecting;
}

/// The real network: TCP without Nagle's delay.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealNet;

impl Net for RealNet {
    fn connect(&self, address: &str) -> Connecting {
        let address = address.to_owned();
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            // A batch is already one write: waiting for more would only add latency.
            stream.set_nodelay(true)?;
            // Use linear instead of exponential backoff for the first retransmissions. Best effort.
            #[cfg(target_os = "linux")]
            let _ = socket2::SockRef::from(&stream).set_tcp_thin_linear_timeouts(true);
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

/// A table or function that translates advertised node addresses, for use behind NAT, port
/// forwarding or a tunnel.
pub trait AddressMap: Send + Sync + 'static {
    /// Returns the `host:port` to dial instead of `address`, or `None` to dial it unchanged.
    fn dial_instead(&self, address: &str) -> Option<String>;
}

impl<F: Fn(&str) -> Option<String> + Send + Sync + 'static> AddressMap for F {
    fn dial_instead(&self, address: &str) -> Option<String> {
        self(address)
    }
}

impl AddressMap for BTreeMap<String, String> {
    fn dial_instead(&self, address: &str) -> Option<String> {
        self.get(address).cloned()
    }
}

impl AddressMap for HashMap<String, String> {
    fn dial_instead(&self, address: &str) -> Option<String> {
        self.get(address).cloned()
    }
}

/// A network that translates addresses before dialling.
pub(crate) struct MappedNet {
    pub(crate) net: Arc<dyn Net>,
    pub(crate) map: Arc<dyn AddressMap>,
}

impl Net for MappedNet {
    fn connect(&self, address: &str) -> Connecting {
        match self.map.dial_instead(address) {
            Some(mapped) => self.net.connect(&mapped),
            None => self.net.connect(address),
        }
    }
}
