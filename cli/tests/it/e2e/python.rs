//! Runs the Python example as its README describes, to test the protos and the service with an
//! independent gRPC implementation. Installs the required packages in a per-user cache.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::Fixture;
use super::tools::{installed, run, succeeded};

/// Timeout of the example, which takes two seconds on an idle machine.
const EXAMPLE_DEADLINE: Duration = Duration::from_secs(120);

/// Keys that one run of the example leaves behind under `python/`.
const KEYS: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generated_client_uses_any_node_for_any_key() {
    let python = python();
    let mut bench = Fixture::start(3).await;
    let out = example(&python, &bench).await;
    let printed =
        |line: &str| assert!(out.lines().any(|printed| printed.starts_with(line)), "{line}: {out}");
    for reason in ["TOO_LARGE", "INVALID_ARGUMENT", "CROSS_ENTITY", "UNKNOWN_KEYSPACE"] {
        printed(&format!("error {reason}: "));
    }
    printed("large values: 4 of 1 MiB in one response");
    printed("8 threads: 200 increments, each applied once");
    printed(&format!("ok: {KEYS} keys through 3 nodes"));
    // Verify the example's writes with another client.
    let scan = ["scan", "--prefix", "python/", "--keys-only"];
    assert_eq!(bench.expect(&scan, 0).await.0.lines().count(), KEYS);

    get_through_a_list(&python, &bench).await;

    // The example retries on other nodes with the same request ids.
    bench.kill(1).await;
    example(&python, &bench).await;
    get_through_a_list(&python, &bench).await;
    assert_eq!(bench.expect(&scan, 0).await.0.lines().count(), 2 * KEYS);
    bench.stop().await;
}

#[test]
fn the_example_client_retries_safely() {
    let mut command = clean(&python());
    command.arg(example_dir().join("test_coracle_client.py"));
    succeeded("test the example's client", run(command));
}

/// Runs the example against all nodes and returns its output.
async fn example(python: &Path, bench: &Fixture) -> String {
    let mut command = tokio::process::Command::from(clean(python));
    command.arg(example_dir().join("example.py")).kill_on_drop(true);
    command.args(bench.endpoints().split(','));
    let output = tokio::time::timeout(EXAMPLE_DEADLINE, command.output()).await;
    let output = output.unwrap_or_else(|_| panic!("not done within {EXAMPLE_DEADLINE:?}"));
    succeeded("run the example", output.unwrap())
}

/// Reads a key through the manual's channel for several nodes.
async fn get_through_a_list(python: &Path, bench: &Fixture) {
    let page = std::fs::read_to_string(example_dir().join("../grpc.md")).unwrap();
    let channel = page.split("```python\n").nth(1).unwrap().split("```").next().unwrap();
    let listed = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";
    assert!(channel.contains(listed), "{channel}");
    let channel = channel.replace(listed, &bench.endpoints());
    let get = r#"channel.unary_unary("/coracle.v1.KvService/Get")(b"\x12\x01a", timeout=60)"#;
    let mut command = tokio::process::Command::from(clean(python));
    command.env("no_grpc_proxy", "127.0.0.0/8").kill_on_drop(true);
    command.args(["-c", &format!("import grpc\n{channel}for _ in range(6): {get}")]);
    succeeded("get through a list of addresses", command.output().await.unwrap());
}

pub(super) fn example_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/python")
}

/// Returns a Python interpreter with the example's packages. They are installed once per user,
/// package set and interpreter.
pub(super) fn python() -> PathBuf {
    let requirements = example_dir().join("requirements.txt");
    let mut hash = clean(Path::new("python3"));
    hash.args(["-c", HASH]).arg(&requirements);
    let hash = succeeded("hash the requirements", run(hash));
    let dir = installed(&format!("python-{}", hash.trim()), |dir| {
        let mut venv = clean(Path::new("python3"));
        venv.args(["-m", "venv"]).arg(dir);
        succeeded("create a virtual environment (Debian: apt install python3-venv)", run(venv));
        let mut pip = clean(&dir.join("bin/python"));
        // Wheels only: building gRPC takes longer than all other tests together.
        pip.args(["-m", "pip", "install", "--quiet", "--no-input", "--only-binary=:all:", "-r"]);
        pip.arg(&requirements);
        succeeded("install packages from PyPI (is it reachable?)", run(pip));
    });
    dir.join("bin/python")
}

/// Script that prints a hash of the requirements and the interpreter.
const HASH: &str = "import hashlib, sys; \
    what = open(sys.argv[1], 'rb').read() + (sys.version + sys.executable).encode(); \
    print(hashlib.sha256(what).hexdigest()[:16])";

/// Builds a Python command that sees only its own packages and writes nothing to the checkout.
pub(super) fn clean(python: &Path) -> Command {
    let mut command = Command::new(python);
    command.env_remove("PYTHONPATH").env_remove("PYTHONHOME").env("PYTHONDONTWRITEBYTECODE", "1");
    command.stdin(Stdio::null());
    command
}
