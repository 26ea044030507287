//! Signals to long-lived streams that their connection is closing. They finish accepted work and
//! end, so that the client reopens them on another connection. `node` decides when.

use tokio_util::sync::CancellationToken;
use tonic::Request;

/// Token that is cancelled when a request's connection must close: on shutdown, at its age limit,
/// or in a retired cluster. The listener attaches it to each request.
#[derive(Clone, Debug, Default)]
pub(crate) struct CloseSignal(pub(crate) CancellationToken);

impl CloseSignal {
    /// Returns the token of the request's connection, or `fallback` if none is attached.
    pub(crate) fn of<T>(request: &Request<T>, fallback: &CancellationToken) -> CancellationToken {
        let attached = request.extensions().get::<CloseSignal>();
        attached.map_or(fallback, |signal| &signal.0).clone()
    }
}
