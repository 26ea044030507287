//! Tests the interactive demo: a second terminal needs no flags, Ctrl-C cleans up, and nodes exit
//! when the demo is killed.

use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::{CLUSTER_LOCK, run, until};
use crate::offline::{coracle, text};

/// A running demo.
struct Demo {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// All output so far.
    output: String,
}

impl Demo {
    fn start(home: &Path) -> Demo {
        Demo::start_with(home, "--nodes=3")
    }

    fn start_with(home: &Path, shape: &str) -> Demo {
        // More load can saturate three nodes beside other tests, and `status` says so.
        let mut command = Command::from(coracle(home, &["demo", shape, "--load", "40"]));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Demo { child, lines, output: String::new() }
    }

    /// Reads output until a line contains `wanted`, and returns that line.
    async fn wait_for(&mut self, wanted: &str) -> String {
        let read = async {
            while let Some(line) = self.lines.next_line().await.unwrap() {
                self.output.push_str(&format!("{line}\n"));
                if line.contains(wanted) {
                    return Some(line);
                }
            }
            None
        };
        let found = tokio::time::timeout(Duration::from_secs(90), read).await;
        let found = found.ok().flatten();
        found.unwrap_or_else(|| panic!("{wanted:?} was not printed:\n{}", self.output))
    }

    async fn type_line(&mut self, line: &str) {
        let stdin = self.child.stdin.as_mut().unwrap();
        stdin.write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id().unwrap()).unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    }

    async fn wait_exit(&mut self) -> Option<i32> {
        let ended = tokio::time::timeout(Duration::from_secs(10), self.child.wait()).await;
        ended.expect("the demo exits within seconds").unwrap().code()
    }

    /// Waits for startup and returns the first node's address.
    async fn ready(&mut self) -> String {
        let line = self.wait_for("n1  zone a").await;
        let address = line.split_whitespace().find(|word| word.starts_with("127.0.0.1:"));
        let address = address.unwrap().to_owned();
        self.wait_for("Second terminal").await;
        address
    }
}

fn contexts(home: &Path) -> String {
    std::fs::read_to_string(home.join(".config/coracle/contexts.toml")).unwrap_or_default()
}

/// Sends a request such as `GET /api/Demo` to the console whose link is in `line`.
async fn call(line: &str, request: &str) -> Value {
    let (address, secret) = line.split_once("http://").unwrap().1.split_once("/#").unwrap();
    let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
    let head = format!("{request} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {secret}");
    socket.write_all(format!("{head}\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

/// Pauses a node through the console, and waits until that shows it, and the nodes' history.
async fn use_console(line: &str) {
    let paused = call(line, "POST /api/demo/pause?node=3").await;
    assert_eq!(paused["nodes"][2]["state"], "paused", "{paused}");
    let limit = Duration::from_secs(60);
    until("the console shows n3 alone as silent", limit, async || {
        let nodes = call(line, "GET /api/NodeList").await;
        nodes["items"][0]["answers"] == true && nodes["items"][2]["answers"] == false
    })
    .await;
    let restored = call(line, "POST /api/demo/restore").await;
    assert_eq!(restored["nodes"][2]["state"], "running", "{restored}");
    assert_eq!(restored["lost"], 0, "{restored}");
    until("the history shows the load", limit, async || {
        let history = call(line, "GET /api/History?span=hour").await;
        let shown = history.to_string();
        for data in ["load/", "hello", "world"] {
            assert!(!shown.contains(data), "the history holds a key or value: {shown}");
        }
        history["heat"].as_array().is_some_and(|times| times.iter().any(|it| it[0].is_array()))
    })
    .await;
}

async fn wait_closed(address: &str) {
    let is_closed = async || TcpStream::connect(address).is_err();
    until("the port is closed", Duration::from_secs(10), is_closed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_terminal_needs_no_flags_and_nothing_stays() {
    let _alone = CLUSTER_LOCK.lock().await;
    let home = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(home.path());
    let address = demo.ready().await;
    for args in [["put", "hello", "world"].as_slice(), &["status"]] {
        let output = run(home.path(), args, b"").await;
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    }
    assert_eq!(run(home.path(), &["get", "hello"], b"").await.stdout, b"world");
    use_console(&demo.wait_for("Console, with buttons").await).await;
    demo.type_line(":kill n2").await;
    demo.wait_for("killed n2").await;
    demo.type_line("r").await;
    demo.wait_for("n2 is back").await;
    demo.type_line("x").await;
    demo.wait_for("unknown command").await;
    demo.signal(Signal::INT);
    demo.wait_for("data deleted").await;
    assert_eq!(demo.wait_exit().await, Some(130));
    assert!(!contexts(home.path()).contains("demo"), "{}", contexts(home.path()));
    wait_closed(&address).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quitting_checks_what_was_acknowledged() {
    let _alone = CLUSTER_LOCK.lock().await;
    let home = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(home.path());
    demo.ready().await;
    demo.type_line("s").await;
    demo.wait_for("Fault tolerance").await;
    demo.type_line("q").await;
    let line = demo.wait_for("acknowledged writes checked").await;
    assert!(line.ends_with(", 0 lost"), "{line}");
    assert_eq!(demo.wait_exit().await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_continents_serve_while_their_link_is_cut() {
    let _alone = CLUSTER_LOCK.lock().await;
    let home = tempfile::tempdir().unwrap();
    let mut demo = Demo::start_with(home.path(), "--rings");
    demo.wait_for("cuts the link").await;
    demo.type_line(":partition fra").await;
    demo.wait_for("fra is cut off").await;
    until("doctor names the cut", Duration::from_secs(60), async || {
        let said = text(&run(home.path(), &["doctor"], b"").await.stdout).to_string();
        said.contains("controller_unreachable") && !said.contains("coracle recover")
    })
    .await;
    for keyspace in ["users-eu", "users-us"] {
        let output = run(home.path(), &["put", "-k", keyspace, "hello", "world"], b"").await;
        assert!(output.status.success(), "{keyspace}: {}", text(&output.stderr));
    }
    demo.type_line("q").await;
    let line = demo.wait_for("acknowledged writes checked").await;
    assert!(line.ends_with(", 0 lost"), "{line}");
    assert_eq!(demo.wait_exit().await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_do_not_outlive_a_demo_that_was_killed() {
    let _alone = CLUSTER_LOCK.lock().await;
    let home = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(home.path());
    let address = demo.ready().await;
    demo.signal(Signal::KILL);
    demo.wait_exit().await;
    wait_closed(&address).await;
}
