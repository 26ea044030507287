//! Runs a driver: a program that makes calls with the client of its language. It reads requests
//! from its standard input and writes the answers in any order; see `codec`.

mod codec;
pub(crate) mod rust;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::Outcome;
use coracle_client::testing::conformance::{Answer, Detail, Failure, Request, Subject};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, try_unfold};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// The folder of the clients.
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../client");

/// The kind of a failure that is not the client's own error: an unexpected exception, or a driver
/// that has stopped answering.
const DRIVER_FAILED: &str = "DriverFailed";

/// Lines that wait for the driver to read them; more than any test has pending. Beyond it, calls
/// wait.
const LINES_MAX: usize = 1_024;

/// Wait for an answer; longer than the timeout of any call.
const ANSWER_DEADLINE: Duration = Duration::from_secs(150);

/// Wait for a driver to exit by itself once its input has ended.
const EXIT_DEADLINE: Duration = Duration::from_secs(20);

/// A language with one way to make concurrent calls.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Mode {
    /// It serves only the calls of the rules' cases.
    Rust,
    PythonAsyncio,
    PythonThreads,
    Node,
    Go,
}

/// A running driver. Dropping it kills the process.
pub(crate) struct Driver {
    child: Child,
    pipe: Pipe,
    writer: AbortHandle,
    _tasks: JoinSet<()>,
}

/// The connection to a driver.
#[derive(Clone)]
pub(crate) struct Pipe {
    mode: Mode,
    lines: mpsc::Sender<String>,
    /// The last number that [`Pipe::number`] has returned.
    last_number: Arc<AtomicU64>,
    calls: Arc<Mutex<Calls>>,
}

#[derive(Default)]
struct Calls {
    /// The receivers of the lines that answer them.
    pending: BTreeMap<u64, oneshot::Sender<String>>,
    /// The first failure of the driver itself. Later calls fail at once.
    broken: Option<String>,
}

/// A stream that the driver holds open until this is dropped.
struct OpenStream {
    pipe: Pipe,
    id: u64,
    request: Request,
}

impl Mode {
    /// Returns the name in the output and in keyspaces.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Mode::Rust => "rust",
            Mode::PythonAsyncio => "python-asyncio",
            Mode::PythonThreads => "python-threads",
            Mode::Node => "node",
            Mode::Go => "go",
        }
    }

    fn command(self) -> Command {
        self.script("driver")
    }

    /// Returns the command that runs a script among the tests of the language's package.
    pub(crate) fn script(self, name: &str) -> Command {
        let python = |mode: &str| {
            let package = Path::new(CLIENTS).join("python");
            let venv = package.join(".venv/bin/python");
            let mut command = Command::new(if venv.exists() { venv } else { "python3".into() });
            command.arg("-B").arg(package.join(format!("tests/{name}.py"))).arg(mode);
            command.env("PYTHONPATH", package);
            command
        };
        match self {
            Mode::Rust => {
                let mut command = Command::new(std::env::current_exe().unwrap_or_default());
                command.arg("clients").arg(format!("--{name}"));
                command
            }
            // `client/go/check driver` builds it.
            Mode::Go => {
                let mut command = Command::new(Path::new(CLIENTS).join("go/target/driver"));
                command.arg(name);
                command
            }
            Mode::PythonAsyncio => python("asyncio"),
            Mode::PythonThreads => python("threads"),
            Mode::Node => {
                let mut command = Command::new("node");
                command.arg(Path::new(CLIENTS).join(format!("node/test/{name}.js")));
                command
            }
        }
    }
}

impl Driver {
    /// Starts a driver whose client has the keys of `address_map` as its seeds.
    pub(crate) fn start(
        mode: Mode,
        address_map: &BTreeMap<String, String>,
    ) -> Result<Driver, String> {
        Driver::start_as(mode, address_map, None)
    }

    /// Starts a driver whose client uses a credentials file, or else plain text.
    pub(crate) fn start_as(
        mode: Mode,
        address_map: &BTreeMap<String, String>,
        credentials: Option<&Path>,
    ) -> Result<Driver, String> {
        Driver::spawn(mode, mode.command(), address_map, credentials)
    }

    /// Starts a driver by a command that executes its further arguments.
    pub(crate) fn start_under(
        mode: Mode,
        address_map: &BTreeMap<String, String>,
        mut wrapper: Command,
    ) -> Result<Driver, String> {
        let own = mode.command().into_std();
        wrapper.arg(own.get_program()).args(own.get_args());
        wrapper.envs(own.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Driver::spawn(mode, wrapper, address_map, None)
    }

    fn spawn(
        mode: Mode,
        mut command: Command,
        address_map: &BTreeMap<String, String>,
        credentials: Option<&Path>,
    ) -> Result<Driver, String> {
        let seeds: Vec<&str> = address_map.keys().map(String::as_str).collect();
        let mut settings = json!({ "seeds": seeds.join(","), "address_map": address_map });
        if let Some(file) = credentials {
            settings["credentials"] = file.display().to_string().into();
        }
        command.arg(settings.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().map_err(|error| {
            let program = command.as_std().get_program();
            format!("start {program:?}: {error}; install it, or choose a language with --only")
        })?;
        let input = child.stdin.take().expect("the input is piped");
        let output = child.stdout.take().expect("the output is piped");
        let (lines, queued) = mpsc::channel(LINES_MAX);
        let pipe = Pipe { mode, lines, last_number: Arc::default(), calls: Arc::default() };
        let mut tasks = JoinSet::new();
        let writer = tasks.spawn(write_lines(queued, input));
        tasks.spawn(read_answers(output, pipe.calls.clone()));
        Ok(Driver { child, pipe, writer, _tasks: tasks })
    }

    /// Returns the driver's client.
    pub(crate) fn subject(&self) -> Arc<dyn Subject> {
        Arc::new(self.pipe.clone())
    }

    /// Returns the connection, for calls that a subject lacks.
    pub(crate) fn pipe(&self) -> Pipe {
        self.pipe.clone()
    }

    /// Returns whether the driver itself has failed.
    pub(crate) fn is_broken(&self) -> bool {
        self.pipe.calls.lock().broken.is_some()
    }

    /// Ends the driver's input. Fails if the driver has failed before, or does not exit cleanly.
    pub(crate) async fn finish(mut self) -> Result<(), String> {
        let broken = self.pipe.calls.lock().broken.clone();
        self.writer.abort();
        let why = match (broken, timeout(EXIT_DEADLINE, self.child.wait()).await) {
            (Some(why), _) => why,
            (None, Ok(Ok(status))) if status.success() => return Ok(()),
            (None, Ok(Ok(status))) => status.to_string(),
            (None, Ok(Err(error))) => error.to_string(),
            (None, Err(_)) => format!("it did not exit within {EXIT_DEADLINE:?}"),
        };
        Err(format!("the driver {} failed: {why}", self.pipe.mode.name()))
    }
}

impl Subject for Pipe {
    fn call(&self, request: Request) -> BoxFuture<'static, Result<Answer, Failure>> {
        let pipe = self.clone();
        Box::pin(async move { pipe.ask(None, &request).await })
    }

    fn stream(&self, request: Request) -> BoxStream<'static, Result<Answer, Failure>> {
        let id = self.number();
        let next = |stream: OpenStream| async move {
            let answer = stream.pipe.ask(Some(stream.id), &stream.request).await;
            answer.map(|answer| (!matches!(answer, Answer::Done)).then_some((answer, stream)))
        };
        try_unfold(OpenStream { pipe: self.clone(), id, request }, next).boxed()
    }

    fn has(&self, detail: Detail) -> bool {
        match detail {
            Detail::TokenOnLastPage => self.mode != Mode::Node,
            Detail::AtomicWithToken => self.mode == Mode::Node,
            Detail::Sessions => self.mode != Mode::Go,
        }
    }
}

impl Pipe {
    /// Returns a new number for a call, a stream, a client or a lock.
    pub(crate) fn number(&self) -> u64 {
        // Go takes 0 for none.
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Sends a request that lacks only its `id`, and returns the answer.
    pub(crate) async fn ask_json(&self, mut request: Value) -> Result<Value, Failure> {
        let id = self.number();
        request["id"] = id.into();
        let line = self.exchange(id, request.to_string()).await?;
        codec::decode_as(&line).map_err(|why| self.calls.lock().fail(why))?.1
    }

    async fn ask(&self, stream: Option<u64>, request: &Request) -> Result<Answer, Failure> {
        let id = self.number();
        let line = self.exchange(id, codec::encode(id, stream, request)).await?;
        codec::decode(&line).map_err(|why| self.calls.lock().fail(why))?.1
    }

    /// Sends the line of call `id`, and returns the line that answers it.
    async fn exchange(&self, id: u64, line: String) -> Result<String, Failure> {
        let (sender, answer) = oneshot::channel();
        self.calls.lock().begin(id, sender);
        let exchange = async {
            // If the driver is gone, the end of its output fails the call.
            let _ = self.lines.send(line).await;
            answer.await
        };
        match timeout(ANSWER_DEADLINE, exchange).await {
            Ok(Ok(line)) => Ok(line),
            _ => Err(self.calls.lock().fail(format!("call {id} got no answer"))),
        }
    }
}

impl Calls {
    fn begin(&mut self, id: u64, sender: oneshot::Sender<String>) {
        if self.broken.is_none() {
            self.pending.insert(id, sender);
        }
    }

    fn answer(&mut self, line: String) -> Result<(), String> {
        let (id, result) = codec::decode_as::<IgnoredAny>(&line)?;
        if let Some(failure) = result.as_ref().err().filter(|it| it.kind == DRIVER_FAILED) {
            return Err(failure.message.clone());
        }
        let sender = self.pending.remove(&id).ok_or_else(|| format!("call {id} is not pending"))?;
        // The caller may have gone.
        let _ = sender.send(line);
        Ok(())
    }

    /// Ends all pending calls, and returns the first failure.
    fn fail(&mut self, why: String) -> Failure {
        self.pending.clear();
        Failure {
            kind: DRIVER_FAILED.to_owned(),
            outcome: Outcome::Unknown,
            message: format!("the driver failed: {}", self.broken.get_or_insert(why)),
            reason: None,
            limit: None,
            attempts: 0,
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        // If the line is lost, the driver keeps an idle stream until it exits.
        let _ = self.pipe.lines.try_send(codec::encode_drop(self.id));
    }
}

async fn write_lines(mut lines: mpsc::Receiver<String>, mut input: ChildStdin) {
    while let Some(line) = lines.recv().await {
        if input.write_all((line + "\n").as_bytes()).await.is_err() {
            return;
        }
    }
}

async fn read_answers(output: ChildStdout, calls: Arc<Mutex<Calls>>) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let mut calls = calls.lock();
        if let Err(why) = calls.answer(line) {
            calls.fail(why);
        }
    }
    calls.lock().fail("it exited early; `client/develop` builds the native modules".to_owned());
}
