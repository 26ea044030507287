//! Hashes every fault, operation and delivered message of a run, and optionally prints them. Two
//! runs of one seed must produce the same hash.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::EnvFilter;

/// Prints the logs of simulated nodes if `RUST_LOG` is set, for debugging tests.
pub fn init_logging() {
    if let Ok(filter) = EnvFilter::try_from_default_env() {
        let log = tracing_subscriber::fmt().with_env_filter(filter);
        // Another test in this process may have installed the subscriber.
        let _ = log.without_time().with_ansi(false).try_init();
    }
}

/// How much of a trace is printed.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, PartialOrd, Ord)]
pub enum Detail {
    /// Nothing.
    #[default]
    Silent,
    /// Faults, operations, elections.
    Events,
    /// Also every delivered message, to find where two runs diverge.
    Messages,
}

/// The trace of one run. Clones share it.
#[derive(Clone)]
pub struct Trace {
    began: Instant,
    detail: Detail,
    state: Arc<Mutex<State>>,
}

struct State {
    hash: u64,
    events: u64,
    messages: u64,
}

impl Trace {
    /// Starts a trace at the runtime's current time.
    pub fn begin(detail: Detail) -> Trace {
        // The offset basis of FNV-1a.
        let state = State { hash: 0xcbf2_9ce4_8422_2325, events: 0, messages: 0 };
        Trace { began: Instant::now(), detail, state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the time since the start of the run.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the time since the start of the run, in microseconds.
    pub fn now_us(&self) -> u64 {
        self.elapsed().as_micros() as u64
    }

    /// Records an event.
    pub fn event(&self, what: fmt::Arguments<'_>) {
        self.line(what, Detail::Events);
    }

    /// Records an event that is printed only at message verbosity.
    pub fn detail(&self, what: fmt::Arguments<'_>) {
        self.line(what, Detail::Messages);
    }

    fn line(&self, what: fmt::Arguments<'_>, level: Detail) {
        let now = self.now_us();
        let line = what.to_string();
        let mut state = self.state.lock();
        state.events += 1;
        state.fold(&now.to_le_bytes());
        state.fold(line.as_bytes());
        drop(state);
        if self.detail >= level {
            println!("{:>10.3}  {line}", now as f64 / 1_000.0);
        }
    }

    /// Records a delivered message, identified by `numbers`.
    pub fn message(&self, numbers: &[u64]) {
        let now = self.now_us();
        let mut state = self.state.lock();
        state.messages += 1;
        state.fold(&now.to_le_bytes());
        for number in numbers {
            state.fold(&number.to_le_bytes());
        }
        drop(state);
        if self.detail >= Detail::Messages {
            println!("{:>10.3}  message {numbers:?}", now as f64 / 1_000.0);
        }
    }

    /// Returns the current hash.
    pub fn hash(&self) -> u64 {
        self.state.lock().hash
    }

    /// Returns the number of messages delivered.
    pub fn messages(&self) -> u64 {
        self.state.lock().messages
    }
}

impl State {
    /// FNV-1a.
    fn fold(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
