//! Holds a connection's plain calls back in their client, while the node's window is small.
//!
//! A node that refused three of four calls would have time for little else. HTTP/2 lets a server
//! lower its limit of concurrent streams at any time, and clients then queue their calls. h2 can
//! announce that limit only once. So the connection writes the further SETTINGS frames itself, and
//! hides their acknowledgements from h2 (see `frames`).
//!
//! A client that ignores the limit is read only after each [`EXCESS_PAUSE`]. Its calls and their
//! refusals then share system calls and log entries.
//!
//! Not reading the socket at all would make the node serve calls that have expired in it.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use coracle_server_base::lateness::TICK;
use coracle_server_request::admission::{Admission, Running, Share};
use coracle_server_request::call::context::Priority;
use tokio::io::AsyncWrite;
use tokio::time::{Sleep, sleep};

use super::http2::STREAMS_MAX;

/// A SETTINGS frame with SETTINGS_MAX_CONCURRENT_STREAMS, up to its value.
const SETTINGS: [u8; 11] = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3];
/// Pause in reading after a call beyond the window. The calls within it take about twice as long.
const EXCESS_PAUSE: Duration = Duration::from_millis(200);

/// A node's admission, once it serves data.
pub(super) type NodeAdmission = Arc<OnceLock<Arc<Admission>>>;

/// The open streams of one connection.
pub(super) struct Streams {
    admission: NodeAdmission,
    /// Its calls that count against the window. Set by the first.
    share: OnceLock<Arc<Share>>,
    /// Those calls and all others.
    open: AtomicUsize,
    /// Those calls that have begun since h2 last flushed. They may have ended already.
    begun: AtomicUsize,
    /// Whether a call beyond the window has begun since the last read.
    has_excess: AtomicBool,
}

/// Guard for one open stream.
pub(super) struct OpenStream(Arc<Streams>);

impl Streams {
    pub(super) fn new(admission: NodeAdmission) -> Arc<Streams> {
        let (share, open, begun, has_excess) = Default::default();
        Arc::new(Streams { admission, share, open, begun, has_excess })
    }

    /// Counts a call. One that is load stays so until its [`Running`] is dropped, and has a priority.
    pub(super) fn open(self: &Arc<Self>, path: &str) -> (OpenStream, Option<(Running, Priority)>) {
        self.open.fetch_add(1, Ordering::Relaxed);
        let load = self.admission.get().filter(|_| is_load(path)).map(|admission| {
            let share = self.share.get_or_init(|| Share::new(admission.clone()));
            let is_excess = share.has_filled_window();
            self.has_excess.fetch_or(is_excess, Ordering::Relaxed);
            let priority = if is_excess { Priority::Low } else { Priority::Normal };
            self.begun.fetch_add(1, Ordering::Relaxed);
            (share.begin(1), priority)
        });
        (OpenStream(self.clone()), load)
    }

    /// Returns the limit that should replace the `announced` one. Only a connection that has filled
    /// its window gets a lower one, and its other streams come on top.
    fn limit(&self, announced: usize) -> usize {
        let Some(share) = self.share.get() else { return STREAMS_MAX };
        let (calls, begun) = (share.operations(), self.begun.swap(0, Ordering::Relaxed));
        let window =
            share.window().filter(|window| announced < STREAMS_MAX || calls.max(begun) >= *window);
        let others = self.open.load(Ordering::Relaxed).saturating_sub(calls);
        window.map_or(STREAMS_MAX, |window| STREAMS_MAX.min(window + others))
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns whether a call keeps the node busy until its response begins. A take may only wait, and a
/// pipeline has a window of its own.
fn is_load(path: &str) -> bool {
    match path.strip_prefix("/coracle.v1.").and_then(|path| path.split_once('/')) {
        Some(("KvService", method)) => method != "Pipeline",
        Some(("QueueService", method)) => !matches!(method, "Take" | "Wait"),
        Some(("FeedService", method)) => method == "Snapshot",
        _ => false,
    }
}

/// The writer of a connection's limit.
pub(super) struct StreamLimit {
    streams: Arc<Streams>,
    announced: usize,
    /// The rest of a frame, which must precede all other output.
    unsent: Bytes,
    /// Wakes the connection while its limit is low. Its client may send nothing until that rises.
    tick: Option<Pin<Box<Sleep>>>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl StreamLimit {
    pub(super) fn new(streams: Arc<Streams>) -> StreamLimit {
        let (unsent, tick, pause) = Default::default();
        StreamLimit { streams, announced: STREAMS_MAX, unsent, tick, pause }
    }

    /// Waits until the connection may be read.
    pub(super) fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.streams.has_excess.swap(false, Ordering::Relaxed) && self.pause.is_none() {
            self.pause = Some(Box::pin(sleep(EXCESS_PAUSE)));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
            self.pause = None;
        }
        Poll::Ready(())
    }

    /// Begins a frame if the limit has changed, and returns whether it did. Call it only between two
    /// frames.
    pub(super) fn announce(&mut self, context: &mut Context<'_>) -> bool {
        let limit = self.streams.limit(self.announced);
        let is_due = limit != self.announced && self.unsent.is_empty();
        if is_due {
            self.announced = limit;
            self.unsent = [&SETTINGS[..], &(limit as u32).to_be_bytes()].concat().into();
        }
        if self.announced == STREAMS_MAX {
            self.tick = None;
        } else {
            while self.tick.as_mut().is_none_or(|tick| tick.as_mut().poll(context).is_ready()) {
                self.tick = Some(Box::pin(sleep(TICK)));
            }
        }
        is_due
    }

    /// Writes the rest of that frame.
    pub(super) fn poll_send(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_call_beyond_the_window_delays_the_next_read() {
        let admission = Admission::new(4_000, 100, CancellationToken::new());
        let streams = Streams::new(Arc::new(admission.into()));
        let mut limit = StreamLimit::new(streams.clone());
        let mut wait = async || {
            let began = Instant::now();
            std::future::poll_fn(|context| limit.poll_readable(context)).await;
            began.elapsed()
        };
        let open = || streams.open("/coracle.v1.KvService/Get");
        let _window: Vec<_> = (0..STREAMS_MAX).map(|_| open()).collect();
        assert_eq!(wait().await, Duration::ZERO);
        let _excess = open();
        assert_eq!([wait().await, wait().await], [EXCESS_PAUSE, Duration::ZERO]);
    }
}
