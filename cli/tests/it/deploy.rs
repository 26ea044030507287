//! Checks that the commands, files and timeouts in `deploy/` match the binary, and that the server
//! notifies its service manager.

mod rules;
mod dashboard;
mod runbooks;

use std::collections::BTreeMap;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use clap::Parser;
use coracle_cli::server::DRAIN_TIMEOUT;
use coracle_cli_base::args::{Cli, Command};
use rustix::process::{Pid, Signal, kill_process};

use crate::offline::{coracle, text};

/// Timeout, sized for startup on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

fn deploy(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name)
}

/// Returns the path of a tool, which `deploy/tool` downloads once per user.
pub(crate) fn tool(name: &str) -> PathBuf {
    let output = std::process::Command::new(deploy("tool")).arg(name).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout).trim_end().into()
}

/// Parses a systemd unit's settings by section, without its environment files. Panics on
/// duplicates.
fn unit(file: &str) -> BTreeMap<(String, String), String> {
    let text = std::fs::read_to_string(deploy(file)).unwrap();
    let (mut section, mut settings) = (String::new(), BTreeMap::new());
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            section = name.to_owned();
            continue;
        }
        let (name, value) = line.split_once('=').unwrap_or_else(|| panic!("{line}"));
        if name == "EnvironmentFile" {
            continue;
        }
        let name = (section.clone(), name.to_owned());
        assert!(settings.insert(name, value.to_owned()).is_none(), "twice: {line}");
    }
    settings
}

#[test]
fn the_unit_starts_a_server_that_drains_before_it_is_killed() {
    let unit = unit("coracle.service");
    let get = |name: &str| {
        let value = unit.get(&("Service".to_owned(), name.to_owned()));
        value.unwrap_or_else(|| panic!("{name} is not set")).clone()
    };
    assert_eq!((get("Type"), get("NotifyAccess")), ("notify".to_owned(), "main".to_owned()));
    assert_eq!(get("KillSignal"), "SIGTERM");
    let stop: u64 = get("TimeoutStopSec").parse().unwrap();
    // Allow the process a few more seconds to exit.
    assert!(stop >= DRAIN_TIMEOUT.as_secs() + 5, "{stop} s is shorter than a drain");
    assert_eq!(get("User"), "coracle");
    let start = get("ExecStart");
    let parsed = Cli::try_parse_from(start.split_whitespace()).unwrap();
    let Command::Server(server) = parsed.command else { panic!("{start}") };
    let config = server.settings.config.unwrap();
    let dir = get("ConfigurationDirectory");
    assert_eq!(config.parent(), Some(Path::new("/etc").join(dir).as_path()));
    // The rest of the file system is read-only.
    let text = std::fs::read_to_string(deploy("coracle.toml")).unwrap();
    let data = format!("data_dir = \"/var/lib/{}\"", get("StateDirectory"));
    assert!(text.contains(&data), "{text}");
    assert_eq!(unit[&("Install".to_owned(), "WantedBy".to_owned())], "multi-user.target");
}

#[test]
fn the_follower_is_restarted_and_as_confined_as_a_node() {
    let (node, follower) = (unit("coracle.service"), unit("coracle-standby.service"));
    let get = |name: &str| &follower[&("Service".to_owned(), name.to_owned())];
    let start = get("ExecStart").replace("${STANDBY_URL}", "s3://bucket/prod/main");
    let start = start.replace("$STANDBY_FLAGS", "--key-file=/etc/coracle/backup.key");
    Cli::try_parse_from(start.split_whitespace()).unwrap();
    assert_eq!(get("Restart"), "on-failure");
    for (key, value) in &node {
        let confining = ["Protect", "Private", "Restrict", "SystemCall", "Capability", "User"];
        if confining.iter().any(|prefix| key.1.starts_with(prefix)) {
            assert_eq!(follower.get(key), Some(value), "{key:?}");
        }
    }
}

#[test]
fn sample_config_is_valid() {
    let home = tempfile::tempdir().unwrap();
    let file = deploy("coracle.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    // Also check the file with all commented-out settings enabled.
    let lines = text.lines().map(|line| match line.strip_prefix('#') {
        Some(setting) if !setting.starts_with(' ') => setting,
        _ => line,
    });
    let whole = home.path().join("whole.toml");
    std::fs::write(&whole, lines.collect::<Vec<_>>().join("\n")).unwrap();
    for file in [file, whole] {
        let checked = coracle(home.path(), &["config", "check", file.to_str().unwrap()]).output();
        let checked = checked.unwrap();
        let stderr = String::from_utf8_lossy(&checked.stderr).into_owned();
        assert!(checked.status.success(), "{}: {stderr}", file.display());
    }
}

#[test]
fn image_runs_the_server_as_non_root() {
    let image = std::fs::read_to_string(deploy("package/files/image.json")).unwrap();
    let image: serde_json::Value = serde_json::from_str(&image).unwrap();
    // Kubernetes can verify `runAsNonRoot` only for a numeric user.
    let user = image["User"].as_str().unwrap().split(':').next().unwrap();
    assert_ne!(user.parse::<u32>().unwrap(), 0);
    assert_eq!(image["StopSignal"], "SIGTERM");
    let list = |name: &str| -> Vec<String> { serde_json::from_value(image[name].clone()).unwrap() };
    let command = [list("Entrypoint"), list("Cmd")].concat();
    let parsed = Cli::try_parse_from(&command).unwrap();
    assert!(matches!(parsed.command, Command::Server(_)), "{command:?}");
    // The settings in the image's environment must be known and consistent.
    let home = tempfile::tempdir().unwrap();
    let asked = ["--insecure", "--advertise", "n1:7400", "--peer-advertise", "n1:7500"];
    let mut show = coracle(home.path(), &["config", "show"]);
    show.args(asked);
    for setting in list("Env") {
        let (name, value) = setting.split_once('=').unwrap();
        show.env(name, value);
    }
    let shown = show.output().unwrap();
    assert!(shown.status.success(), "{}", String::from_utf8_lossy(&shown.stderr));
    assert!(String::from_utf8_lossy(&shown.stdout).contains("0.0.0.0:7600"));
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Asserts that the log of a first start is all JSON and mentions `coracle init`.
fn assert_json_log(log: &str) {
    assert!(log.contains("coracle init --nodes 1"), "{log}");
    for line in log.lines() {
        assert!(serde_json::from_str::<serde_json::Value>(line).is_ok(), "{line}");
    }
}

#[test]
fn service_manager_is_notified_of_start_and_stop() {
    let home = tempfile::tempdir().unwrap();
    let name = home.path().join("notify");
    let socket = UnixDatagram::bind(&name).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let receive = || {
        let mut buffer = [0; 512];
        let bytes = socket.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..bytes].to_vec()).unwrap()
    };
    let data = format!("--data-dir={}", home.path().join("data").display());
    let anywhere =
        ["--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--http-listen=127.0.0.1:0"];
    let mut server = coracle(home.path(), &["server", &data]);
    server.args(anywhere).env("NOTIFY_SOCKET", &name);
    let log = home.path().join("log");
    let stderr = std::fs::File::create(&log).unwrap();
    let server = server.stdout(Stdio::null()).stderr(stderr).spawn().unwrap();
    let mut server = KillOnDrop(server);
    let ready = receive();
    assert!(ready.starts_with("READY=1\nSTATUS=listening for clients at 127.0.0.1:"), "{ready}");
    let pid = Pid::from_raw(i32::try_from(server.0.id()).unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    let mut message = receive();
    while message == "WATCHDOG=1" {
        message = receive();
    }
    assert!(message.starts_with("STOPPING=1\n"), "{message}");
    assert!(message.ends_with("\nEXTEND_TIMEOUT_USEC=20000000"), "{message}");
    let began = Instant::now();
    while began.elapsed() < TIMEOUT {
        if let Some(status) = server.0.try_wait().unwrap() {
            assert!(status.success(), "{status}");
            return assert_json_log(&std::fs::read_to_string(log).unwrap());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    panic!("the node did not exit");
}
