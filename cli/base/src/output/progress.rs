//! Displays progress on standard error: one redrawn line on a terminal, otherwise a new line every
//! few seconds.

use std::io::{self, Write};
use std::time::{Duration, Instant};

/// Update interval on a terminal. Looks smooth and is cheap.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Update interval for logs and pipes. Frequent enough to show progress.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// A progress line. Erased on drop.
pub struct Progress {
    terminal: bool,
    /// Whether there is an input prompt below the progress line. The prompt is never redrawn.
    has_prompt: bool,
    updated_at: Instant,
    drawn: bool,
}

/// Returns the terminal sequence that replaces the previous text.
fn redraw_sequence(text: &str, has_prompt: bool, drawn: bool) -> String {
    match (has_prompt, drawn) {
        (false, _) => format!("\r\x1b[K{text}"),
        (true, false) => format!("\r\x1b[K{text}\n> "),
        // Restore the cursor to the end of the user's input.
        (true, true) => format!("\x1b7\x1b[A\r\x1b[K{text}\x1b8"),
    }
}

impl Progress {
    pub(super) fn new(terminal: bool) -> Progress {
        Progress { terminal, has_prompt: false, updated_at: Instant::now(), drawn: false }
    }

    /// Adds an input prompt below the progress line. Progress texts must then fit on one line.
    #[must_use]
    pub fn with_prompt(self) -> Progress {
        Progress { has_prompt: true, ..self }
    }

    /// Records that Enter moved the cursor off the prompt, so the next update starts below it.
    pub fn entered(&mut self) {
        self.drawn = false;
    }

    /// Shows the text if an update is due.
    pub fn update(&mut self, text: impl FnOnce() -> String) {
        let interval = if self.terminal { REDRAW_INTERVAL } else { LINE_INTERVAL };
        if self.updated_at.elapsed() < interval {
            return;
        }
        self.updated_at = Instant::now();
        let mut stderr = io::stderr().lock();
        // There is nowhere to report a failed write to standard error.
        let _ = match self.terminal {
            true => write!(stderr, "{}", redraw_sequence(&text(), self.has_prompt, self.drawn))
                .and_then(|()| stderr.flush()),
            false => writeln!(stderr, "{}", text()),
        };
        self.drawn = true;
    }

    /// Erases the progress line so that other text can be printed.
    pub fn clear(&mut self) {
        if self.terminal && self.drawn {
            let mut stderr = io::stderr().lock();
            let erase = if self.has_prompt { "\r\x1b[K\x1b[A\x1b[K" } else { "\r\x1b[K" };
            let _ = write!(stderr, "{erase}").and_then(|()| stderr.flush());
            self.drawn = false;
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redraw_preserves_the_prompt() {
        assert!(redraw_sequence("p99 174 ms", true, false).ends_with("p99 174 ms\n> "));
        let again = redraw_sequence("p99 175 ms", true, true);
        assert!(
            again.starts_with("\x1b7\x1b[A") && again.ends_with("p99 175 ms\x1b8"),
            "{again:?}"
        );
    }
}
