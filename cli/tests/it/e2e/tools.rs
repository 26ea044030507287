//! Installs the tools that Debian does not package, once per user, and runs their installers.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::deploy::tool;
use crate::offline::text;

pub(super) fn grpcurl() -> PathBuf {
    tool("grpcurl")
}

/// Returns a directory of the cache. If it is new, `install` fills it first.
pub(crate) fn installed(name: &str, install: impl FnOnce(&Path)) -> PathBuf {
    let dir = cache().join(name);
    fs::create_dir_all(cache()).unwrap();
    let lock = File::create(cache().join(format!("{name}.lock"))).unwrap();
    lock.lock().unwrap();
    // The marker is written last, so an interrupted installation is redone.
    let complete = dir.join("complete");
    if !complete.exists() {
        if dir.exists() {
            fs::remove_dir_all(&dir).unwrap();
        }
        fs::create_dir(&dir).unwrap();
        install(&dir);
        File::create(complete).unwrap();
    }
    dir
}

/// Returns the same cache directory as `./x`.
fn cache() -> PathBuf {
    let dir = |name: &str| std::env::var_os(name).filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let user = || {
        dir("XDG_CACHE_HOME").unwrap_or_else(|| dir("HOME").expect("HOME is set").join(".cache"))
    };
    dir("CORACLE_CACHE").unwrap_or_else(|| user().join("coracle"))
}

pub(crate) fn run(mut command: Command) -> Output {
    command.output().unwrap_or_else(|error| panic!("{command:?} cannot be run: {error}"))
}

#[track_caller]
pub(crate) fn succeeded(what: &str, output: Output) -> String {
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "cannot {what}: {}\n{out}\n{err}", output.status);
    out
}
