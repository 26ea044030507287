//! Opens the byte stream under a gRPC channel: through the client's `Net` and, if the client has
//! credentials, through TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::TryFutureExt;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::codegen::http::Uri;
use tonic::codegen::{Service, StdError};

use crate::liveness::Liveness;
use crate::net::{Connecting, Net, Stream};
use crate::renewal::Renewal;
use crate::tls::{HandshakeError, Tls};

/// The error of a connection that has waited for the lookup of its name.
pub(crate) const NAME_SERVER_IS_LATE: &str = "the name server has not answered yet";

/// Adapter from `Net` to tonic's connector. Ignores tonic's `Uri`, which repeats the address.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) net: Arc<dyn Net>,
    pub(crate) address: String,
    pub(crate) timeout: Arc<ConnectTimeout>,
    /// `None` for plain text.
    pub(crate) encryption: Option<Encryption>,
    /// `None` if the channel relies on pings alone.
    pub(crate) liveness: Option<Arc<Liveness>>,
}

/// The TLS settings of a connector.
#[derive(Clone)]
pub(crate) struct Encryption {
    pub(crate) tls: Tls,
    pub(crate) renewal: Arc<Renewal>,
}

/// The timeout for one node, of connecting and the handshake together. It doubles each time that it
/// passes, because the node may be far away.
pub(crate) struct ConnectTimeout {
    min: Duration,
    max: Duration,
    next: Mutex<Duration>,
    /// The cluster's longest, once a map has named it.
    round_trip: Arc<Mutex<Duration>>,
}

impl ConnectTimeout {
    pub(crate) fn new(min: Duration, max: Duration, round_trip: Arc<Mutex<Duration>>) -> Self {
        ConnectTimeout { min, max: max.max(min), next: Mutex::new(min), round_trip }
    }

    /// Returns the result of `connecting`, or the timeout that has passed.
    async fn run<T>(&self, connecting: impl Future<Output = T>) -> Result<T, Duration> {
        // TCP and TLS take a round trip each. A call to one node has no second attempt.
        let distant = self.max.min(self.min + *self.round_trip.lock() * 2);
        let (began, limit) = (Instant::now(), distant.max(*self.next.lock()));
        let result = timeout(limit, connecting).await.map_err(|_| limit);
        *self.next.lock() = began.elapsed().saturating_mul(2).clamp(self.min, self.max);
        result
    }
}

fn timed_out(what: &str, limit: Duration) -> StdError {
    io::Error::new(io::ErrorKind::TimedOut, format!("no {what} within {limit:?}")).into()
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
        let limit = self.timeout.clone();
        let opening: Self::Future = match self.encryption.clone() {
            Some(encryption) => {
                Box::pin(encryption.connect(connecting, self.address.clone(), limit))
            }
            None => Box::pin(async move {
                match limit.run(connecting).await {
                    Ok(connected) => connected.map(TokioIo::new).map_err(StdError::from),
                    Err(passed) => Err(timed_out("connection", passed)),
                }
            }),
        };
        let (net, address) = (self.net.clone(), self.address.clone());
        let opening: Self::Future =
            Box::pin(opening.map_err(move |error| match net.awaits_lookup(&address) {
                true => io::Error::new(io::ErrorKind::TimedOut, NAME_SERVER_IS_LATE).into(),
                false => error,
            }));
        let Some(liveness) = self.liveness.clone() else { return opening };
        liveness.untrack();
        Box::pin(opening.map_ok(move |stream| TokioIo::new(liveness.track(stream.into_inner()))))
    }
}

impl Encryption {
    async fn connect(
        self,
        connecting: Connecting,
        address: String,
        limit: Arc<ConnectTimeout>,
    ) -> Result<TokioIo<Box<dyn Stream>>, StdError> {
        let handshake = async {
            let stream = connecting.await?;
            Ok::<_, io::Error>(self.tls.handshake(&address, stream).await)
        };
        let connected =
            limit.run(handshake).await.map_err(|passed| timed_out("TLS connection", passed))?;
        let stream = connected?.inspect_err(|error| {
            // The files may already have the node's new CA.
            if matches!(error, HandshakeError::Mismatch(_)) {
                self.renewal.request_read();
            }
        })?;
        Ok(TokioIo::new(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_timeout_doubles_until_a_distant_node_connects() {
        let ms = Duration::from_millis;
        let limit = ConnectTimeout::new(ms(250), ms(2_000), Arc::default());
        let connect = |takes| limit.run(tokio::time::sleep(ms(takes)));
        assert_eq!(connect(400).await, Err(ms(250)));
        assert_eq!([connect(400).await, connect(400).await], [Ok(()); 2]);
        assert_eq!(connect(0).await, Ok(()));
        assert_eq!(connect(400).await, Err(ms(250)), "a near node gets the short timeout again");
        assert_eq!(connect(0).await, Ok(()));
        *limit.round_trip.lock() = ms(400);
        assert_eq!(connect(400).await, Ok(()), "the map has named the distance");
    }
}
