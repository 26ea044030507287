//! Names the RocksDB version that this program is built with.

/// The version as RocksDB writes it into its files.
pub const ROCKSDB_VERSION: &str = match option_env!("CORACLE_ROCKSDB_VERSION") {
    Some(version) => version,
    None => BUNDLED_VERSION,
};

/// The version whose source comes with the binding, and which we ship.
const BUNDLED_VERSION: &str = "11.12.0";

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use super::*;
    use crate::state::{Engines, OpenState, RocksEngines, StateOptions};

    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test reads a RocksDB file")]
    fn the_version_is_that_of_the_library() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let store = temporary.path().join("1");
        let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
        let engines = engines.expect("valid options");
        let _open = engines.open(&store, OpenState { create: true }).expect("new");
        let files = fs::read_dir(&store).expect("a store").map(|file| file.expect("a file").path());
        let options = { files }.find(|file| file.to_string_lossy().contains("OPTIONS-"));
        let options = fs::read_to_string(options.expect("an OPTIONS file")).expect("readable");
        let line = format!("rocksdb_version={ROCKSDB_VERSION}");
        assert!(options.lines().any(|written| written.trim() == line), "{options:.400}");
    }
}
