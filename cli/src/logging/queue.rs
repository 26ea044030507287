//! Queues log lines for a thread that writes them, so that a stalled reader of the log stops no
//! other work. Lines that do not fit are dropped and counted.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coracle_server_security::audit::LOG_TARGET as AUDIT_TARGET;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Queued bytes from which ordinary lines are dropped: some ten thousand lines, which outlast the
/// restart of a log collector. The writer holds at most one more queue.
const BYTES_MAX: usize = 2 << 20;
/// Longest wait for the reader at exit and after a panic. Shorter than the 2 s after which a fatal
/// error aborts the process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The treatment of a line when the queue fills.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Priority {
    /// Waits for room. Only the audit log's own job writes these, and its queue counts the events
    /// that are lost meanwhile.
    Audit,
    /// Is dropped.
    Ordinary,
    /// Has a reserve, because an error may be the last line of the process.
    Error,
}

impl Priority {
    fn queued_bytes_max(self) -> usize {
        match self {
            // A busy audit log must leave room for the other lines.
            Priority::Audit => BYTES_MAX / 2,
            Priority::Ordinary => BYTES_MAX,
            Priority::Error => BYTES_MAX + BYTES_MAX / 2,
        }
    }
}

/// The lines that wait for the writer. Clones share them.
#[derive(Clone, Default)]
pub(super) struct LineQueue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the writer.
    filled: Condvar,
    /// Wakes those who wait for room or for a flush.
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    lines: Vec<Vec<u8>>,
    /// Bytes of `lines`.
    bytes: usize,
    /// Lines dropped since the last report.
    dropped: u64,
    /// Whether the writer holds lines that it has not written yet.
    is_writing: bool,
    /// Whether a flush has already given up on the lines that the writer holds.
    is_stalled: bool,
    /// Whether audit lines have stopped waiting for room.
    is_closing: bool,
}

impl LineQueue {
    /// Starts the thread that writes to `sink`. It passes the number of dropped lines to `report`,
    /// and lasts as long as the process, because a blocked write cannot be cancelled.
    pub(super) fn start(
        sink: impl Write + Send + 'static,
        report: impl Fn(u64) + Send + 'static,
    ) -> io::Result<LineQueue> {
        let queue = LineQueue::default();
        let writer = queue.clone();
        let thread = std::thread::Builder::new().name("log".to_owned());
        thread.spawn(move || writer.write_lines(sink, report))?;
        Ok(queue)
    }

    /// Queues a line with its line end, or counts it as dropped.
    pub(super) fn push(&self, line: &[u8], priority: Priority) {
        let line = line.to_vec();
        let mut state = self.state();
        let mut bytes_max = priority.queued_bytes_max();
        if priority == Priority::Audit {
            let must_wait = |state: &mut State| state.bytes >= bytes_max && !state.is_closing;
            let waited = self.0.emptied.wait_while(state, must_wait);
            state = waited.unwrap_or_else(PoisonError::into_inner);
            bytes_max = Priority::Ordinary.queued_bytes_max();
        }
        if state.bytes >= bytes_max {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push(line);
        drop(state);
        self.0.filled.notify_one();
    }

    /// Makes audit lines ordinary ones, so that a stopping node does not wait for the reader.
    pub(super) fn close(&self) {
        self.state().is_closing = true;
        self.0.emptied.notify_all();
    }

    /// Waits until all lines are written, for at most [`FLUSH_TIMEOUT`]. Returns whether they are.
    pub(super) fn flush(&self) -> bool {
        let is_pending = |state: &State| state.is_writing || !state.lines.is_empty();
        let must_wait = |state: &mut State| is_pending(state) && !state.is_stalled;
        let waited = self.0.emptied.wait_timeout_while(self.state(), FLUSH_TIMEOUT, must_wait);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.is_stalled = is_pending(&state);
        !state.is_stalled
    }

    fn write_lines(&self, mut sink: impl Write, report: impl Fn(u64)) {
        let mut failed = 0;
        loop {
            let (lines, dropped) = self.take();
            // The queue is empty now, so the report takes the place of the dropped lines.
            if dropped > 0 {
                report(dropped);
            }
            // One write per line, so that processes which share a pipe do not mix their lines.
            for line in lines {
                match sink.write_all(&line) {
                    Err(_) => failed += 1,
                    Ok(()) if failed > 0 => report(std::mem::take(&mut failed)),
                    Ok(()) => {}
                }
            }
        }
    }

    /// Marks the previous lines as written, and waits for more. Also returns the number dropped.
    fn take(&self) -> (Vec<Vec<u8>>, u64) {
        let mut state = self.state();
        (state.is_writing, state.is_stalled) = (false, false);
        self.0.emptied.notify_all();
        let waited = self.0.filled.wait_while(state, |state| state.lines.is_empty());
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        (state.is_writing, state.bytes) = (true, 0);
        self.0.emptied.notify_all();
        (std::mem::take(&mut state.lines), std::mem::take(&mut state.dropped))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics between the changes of `lines` and `bytes`.
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Receives one line, which the formatter writes at once.
pub(super) struct LineWriter<'a>(&'a LineQueue, Priority);

impl<'a> MakeWriter<'a> for LineQueue {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter(self, Priority::Ordinary)
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter<'a> {
        let priority = match metadata.target() {
            AUDIT_TARGET => Priority::Audit,
            _ if *metadata.level() == Level::ERROR => Priority::Error,
            _ => Priority::Ordinary,
        };
        LineWriter(self, priority)
    }
}

impl Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(line, self.1);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::sync::mpsc;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    fn line(number: usize) -> Vec<u8> {
        format!("{number:01023}\n").into_bytes()
    }

    #[test]
    fn a_stalled_reader_costs_lines_and_learns_how_many() {
        let (reader, sink) = io::pipe().unwrap();
        let (reported, reports) = mpsc::channel();
        let queue = LineQueue::start(sink, move |dropped| reported.send(dropped).unwrap()).unwrap();
        let pushed = 4 * BYTES_MAX / 1_024;
        (0..pushed).for_each(|number| queue.push(&line(number), Priority::Ordinary));
        queue.push(b"fatal\n", Priority::Error);
        assert!(queue.state().bytes <= BYTES_MAX + 1_024);
        assert!(!queue.flush(), "nobody reads");

        let lines = BufReader::new(reader).lines().map(Result::unwrap);
        let read = lines.take_while(|line| line != "fatal");
        let numbers: Vec<usize> = read.map(|line| line.parse().unwrap()).collect();
        assert!(numbers.is_sorted() && numbers.len() < pushed);
        assert_eq!(numbers.len() as u64 + reports.try_iter().sum::<u64>(), pushed as u64);
    }

    #[test]
    fn audit_lines_wait_for_room_until_the_node_stops() {
        let queue = LineQueue::default();
        queue.push(&vec![b'x'; BYTES_MAX], Priority::Ordinary);
        let (audit, (done, finished)) = (queue.clone(), mpsc::channel());
        std::thread::spawn(move || {
            for line in [vec![b'a'; BYTES_MAX], b"last".to_vec()] {
                audit.push(&line, Priority::Audit);
                done.send(()).unwrap();
            }
        });
        assert!(finished.recv_timeout(Duration::from_millis(50)).is_err());
        assert_eq!(queue.take().1, 0);
        finished.recv_timeout(DEADLINE).unwrap();
        queue.close();
        finished.recv_timeout(DEADLINE).unwrap();
        let (lines, dropped) = queue.take();
        assert_eq!((lines.len(), dropped), (1, 1));
    }
}
