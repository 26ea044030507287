//! Runs a benchmark's child processes other than nodes: peers, commands and load programs.

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use coracle_server_base::net::{QUIET_PORTS, free_addresses};
use tokio::process::{Child, Command};

use crate::failure::Failure;
use crate::metrics::cpu_time;

/// Startup timeout, sized for a slow machine with slow disks.
pub const START_DEADLINE: Duration = Duration::from_secs(60);

/// Polling interval.
const POLL: Duration = Duration::from_millis(50);

/// A child process, killed on drop.
pub struct Process {
    child: Child,
    name: String,
    log: PathBuf,
}

impl Process {
    /// Starts a program with its output redirected to `log`. If `setpriv` is installed, the kernel
    /// kills it when this process exits for any reason.
    pub fn start(program: &Path, args: &[String], log: PathBuf) -> Result<Process, Failure> {
        let name = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let file = File::create(&log).map_err(Failure::of(format!("write {}", log.display())))?;
        let copy = file.try_clone().map_err(Failure::of("write a log"))?;
        let setpriv = Path::new("/usr/bin/setpriv");
        let mut command = match setpriv.exists() {
            true => {
                let mut command = Command::new(setpriv);
                command.args(["--pdeathsig", "KILL"]).arg(program);
                command
            }
            false => Command::new(program),
        };
        command.args(args).stdin(Stdio::null()).stdout(file).stderr(copy).kill_on_drop(true);
        // Do not inherit settings meant for the user's own servers.
        for (variable, _) in std::env::vars_os() {
            let variable = variable.to_string_lossy().into_owned();
            if variable.starts_with("CORACLE_") || variable.starts_with("ETCD_") {
                command.env_remove(variable);
            }
        }
        let child = command.spawn();
        let child = child.map_err(Failure::of(format!("start {}", program.display())))?;
        Ok(Process { child, name, log })
    }

    /// Waits until `is_ready` returns true. Fails with the tail of the log if the process exits or
    /// the deadline passes.
    pub async fn wait_for<F: Future<Output = bool>>(
        &mut self,
        deadline: Instant,
        mut is_ready: impl FnMut() -> F,
    ) -> Result<(), Failure> {
        loop {
            if is_ready().await {
                return Ok(());
            }
            let ended = self.child.try_wait().map_err(Failure::of("poll a child process"))?;
            if ended.is_some() || Instant::now() >= deadline {
                return Err(self.failure("failed to start"));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns whether the process has ended. Fails with the tail of the log if it has failed.
    pub fn has_succeeded(&mut self) -> Result<bool, Failure> {
        match self.child.try_wait().map_err(Failure::of("poll a child process"))? {
            Some(status) if !status.success() => Err(self.failure(&format!("failed ({status})"))),
            ended => Ok(ended.is_some()),
        }
    }

    /// Waits for the process to end. Fails with the tail of the log if it fails or the deadline
    /// passes.
    pub async fn wait(&mut self, deadline: Instant) -> Result<(), Failure> {
        // The next call reports an error or a timeout.
        let _ = tokio::time::timeout_at(deadline.into(), self.child.wait()).await;
        if self.has_succeeded()? { Ok(()) } else { Err(self.failure("did not end in time")) }
    }

    fn failure(&self, what: &str) -> Failure {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().rev().take(10).collect();
        let lines: Vec<&str> = lines.into_iter().rev().collect();
        Failure::new(format!("{} {what}; its log ends with:\n{}", self.name, lines.join("\n")))
    }

    /// Returns the process id; `None` after exit.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns the CPU time used so far.
    pub fn cpu_time(&self) -> Duration {
        self.id().map(|id| cpu_time(Some(id))).unwrap_or_default()
    }
}

/// Returns `count` addresses with unused ports.
pub fn free_ports(ip: IpAddr, count: usize) -> Result<Vec<SocketAddr>, Failure> {
    let free = free_addresses(ip, QUIET_PORTS, count, &mut rand::rng());
    free.map_err(Failure::of("choose ports"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_start_reports_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let args = ["-c".to_owned(), "echo it broke; exit 1".to_owned()];
        let mut process =
            Process::start(Path::new("/bin/sh"), &args, dir.path().join("log")).unwrap();
        let deadline = Instant::now() + START_DEADLINE;
        let failed = process.wait_for(deadline, || async { false }).await.unwrap_err();
        assert!(failed.to_string().contains("it broke"), "{failed}");
    }

    #[tokio::test]
    async fn only_exit_code_0_is_a_success() {
        let dir = tempfile::tempdir().unwrap();
        for (script, expected) in [("exit 0", Some(true)), ("exit 3", None)] {
            let (args, log) = (["-c".to_owned(), script.to_owned()], dir.path().join("log"));
            let mut process = Process::start(Path::new("/bin/sh"), &args, log).unwrap();
            process.child.wait().await.unwrap();
            assert_eq!(process.has_succeeded().ok(), expected);
        }
    }
}
