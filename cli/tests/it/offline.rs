//! Tests the binary without a cluster: exit codes, output streams, contexts, settings and invalid
//! files.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use coracle_cli_commands::demo::ports::Ports;
use serde_json::Value;
use tempfile::TempDir;

use crate::e2e::free_ports;

/// Builds a `coracle` command with its own home directory and none of the user's Coracle settings.
pub(crate) fn coracle(home: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CORACLE_") {
            command.env_remove(name);
        }
    }
    command.env("HOME", home).env_remove("XDG_CONFIG_HOME").args(args);
    command.stdin(Stdio::null());
    command
}

#[track_caller]
pub(crate) fn run(home: &TempDir, args: &[&str], code: i32) -> Output {
    let output = coracle(home.path(), args).output().unwrap();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{args:?}\nstdout: {out}\nstderr: {err}");
    output
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub(crate) fn home() -> TempDir {
    tempfile::tempdir().unwrap()
}

/// Returns a local address with no listener.
pub(crate) fn closed_port() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

#[test]
fn help_goes_to_stdout_and_errors_to_stderr() {
    let home = home();
    assert!(text(&run(&home, &["--help"], 0).stdout).contains("Key-value:"));
    let version = text(&run(&home, &["--version"], 0).stdout);
    assert_eq!(version, format!("coracle {}\n", env!("CARGO_PKG_VERSION")));
    assert_eq!(text(&run(&home, &["version"], 0).stdout), version);
    let mistake = run(&home, &["gett", "a"], 2);
    assert!(mistake.stdout.is_empty());
    assert!(text(&mistake.stderr).contains("'get'"), "{}", text(&mistake.stderr));
    run(&home, &["put", "a"], 2);
    run(&home, &["put", "a", "b", "--if-absent", "--if-version", "1"], 2);
    run(&home, &["put", "a", "b", "--ttl", "5"], 2);
    run(&home, &["get", "zz", "--encoding", "hex", "--endpoints", &closed_port()], 5);
}

#[test]
fn unreachable_cluster_exits_with_5_and_a_hint() {
    let home = home();
    let endpoint = closed_port();
    let output = run(&home, &["get", "a", "--endpoints", &endpoint, "--timeout", "500ms"], 5);
    let stderr = text(&output.stderr);
    assert!(output.stdout.is_empty());
    assert!(stderr.contains(&endpoint) && stderr.contains("next:"), "{stderr}");
    assert!(!stderr.contains("Error {"), "a Debug dump: {stderr}");
}

#[test]
fn contexts_are_kept_in_a_private_file() {
    let home = home();
    run(&home, &["context", "add", "a", "h1:7400,h2:7400", "-k", "orders"], 0);
    run(&home, &["context", "add", "b", "h3:7400"], 0);
    run(&home, &["context", "use", "b"], 0);
    let file = home.path().join(".config/coracle/contexts.toml");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let list = text(&run(&home, &["context", "ls"], 0).stdout);
    let expected = "CURRENT  NAME  NODES            KEYSPACE\n         \
        a     h1:7400,h2:7400  orders\n*        b     h3:7400          default\n";
    assert_eq!(list, expected);
    let json = text(&run(&home, &["context", "ls", "-o", "json"], 0).stdout);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["apiVersion"], "coracle.cli/v1");
    assert_eq!(json["kind"], "ContextList");
    assert_eq!(json["items"][0]["endpoints"][1], "h2:7400");

    run(&home, &["context", "use", "-"], 0);
    let shown = text(&run(&home, &["context", "show"], 0).stdout);
    assert!(shown.contains("context a") && shown.contains("current context"), "{shown}");
    let replaced = text(&run(&home, &["context", "add", "a", "h4:7400"], 0).stdout);
    assert_eq!(replaced, "a replaced without its former --keyspace\n");
    run(&home, &["context", "use", "c"], 2);
    run(&home, &["get", "a", "--context", "c"], 2);
    run(&home, &["context", "rm", "a"], 0);
    run(&home, &["context", "rm", "a"], 2);
}

#[test]
fn a_doubtful_path_stops_even_a_node_with_data() {
    let home = home();
    let dir = home.path().join("$NODE");
    let path = dir.display().to_string();
    let args = ["config", "check", "--data-dir", &path];
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("IDENTITY"), "").unwrap();
    assert!(text(&run(&home, &args, 1).stderr).contains("has a placeholder"));
}

#[test]
fn settings_are_checked_together() {
    let home = home();
    let file = home.path().join("coracle.toml");
    fs::write(&file, "[raft]\nheartbeat = \"100ms\"\n[storage]\nmemory_budget = 64\n").unwrap();
    let path = file.display().to_string();
    let args = ["config", "check", &path, "--listen", "0.0.0.0:7400"];
    let stderr = text(&run(&home, &args, 1).stderr);
    for wanted in ["heartbeat_interval", "memory_budget", "INSECURE", "coracle.toml:2"] {
        assert!(stderr.contains(wanted), "{wanted} in {stderr}");
    }
    // The server rejects the same settings with the same message, and creates no files.
    let data = home.path().join("data");
    let data_dir = data.display().to_string();
    let args = ["server", "--config", &path, "--listen", "0.0.0.0:7400", "--data-dir", &data_dir];
    let stderr = text(&run(&home, &args, 1).stderr);
    assert!(stderr.contains("INSECURE") && !data.exists(), "{stderr}");

    fs::write(&file, "[raft]\nheartbeat_interval = \"50ms\"\n").unwrap();
    run(&home, &["config", "check", &path], 0);
    let args = ["config", "show", "--config", &path, "--diff-default", "--origin"];
    let shown = text(&run(&home, &args, 0).stdout);
    assert!(shown.contains("50ms") && shown.contains("coracle.toml:2"), "{shown}");
    let explained = text(&run(&home, &["config", "explain", "raft.heartbeat_interval"], 0).stdout);
    assert!(explained.contains("CORACLE__RAFT__HEARTBEAT_INTERVAL"), "{explained}");
    for typed in ["raft.heartbeet_interval", "raft.hearbeat"] {
        let stderr = text(&run(&home, &["config", "explain", typed], 2).stderr);
        assert!(stderr.contains("did you mean raft.heartbeat_interval?"), "{stderr}");
    }
    let sample = text(&run(&home, &["config", "sample"], 0).stdout);
    assert!(sample.contains("[raft]"), "{sample}");
}

#[test]
fn malformed_set_is_reported_with_other_problems() {
    let home = home();
    let args = ["config", "check", "--set", "raft", "--set", "raft.nothing=1"];
    let stderr = text(&run(&home, &args, 1).stderr);
    assert!(stderr.contains("2 problems") && stderr.contains("raft.nothing"), "{stderr}");
}

#[test]
fn completions_and_man_pages_are_generated() {
    let home = home();
    for shell in ["bash", "zsh", "fish", "powershell", "elvish"] {
        let script = text(&run(&home, &["completion", shell], 0).stdout);
        assert!(script.contains("transfer-leader"), "{shell}");
    }
    assert!(text(&run(&home, &["man"], 0).stdout).contains(".TH coracle"));
    let dir = home.path().join("man");
    run(&home, &["man", &dir.display().to_string()], 0);
    let page = std::fs::read_to_string(dir.join("coracle-backup-prune.1")).unwrap();
    let synopsis = page.lines().skip_while(|line| *line != ".SH SYNOPSIS").nth(1).unwrap();
    assert!(synopsis.contains("coracle backup prune") && synopsis.contains("keep <"), "{synopsis}");
}

#[test]
fn closed_pipe_exits_quietly() {
    let home = home();
    let mut child = coracle(home.path(), &["completion", "bash"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), String::new()));
}

#[test]
fn address_without_a_port_gets_a_hint() {
    let error = run(&home(), &["get", "a", "--endpoints", "127.0.0.1"], 2);
    assert!(text(&error.stderr).contains("next: use addresses like 127.0.0.1:7400"));
}

#[test]
fn missing_quotes_are_named() {
    let error = run(&home(), &["put", "greeting", "hello", "world"], 2);
    assert!(text(&error.stderr).contains("quote arguments"), "{}", text(&error.stderr));
}

#[test]
fn state_file_cannot_replace_an_output() {
    let (home, endpoint) = (home(), closed_port());
    let path = |name: &str| home.path().join(name).display().to_string();
    fs::create_dir(path("sub")).unwrap();
    let file = path("all.ndjson");
    let export = ["export", file.as_str()];
    let import = ["import", "-", "--skip-bad", "--bad-file", file.as_str()];
    for (command, name) in [
        (&export[..], "all.ndjson"),
        (&export[..], "sub/../all.ndjson"),
        (&export[..], "all.ndjson.part"),
        (&import[..], "all.ndjson"),
    ] {
        let state = path(name);
        let flags = ["--resume", state.as_str(), "--endpoints", endpoint.as_str()];
        let stderr = text(&run(&home, &[command, &flags[..]].concat(), 2).stderr);
        assert!(stderr.contains("--resume must differ from"), "{stderr}");
    }
}

#[test]
fn an_export_is_refused_while_another_writes_its_file() {
    let home = home();
    let file = home.path().join("all.ndjson").display().to_string();
    let mut running = fs::File::create(format!("{file}.part")).unwrap();
    running.lock().unwrap();
    running.write_all(b"records").unwrap();
    let stderr = text(&run(&home, &["export", &file, "--endpoints", &closed_port()], 8).stderr);
    assert!(stderr.contains("another command is writing it"), "{stderr}");
    assert_eq!(fs::read(format!("{file}.part")).unwrap(), b"records");
}

#[test]
fn an_export_offers_only_the_formats_that_it_writes() {
    let home = home();
    for args in [&["export", "--help"][..], &["backup", "export", "--help"]] {
        let help = text(&run(&home, args, 0).stdout);
        assert!(help.contains("tsv") && !help.contains("dynamodb"), "{help}");
    }
}

#[test]
fn values_that_cannot_be_read_write_nothing() {
    let home = home();
    let missing = run(&home, &["put", "a", "--value-file", "/no/such/file"], 1);
    assert!(text(&missing.stderr).contains("/no/such/file"));
    for value in ["@/no/such/file", "-"] {
        assert!(text(&run(&home, &["put", "a", value], 2).stderr).contains("add --literal"));
    }
    let mut child = coracle(home.path(), &["put", "a", "--value-file", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let block = vec![0; 1 << 20];
    // The command stops reading at its limit, which breaks the pipe.
    while stdin.write_all(&block).is_ok() {}
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("too large"), "{}", text(&output.stderr));
}

/// Builds a `coracle doctor` command for a node with the given ports and directory. Its `PATH` has
/// no programs, so it asks none of this machine's services about the clock.
pub(crate) fn doctor_command(home: &Path, ports: Ports, data_dir: &Path, args: &[&str]) -> Command {
    let mut command = coracle(home, &["doctor"]);
    command.args(args).env("PATH", home).args([
        format!("--data-dir={}", data_dir.display()),
        format!("--listen={}", ports.client),
        format!("--peer-listen={}", ports.peer),
        format!("--http-listen={}", ports.http),
    ]);
    command
}

/// Runs `coracle doctor -o json` and asserts its exit code.
#[track_caller]
fn doctor(home: &TempDir, ports: Ports, args: &[&str], code: i32) -> Value {
    let mut command = doctor_command(home.path(), ports, &home.path().join("data"), args);
    let output = command.args(["-o", "json"]).output().unwrap();
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{args:?}\nstdout: {out}\nstderr: {err}");
    serde_json::from_str(&out).unwrap()
}

/// Returns the result of the first check with this name.
fn result_of<'a>(report: &'a Value, name: &str) -> Option<&'a str> {
    report["checks"].as_array()?.iter().find(|check| check["check"] == name)?["result"].as_str()
}

#[test]
fn doctor_here_finds_what_would_stop_a_node_and_leaves_no_file() {
    let (home, ports) = (home(), free_ports());
    let _taken = TcpListener::bind(ports.peer).unwrap();
    let (seed, missing) = (free_ports().peer.to_string(), home.path().join("node.pem"));
    let args = ["--here", "--join", &seed, "--credentials", missing.to_str().unwrap()];
    let report = doctor(&home, ports, &args, 4);
    for (check, result) in [
        ("settings", "ok"),
        ("clock", "unknown"),
        ("client_port", "ok"),
        ("peer_port", "critical"),
        ("credentials", "critical"),
        ("seed", "warning"),
    ] {
        assert_eq!(result_of(&report, check), Some(result), "{check}: {report}");
    }
    for check in ["disk_space", "disk_sync", "file_handles"] {
        assert!(result_of(&report, check).is_some(), "{check}: {report}");
    }
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);

    let report = doctor(&home, ports, &["--here", "--set", "raft.heartbeat=1s"], 4);
    assert_eq!(result_of(&report, "settings"), Some("critical"), "{report}");
    assert_eq!(result_of(&report, "peer_port"), None, "the ports are not known: {report}");
}

#[test]
fn doctor_checks_this_machine_if_no_node_answers() {
    // Like a paused node, it accepts connections and never answers.
    let paused = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = paused.local_addr().unwrap().to_string();
    let args = ["--endpoints", &endpoint, "--timeout", "200ms", "--wait", "0s"];
    let report = doctor(&home(), free_ports(), &args, 5);
    assert_eq!(report["healthy"], false);
    assert_eq!(report["unreached"][0]["address"], endpoint.as_str());
    assert_eq!(result_of(&report, "client_port"), Some("ok"), "{report}");
}

#[test]
fn doctor_explains_a_problem_without_a_cluster() {
    let home = home();
    let runbook = text(&run(&home, &["doctor", "--explain", "Disk-Full"], 0).stdout);
    assert!(runbook.starts_with("## disk_full\n") && !runbook.contains("\n## "), "{runbook}");
    let unknown = text(&run(&home, &["doctor", "--explain", "disk"], 2).stderr);
    assert!(unknown.contains("disk_full") && unknown.contains("quorum_lost"), "{unknown}");
}

#[test]
fn support_reports_that_nothing_answers() {
    let endpoint = free_ports().client.to_string();
    let output = run(&home(), &["support", "--endpoints", &endpoint, "--timeout", "200ms"], 0);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let missing = report["missing"].as_array().unwrap().iter();
    let parts: Vec<&str> = missing.filter_map(|gap| gap["part"].as_str()).collect();
    assert_eq!(parts, ["status", "diagnosis", "shardMap", "operations"]);
    assert_eq!(report["cliVersion"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn a_bad_number_of_threads_is_named_and_an_empty_one_is_unset() {
    let home = home();
    for (threads, code) in [("", 0), ("2", 0), ("0", 2), ("two", 2)] {
        let mut command = coracle(home.path(), &["completion", "bash"]);
        let output = command.env("TOKIO_WORKER_THREADS", threads).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{threads:?}");
        assert_eq!(text(&output.stderr).contains("TOKIO_WORKER_THREADS is"), code == 2);
    }
}
