//! Opens the byte stream under a gRPC channel: through the client's `Net` and, if the client has
//! credentials, through TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::codegen::http::Uri;
use tonic::codegen::{Service, StdError};

use crate::net::{Connecting, Net, Stream};
use crate::renewal::Renewal;
use crate::tls::{HandshakeError, Tls};

/// Adapter from `Net` to tonic's connector. Ignores tonic's `Uri`, which repeats the address.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) net: Arc<dyn Net>,
    pub(crate) address: String,
    /// `None` for plain text.
    pub(crate) encryption: Option<Encryption>,
}

/// The TLS settings of a connector.
#[derive(Clone)]
pub(crate) struct Encryption {
    pub(crate) tls: Tls,
    pub(crate) renewal: Arc<Renewal>,
    /// Timeout of connecting and handshake together.
    pub(crate) timeout: Duration,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, StdError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connecting = self.net.connect(&self.address);
        match self.encryption.clone() {
            Some(encryption) => Box::pin(encryption.connect(connecting, self.address.clone())),
            None => Box::pin(async move { connecting.await.map(TokioIo::new).map_err(Into::into) }),
        }
    }
}

impl Encryption {
    async fn connect(
        self,
        connecting: Connecting,
        address: String,
    ) -> Result<TokioIo<Box<dyn Stream>>, StdError> {
        let handshake = async {
            let stream = connecting.await?;
            Ok::<_, io::Error>(self.tls.handshake(&address, stream).await)
        };
        let Ok(connected) = timeout(self.timeout, handshake).await else {
            let message = format!("no TLS connection within {:?}", self.timeout);
            return Err(io::Error::new(io::ErrorKind::TimedOut, message).into());
        };
        let stream = connected?.inspect_err(|error| {
            // The files may already have the node's new CA.
            if matches!(error, HandshakeError::Mismatch(_)) {
                self.renewal.request_read();
            }
        })?;
        Ok(TokioIo::new(stream))
    }
}
