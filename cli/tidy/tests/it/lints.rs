//! Checks the `clippy.toml` files. Clippy reads only the nearest one at or above a crate's folder, so
//! each must repeat the root's bans. Every ban needs a reason, and calls that bypass the env must
//! stay banned.

use std::collections::BTreeSet;
use std::path::Path;

use toml::{Table, Value};

use super::tree::{self, File};
use super::{expect_none, expect_one};

/// Folders whose crates run in simulation, and so must reach the outside world only through the env.
const SIMULATED: &[&str] = &["raft", "storage", "server"];

/// The crate among them that is itself the env of backups.
const BACKUP_ENV: &str = "storage/backup";

/// One example of each kind of call that bypasses the env. The files ban many more.
const ENV_BYPASSES: &[&str] = &[
    "std::time::Instant::now",
    "std::time::SystemTime::now",
    "std::thread::spawn",
    "std::thread::sleep",
    "tokio::spawn",
    "tokio::task::spawn_blocking",
    "tokio::net::TcpStream::connect",
    "tokio::net::TcpListener::bind",
    "std::net::TcpStream::connect",
    "std::net::TcpListener::bind",
    "rand::rng",
    "rand::random",
    "std::fs::File::open",
    "std::fs::write",
    "tokio::fs::write",
    "std::process::exit",
];

#[test]
fn crates_repeat_the_bans_of_the_root() {
    expect_none(
        "a crate's clippy.toml replaces the root's: copy what is missing",
        &not_repeated(&tree::files()),
    );
}

#[test]
fn env_bypasses_are_banned() {
    expect_none(
        "in raft, storage and server, clocks, randomness, sockets, files and spawning must \
         go through the env, and clippy.toml must ban the direct calls",
        &unguarded(&tree::files()),
    );
}

#[test]
fn every_ban_gives_its_reason() {
    expect_none(
        "every ban needs a reason that says what to use instead",
        &without_reason(&tree::files()),
    );
}

#[test]
fn the_rules_can_fail() {
    let ban =
        |path: &str| format!("disallowed-methods = [{{ path = \"{path}\", reason = \"r\" }}]");
    let root = || File::new("clippy.toml", &ban("a::b"));
    expect_one(&not_repeated(&[root(), File::new("raft/clippy.toml", "")]), "a::b");
    expect_one(
        &not_repeated(&[File::new("clippy.toml", "a = 1"), File::new("raft/clippy.toml", "a = 2")]),
        "raft/clippy.toml: a",
    );
    assert!(not_repeated(&[root(), File::new("raft/clippy.toml", &ban("a::b"))]).is_empty());

    let all = ENV_BYPASSES.iter().map(|call| format!("{call:?}")).collect::<Vec<_>>().join(",");
    let nested = |folder: &str, settings: &str| {
        unguarded(&[
            File::new("server/clippy.toml", &format!("disallowed-methods = [{all}]")),
            File::new(&format!("{folder}/Cargo.toml"), ""),
            File::new(settings, ""),
        ])
    };
    assert!(nested("server/a", "clippy.toml").is_empty());
    assert_eq!(nested("server/a", "server/a/clippy.toml").len(), ENV_BYPASSES.len());
    assert_eq!(nested("storage/a", "clippy.toml").len(), ENV_BYPASSES.len());
    assert!(nested("cli/a", "clippy.toml").is_empty());

    let bare = "disallowed-types = [\"a::B\"]";
    expect_one(&without_reason(&[File::new("clippy.toml", bare)]), "a::B");
    assert!(without_reason(&[root()]).is_empty());
}

fn not_repeated(files: &[File]) -> Vec<String> {
    let root = tree::find(files, "clippy.toml").map(settings).unwrap_or_default();
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.path.ends_with("/clippy.toml")) {
        let own = settings(file);
        for (key, value) in &root {
            if !value.is_array() && own.get(key) != Some(value) {
                problems.push(format!("{}: {key}", file.path));
            }
            let missing = &bans(&root, key) - &bans(&own, key);
            for path in missing {
                problems.push(format!("{}: {key}: {path}", file.path));
            }
        }
    }
    problems
}

fn unguarded(files: &[File]) -> Vec<String> {
    let mut problems = Vec::new();
    for folder in tree::crates(files) {
        if folder == BACKUP_ENV || !SIMULATED.iter().any(|top| Path::new(folder).starts_with(top)) {
            continue;
        }
        let nearest = Path::new(folder)
            .ancestors()
            .find_map(|above| tree::find(files, above.join("clippy.toml").to_str()?));
        let banned = bans(&nearest.map(settings).unwrap_or_default(), "disallowed-methods");
        for call in ENV_BYPASSES.iter().filter(|call| !banned.contains(**call)) {
            problems.push(format!("the clippy.toml nearest to {folder} does not ban {call}"));
        }
    }
    problems
}

fn without_reason(files: &[File]) -> Vec<String> {
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.path.ends_with("clippy.toml")) {
        for entry in settings(file).values().filter_map(Value::as_array).flatten() {
            let reason = entry.get("reason").and_then(Value::as_str).unwrap_or("");
            if reason.is_empty() {
                problems.push(format!("{}: {entry}", file.path));
            }
        }
    }
    problems
}

fn settings(file: &File) -> Table {
    let parsed = file.text.parse::<Table>();
    parsed.unwrap_or_else(|error| panic!("{}: {error}", file.path))
}

/// Returns the paths in one ban list.
fn bans(settings: &Table, key: &str) -> BTreeSet<String> {
    let entries = settings.get(key).and_then(Value::as_array);
    let paths = entries.into_iter().flatten().filter_map(|entry| {
        let path = entry.get("path").unwrap_or(entry);
        path.as_str().map(str::to_owned)
    });
    paths.collect()
}
