//! Starts a guard process that briefly outlives the harness and cleans up if the harness dies.
//!
//! The kernel releases namespaces, mounts and loop devices when their last process exits. Without
//! the guard, stopped processes and processes blocked on a frozen disk would never exit.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The guard's script. It exits if the harness writes a line. If the harness dies instead, it thaws
/// the disks, kills every process in the harness's private mount namespace, and removes the scratch
/// directory, if any.
const SCRIPT: &str = r#"
trap '' HUP INT TERM QUIT
read -r word && exit 0
scratch=$1; shift
for disk in "$@"; do fsfreeze --unfreeze "$disk" 2>/dev/null; done
own=$(readlink /proc/$$/ns/mnt)
for process in /proc/[0-9]*; do
  [ "${process#/proc/}" = $$ ] && continue
  [ "$(readlink "$process/ns/mnt" 2>/dev/null)" = "$own" ] && kill -KILL "${process#/proc/}"
done
[ -z "$scratch" ] && exit 0
while read -r _ mounted _; do
  case $mounted in "$scratch"/*) umount -l "$mounted" ;; esac
done </proc/mounts
rm -rf --one-file-system "$scratch"
"#;

/// Handle of the guard process. Dropping it dismisses the guard.
pub(super) struct Guard(Child);

impl Guard {
    /// Starts a guard that thaws `disks` and kills leftover processes.
    pub(super) fn for_disks(disks: &[PathBuf]) -> Result<Guard, String> {
        Guard::start(Path::new(""), disks)
    }

    /// Starts a guard that thaws `disks`, kills leftover processes and removes `scratch`.
    pub(super) fn start(scratch: &Path, disks: &[PathBuf]) -> Result<Guard, String> {
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, "coracle-jepsen-guard"]).arg(scratch).args(disks);
        // A separate process group shields the guard from terminal signals to the harness.
        let guard = command.stdin(Stdio::piped()).process_group(0).spawn();
        guard.map(Guard).map_err(|error| format!("a guard: {error}"))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(mut stdin) = self.0.stdin.take() {
            // Fails only if the guard has already exited.
            let _ = stdin.write_all(b"done\n");
        }
        let _ = self.0.wait();
    }
}
