//! Checks that the client uses no generator whose state a fork copies. Safe Rust cannot fork, so
//! this reads the sources; the Python client's tests fork for real.

use std::path::Path;

/// The ways to reach the `rand` crate's generator of the current thread.
const THREAD_GENERATOR: [&str; 4] = ["make_rng", "ThreadRng", "rand::rng(", "rand::random"];

fn check(path: &Path) -> usize {
    if path.is_dir() {
        let entries = path.read_dir().expect("a directory");
        return entries.map(|entry| check(&entry.expect("an entry").path())).sum();
    }
    let text = std::fs::read_to_string(path).expect("a source file");
    for name in THREAD_GENERATOR {
        assert!(!text.contains(name), "{} has {name}: use SysRng", path.display());
    }
    1
}

#[test]
fn no_source_uses_the_threads_generator() {
    assert!(check(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) > 0);
}
