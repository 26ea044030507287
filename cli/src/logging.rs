//! Sets up a node's log on standard error, with a level that operators can change for a while and a
//! copy of the latest lines for bug reports. Only the thread of `queue` writes to standard error.

mod level;
mod recent;
mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::exact_duration;
use coracle_server_base::activity::{LOG_LEVEL_LASTS_MAX, LogControl, install_log_control};
use coracle_server_base::config::{Config, LogFormat};
use tokio::runtime::Handle;
use tracing::Level;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

use crate::log_throttle::LogThrottle;
use level::{AdjustableFilter, TemporaryLevel};
use queue::{LineQueue, Priority};
use recent::RecentLines;

/// The log of this process. Dropping it gives the reader a moment to take the last lines.
pub(crate) struct Log {
    /// The rate limiter of repeated lines.
    pub(crate) throttle: LogThrottle,
    /// Whether lines are JSON.
    pub(crate) is_json: bool,
    queue: LineQueue,
}

impl Log {
    /// Writes text as it is, whatever the filter and the format.
    pub(crate) fn print(&self, text: &str) {
        self.queue.push(format!("{text}\n").as_bytes(), Priority::Error);
    }

    /// Keeps the audit log from delaying the node's stop.
    pub(crate) fn close(&self) {
        self.queue.close();
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.queue.close();
        self.queue.flush();
    }
}

/// Installs the subscriber, the panic hook and the log control.
pub(crate) fn start(config: &Config) -> Result<Log, Failure> {
    let configured = config.observability.log_filter.clone();
    let filter = EnvFilter::try_new(&configured)
        .map_err(|error| Failure::usage(format!("observability.log_filter: {error}")))?;
    let terminal = std::io::stderr().is_terminal();
    let json = match config.observability.log_format {
        LogFormat::Json => true,
        LogFormat::Text => false,
        LogFormat::Auto => !terminal,
    };
    let (throttle, control) = (LogThrottle::default(), Control::new(configured));
    let report = |dropped: u64| {
        tracing::error!(dropped, "dropped log lines: the reader of standard error fell behind");
    };
    let queue = LineQueue::start(std::io::stderr(), report)
        .map_err(|error| Failure::failed(format!("cannot start the log's thread: {error}")))?;
    queue_panics(queue.clone());
    let writer = queue.clone().and(control.recent.clone());
    // Use colours only on a terminal.
    let lines = fmt::layer().with_writer(writer).with_ansi(terminal);
    let filter = AdjustableFilter::new(filter, control.level.clone());
    let logs = tracing_subscriber::registry().with(filter);
    match json {
        true => logs.with(lines.json().with_filter(throttle.clone())).init(),
        false => logs.with(lines.with_filter(throttle.clone())).init(),
    }
    install_log_control(Arc::new(control));
    Ok(Log { throttle, is_json: json, queue })
}

/// Replaces the default panic hook, which writes to standard error on the thread that panics.
fn queue_panics(queue: LineQueue) {
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text.push_str(&format!("stack backtrace:\n{backtrace}"));
        }
        queue.push(text.as_bytes(), Priority::Error);
        // The process may abort while it unwinds.
        queue.flush();
    }));
}

struct Control {
    /// The setting `observability.log_filter`.
    configured: String,
    level: TemporaryLevel,
    recent: RecentLines,
    runtime: Handle,
    /// Number of the latest change; only its timer may restore the level. Also orders the changes.
    latest: Arc<Mutex<u64>>,
    timer: Mutex<Option<tokio::task::AbortHandle>>,
}

impl Control {
    fn new(configured: String) -> Control {
        Control {
            configured,
            level: TemporaryLevel::default(),
            recent: RecentLines::default(),
            runtime: Handle::current(),
            latest: Arc::default(),
            timer: Mutex::default(),
        }
    }
}

impl LogControl for Control {
    fn set_level(&self, name: &str, lasts: Duration) -> Result<String, String> {
        let level = parse_level(name)?;
        let time = exact_duration(u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX));
        if lasts.is_zero() || lasts > LOG_LEVEL_LASTS_MAX {
            return Err(format!("a log level can last from 1ms to 1d, not {time}"));
        }
        // A panic cannot leave a number or a handle inconsistent.
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        *latest += 1;
        tracing::warn!(to = name, lasts = time, "changing the log level");
        self.level.set(Some(level));
        let (change, changes, temporary) = (*latest, self.latest.clone(), self.level.clone());
        let expiry = tokio::time::Instant::now() + lasts;
        let restore = self.runtime.spawn(async move {
            tokio::time::sleep_until(expiry).await;
            let latest = changes.lock().unwrap_or_else(PoisonError::into_inner);
            if *latest == change {
                temporary.set(None);
                tracing::warn!("the configured log level applies again");
            }
        });
        let mut timer = self.timer.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(earlier) = timer.replace(restore.abort_handle()) {
            earlier.abort();
        }
        Ok(self.configured.clone())
    }

    fn recent_lines(&self) -> Vec<String> {
        self.recent.lines()
    }
}

fn parse_level(name: &str) -> Result<Level, String> {
    match name {
        "error" => Ok(Level::ERROR),
        "warn" => Ok(Level::WARN),
        "info" => Ok(Level::INFO),
        "debug" => Ok(Level::DEBUG),
        "trace" => Ok(Level::TRACE),
        _ => Err("the log level must be error, warn, info, debug or trace".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn the_latest_change_decides_when_the_level_returns() {
        level::tests::protect_other_tests();
        let control = Control::new("info".to_owned());
        assert_eq!(control.set_level("debug", MINUTE), Ok("info".to_owned()));
        assert_eq!(control.level.get(), Some(Level::DEBUG));
        control.set_level("trace", 3 * MINUTE).unwrap();
        tokio::time::sleep(2 * MINUTE).await;
        assert_eq!(control.level.get(), Some(Level::TRACE));
        tokio::time::sleep(2 * MINUTE).await;
        assert_eq!(control.level.get(), None);
    }

    #[tokio::test]
    async fn wrong_arguments_change_nothing() {
        let control = Control::new("info".to_owned());
        let too_long = LOG_LEVEL_LASTS_MAX + MINUTE;
        let wrong = [("h2=trace", MINUTE), ("", MINUTE), ("debug", Duration::ZERO)];
        for (level, lasts) in wrong.into_iter().chain([("debug", too_long)]) {
            assert!(control.set_level(level, lasts).is_err(), "{level} for {lasts:?}");
        }
        assert_eq!(control.level.get(), None);
    }
}
