//! Formats configuration errors: the cause, the value's origin, the allowed values and a suggested
//! fix.

use std::fmt;

/// Error category. The printed form is stable, because scripts and searches rely on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The file is not TOML.
    Syntax,
    /// There is no such key or section.
    UnknownKey,
    /// Wrong type, such as a number instead of a string.
    Type,
    /// A duration or size without its unit.
    Unit,
    /// Right type, invalid format.
    Form,
    /// Too small or too large.
    Range,
    /// Inconsistent Raft timing.
    RaftTiming,
    /// Two listeners on one port.
    PortsClash,
    /// An unprotected listener on a non-loopback address.
    Insecure,
    /// A TLS setting on a node without credentials, or PEM text in place of a path.
    Credentials,
    /// The advertised address cannot be dialled.
    Advertise,
    /// The budgets exceed the available memory.
    Memory,
    /// Inconsistent log sizes.
    LogSizes,
    /// Too few seeds for an automatic init.
    Bootstrap,
}

impl Code {
    /// Returns the printed form.
    pub fn as_str(self) -> &'static str {
        match self {
            Code::Syntax => "SYNTAX",
            Code::UnknownKey => "UNKNOWN_KEY",
            Code::Type => "TYPE",
            Code::Unit => "UNIT",
            Code::Form => "FORM",
            Code::Range => "RANGE",
            Code::RaftTiming => "RAFT_TIMING",
            Code::PortsClash => "PORTS_CLASH",
            Code::Insecure => "INSECURE",
            Code::Credentials => "CREDENTIALS",
            Code::Advertise => "ADVERTISE",
            Code::Memory => "MEMORY",
            Code::LogSizes => "LOG_SIZES",
            Code::Bootstrap => "BOOTSTRAP",
        }
    }
}

/// Source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Not set. Some defaults depend on the machine's memory.
    Default,
    /// The file.
    File {
        /// Its path as it was given.
        path: String,
        /// Line number, 1-based.
        line: usize,
        /// Column in characters, 1-based.
        column: usize,
    },
    /// An environment variable.
    Env {
        /// Its name.
        name: String,
    },
    /// A positional argument of a command.
    Argument,
    /// The command line.
    Flag {
        /// As it was written: `--data-dir`, `--set raft.heartbeat_interval`.
        flag: String,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::File { path, line, column } => write!(f, "{path}:{line}:{column}"),
            Origin::Env { name } => write!(f, "environment variable {name}"),
            Origin::Argument => f.write_str("argument"),
            Origin::Flag { flag } => write!(f, "flag {flag}"),
        }
    }
}

/// The line of the file that a problem is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt {
    /// The whole line.
    pub line: String,
    /// Characters before the highlighted span.
    pub offset: usize,
    /// Length of the span in characters, within the line.
    pub len: usize,
}

/// One configuration error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Error category.
    pub code: Code,
    /// Description of the error, starting with the key if there is one.
    pub message: String,
    /// Where the value came from.
    pub origin: Origin,
    /// The file's line.
    pub excerpt: Option<Excerpt>,
    /// Allowed values; empty if not applicable.
    pub allowed: String,
    /// Suggested fix.
    pub fix: String,
}

impl fmt::Display for Problem {
    /// Writes several lines, without a trailing newline.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: {}\n  --> {}", self.code.as_str(), self.message, self.origin)?;
        if let (Some(excerpt), Origin::File { line, .. }) = (&self.excerpt, &self.origin) {
            let margin = " ".repeat(line.to_string().len());
            let (indent, carets) = (" ".repeat(excerpt.offset), "^".repeat(excerpt.len.max(1)));
            // Tabs would misalign the carets.
            let text = excerpt.line.replace('\t', " ");
            write!(f, "\n {margin} |\n {line} | {text}\n {margin} | {indent}{carets}")?;
        }
        if !self.allowed.is_empty() {
            write!(f, "\n  allowed: {}", self.allowed)?;
        }
        write!(f, "\n  fix:     {}", self.fix)
    }
}

impl std::error::Error for Problem {}

/// Error in a value, before its origin is attached.
#[derive(Clone, Debug)]
pub(super) struct ValueError {
    pub(super) code: Code,
    pub(super) message: String,
    pub(super) fix: String,
}

impl ValueError {
    pub(super) fn new(
        code: Code,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> ValueError {
        ValueError { code, message: message.into(), fix: fix.into() }
    }
}
