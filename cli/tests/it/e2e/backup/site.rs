//! Provides a small cluster with a folder for its backups, and runs commands against both.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use coracle_cli_commands::demo::process::NodeSpec;
use serde_json::Value;
use tempfile::TempDir;

use super::records::{self, Records};
use crate::e2e::tools::succeeded;
use crate::e2e::{Fixture, finish, python};

/// Shards of each cluster: few, but more than it has nodes.
pub(super) const SHARDS: usize = 4;

/// Timeout of each wait, sized for a slow machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster, and the backup `main` in its bucket.
pub(super) struct Site {
    pub(super) bench: Fixture,
    pub(super) specs: Vec<NodeSpec>,
    /// The folder that `backup.allow` names.
    pub(super) bucket: String,
    /// The backup's URL.
    pub(super) url: String,
    /// The arguments that read the backup: its URL, and its key if it has one.
    pub(super) source: String,
    /// Holds the bucket and the key.
    pub(super) dir: TempDir,
}

/// Whether the nodes have a key.
#[derive(PartialEq)]
pub(super) enum Encryption {
    Off,
    On,
}

impl Site {
    /// Starts a cluster whose keyspace `users` holds [`records::users`].
    pub(super) async fn start(nodes: usize, encryption: Encryption, settings: &[&str]) -> Site {
        let mut site = Site::prepare(nodes, encryption, settings).await;
        site.start_nodes();
        site.init().await;
        site.expect("keyspace create users --entity delimiter:/ --history 2h", 0).await;
        site.import("users", &records::users()).await;
        site
    }

    /// Prepares a cluster without starting it.
    pub(super) async fn prepare(nodes: usize, encryption: Encryption, settings: &[&str]) -> Site {
        let dir = tempfile::tempdir().unwrap();
        let bucket = dir.path().join("bucket").display().to_string();
        let url = format!("{bucket}/main");
        let (mut source, mut all) = (url.clone(), vec![format!("backup.allow={bucket}")]);
        if encryption == Encryption::On {
            let key = dir.path().join("backup.key");
            fs::write(&key, "0123456789abcdef".repeat(4) + "\n").unwrap();
            all.push(format!("backup.keys={}", key.display()));
            source.push_str(&format!(" --key-file {}", key.display()));
        }
        let all: Vec<&str> = all.iter().map(String::as_str).chain(settings.to_vec()).collect();
        let mut bench = Fixture::prepare(nodes, &all).await;
        let specs = (0..nodes).map(|node| bench.cluster.process(node).spec().clone()).collect();
        Site { bench, specs, bucket, url, source, dir }
    }

    /// Spawns the nodes without waiting for them.
    pub(super) fn start_nodes(&mut self) {
        for node in 0..self.specs.len() {
            let started = self.bench.cluster.process(node).start();
            started.unwrap_or_else(|failure| panic!("{failure:?}"));
        }
    }

    /// Bootstraps the cluster once its nodes are up.
    pub(super) async fn init(&self) {
        let nodes = self.specs.len();
        let init = format!("init --nodes {nodes} --voters {nodes} --shards {SHARDS}");
        self.expect(&format!("{init} --timeout 50s"), 0).await;
    }

    /// Runs a command and asserts its exit code. Returns standard output and standard error.
    pub(super) async fn expect(&self, command: &str, code: i32) -> (String, String) {
        self.bench.expect(&command.split(' ').collect::<Vec<_>>(), code).await
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub(super) async fn json(&self, command: &str) -> Value {
        let (out, _) = self.expect(&format!("{command} -o json"), 0).await;
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{command}: {error}: {out}"))
    }

    /// Runs a command that prints a list, and returns the items.
    pub(super) async fn items(&self, command: &str) -> Vec<Value> {
        serde_json::from_value(self.json(command).await["items"].take()).unwrap()
    }

    /// Makes a base of `main`, and returns its operation. `flags` is empty or begins with a space.
    pub(super) async fn back_up(&self, flags: &str) -> Value {
        self.json(&format!("backup create main --to {}{flags}", self.bucket)).await["base"].take()
    }

    /// Returns an operation as `operation ls` lists it.
    pub(super) async fn operation(&self, id: &Value) -> Value {
        let listed = self.items("operation ls").await;
        listed.into_iter().find(|it| it["id"] == *id).unwrap_or_else(|| panic!("no operation {id}"))
    }

    /// Returns a keyspace as `keyspace ls` lists it.
    pub(super) async fn keyspace(&self, name: &str) -> Option<Value> {
        self.items("keyspace ls").await.into_iter().find(|keyspace| keyspace["name"] == name)
    }

    /// Asserts that a keyspace is listed as closed, and refuses reads and writes.
    pub(super) async fn assert_closed(&self, name: &str) {
        assert_eq!(self.keyspace(name).await.unwrap()["state"], "closed", "{name}");
        for command in ["get 1/name", "put 1/name refused", "scan"] {
            self.expect(&format!("{command} -k {name}"), 8).await;
        }
    }

    pub(super) async fn import(&self, keyspace: &str, file: &str) {
        let args = ["import", "-", "--format", "ndjson", "-k", keyspace];
        succeeded("import", self.bench.run_with(&args, file.as_bytes()).await);
    }

    /// Exports a keyspace of the cluster.
    pub(super) async fn live(&self, keyspace: &str) -> Records {
        Records::parse(&self.expect(&format!("export -k {keyspace}"), 0).await.0)
    }

    /// Exports a keyspace of the backup.
    pub(super) async fn backed_up(&self, selection: &str) -> Records {
        let export = format!("backup export {} {selection}", self.source);
        Records::parse(&self.expect(&export, 0).await.0)
    }

    /// Returns the folder of the newest base.
    pub(super) async fn folder(&self) -> PathBuf {
        let base = self.json(&format!("backup show {}", self.source)).await;
        Path::new(&self.url).join(base["folder"].as_str().unwrap())
    }
}

/// The independent reader in `docs/python`.
pub(super) struct Reader(PathBuf);

impl Reader {
    /// Installs its packages, unless they are cached.
    pub(super) fn install() -> Reader {
        Reader(python::python())
    }

    pub(super) async fn run(&self, args: &str) -> Output {
        let mut command = python::clean(&self.0);
        command.arg(python::example_dir().join("read_backup.py")).args(args.split(' '));
        finish(command, b"").await
    }

    /// Works like [`Site::backed_up`].
    pub(super) async fn records(&self, site: &Site, selection: &str) -> Records {
        let output = self.run(&format!("{} {selection}", site.source)).await;
        Records::parse(&succeeded("read the backup with Python", output))
    }
}

/// Lists a directory, which may be missing.
pub(super) fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
