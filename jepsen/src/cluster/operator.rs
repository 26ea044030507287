//! Runs command lines of `coracle` inside the simulation, and adds what they say to the trace.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use clap::FromArgMatches;
use coracle_backup::{Buckets, MemoryBuckets};
use coracle_cli_base::args::{self, Cli};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::world::{self, World};
use coracle_cli_commands::dispatch;
use coracle_client::net::Net;
use coracle_jepsen_check::rng;
use coracle_jepsen_check::trace::Trace;
use coracle_server_base::clock::Clock;
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::cluster::SimCluster;
use crate::cluster::clock::SimClock;
use crate::cluster::net::{Down, SimHost, SimNet};
use crate::disaster::eventually;

/// The host of all commands but the followers.
pub(crate) const HOST: &str = "operator";

/// Time after which a command counts as hanging. It outlasts the commands' own deadlines.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Pause before a refused command is typed again.
const REPEAT_PAUSE: Duration = Duration::from_millis(800);

/// The person at the terminal.
pub(crate) struct Operator<'a> {
    cluster: &'a SimCluster,
    trace: &'a Trace,
    clock: SimClock,
    /// Kept, because building it costs more than most commands.
    parser: RefCell<clap::Command>,
    rng: RefCell<SeededRng>,
}

/// What a command has printed.
#[derive(Default)]
pub(crate) struct Printed {
    /// Its standard output.
    pub(crate) data: String,
    /// Its standard error.
    pub(crate) messages: String,
}

/// A command that runs while it is polled. Dropping it kills its process.
pub(crate) type Process = LocalBoxFuture<'static, Result<Printed, Failure>>;

/// The surroundings of one process.
struct Machine {
    buckets: Arc<MemoryBuckets>,
    host: Arc<SimHost>,
    clock: SimClock,
    rng: Mutex<SeededRng>,
}

/// Resets a host's connections when its process ends.
struct Connections(SimNet, String);

impl<'a> Operator<'a> {
    pub(crate) fn new(cluster: &'a SimCluster, seed: u64, trace: &'a Trace) -> Operator<'a> {
        let (parser, rng) = (RefCell::new(args::command()), RefCell::new(rng::of(seed, HOST)));
        Operator { cluster, trace, clock: cluster.exact_clock.clone(), parser, rng }
    }

    /// Runs a command to its end.
    pub(crate) async fn run(&self, line: &str) -> Result<Printed, String> {
        let ended = self.run_for(line, COMMAND_TIMEOUT).await;
        ended.unwrap_or_else(|| panic!("every command ends: coracle {line}"))
    }

    /// Runs a command, and kills it after `time`. Returns `None` if it was killed.
    pub(crate) async fn run_for(
        &self,
        line: &str,
        time: Duration,
    ) -> Option<Result<Printed, String>> {
        let Ok(ended) = timeout(time, self.start(HOST, line)).await else {
            self.trace.event(format_args!("{HOST}: the command is killed"));
            return None;
        };
        Some(ended.map_err(|failure| format!("coracle {line}: {}", failure.what)))
    }

    /// Repeats a command until it succeeds. Otherwise returns `rule` with the last error.
    pub(crate) async fn insist(&self, rule: &str, line: &str) -> Result<Printed, String> {
        eventually(rule, async || {
            let ended = self.run(line).await;
            if ended.is_err() {
                sleep(REPEAT_PAUSE).await;
            }
            ended
        })
        .await
    }

    /// Starts a command on a host that runs no other.
    pub(crate) fn start(&self, host: &str, line: &str) -> Process {
        self.trace.event(format_args!("{host}$ coracle {line}"));
        let process =
            self.spawn(host, line, self.cluster.buckets.clone(), Some(self.trace.clone()));
        let (trace, host) = (self.trace.clone(), host.to_owned());
        Box::pin(async move {
            let (printed, ended) = process.await;
            let ended = ended.map(|()| printed);
            match &ended {
                Ok(printed) => trace.event(format_args!("{host}: {}", printed.data.trim_end())),
                Err(Failure { exit, what, .. }) => {
                    trace.event(format_args!("{host}: exit code {}: {what}", *exit as u8));
                }
            }
            ended
        })
    }

    /// Runs a command that only reads `buckets`, without tracing it.
    pub(crate) async fn read(
        &self,
        line: &str,
        buckets: &Arc<MemoryBuckets>,
    ) -> Result<Printed, String> {
        let (printed, ended) = self.spawn(HOST, line, buckets.clone(), None).await;
        ended.map(|()| printed).map_err(|failure| format!("coracle {line}: {}", failure.what))
    }

    /// Returns what a command prints, whatever its exit code, without tracing it.
    pub(crate) async fn output_of(&self, line: &str) -> Printed {
        let (mut printed, ended) = self.spawn(HOST, line, self.cluster.buckets.clone(), None).await;
        printed.messages.extend(ended.err().map(|failure| failure.what));
        printed
    }

    fn spawn(
        &self,
        host: &str,
        line: &str,
        buckets: Arc<MemoryBuckets>,
        trace: Option<Trace>,
    ) -> LocalBoxFuture<'static, (Printed, Result<(), Failure>)> {
        let words = ["coracle"].into_iter().chain(line.split(' '));
        let matches = self.parser.borrow_mut().try_get_matches_from_mut(words);
        let parsed = matches.and_then(|matches| Cli::from_arg_matches(&matches));
        let (net, clock) = (&self.cluster.net, self.clock.clone());
        let rng = Mutex::new(SeededRng::new(self.rng.borrow_mut().next_u64()));
        let machine = Arc::new(Machine { buckets, host: net.host(host), clock, rng });
        let (connections, host) = (Connections(net.clone(), host.to_owned()), host.to_owned());
        Box::pin(async move {
            let _connections = connections;
            let Cli { global, command } = match parsed {
                Ok(parsed) => parsed,
                Err(error) => return (Printed::default(), Err(Failure::usage(error.to_string()))),
            };
            let messages = Arc::new(Mutex::new(String::new()));
            let collected = messages.clone();
            let output = Output::capturing(global.output).with_listener(move |message| {
                collected.lock().extend([message, "\n"]);
                if let Some(trace) = &trace {
                    trace.event(format_args!("{host}: {message}"));
                }
            });
            let ended = world::run(machine, dispatch::run(command, &global, &output)).await;
            let data = String::from_utf8_lossy(&output.take_captured()).into_owned();
            let messages = messages.lock().clone();
            (Printed { data, messages }, ended)
        })
    }
}

impl World for Machine {
    fn buckets(&self) -> &dyn Buckets {
        &*self.buckets
    }

    fn net(&self) -> Arc<dyn Net> {
        self.host.clone()
    }

    fn random(&self) -> u64 {
        self.rng.lock().next_u64()
    }

    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        self.0.take_down(&self.1, Down::Process);
    }
}
