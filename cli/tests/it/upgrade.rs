//! Runs the current binary on the data directories and backups of earlier releases. All data must be
//! readable, and every feature of the floor must work at once. The golden files are never
//! regenerated.
//!
//! `golden/first-release.txt` holds a directory in the first formats, one file per line. It has two
//! shards with `key-0` to `key-19`, the deleted key `gone`, and the keyspace `orders`.
//! `golden/releases/` has an archive per release, which `make.py` there describes.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_proto::formats::{FLOOR, NEWEST};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::e2e::free_ports;
use crate::offline::{coracle, text};

/// Timeout, sized for startup on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Log segment size. A segment's trailing zeros are not stored in the golden file.
const SEGMENT: &str = "--set=storage.log_segment_bytes=1MiB";
const MEMORY: &str = "--set=storage.memory_budget=64MiB";
/// The releases that have an archive.
const RELEASES: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"];

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/golden/first-release.txt")
}

fn unpack(packed: &str, dir: &Path) {
    for line in packed.lines() {
        let mut words = line.split(' ');
        let (name, length) = (words.next().unwrap(), words.next().unwrap());
        let mut bytes = STANDARD.decode(words.next().unwrap()).unwrap();
        bytes.resize(length.parse().unwrap(), 0);
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

/// Unpacks the archive of a release into `home`, and returns what that release has read from it.
fn unpack_release(release: &str, home: &Path) -> Value {
    let archive = golden().with_file_name(format!("releases/{release}.tar.gz"));
    let status = Command::new("tar").arg("-xzf").arg(archive).current_dir(home).status().unwrap();
    assert!(status.success(), "{status}");
    serde_json::from_slice(&fs::read(home.join("expected.json")).unwrap()).unwrap()
}

/// Returns the marked version of a data directory.
fn marked(dir: &Path) -> u32 {
    let identity = fs::read_to_string(dir.join("IDENTITY")).unwrap();
    identity.lines().find_map(|line| line.strip_prefix("format = ")?.parse().ok()).unwrap()
}

/// A running node. Killed on drop.
struct Node {
    child: Child,
    home: PathBuf,
    endpoint: String,
    notify: UnixDatagram,
}

impl Node {
    fn start(home: &Path, dir: &Path) -> Node {
        let endpoint = free_ports().client.to_string();
        let name = home.join(format!("notify-{}", endpoint.replace(':', "-")));
        let notify = UnixDatagram::bind(&name).unwrap();
        notify.set_read_timeout(Some(TIMEOUT)).unwrap();
        let data = format!("--data-dir={}", dir.display());
        let listen = format!("--listen={endpoint}");
        let rest = ["--peer-listen=127.0.0.1:0", "--http-listen=127.0.0.1:0", SEGMENT, MEMORY];
        let mut server = coracle(home, &["server", &data, &listen]);
        server.arg(format!("--set=backup.allow={}", home.join("bucket").display()));
        server.args(rest).env("NOTIFY_SOCKET", &name);
        let child = server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let node = Node { child, home: home.to_owned(), endpoint, notify };
        node.expect_notification("READY=1");
        node
    }

    fn expect_notification(&self, what: &str) {
        let mut buffer = [0; 512];
        loop {
            let bytes = self.notify.recv(&mut buffer).expect("the node sends a notification");
            let notify = String::from_utf8_lossy(&buffer[..bytes]);
            // Skip the periodic watchdog keep-alives.
            if notify.trim_end() != "WATCHDOG=1" {
                assert!(notify.starts_with(what), "{notify}");
                return;
            }
        }
    }

    fn attempt(&self, args: &[&str]) -> std::process::Output {
        let mut args = args.to_vec();
        args.extend(["--endpoints", &self.endpoint]);
        coracle(&self.home, &args).output().unwrap()
    }

    /// Runs a command, asserts success and returns its output.
    #[track_caller]
    fn run(&self, args: &[&str]) -> String {
        let output = self.attempt(args);
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "{args:?}\nstdout: {out}\nstderr: {err}");
        out
    }

    /// Runs a command that prints one JSON value per line.
    #[track_caller]
    fn items(&self, args: &[&str]) -> Vec<Value> {
        let out = self.run(&[args, &["-o", "jsonl"]].concat());
        out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Asserts that the node has exactly the `expected` keyspaces, with their settings, entries and
    /// indexes. Entries that are `restored` have new versions, and may expire up to 30 s later.
    fn assert_has(&self, expected: &Value, restored: bool, case: &str) {
        let keyspaces = self.items(&["keyspace", "ls"]);
        assert_eq!(keyspaces.len(), expected.as_object().unwrap().len(), "{case}: {keyspaces:?}");
        for keyspace in keyspaces {
            let name = keyspace["name"].as_str().unwrap();
            for (setting, value) in expected[name]["settings"].as_object().unwrap() {
                assert_eq!(keyspace[setting], *value, "{case}: {setting} of {name}");
            }
            let entries = self.items(&["scan", "-k", name, "--encoding", "escape"]);
            let written = expected[name]["entries"].as_array().unwrap();
            assert_eq!(entries.len(), written.len(), "{case}: {name}");
            for (found, written) in entries.iter().zip(written) {
                let case = format!("{case}: {} in {name}", written["key"]);
                assert_eq!(found["key"], written["key"], "{case}");
                assert!(found["value"] == written["value"], "{case}");
                assert!(restored || found["version"] == written["version"], "{case}");
                let [found, written] = [found, written].map(|it| it["expiresAtMs"].as_u64());
                let late_ms = if restored { 30_000 } else { 0 };
                let allowed = written..=written.map(|ms| ms + late_ms);
                assert!(allowed.contains(&found), "{case} expires at {found:?}, not {written:?}");
            }
            for (index, keys) in expected[name]["indexes"].as_object().into_iter().flatten() {
                // A restore fills its indexes anew.
                let began = Instant::now();
                while self.items(&["index", "ls", "-k", name]).iter().any(|it| it["filled"] != true)
                {
                    assert!(restored && began.elapsed() < TIMEOUT, "{case}: {name} is not filled");
                    std::thread::sleep(Duration::from_millis(100));
                }
                let found = self.run(&["index", "query", index, "-k", name, "--keys-only"]);
                assert_eq!(found, *keys, "{case}: index {index} of {name}");
            }
        }
    }

    fn stop(mut self) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        self.expect_notification("STOPPING=1");
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            if let Some(status) = self.child.try_wait().unwrap() {
                assert!(status.success(), "{status}");
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("the node did not exit");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn first_release_data_is_served_across_restarts() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let packed = fs::read_to_string(golden()).unwrap();
    unpack(&packed, &dir);
    for turn in 0..3 {
        let node = Node::start(home.path(), &dir);
        for number in 0..20 {
            let found = node.run(&["get", &format!("key-{number}")]);
            assert_eq!(found.trim_end(), format!("value-{number}"));
        }
        assert_eq!(node.run(&["get", "o1/b", "-k", "orders"]).trim_end(), "second");
        let all = node.run(&["scan", "--no-headers", "-k", "default"]);
        assert!(!all.contains("gone"), "{all}");
        assert_eq!(all.lines().count(), 20 + turn, "{all}");
        let added = format!("new-{turn}");
        node.run(&["put", &added, "written by the newest"]);
        assert_eq!(node.run(&["get", &added]).trim_end(), "written by the newest");
        if turn == 0 {
            let bucket = home.path().join("bucket").display().to_string();
            node.run(&["backup", "create", "main", "--to", &bucket]);
            node.run(&["restore", &format!("{bucket}/main"), "-k", "orders", "--as", "copy"]);
        }
        assert_eq!(node.run(&["get", "o1/b", "-k", "copy"]).trim_end(), "second");
        node.stop();
        assert_eq!(marked(&dir), FLOOR);
    }
}

#[test]
fn finalizing_needs_confirmation_and_marks_the_directory() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    unpack(&fs::read_to_string(golden()).unwrap(), &dir);
    let node = Node::start(home.path(), &dir);
    let json = |args: &[&str]| -> Value {
        serde_json::from_str(&node.run(&[args, &["-o", "json"]].concat())).unwrap()
    };
    let has_hint = || text(&node.attempt(&["status"]).stdout).contains("coracle upgrade finalize");
    node.run(&["put", "before", "1"]);
    let status = json(&["upgrade", "status"]);
    assert!(status["activeVersion"] == FLOOR && status["canFinalize"] == true, "{status}");
    // `status` dials the address in the map, which learns the node's new port a moment later.
    let began = Instant::now();
    while !has_hint() {
        assert!(began.elapsed() < TIMEOUT, "{:?}", node.attempt(&["status"]));
        std::thread::sleep(Duration::from_millis(100));
    }

    let unconfirmed = node.attempt(&["upgrade", "finalize"]);
    assert_eq!(unconfirmed.status.code(), Some(2));
    assert!(text(&unconfirmed.stderr).contains("--yes"));
    assert_eq!(marked(&dir), FLOOR);

    let newest = &status["newestVersion"];
    let finalized = json(&["upgrade", "finalize", "--yes"]);
    assert!(finalized["activeVersion"] == *newest && finalized["changed"] == true, "{finalized}");
    assert_eq!(json(&["upgrade", "finalize"])["changed"], false);
    assert!(!has_hint());
    node.stop();
    assert_eq!(marked(&dir), NEWEST);

    let node = Node::start(home.path(), &dir);
    assert_eq!(node.run(&["get", "key-7"]).trim_end(), "value-7");
    assert!(node.run(&["upgrade", "status"]).contains("nothing to finalize"));
    node.stop();
}

#[test]
fn directories_of_every_release_open_whole_and_serve_everything_at_once() {
    for release in RELEASES {
        let home = tempfile::tempdir().unwrap();
        let expected = &unpack_release(release, home.path())["data"];
        let active = if release == env!("CARGO_PKG_VERSION") { NEWEST } else { FLOOR };
        let node = Node::start(home.path(), &home.path().join("data"));
        node.assert_has(expected, false, release);
        assert_eq!(node.items(&["upgrade", "status"])[0]["activeVersion"], active);
        let entry = &expected["default"]["entries"][0];
        let [key, version] =
            [&entry["key"]["utf8"], &entry["version"]].map(|it| it.as_str().unwrap());
        node.run(&["put", key, "before", "--if-version", version]);
        assert_eq!(marked(&home.path().join("data")), active, "{release}");
        node.run(&["batch", "put floor-a 1", "put floor-b 2"]);
        let watch = ["watch", "--prefix", "floor-", "--with-snapshot", "--limit", "2"];
        assert!(node.run(&watch).contains("floor-"), "{release}");
        node.run(&["subscription", "create", "at-the-floor"]);
        node.run(&["keyspace", "create", "unlogged-at-the-floor", "--change-log", "off"]);
        node.run(&["upgrade", "finalize", "--yes"]);
        node.run(&["put", key, "after", "--if-value", "before"]);
        node.stop();
    }
}

#[test]
fn backups_of_every_release_restore_whole_by_nodes_and_by_the_command() {
    // The first release had no backups.
    let releases = RELEASES[1..].iter();
    for (release, nodes_read) in releases.flat_map(|it| [(it, false), (it, true)]) {
        let home = tempfile::tempdir().unwrap();
        let expected = &unpack_release(release, home.path())["backup"];
        let node = Node::start(home.path(), &home.path().join("empty"));
        node.run(&["init", "--nodes", "1", "--shards", "1"]);
        // The node may read only its own bucket.
        let bucket = home.path().join(if nodes_read { "bucket" } else { "elsewhere" });
        fs::rename(home.path().join("backup"), &bucket).unwrap();
        let output = node.attempt(&["restore", &format!("{}/main", bucket.display()), "--all"]);
        let notes = text(&output.stderr);
        assert!(output.status.success(), "{release}: {notes}");
        assert_eq!(
            notes.contains("loads the backup's files itself"),
            !nodes_read,
            "{release}: {notes}"
        );
        node.assert_has(expected, true, release);
        node.stop();
    }
}
