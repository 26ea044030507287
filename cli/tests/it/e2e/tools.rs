//! Installs the tools that Debian does not package, once per user, and runs their installers.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use coracle_proto::credentials::Sha256;

use crate::offline::text;

/// conda-forge's static build of grpcurl for x86_64.
const GRPCURL: &str = "grpcurl-1.9.3-ha8f183a_1";
const GRPCURL_CHANNEL: &str = "https://conda.anaconda.org/conda-forge/linux-64";
const GRPCURL_SHA256: &str = "b530fbffe1789d187be1679353475913514f7e206c96a416d39dfb578af34346";

/// Returns grpcurl: the pinned build on x86_64, and elsewhere the one on the `PATH`.
pub(super) fn grpcurl() -> PathBuf {
    if std::env::consts::ARCH != "x86_64" {
        let found = Command::new("grpcurl").arg("-version").output();
        found
            .expect("install grpcurl from github.com/fullstorydev/grpcurl, and put it on the PATH");
        return "grpcurl".into();
    }
    let dir = installed(GRPCURL, |dir| {
        let step = |what: &str, program: &str, args: &[&str]| {
            let mut command = Command::new(program);
            command.args(args).current_dir(dir);
            succeeded(what, run(command));
        };
        let url = format!("{GRPCURL_CHANNEL}/{GRPCURL}.conda");
        let args = ["-fsSL", "--retry", "3", "--max-time", "300", "-o", "package.zip", &url];
        step("download grpcurl (is conda-forge reachable?)", "curl", &args);
        let hash = Sha256::of(&fs::read(dir.join("package.zip")).unwrap());
        assert_eq!(hash.to_string(), GRPCURL_SHA256, "the checksum of {url}");
        step("unzip grpcurl", "python3", &["-m", "zipfile", "-e", "package.zip", "."]);
        let args = ["--zstd", "-xf", &format!("pkg-{GRPCURL}.tar.zst"), "bin/grpcurl"];
        step("unpack grpcurl (./x setup installs zstd)", "tar", &args);
    });
    dir.join("bin/grpcurl")
}

/// Returns a directory of the cache. If it is new, `install` fills it first.
pub(super) fn installed(name: &str, install: impl FnOnce(&Path)) -> PathBuf {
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

pub(super) fn run(mut command: Command) -> Output {
    command.output().unwrap_or_else(|error| panic!("{command:?} cannot be run: {error}"))
}

#[track_caller]
pub(super) fn succeeded(what: &str, output: Output) -> String {
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "cannot {what}: {}\n{out}\n{err}", output.status);
    out
}
