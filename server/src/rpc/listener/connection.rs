//! Wraps one client connection: holds its slot, counts its calls, and decides when to send GOAWAY.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use coracle_server_base::net::Stream;
use coracle_server_base::net::strangers::Stranger;
use coracle_server_security::tls::Channel;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::server::Connected;

use super::frames::FrameFilter;
use super::limiter::ConnectionSlot;
use super::stream_limit::StreamLimit;
use crate::rpc::close_signal::CloseSignal;

/// How long a closing connection waits for a moment without calls. Short, because shutdown waits
/// for it.
pub(crate) const GOAWAY_WAIT: Duration = Duration::from_secs(1);

/// Time for which a retired cluster keeps a client's connection. A load balancer leads only a new
/// one to the new primary, and a lock must be renewed there before it expires.
const RETIRED_AGE_MAX: Duration = Duration::from_secs(2);

/// A client connection, which holds its slot until it is closed.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    close_signal: CloseSignal,
    frames: FrameFilter,
    limit: StreamLimit,
    /// Set while the connection counts as unauthenticated.
    stranger: Option<(Stranger, Channel)>,
    /// Whether the HTTP/2 codec exists, which has then flushed its settings.
    has_flushed: bool,
    _slot: ConnectionSlot,
    _closed: DropGuard,
}

/// Shutdown handle of a connection.
pub(super) struct Closer {
    close_signal: CloseSignal,
    closed: CancellationToken,
    pub(super) calls: CallCounter,
    /// Whether a call has come that accepts only a primary. Other connections are those of
    /// commands that work on this cluster, such as the switchover itself.
    pub(super) needs_primary: Arc<AtomicBool>,
}

/// Number of calls in flight on a connection, excluding streams that last as long as it does.
#[derive(Clone, Default)]
pub(super) struct CallCounter(Arc<(AtomicUsize, Notify)>);

/// Guard for one call in flight.
pub(super) struct CallGuard(CallCounter);

impl CallCounter {
    /// Counts a call until the guard is dropped.
    pub(super) fn begin(&self) -> CallGuard {
        self.0.0.fetch_add(1, Ordering::AcqRel);
        CallGuard(self.clone())
    }

    /// Waits until no call is in flight.
    async fn wait_idle(&self) {
        let (open, idle) = &*self.0;
        while open.load(Ordering::Acquire) > 0 {
            idle.notified().await;
        }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let (open, idle) = &*self.0.0;
        if open.fetch_sub(1, Ordering::AcqRel) == 1 {
            idle.notify_one();
        }
    }
}

impl Connection {
    pub(super) fn new(
        stream: Box<dyn Stream>,
        limit: StreamLimit,
        slot: ConnectionSlot,
        stranger: Option<(Stranger, Channel)>,
    ) -> (Connection, Closer) {
        let (close_signal, closed) = (CloseSignal::default(), CancellationToken::new());
        let closer = Closer {
            close_signal: close_signal.clone(),
            closed: closed.clone(),
            calls: CallCounter::default(),
            needs_primary: Arc::default(),
        };
        let (frames, _closed) = (FrameFilter::new(close_signal.0.clone()), closed.drop_guard());
        let (has_flushed, _slot) = (false, slot);
        let connection = Connection {
            stream,
            close_signal,
            frames,
            limit,
            stranger,
            has_flushed,
            _slot,
            _closed,
        };
        (connection, closer)
    }

    /// Waits until h2 may write.
    fn poll_writable(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_evicted(context)?;
        self.limit.poll_send(&mut self.stream, context)
    }

    /// Fails once the connection is evicted. Reads and writes both call it, since a client can
    /// block either. GOAWAY would not do: a stranger can ignore it.
    fn check_evicted(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.stranger.take_if(|(_, channel)| channel.is_authenticated());
        match self.stranger.as_mut().map(|(stranger, _)| Pin::new(stranger).poll(context)) {
            Some(Poll::Ready(())) => Err(io::ErrorKind::ConnectionAborted.into()),
            _ => Ok(()),
        }
    }
}

impl Closer {
    /// Waits until GOAWAY is due or the client has disconnected. Then ends the long-lived streams,
    /// which would keep the connection open forever.
    ///
    /// Prefers a moment without calls, for up to [`GOAWAY_WAIT`]: hyper's client, which tonic uses,
    /// cancels the next call if GOAWAY arrives while others are in flight.
    pub(super) async fn wait(
        self,
        age: Option<Duration>,
        closing: CancellationToken,
        mut retired: watch::Receiver<bool>,
    ) {
        let misdirected = async {
            loop {
                sleep(RETIRED_AGE_MAX).await;
                if retired.wait_for(|is_retired| *is_retired).await.is_err() {
                    std::future::pending::<()>().await;
                }
                if self.needs_primary.load(Ordering::Relaxed) {
                    return;
                }
            }
        };
        let aged_out = async {
            match age {
                Some(age) => sleep(age).await,
                None => std::future::pending().await,
            }
        };
        let due = async {
            tokio::select! {
                () = closing.cancelled() => {}
                () = aged_out => {}
                () = misdirected => {}
            }
            // The connection may never be idle.
            let _ = timeout(GOAWAY_WAIT, self.calls.wait_idle()).await;
        };
        tokio::select! {
            () = self.closed.cancelled() => {}
            () = due => {}
        }
        self.close_signal.0.cancel();
    }
}

impl Connected for Connection {
    type ConnectInfo = CloseSignal;

    fn connect_info(&self) -> CloseSignal {
        self.close_signal.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_evicted(context)?;
        ready!(self.limit.poll_readable(context));
        let Connection { stream, frames, .. } = &mut *self;
        frames.poll_read(Pin::new(stream), context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writable(context))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    /// h2 flushes only whole frames, and does so after every event.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.frames.has_acknowledged && self.limit.announce(context) {
            self.frames.settings_owed += 1;
        }
        ready!(self.poll_writable(context))?;
        self.has_flushed = true;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_evicted(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writable(context))?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    /// Denies vectored writes while h2 creates its codec. h2 then copies messages of up to 1 KiB,
    /// instead of 256 bytes, so that they share one write with their trailers and with other
    /// responses. It asks again for each write, and so still sends larger ones without a copy.
    fn is_write_vectored(&self) -> bool {
        self.has_flushed && self.stream.is_write_vectored()
    }
}
