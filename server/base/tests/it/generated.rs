//! Compares generated files with the checked-in copies. With `CORACLE_REGENERATE=1` it rewrites
//! them instead.

use std::path::Path;
use std::{env, fs};

/// Asserts a file's content. `path` is relative to the repository root.
#[track_caller]
pub(crate) fn expect_generated(path: &Path, wanted: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let full = root.join(path);
    let found = fs::read_to_string(&full).unwrap_or_default();
    if found != wanted && env::var("CORACLE_REGENERATE").is_ok_and(|value| value == "1") {
        fs::write(&full, wanted).expect("the checkout is writable");
        return;
    }
    assert!(found == wanted, "{} is out of date: run ./x fix", path.display());
}
