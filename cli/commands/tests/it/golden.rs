//! Compares text with golden files.

use std::fs;
use std::path::{Path, PathBuf};

/// Compares text with a golden file, or rewrites the file if `CORACLE_REGENERATE` is set.
#[track_caller]
pub(crate) fn assert_golden(path: &Path, before: &str, now: &str) {
    let now = format!("{before}{}", trimmed(now));
    if std::env::var_os("CORACLE_REGENERATE").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        return fs::write(path, now).unwrap();
    }
    let then = fs::read_to_string(path).unwrap_or_default();
    let differs = then.lines().zip(now.lines()).position(|(then, now)| then != now);
    let line = differs.unwrap_or(then.lines().count().min(now.lines().count()));
    let at = |text: &str| text.lines().nth(line).unwrap_or("nothing").to_owned();
    assert!(
        then == now,
        "{}:{}: {:?} changed to {:?}; CORACLE_REGENERATE=1 updates the file",
        path.display(),
        line + 1,
        at(&then),
        at(&now),
    );
}

/// Removes the trailing spaces that clap leaves.
fn trimmed(text: &str) -> String {
    text.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
