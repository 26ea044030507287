//! Gives each mailbox a socket pair, through which the engine wakes the owner without the GIL.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use coracle_bridge as bridge;
use pyo3::prelude::*;
use pyo3::types::PyList;

use crate::calls::Call;
use crate::engine::notice_fork;
use crate::failure::Failure;
use crate::{answer, collector};

/// Maximum wake-up bytes that one `take_into` reads. Rarely is there more than one; any rest wakes
/// the event loop again.
const WAKE_BYTES_MAX: usize = 64;

/// The answers that await one thread's call, one event loop or one hub of greenlets.
#[pyclass(frozen, weakref, module = "coracle_kv._native")]
pub(crate) struct Mailbox {
    answers: Arc<bridge::Mailbox>,
    sockets: Arc<Sockets>,
    /// Whether Python reads the wake-up byte, which lets it release the GIL and obey signals.
    is_blocking: bool,
}

/// Both ends, which close together: a late wake-up never raises `SIGPIPE`.
struct Sockets {
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Mailbox {
    /// Creates a mailbox. A blocking read of its socket gives up after `tick_ms`.
    #[new]
    fn new(is_blocking: bool, tick_ms: u64) -> PyResult<Mailbox> {
        notice_fork();
        let (reader, writer) = UnixStream::pair()?;
        reader.set_read_timeout(Some(Duration::from_millis(tick_ms)))?;
        reader.set_nonblocking(!is_blocking)?;
        writer.set_nonblocking(true)?;
        let sockets = Arc::new(Sockets { reader, writer });
        let shared = sockets.clone();
        let answers = Arc::new(bridge::Mailbox::new(move || shared.wake()));
        Ok(Mailbox { answers, sockets, is_blocking })
    }

    /// The descriptor that becomes readable when there are answers.
    #[getter]
    fn fd(&self) -> RawFd {
        self.sockets.reader.as_raw_fd()
    }

    /// Whether the mailbox belongs to the parent process.
    #[getter]
    fn is_inherited(&self) -> bool {
        self.answers.is_inherited()
    }

    /// Starts a call, or returns why it is refused.
    fn submit(&self, call: &Bound<'_, Call>) -> Option<Failure> {
        call.get().submit(&self.answers).err().map(Failure)
    }

    /// Appends the number and the result of each call that has ended. A returned list would be lost
    /// if a signal handler raised before it was stored.
    fn take_into(&self, answers: &Bound<'_, PyList>) -> PyResult<()> {
        if !self.is_blocking && !self.answers.is_inherited() {
            // The loop may report a socket that has no byte.
            drop((&self.sockets.reader).read(&mut [0; WAKE_BYTES_MAX]));
        }
        let (py, mut replies) = (answers.py(), self.answers.take().into_iter());
        collector::postponed(py, || {
            replies.try_for_each(|(id, result)| answers.append((id, answer::convert(py, result)?)))
        })
    }
}

impl Sockets {
    fn wake(&self) {
        // Any other error means a full buffer, whose bytes wake the owner.
        while (&self.writer).write(&[0]).is_err_and(|error| error.kind() == ErrorKind::Interrupted)
        {
        }
    }
}
