//! Measures the space that files take on disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Returns the disk usage of a directory.
pub fn bytes_under(dir: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        bytes += match entry.file_type()?.is_dir() {
            true => bytes_under(&entry.path()).unwrap_or_default(),
            // The file may have just been removed.
            false => entry.metadata().map_or(0, |found| found.blocks() * 512),
        };
    }
    Ok(bytes)
}
