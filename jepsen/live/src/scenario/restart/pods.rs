//! Runs the servers of the restart test as a StatefulSet would: with fixed names, a new IP address
//! at every start, and `cluster.bootstrap_expect`.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::cluster::process::coracle_command;

/// Number of nodes.
pub(super) const NODES: usize = 3;
/// Timeout of every wait, sized for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval.
const POLL: Duration = Duration::from_millis(25);
/// Small budgets, because the nodes share a machine, and connections that age within the test.
const SETTINGS: &[&str] = &[
    "storage.memory_budget=128MiB",
    "storage.log_segment_bytes=16MiB",
    "storage.disk_reserve_bytes=64MiB",
    "limits.request_bytes_in_flight=64MiB",
    "limits.connection_age=1s",
];

/// A process that is killed on drop.
pub(super) struct Child(pub(super) std::process::Child);

impl Child {
    /// Waits for a successful exit.
    pub(super) async fn wait(&mut self, what: &str) -> Result<(), String> {
        until(what, || !matches!(self.0.try_wait(), Ok(None))).await?;
        match self.0.wait() {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("{what}: {status}")),
            Err(error) => Err(format!("{what}: {error}")),
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The servers and their current addresses.
pub(super) struct Pods {
    program: PathBuf,
    dir: PathBuf,
    stop_delay: String,
    addresses: [Ipv4Addr; NODES],
    running: [Option<Child>; NODES],
}

impl Pods {
    pub(super) fn new(program: PathBuf, dir: &Path, stop_delay: &str) -> Pods {
        Pods {
            program,
            dir: dir.to_owned(),
            stop_delay: stop_delay.to_owned(),
            addresses: std::array::from_fn(|pod| address(pod, 0)),
            running: Default::default(),
        }
    }

    /// Points a pod's name at its address of this round, and starts it there.
    pub(super) fn start(&mut self, pod: usize, round: u8) -> Result<Ipv4Addr, String> {
        let failed = |error: std::io::Error| format!("start pod {pod}: {error}");
        let (ip, own) = (address(pod, round), name(pod));
        self.addresses[pod] = ip;
        let lines = self.addresses.iter().enumerate().map(|(at, ip)| format!("{ip} {}", name(at)));
        let hosts = lines.collect::<Vec<_>>().join("\n") + "\n";
        // The mount needs the same inode, and a reader must never find the file truncated.
        let file = OpenOptions::new().write(true).open(hosts_file(&self.dir));
        file.and_then(|mut file| file.write_all(hosts.as_bytes())).map_err(failed)?;

        let data_dir = self.dir.join(format!("pod-{pod}"));
        let log = OpenOptions::new().create(true).append(true).open(data_dir.with_extension("log"));
        let seeds: Vec<String> = (0..NODES).map(|pod| format!("{}:7500", name(pod))).collect();
        let mut command = coracle_command(&self.program);
        command.args([
            "server".to_owned(),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen={ip}:7400"),
            format!("--peer-listen={ip}:7500"),
            format!("--http-listen={ip}:7600"),
            format!("--advertise={own}:7400"),
            format!("--peer-advertise={own}:7500"),
            format!("--join={}", seeds.join(",")),
            format!("--set=cluster.bootstrap_expect={NODES}"),
            format!("--set=node.stop_delay={}", self.stop_delay),
            format!("--exit-with-parent={}", std::process::id()),
        ]);
        command.args(SETTINGS.iter().map(|setting| format!("--set={setting}")));
        let child = command.stdin(Stdio::null()).stderr(log.map_err(failed)?).spawn();
        self.running[pod] = Some(Child(child.map_err(failed)?));
        Ok(ip)
    }

    /// Sends SIGTERM and waits for a clean exit.
    pub(super) async fn stop(&mut self, pod: usize) -> Result<(), String> {
        let mut child = self.running[pod].take().ok_or("the pod is not running")?;
        let signalled = kill_process(Pid::from_child(&child.0), Signal::TERM);
        signalled.map_err(|error| format!("stop pod {pod}: {error}"))?;
        child.wait(&format!("pod {pod} exits")).await
    }
}

/// Returns a pod's host name.
pub(super) fn name(pod: usize) -> String {
    format!("pod-{pod}.coracle.test")
}

/// Returns the file that is mounted on `/etc/hosts`.
pub(super) fn hosts_file(dir: &Path) -> PathBuf {
    dir.join("hosts")
}

/// Returns a pod's address in a round. All have the same length as text.
fn address(pod: usize, round: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 100 + round, 100 + pod as u8)
}

/// Polls until the condition holds.
pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        if Instant::now() >= deadline {
            return Err(format!("timed out waiting until {what}"));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
