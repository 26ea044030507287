//! Runs the Python examples of the change feed against a cluster. The Rust client then reads their
//! keys, which shows that both use one layout.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use coracle_client::{Client, Version};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use super::python::{clean, example_dir, python};
use super::tools::{run, succeeded};
use super::{Testbed, until};

/// Timeout of an example, or of a step. The longest waits 10 s for a dead member's key to expire.
const DEADLINE: Duration = Duration::from_secs(90);

/// Orders before the mailer is killed, and again afterwards.
const ORDERS: usize = 30;

/// A Python interpreter with the generated stubs.
struct Examples {
    python: PathBuf,
    stubs: tempfile::TempDir,
}

/// A running `mailer.py`.
struct Mailer {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_examples_run_by_plain_grpc() {
    let examples = Examples::new();
    let mut bench = Testbed::start(3).await;
    for keyspace in ["pages", "orders", "images", "articles"] {
        bench.expect(&["keyspace", "create", keyspace], 0).await;
    }
    bench.expect(&["queue", "create", "thumbnails"], 0).await;
    bench.expect(&["subscription", "create", "mailer", "-k", "orders"], 0).await;
    let client = Client::connect(&bench.endpoints()).await.unwrap();

    assert_eq!(examples.run("cache.py", &bench).await, "ok: 2 versions, 2 renderings\n");

    let out = examples.run("search_index.py", &bench).await;
    let built = "built from a snapshot: 2 articles\nbuilt from a snapshot: 1 articles\n";
    assert_eq!(out, format!("{built}ok: followed, resumed and rebuilt\n"));

    let out = examples.run("thumbnails.py", &bench).await;
    let wanted = ["dead: scan, 10 attempts", "done: cat, attempt 2", "done: map, attempt 3"];
    assert_eq!(out.lines().collect::<BTreeSet<_>>(), BTreeSet::from(wanted));
    let queue = client.queue("thumbnails");
    let (info, dead) = (queue.info().await.unwrap(), queue.dead(10).await.unwrap());
    assert_eq!((info.due, info.later, info.dead), (0, 0, 1));
    assert_eq!((&dead[0].body[..], dead[0].attempts), (&b"scan"[..], 10));

    mailer_survives_kills(&examples, &mut bench, &client).await;
    client.close().await;
    bench.stop().await;
}

async fn mailer_survives_kills(examples: &Examples, bench: &mut Testbed, client: &Client) {
    let (orders, mut unsent, mut last) = (client.keyspace("orders"), BTreeSet::new(), Version(0));
    let mut order = async |number: usize, unsent: &mut BTreeSet<String>| {
        let put = orders.put(format!("order/{number}"), "ada@example.org").timeout(DEADLINE);
        let version = put.await.unwrap().version;
        unsent.insert(format!("sent order/{number}@{version} to ada@example.org"));
        last = last.max(version);
    };
    for number in 0..ORDERS {
        order(number, &mut unsent).await;
    }
    let mut first = Mailer::start(examples, bench);
    for _ in 0..5 {
        assert!(unsent.remove(&first.next_line().await));
    }
    first.process.kill().await.unwrap();
    while let Some(line) = first.lines.next_line().await.unwrap() {
        unsent.remove(&line);
    }

    let mut second = Mailer::start(examples, bench);
    bench.cluster.kill(1);
    bench.cluster.reap(1).await;
    for number in ORDERS..2 * ORDERS {
        order(number, &mut unsent).await;
    }
    while !unsent.is_empty() {
        unsent.remove(&second.next_line().await);
    }
    let subscription = client.subscribe("mailer");
    until("the Python member acknowledges all orders", DEADLINE, async || {
        subscription.info().await.is_ok_and(|info| info.acknowledged >= last)
    })
    .await;
    second.process.kill().await.unwrap();
}

impl Examples {
    fn new() -> Examples {
        let (python, stubs) = (python(), tempfile::tempdir().unwrap());
        let mut generate = clean(&python);
        generate.args(["-c", "import example, sys; example.generate(sys.argv[1])"]);
        generate.arg(stubs.path()).current_dir(example_dir());
        succeeded("generate the stubs", run(generate));
        Examples { python, stubs }
    }

    fn command(&self, example: &str, bench: &Testbed) -> Command {
        let mut command = Command::from(clean(&self.python));
        command.env("PYTHONPATH", self.stubs.path()).kill_on_drop(true);
        command.arg(example_dir().join(example)).args(bench.endpoints().split(','));
        command
    }

    /// Runs an example to its end and returns its output.
    async fn run(&self, example: &str, bench: &Testbed) -> String {
        let output = timeout(DEADLINE, self.command(example, bench).output()).await;
        let output = output.unwrap_or_else(|_| panic!("{example} is not done in {DEADLINE:?}"));
        succeeded(&format!("run {example}"), output.unwrap())
    }
}

impl Mailer {
    fn start(examples: &Examples, bench: &Testbed) -> Mailer {
        let mut command = examples.command("mailer.py", bench);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Mailer { process, lines }
    }

    async fn next_line(&mut self) -> String {
        let line = timeout(DEADLINE, self.lines.next_line()).await.expect("a mail is missing");
        line.unwrap().expect("the mailer has ended")
    }
}
