//! Tests that a node outlasts what happens to its log: a reader that stalls, and the signal of a
//! log rotation.

use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::{CLUSTER_LOCK, free_ports, run, until};
use crate::offline::{coracle, text};

/// Longest wait for anything, sized for a loaded machine.
const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_and_stops_while_nobody_reads_its_log() {
    let _alone = CLUSTER_LOCK.lock().await;
    let (home, ports) = (tempfile::tempdir().unwrap(), free_ports());
    let (_unread, log) = std::io::pipe().unwrap();
    let mut filler = log.try_clone().unwrap();
    // The write fills the pipe, and fails when the test drops the other end.
    std::thread::spawn(move || filler.write_all(&vec![b'\n'; 4 << 20]));
    let (data, audit) = (home.path().join("data"), home.path().join("audit"));
    std::fs::create_dir(&data).unwrap();
    std::fs::write(&audit, "").unwrap();
    for (path, mode) in [(&data, 0o755), (&audit, 0o644)] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let mut server = coracle(home.path(), &["server", "--log-format=text"]);
    server.stdout(Stdio::null()).stderr(log).args([
        format!("--data-dir={}", data.display()),
        format!("--set=observability.audit={}", audit.display()),
        format!("--listen={}", ports.client),
        format!("--peer-listen={}", ports.peer),
        format!("--http-listen={}", ports.http),
        "--set=storage.disk_reserve_bytes=64MiB".to_owned(),
        "--set=observability.slow_request=1ms".to_owned(),
    ]);
    let mut node = tokio::process::Command::from(server).kill_on_drop(true).spawn().unwrap();
    let pid = Pid::from_raw(i32::try_from(node.id().unwrap()).unwrap()).unwrap();
    let listens = async || std::net::TcpStream::connect(ports.client).is_ok();
    until("the node listens", DEADLINE, listens).await;
    let succeeds = async |line: &str| {
        let line = format!("{line} --timeout 30s --endpoints {}", ports.client);
        let output = run(home.path(), &line.split(' ').collect::<Vec<_>>(), b"").await;
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    };
    succeeds("init --nodes 1 --shards 2").await;
    succeeds("put a 1").await;
    for entry in data.read_dir().unwrap().flatten() {
        assert_eq!(entry.metadata().unwrap().mode() & 0o077, 0, "{entry:?}");
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.id().unwrap())).unwrap();
    assert!(status.contains("Umask:\t0027"), "a backup's directories need the group's bits");
    let modes =
        [data.join("IDENTITY"), data, audit].map(|it| it.metadata().unwrap().mode() & 0o777);
    assert_eq!(modes, [0o600, 0o700, 0o640], "other users can read nothing");
    kill_process(pid, Signal::HUP).unwrap();
    succeeds("get a").await;
    kill_process(pid, Signal::TERM).unwrap();
    let status = tokio::time::timeout(DEADLINE, node.wait()).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
}
