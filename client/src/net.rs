//! Abstracts how the client opens connections and which addresses it dials. All traffic uses this
//! interface, so a simulation can supply its own network.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};

mod names;

use names::Names;

/// How long a silent address of a name holds up the next one. Five addresses get their chance
/// within the shortest default connect timeout.
const HEAD_START: Duration = Duration::from_millis(50);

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

    /// Returns whether connections to `address` wait for a name server, which errors then say.
    fn awaits_lookup(&self, _address: &str) -> bool {
        false
    }
}

/// The real network: TCP without Nagle's delay, to the address of a name that answers first.
///
/// While the name server is late or fails, it dials the addresses that this process last got.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealNet;

impl Net for RealNet {
    fn connect(&self, address: &str) -> Connecting {
        let address = address.to_owned();
        Box::pin(async move {
            let lookup = lookup_host(address.clone()).map_ok(Iterator::collect);
            let addresses = Names::of_process().resolve(&address, lookup).await?;
            let attempts: Vec<_> = addresses.into_iter().map(TcpStream::connect).collect();
            let stream = first_to_open(attempts).await?;
            // A batch is already one write: waiting for more would only add latency.
            stream.set_nodelay(true)?;
            // Use linear instead of exponential backoff for the first retransmissions. Best effort.
            #[cfg(target_os = "linux")]
            let _ = socket2::SockRef::from(&stream).set_tcp_thin_linear_timeouts(true);
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn awaits_lookup(&self, address: &str) -> bool {
        Names::of_process().is_awaited(address)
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

    fn awaits_lookup(&self, address: &str) -> bool {
        self.net.awaits_lookup(self.map.dial_instead(address).as_deref().unwrap_or(address))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_holds_up_the_next_only_briefly() {
        // Each address opens or refuses after its time. The result is the winner's time.
        let race = async |addresses: &[(u64, bool)]| {
            let attempts = addresses.iter().map(|&(ms, opens)| async move {
                sleep(Duration::from_millis(ms)).await;
                if opens { Ok(ms) } else { Err(io::Error::other("refused")) }
            });
            let began = Instant::now();
            (first_to_open(attempts.collect()).await.ok(), began.elapsed().as_millis())
        };
        let (silent, refusing) = ((60_000, false), (0, false));
        assert_eq!(race(&[(10, true), (0, true)]).await, (Some(10), 10));
        assert_eq!(race(&[silent, silent, refusing, (10, true)]).await, (Some(10), 110));
        assert_eq!(race(&[(400, true), refusing, silent]).await, (Some(400), 400));
        assert_eq!(race(&[refusing, refusing]).await, (None, 0));
    }
}
