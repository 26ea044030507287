//! Installs the required system tools from Debian packages, and moves the harness into private
//! namespaces.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::shell;

/// A program and its Debian package.
pub(crate) type Program = (&'static str, &'static str);

/// Tools for [`enter`] and for a private network.
pub(crate) const NAMESPACES: &[Program] =
    &[("unshare", "util-linux"), ("ip", "iproute2"), ("mount", "mount")];
/// Tools for disk faults.
pub(crate) const DISKS: &[Program] = &[("fsfreeze", "util-linux"), ("mkfs.ext4", "e2fsprogs")];
/// Tools for network faults.
pub(crate) const PACKETS: &[Program] =
    &[("nsenter", "util-linux"), ("tc", "iproute2"), ("iptables", "iptables")];
/// Entry for libfaketime, which clock faults need.
pub(crate) const CLOCKS: &[Program] = &[(FAKETIME, FAKETIME)];

const FAKETIME: &str = "libfaketime";

/// Debian's library directories, by architecture.
const LIBRARIES: &[&str] = &["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu"];

/// Returns the path of libfaketime, if installed.
pub(crate) fn faketime() -> Option<PathBuf> {
    let file = "faketime/libfaketimeMT.so.1";
    LIBRARIES.iter().map(|folder| Path::new(folder).join(file)).find(|path| path.exists())
}

/// Unless this process is `inside` private namespaces, installs the `wanted` tools and runs again
/// there, with the flag `--inside`.
pub(crate) fn enter(inside: bool, wanted: &[&[Program]]) -> Result<(), String> {
    if !inside {
        prepare(wanted)?;
        return Err(run_again());
    }
    check_entered()?;
    shell::sh("ip link set lo up").map(drop)
}

/// Installs the missing tools. The error lists the packages to install manually.
pub(crate) fn prepare(wanted: &[&[Program]]) -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("namespaces, mounts and packet filters require root: rerun as root".to_owned());
    }
    let is_installed = |program: &str| {
        let folders = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"];
        match program {
            FAKETIME => faketime().is_some(),
            _ => folders.iter().any(|folder| Path::new(folder).join(program).exists()),
        }
    };
    let missing = wanted.iter().copied().flatten().filter(|(program, _)| !is_installed(program));
    let mut packages: Vec<&str> = missing.map(|(_, package)| *package).collect();
    packages.sort_unstable();
    packages.dedup();
    if packages.is_empty() {
        return Ok(());
    }
    let list = packages.join(" ");
    println!("installing Debian packages: {list}");
    let installed = shell::sh("apt-get update -q")
        .and_then(|_| shell::sh(&format!("apt-get install -q -y --no-install-recommends {list}")));
    installed.map(drop).map_err(|why| format!("install {list} and retry: {why}"))
}

/// Environment variable that names the mount namespace that [`enter`] left. The parent process
/// cannot be used for this: it may have exited, and its successor, PID 1, may not be inspected.
const ORIGINAL_NS_VAR: &str = "CORACLE_JEPSEN_LEFT";

fn namespace() -> Result<OsString, String> {
    const LINK: &str = "/proc/self/ns/mnt";
    let found = std::fs::read_link(LINK).map_err(|error| format!("{LINK}: {error}"))?;
    Ok(found.into())
}

/// Fails if this process is still in its original mount namespace, because the guard kills every
/// process in the current one.
fn check_entered() -> Result<(), String> {
    match std::env::var_os(ORIGINAL_NS_VAR) {
        Some(left) if left != namespace()? => Ok(()),
        _ => Err("not in a private namespace: run without --inside".to_owned()),
    }
}

/// Re-executes this command in private mount and network namespaces, with `--inside` appended.
/// Returns only on failure.
fn run_again() -> String {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => return format!("current executable: {error}"),
    };
    let left = match namespace() {
        Ok(left) => left,
        Err(why) => return why,
    };
    let mut command = Command::new("unshare");
    command.env(ORIGINAL_NS_VAR, left);
    command.args(["--mount", "--net", "--propagation", "private", "--"]).arg(program);
    command.args(std::env::args_os().skip(1)).arg("--inside");
    format!("unshare: {}", command.exec())
}
