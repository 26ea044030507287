//! Gives each mailbox a socket pair, through which the engine wakes the owner without the GIL.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use coracle_bridge as bridge;
use pyo3::prelude::*;

use crate::answer;
use crate::calls::Call;
use crate::failure::Failure;

/// Maximum wake-up bytes that one `take` reads. Rarely is there more than one; any rest wakes the
/// event loop again.
const WAKE_BYTES_MAX: usize = 64;

/// The answers that await one blocking call or one event loop.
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
    #[new]
    fn new(is_blocking: bool) -> PyResult<Mailbox> {
        let (reader, writer) = UnixStream::pair()?;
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

    /// Returns the number and the result of each call that has ended.
    fn take(&self, py: Python<'_>) -> PyResult<Vec<(u64, Py<PyAny>)>> {
        if !self.is_blocking {
            // The loop may report a socket that has no byte.
            drop((&self.sockets.reader).read(&mut [0; WAKE_BYTES_MAX]));
        }
        let replies = self.answers.take().into_iter();
        replies.map(|(id, result)| Ok((id, answer::convert(py, result)?))).collect()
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
