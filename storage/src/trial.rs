//! Temporary switches for measuring changes in turn.

use std::sync::LazyLock;

static OFF: LazyLock<String> = LazyLock::new(|| std::env::var("TRIAL_OFF").unwrap_or_default());
static MASK: LazyLock<u128> =
    LazyLock::new(|| OFF.bytes().filter(u8::is_ascii).fold(0, |mask, it| mask | 1 << it));

/// Returns false if `TRIAL_OFF` has this character.
pub fn on(change: char) -> bool {
    *MASK >> (change as u32) & 1 == 0
}
