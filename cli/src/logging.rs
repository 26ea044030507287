//! Sets up a node's log on standard error, with a level that operators can change for a while and a
//! copy of the latest lines for bug reports.

mod level;
mod recent;

use std::io::IsTerminal;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_cli_commands::failure::Failure;
use coracle_cli_commands::output::exact_duration;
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
use recent::RecentLines;

/// Installs the subscriber and the log control. Returns the rate limiter and whether logs are JSON.
pub(crate) fn start(config: &Config) -> Result<(LogThrottle, bool), Failure> {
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
    let writer = std::io::stderr.and(control.recent.clone());
    // Use colours only on a terminal.
    let lines = fmt::layer().with_writer(writer).with_ansi(terminal);
    let filter = AdjustableFilter::new(filter, control.level.clone());
    let logs = tracing_subscriber::registry().with(filter);
    match json {
        true => logs.with(lines.json().with_filter(throttle.clone())).init(),
        false => logs.with(lines.with_filter(throttle.clone())).init(),
    }
    install_log_control(Arc::new(control));
    Ok((throttle, json))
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
