//! Connects to a simulated node with plain gRPC, as a proxy does.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_client::net::{Net, Stream};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use super::SimCluster;
use super::net::SimHost;

impl SimCluster {
    /// Returns a channel to a node, which connects at its first call.
    pub fn channel(&self, at: usize) -> Channel {
        self.channel_from("proxy", at)
    }

    /// Like [`SimCluster::channel`], for a caller whose requests reach the node without delay.
    pub fn sidecar_channel(&self, at: usize) -> Channel {
        self.net.slow("sidecar", &self.name(at), 0);
        self.channel_from("sidecar", at)
    }

    fn channel_from(&self, host: &str, at: usize) -> Channel {
        let (host, address) = (self.net.host(host), self.client_address(at));
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.expect("a node's address is a valid authority");
        endpoint.connect_with_connector_lazy(Connector { host, address })
    }
}

/// Opens connections to one node over the simulated network.
struct Connector {
    host: Arc<SimHost>,
    address: String,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Net::connect(&*self.host, &self.address).map(|stream| stream.map(TokioIo::new)).boxed()
    }
}
