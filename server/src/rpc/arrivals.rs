//! Tells pipelines that a large message is arriving on their connection.
//!
//! A client cannot see its bytes leave a narrow link, and a node gets a message only once it is
//! whole. So the node watches its socket, and the pipeline reports the progress.

use std::sync::Arc;

use coracle_proto::limits::PIPELINE_PROGRESS_BYTES;
use coracle_server_base::net::Stream;
use tokio::sync::Notify;
use tokio_util::io::InspectReader;

/// The signal of one connection. The listener attaches it to each request.
#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals(Arc<Notify>);

impl Arrivals {
    /// Returns `stream`, whose large reads now raise the signal.
    pub(super) fn watch(&self, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let arrived = self.0.clone();
        Box::new(InspectReader::new(stream, move |bytes: &[u8]| {
            if bytes.len() >= PIPELINE_PROGRESS_BYTES {
                arrived.notify_waiters();
            }
        }))
    }

    /// Completes at the next large read.
    pub(super) async fn next(&self) {
        self.0.notified().await;
    }
}
