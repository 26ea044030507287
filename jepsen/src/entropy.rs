//! Overrides the C library's `getrandom` to make system randomness deterministic.
//!
//! A simulation seeds everything that accepts a seed. Two things do not: the standard library's
//! hash maps, and the runtime, which derives `select!` fairness and watcher wake order from the
//! same hash seeds. Both call `getrandom`, and the linker prefers our definition. Once seeded, its
//! output depends only on the seed, so two processes behave identically; before that it reads from
//! the kernel. Seeding the runtime directly would need a build flag for the whole workspace.

use std::fs::File;
use std::io::Read;
use std::sync::{Mutex, PoisonError};

use coracle_storage_env::fs::faulty::SeededRng;

static SEEDED: Mutex<Option<SeededRng>> = Mutex::new(None);

/// Derives system randomness from `seed`, for threads started after this call.
pub(crate) fn seed(seed: u64) {
    *SEEDED.lock().unwrap_or_else(PoisonError::into_inner) = Some(SeededRng::new(seed));
}

fn fill(bytes: &mut [u8]) -> bool {
    match &mut *SEEDED.lock().unwrap_or_else(PoisonError::into_inner) {
        Some(rng) => {
            bytes.chunks_mut(8).for_each(|chunk| {
                let drawn = rng.next_u64().to_le_bytes();
                chunk.copy_from_slice(&drawn[..chunk.len()]);
            });
            true
        }
        None => File::open("/dev/urandom").and_then(|mut file| file.read_exact(bytes)).is_ok(),
    }
}

/// Fills `buffer` with random bytes; see the module documentation.
///
/// # Safety
/// As in the C library: `buffer` is valid for `length` bytes.
#[allow(unsafe_code, reason = "overrides a C library symbol, which has no safe alternative")]
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller guarantees that the buffer is valid and not accessed during the call.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    if fill(bytes) { length as isize } else { -1 }
}
