//! Locates the systems that Coracle is compared with. They run as Debian ships them, on the same
//! machine and under the same load.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::failure::Failure;

pub mod etcd;
pub mod etcd_api;
pub mod redis;

/// Debian's directories for server binaries, searched after `PATH`.
const BIN_DIRS: [&str; 4] = ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin"];

/// Finds the binary of a peer system.
pub fn find(program: &str) -> Result<PathBuf, Failure> {
    let path = std::env::var("PATH").unwrap_or_default();
    let places = path.split(':').chain(BIN_DIRS).map(Path::new);
    let found = places.map(|place| place.join(program)).find(|file| file.is_file());
    found.ok_or_else(|| Failure::new(format!("{program} not found: run ./x bench setup")))
}

/// Returns the first line of a program's `--version` output.
pub fn version(program: &Path) -> String {
    let reply = Command::new(program).arg("--version").output();
    let reply = reply.map(|reply| String::from_utf8_lossy(&reply.stdout).into_owned());
    let line = reply.as_deref().ok().and_then(|reply| reply.lines().next()).unwrap_or("unknown");
    line.to_owned()
}
