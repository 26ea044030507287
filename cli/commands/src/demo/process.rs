//! Runs one node as a child process: starts it, signals it, and reads its log. Also used
//! by the end-to-end tests.

use std::fs::{self, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use coracle_cli_base::failure::Failure;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::ports::Ports;

/// Size of the log tail shown when a node fails to start.
const LOG_TAIL_BYTES: u64 = 4 << 10;

/// Launch configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// Path of the `coracle` executable.
    pub program: PathBuf,
    /// The data directory. The process's log file is placed next to it.
    pub data_dir: PathBuf,
    /// Listen addresses.
    pub ports: Ports,
    /// The node's zone.
    pub zone: String,
    /// Peer addresses of all nodes.
    pub join: Vec<String>,
    /// Settings, `key=value`.
    pub settings: Vec<String>,
}

impl NodeSpec {
    /// Returns the command line arguments.
    pub fn args(&self) -> Vec<String> {
        let mut args = vec![
            "server".to_owned(),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen={}", self.ports.client),
            format!("--peer-listen={}", self.ports.peer),
            format!("--http-listen={}", self.ports.http),
            format!("--join={}", self.join.join(",")),
            format!("--zone={}", self.zone),
            "--log-format=text".to_owned(),
            format!("--exit-with-parent={}", std::process::id()),
        ];
        args.extend(self.settings.iter().map(|setting| format!("--set={setting}")));
        args
    }

    /// Returns the path of the process's log file.
    pub fn log(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }
}

/// A node's process, running or not. Killed on drop.
#[derive(Debug)]
pub struct NodeProcess {
    spec: NodeSpec,
    child: Option<Child>,
}

impl NodeProcess {
    /// Creates the handle without starting the process.
    pub fn new(spec: NodeSpec) -> NodeProcess {
        NodeProcess { spec, child: None }
    }

    /// Returns the launch configuration.
    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// Adds a `key=value` setting that applies from the next start.
    pub fn set(&mut self, setting: &str) {
        self.spec.settings.push(setting.to_owned());
    }

    /// Spawns the process without waiting for it to serve.
    pub fn start(&mut self) -> Result<(), Failure> {
        assert!(self.child.is_none(), "the node is already running");
        let path = self.spec.log();
        let open_log = || -> std::io::Result<[fs::File; 2]> {
            if let Some(dir) = path.parent() {
                fs::create_dir_all(dir)?;
            }
            let log = OpenOptions::new().create(true).append(true).open(&path)?;
            Ok([log.try_clone()?, log])
        };
        let [out, err] = open_log().map_err(|error| Failure::io("write", &path, &error))?;
        let mut command = Command::new(&self.spec.program);
        command.args(self.spec.args()).stdin(Stdio::null()).stdout(out).stderr(err);
        // Use a separate process group so that Ctrl-C reaches only the parent, which stops the
        // node.
        command.process_group(0).kill_on_drop(true);
        // Do not inherit settings that are meant for the user's own nodes.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("CORACLE_") {
                command.env_remove(name);
            }
        }
        let child = command.spawn();
        let program = &self.spec.program;
        self.child = Some(child.map_err(|error| Failure::io("start", program, &error))?);
        Ok(())
    }

    /// Returns whether the process was started and has not been stopped or reaped.
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the process id while the process runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref()?.id()
    }

    /// Returns the exit status and log tail if the process has exited, or `None` while it runs.
    pub fn exit_report(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(format!("process exited ({status}); its log ends with:\n{}", self.log_tail()))
    }

    /// Sends SIGKILL without waiting. Follow with [`NodeProcess::reap`].
    pub fn kill(&mut self) {
        if let Some(child) = &mut self.child {
            // Fails only if the process has already exited.
            let _ = child.start_kill();
        }
    }

    /// Sends SIGSTOP, or SIGCONT to end the pause.
    pub fn set_paused(&self, is_paused: bool) {
        if let Some(child) = &self.child {
            self.signal(child, if is_paused { Signal::STOP } else { Signal::CONT });
        }
    }

    /// Waits for a killed process to exit.
    pub async fn reap(&mut self) {
        if let Some(mut child) = self.child.take() {
            // SIGKILL always ends the process, so a failed wait can be ignored.
            let _ = child.wait().await;
        }
    }

    /// Sends SIGTERM, then SIGKILL after the timeout. Returns the exit status.
    pub async fn stop(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let mut child = self.child.take()?;
        self.signal(&child, Signal::TERM);
        if let Ok(status) = tokio::time::timeout(timeout, child.wait()).await {
            return status.ok();
        }
        let _ = child.start_kill();
        child.wait().await.ok()
    }

    /// Waits for the process to exit. Returns `None` on timeout.
    pub async fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let status = tokio::time::timeout(timeout, self.child.as_mut()?.wait()).await.ok()?;
        self.child = None;
        status.ok()
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        let read = || -> std::io::Result<String> {
            let mut log = fs::File::open(self.spec.log())?;
            let len = log.metadata()?.len();
            log.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES)))?;
            let mut tail = Vec::new();
            log.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
            Ok(String::from_utf8_lossy(&tail).into_owned())
        };
        read().unwrap_or_else(|error| format!("{}: {error}", self.spec.log().display()))
    }

    fn signal(&self, child: &Child, signal: Signal) {
        // The pid cannot be reused until the child is reaped.
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        if let Some(pid) = pid {
            let _ = kill_process(pid, signal);
        }
    }
}
