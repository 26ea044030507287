//! Starts, signals and kills one server process.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// A server's command line, files and addresses. Dropping it kills the process.
pub(super) struct Process {
    pub(super) program: PathBuf,
    pub(super) args: Vec<String>,
    pub(super) flags: Vec<String>,
    pub(super) variables: Vec<(String, String)>,
    pub(super) dir: PathBuf,
    pub(super) log: PathBuf,
    pub(super) address: String,
    pub(super) peer: String,
    pub(super) http: String,
    pub(super) child: Option<Child>,
}

/// Returns a command that inherits no settings meant for the user's own cluster or buckets.
pub fn coracle_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if ["CORACLE_", "AWS_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

/// Parts of the arguments that two nodes cannot share.
const UNSHARED: [&str; 5] =
    ["--data-dir=", "--zone=", "--join=", "advertise", "observability.audit="];

impl Process {
    /// Returns a process like this one, at the same IP address, with these ports for clients, peers
    /// and HTTP. `own` names its data directory `dir`, its zone, and whom it joins.
    pub(super) fn twin(&self, own: [String; 3], dir: PathBuf, ports: [u16; 3]) -> Process {
        let shared = |words: &[String]| -> Vec<String> {
            let is_shared = |word: &&String| !UNSHARED.iter().any(|part| word.contains(part));
            words.iter().filter(is_shared).cloned().collect()
        };
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        let [address, peer, http] = ports.map(|port| format!("{host}:{port}"));
        Process {
            program: self.program.clone(),
            args: shared(&self.args).into_iter().chain(own).collect(),
            flags: shared(&self.flags),
            variables: self.variables.clone(),
            log: dir.with_extension("log"),
            dir,
            address,
            peer,
            http,
            child: None,
        }
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<(), String> {
        let child = self.child.as_ref().ok_or("the node is not running")?;
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or("invalid process id")?;
        kill_process(pid, signal).map_err(|error| error.to_string())
    }

    pub(super) fn start(&mut self) -> Result<(), String> {
        assert!(self.child.is_none(), "the node is already running");
        let failed = |error: io::Error| format!("{}: {error}", self.log.display());
        let log = OpenOptions::new().create(true).append(true).open(&self.log).map_err(failed)?;
        let err = log.try_clone().map_err(failed)?;
        let mut command = coracle_command(&self.program);
        command.args(&self.args).arg(format!("--listen={}", self.address));
        command
            .args([format!("--peer-listen={}", self.peer), format!("--http-listen={}", self.http)]);
        command.args(&self.flags).stdin(Stdio::null()).stdout(log).stderr(err);
        let child = command.envs(self.variables.iter().cloned()).spawn();
        let started = child.map_err(|error| format!("{}: {error}", self.program.display()))?;
        self.child = Some(started);
        Ok(())
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Describes why the process exited on its own; `None` while it runs.
    pub(super) fn exit_reason(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let tail: Vec<&str> = log.lines().rev().take(20).collect();
        let tail = tail.into_iter().rev().collect::<Vec<_>>().join("\n");
        Some(format!("{} ended ({status}):\n{tail}", self.address))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
