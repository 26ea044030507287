//! Overrides the C library's `clock_gettime` to stop real time on the simulation's thread.
//!
//! Libraries read the system's clocks instead of the runtime's paused one: h2 forgets a reset
//! stream after one real second and then answers its late frames, and hyper sends a `date` header.
//! Either would make a seed's trace depend on the machine's speed. The linker prefers our
//! definition, as in `entropy.rs`; all other threads get the real time.
#![allow(unsafe_code, reason = "overrides a C library symbol, which has no safe alternative")]

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_long, c_void};
use std::sync::LazyLock;

/// C's `timespec` on 64-bit Linux: seconds and nanoseconds.
type Timespec = [c_long; 2];
type ClockGettime = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;

/// The reading of every stopped clock. Far from zero, so that durations can be subtracted.
const STOPPED_AT: Timespec = [1_000_000_000, 0];
/// The `dlsym` handle that finds the definition after ours.
const RTLD_NEXT: *mut c_void = std::ptr::without_provenance_mut(usize::MAX);

thread_local! {
    static IS_STOPPED: Cell<bool> = const { Cell::new(false) };
}

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> Option<ClockGettime>;
}

static ORIGINAL: LazyLock<ClockGettime> = LazyLock::new(|| {
    // SAFETY: the name is a C string, and the symbol has this signature.
    unsafe { dlsym(RTLD_NEXT, c"clock_gettime".as_ptr()) }.expect("the C library defines it")
});

/// Stops the system's clocks for the calling thread.
pub(crate) fn stop() {
    IS_STOPPED.set(true);
}

/// Reads a clock; see the module documentation.
///
/// # Safety
/// As in the C library: `time` is valid for writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    if !IS_STOPPED.get() {
        // SAFETY: the original has the same contract.
        return unsafe { ORIGINAL(clock, time) };
    }
    // SAFETY: the caller guarantees that `time` is valid.
    unsafe { time.write(STOPPED_AT) };
    0
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime};

    #[test]
    fn clocks_stop_on_the_calling_thread_only() {
        let read_stopped = || {
            let thread = std::thread::spawn(|| {
                super::stop();
                (Instant::now(), SystemTime::now())
            });
            thread.join().unwrap()
        };
        let before = Instant::now();
        assert_eq!(read_stopped(), read_stopped());
        assert!(Instant::now() > before);
    }
}
