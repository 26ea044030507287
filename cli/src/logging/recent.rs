//! Keeps the latest log lines in memory, for `coracle support`.
//!
//! A bug report leaves the cluster, so it gets no line that may contain keys or credentials: no
//! audit lines, and from libraries only warnings and errors, whatever the configured filter says.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_server_security::audit::LOG_TARGET as AUDIT_TARGET;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::level::is_own;

/// Bytes of lines kept: a few thousand lines. The oldest give way.
const BYTES_MAX: usize = 1 << 20;
/// Longest line, so that one line cannot displace the others. The rest is cut off.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The latest lines. Clones share them.
#[derive(Clone, Default)]
pub(super) struct RecentLines(Arc<Mutex<Ring>>);

#[derive(Default)]
struct Ring {
    lines: VecDeque<Box<str>>,
    /// Bytes of `lines`, with one more for the end of each.
    bytes: usize,
}

impl RecentLines {
    /// Returns the lines, oldest first, without colours and line ends.
    pub(super) fn lines(&self) -> Vec<String> {
        self.ring().lines.iter().map(ToString::to_string).collect()
    }

    fn push(&self, line: &[u8]) {
        let line = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]);
        let line = without_colours(line.trim_end()).into_boxed_str();
        let mut ring = self.ring();
        ring.bytes += line.len() + 1;
        ring.lines.push_back(line);
        while ring.bytes > BYTES_MAX
            && let Some(oldest) = ring.lines.pop_front()
        {
            ring.bytes -= oldest.len() + 1;
        }
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        // Nothing panics between the changes of `lines` and `bytes`.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the escape sequences that style a line for a terminal. Each ends with `m`.
fn without_colours(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let first = parts.next();
    let rest = parts.map(|part| part.split_once('m').map_or("", |(_, text)| text));
    first.into_iter().chain(rest).collect()
}

/// Receives one line, which the formatter writes at once, and keeps it if it may.
pub(super) struct LineWriter<'a>(Option<&'a RecentLines>);

impl<'a> MakeWriter<'a> for RecentLines {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter(None)
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter<'a> {
        let is_warning = *metadata.level() <= Level::WARN && metadata.target() != AUDIT_TARGET;
        LineWriter((is_own(metadata) || is_warning).then_some(self))
    }
}

impl io::Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(recent) = self.0 {
            recent.push(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn lines_that_may_contain_keys_are_left_out() {
        let recent = RecentLines::default();
        let layer = tracing_subscriber::fmt::layer().with_writer(recent.clone());
        let subscriber = tracing_subscriber::registry().with(layer.with_ansi(true).without_time());
        tracing::subscriber::with_default(subscriber, || {
            tracing::debug!(target: "coracle_raft", shard = 7, "own");
            tracing::info!(target: "openraft", "entry");
            tracing::trace!(target: "h2", "header");
            tracing::error!(target: AUDIT_TARGET, "key");
            tracing::error!(target: "openraft", "failed");
        });
        assert_eq!(recent.lines(), ["DEBUG coracle_raft: own shard=7", "ERROR openraft: failed"]);
    }

    #[test]
    fn the_oldest_lines_give_way() {
        let recent = RecentLines::default();
        for number in 0..2_000 {
            recent.push(format!("{number:01023}\n").as_bytes());
        }
        let numbers = recent.lines().into_iter().map(|line| line.parse::<u32>().unwrap());
        assert!(numbers.eq(976..2_000));
        recent.push(&vec![b'x'; 2 * BYTES_MAX]);
        let lines = recent.lines();
        assert_eq!((lines.len(), lines[lines.len() - 1].len()), (1_008, LINE_BYTES_MAX));
    }
}
