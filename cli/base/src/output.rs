//! Prints all CLI output: tables, JSON, errors and progress. Decides whether to use colours and
//! redraw lines.
//!
//! Data goes to standard output and everything else to standard error, so a pipe receives only
//! data.

mod human;
mod progress;
mod table;

use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anstream::{AutoStream, ColorChoice};
use serde::Serialize;
use terminal_size::terminal_size_of;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use crate::failure::Failure;
use crate::options::{ColorMode, Format, Global};
use crate::quote::printable_json;

pub use coracle_proto::units::{DAY_MS, bytes, count, duration, exact_duration, latency};
pub use coracle_proto::utc::{date, timestamp};
pub use human::{count_of, plural};
pub use progress::Progress;
pub use table::{Column, render};

/// Version of the `-o json` schema. Fields may be added but never removed.
const API_VERSION: &str = "coracle.cli/v1";

/// Escape sequence that moves the cursor home and clears the screen.
const CLEAR: &[u8] = b"\x1b[H\x1b[J";

/// Width in columns if the terminal size is unknown.
const WIDTH_DEFAULT: usize = 80;

/// The output streams and options. One per process.
pub struct Output {
    format: Format,
    headers: bool,
    verbose: bool,
    colour: bool,
    stdout_terminal: bool,
    stderr_terminal: bool,
    /// Whether to clear the terminal before the next output.
    clear_next: AtomicBool,
    stdout: Mutex<BufWriter<io::Stdout>>,
    /// If set, data collects here and messages are dropped.
    captured: Option<Mutex<Vec<u8>>>,
    /// If set, it also receives each message.
    listener: Option<Listener>,
}

/// A receiver of a command's messages.
type Listener = Box<dyn Fn(&str) + Send + Sync>;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a, T> {
    api_version: &'static str,
    kind: &'a str,
    #[serde(flatten)]
    content: T,
}

#[derive(Serialize)]
struct Items<'a, T> {
    items: &'a [T],
}

impl Output {
    /// Creates the output from the global options.
    pub fn new(global: &Global) -> Output {
        let stderr_terminal = io::stderr().is_terminal() && !is_dumb();
        let wants_colour = AutoStream::choice(&io::stderr()) != ColorChoice::Never;
        Output {
            format: global.output,
            headers: !global.no_headers,
            verbose: global.verbose,
            colour: match global.color {
                ColorMode::Always => true,
                ColorMode::Never => false,
                ColorMode::Auto => stderr_terminal && wants_colour,
            },
            stdout_terminal: io::stdout().is_terminal(),
            stderr_terminal,
            clear_next: AtomicBool::new(false),
            stdout: Mutex::new(BufWriter::with_capacity(64 << 10, io::stdout())),
            captured: None,
            listener: None,
        }
    }

    /// Creates an output that prints nothing, and keeps its data for [`Output::take_captured`].
    pub fn capturing(format: Format) -> Output {
        Output {
            stdout_terminal: false,
            stderr_terminal: false,
            captured: Some(Mutex::default()),
            ..Output::new(&Global { output: format, ..Global::default() })
        }
    }

    /// Passes each message to `listener`, also if it is not printed.
    #[must_use]
    pub fn with_listener(self, listener: impl Fn(&str) + Send + Sync + 'static) -> Output {
        Output { listener: Some(Box::new(listener)), ..self }
    }

    /// Returns the data that was captured since the previous call.
    pub fn take_captured(&self) -> Vec<u8> {
        let Some(captured) = &self.captured else { return Vec::new() };
        std::mem::take(&mut *captured.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the format selected by `-o`.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Returns whether the format is JSON or JSON Lines.
    pub fn is_json(&self) -> bool {
        matches!(self.format, Format::Json | Format::Jsonl)
    }

    /// Returns whether standard output is a terminal.
    pub fn is_terminal(&self) -> bool {
        self.stdout_terminal
    }

    /// Returns the terminal's width in columns, or the default.
    pub fn width(&self) -> usize {
        let size = terminal_size_of(io::stdout()).filter(|_| self.stdout_terminal);
        size.map_or(WIDTH_DEFAULT, |(width, _)| usize::from(width.0))
    }

    /// Clears the terminal before the next output. Has no effect on pipes and files.
    pub fn clear_screen(&self) {
        self.clear_next.store(self.stdout_terminal && !is_dumb(), Ordering::Relaxed);
    }

    /// Writes raw bytes to standard output.
    pub fn data(&self, bytes: &[u8]) -> Result<(), Failure> {
        if let Some(captured) = &self.captured {
            captured.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
            return Ok(());
        }
        let mut stdout = self.stdout();
        let clear: &[u8] = if self.clear_next.swap(false, Ordering::Relaxed) { CLEAR } else { b"" };
        let written = stdout.write_all(clear).and_then(|()| stdout.write_all(bytes));
        checked(written.and_then(|()| if self.stdout_terminal { stdout.flush() } else { Ok(()) }))
    }

    /// Writes a line to standard output.
    pub fn line(&self, text: &str) -> Result<(), Failure> {
        self.data(format!("{text}\n").as_bytes())
    }

    /// Flushes standard output.
    pub fn flush(&self) -> Result<(), Failure> {
        checked(self.stdout().flush())
    }

    /// Waits until standard output is a pipe that has lost its reader. A command that rarely writes
    /// would otherwise learn that only from its next line.
    pub async fn closed(&self) -> Failure {
        // The checked constructor would make the pipe non-blocking for all its writers.
        let copy = io::stdout().as_fd().try_clone_to_owned();
        if self.captured.is_none()
            && let Ok(pipe) = copy.and_then(pipe::Sender::from_owned_fd_unchecked)
            && pipe.ready(Interest::ERROR).await.is_ok()
        {
            return Failure::pipe_closed();
        }
        // A file cannot be polled, and has no reader to lose.
        std::future::pending().await
    }

    /// Prints one result as a JSON document or as `text`.
    pub fn item<T: Serialize>(
        &self,
        kind: &str,
        item: &T,
        text: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Json | Format::Jsonl => self.document(kind, item),
            Format::Table | Format::Wide => self.line(&text()),
        }
    }

    /// Prints a list as JSON, JSON Lines or a table.
    pub fn list<T: Serialize>(
        &self,
        kind: &str,
        columns: &[Column<T>],
        items: &[T],
    ) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.document(kind, &Items { items }),
            Format::Jsonl => items.iter().try_for_each(|item| self.json_line(item)),
            Format::Table | Format::Wide => {
                let wide = self.format == Format::Wide;
                self.data(render(columns, items, wide, self.headers).as_bytes())
            }
        }
    }

    /// Prints one JSON value on its own line.
    pub fn json_line<T: Serialize>(&self, item: &T) -> Result<(), Failure> {
        self.line(&json(item)?)
    }

    /// Starts a streamed list. Only for `-o json`.
    pub fn list_begin(&self, kind: &str) -> Result<(), Failure> {
        let (version, kind) = (json(&API_VERSION)?, json(&kind)?);
        self.data(format!("{{\"apiVersion\":{version},\"kind\":{kind},\"items\":[").as_bytes())
    }

    /// Prints an item of a streamed list.
    pub fn list_item<T: Serialize>(&self, is_first: bool, item: &T) -> Result<(), Failure> {
        let separator = if is_first { "" } else { "," };
        self.data(format!("{separator}\n{}", json(item)?).as_bytes())
    }

    /// Ends a streamed list.
    pub fn list_end(&self) -> Result<(), Failure> {
        self.data(b"\n]}\n")
    }

    /// Prints a message to standard error.
    pub fn note(&self, text: &str) {
        if let Some(listener) = &self.listener {
            listener(text);
        }
        if self.captured.is_none() {
            // There is nowhere to report a failure to print this.
            let _ = writeln!(io::stderr().lock(), "{text}");
        }
    }

    /// Prints a command's error to standard error.
    pub fn failure(&self, failure: &Failure) {
        if !failure.what.is_empty() {
            self.note(&self.failure_text(failure));
        }
    }

    /// Formats a command's error, without a final line end.
    pub fn failure_text(&self, failure: &Failure) -> String {
        let mut text = format!("{} {}", self.paint("coracle:", "1;31"), failure.what);
        if let Some(details) = failure.details.as_ref().filter(|_| self.verbose) {
            text.push_str(&format!("\n  details: {details}"));
        }
        if let Some(next) = &failure.next {
            text.push_str(&format!("\n  next: {next}"));
        }
        text
    }

    /// Prints clap's usage error or help text.
    pub fn usage(error: &clap::Error) {
        // There is nowhere to report a failure to print this.
        let _ = error.print();
    }

    /// Creates a progress indicator on standard error.
    pub fn progress(&self) -> Progress {
        Progress::new(self.stderr_terminal)
    }

    /// Styles text with an SGR parameter if colours are enabled.
    pub fn paint(&self, text: &str, sgr: &str) -> String {
        match self.colour {
            true => format!("\x1b[{sgr}m{text}\x1b[0m"),
            false => text.to_owned(),
        }
    }

    /// Prints a JSON document, whatever the format.
    pub fn document<T: Serialize>(&self, kind: &str, content: &T) -> Result<(), Failure> {
        self.json_line(&Document { api_version: API_VERSION, kind, content })
    }

    fn stdout(&self) -> MutexGuard<'_, BufWriter<io::Stdout>> {
        // A panic while printing leaves at most half a line.
        self.stdout.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_dumb() -> bool {
    std::env::var_os("TERM").is_some_and(|term| term == "dumb")
}

fn json<T: Serialize + ?Sized>(item: &T) -> Result<String, Failure> {
    serde_json::to_string(item)
        .map(printable_json)
        .map_err(|error| Failure::failed(format!("cannot write the result as JSON: {error}")))
}

fn checked(written: io::Result<()>) -> Result<(), Failure> {
    written.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::pipe_closed(),
        _ => Failure::failed(format!("cannot write to standard output: {error}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_contains_no_control_characters() {
        assert_eq!(json("\x1b\u{9b}§\u{202e}").unwrap(), r#""\u001b\u009b§\u202e""#);
    }
}
