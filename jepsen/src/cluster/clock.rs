//! Simulates a node's wall clock, with offset, drift and injected jumps. Durations come from the
//! runtime's clock instead.

use std::sync::Arc;

use coracle_server_base::clock::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Wall time at the start of every run: an arbitrary moment in 2023.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// A wall clock. Clones share it, and it survives node restarts.
#[derive(Clone)]
pub struct SimClock(Arc<Mutex<ClockState>>);

struct ClockState {
    began: Instant,
    offset_ms: i64,
    /// Drift in parts per million; positive is fast.
    drift_ppm: i64,
}

impl SimClock {
    /// Creates a clock with the given offset and drift.
    pub fn new(offset_ms: i64, drift_ppm: i64) -> SimClock {
        SimClock(Arc::new(Mutex::new(ClockState { began: Instant::now(), offset_ms, drift_ppm })))
    }

    /// Moves the clock forward or backward.
    pub fn jump(&self, by_ms: i64) {
        self.0.lock().offset_ms += by_ms;
    }

    /// Corrects the offset, as NTP would. The drift remains.
    pub fn correct(&self) {
        let mut state = self.0.lock();
        state.offset_ms = 0;
        state.offset_ms = -state.error_ms();
    }

    /// Returns how far the clock is ahead.
    pub fn error_ms(&self) -> i64 {
        self.0.lock().error_ms()
    }
}

impl ClockState {
    fn error_ms(&self) -> i64 {
        let elapsed_ms = self.began.elapsed().as_millis() as i64;
        self.offset_ms + elapsed_ms * self.drift_ppm / 1_000_000
    }
}

impl Clock for SimClock {
    fn now_ms(&self) -> u64 {
        let state = self.0.lock();
        let elapsed_ms = state.began.elapsed().as_millis() as u64;
        (EPOCH_MS + elapsed_ms).saturating_add_signed(state.error_ms())
    }
}
