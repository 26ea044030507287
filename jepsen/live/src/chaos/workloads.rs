//! Lists the concurrent workloads, starts their clients, and writes and rechecks their history
//! files.
//!
//! Each workload has its own keyspace: registers (with both linearizability checkers), a set,
//! counters, bank transfers as atomic batches, lists appended to by conditional writes, sessions,
//! every operation against a model, expiring keys, watches, snapshots, cached reads, a queue
//! and a subscription.

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::Path;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Builder, Client, Error};
use coracle_jepsen_check::checker::cycles::Step;
use coracle_jepsen_check::checker::{LOST, Violation, search, witness};
use coracle_jepsen_check::history::calls::{self, Call, Calls};
use coracle_jepsen_check::history::{History, Recorder};
use coracle_jepsen_check::situation::Coverage;
use coracle_jepsen_check::trace::{Detail, Trace};
use coracle_jepsen_check::workload::register::{Caller, Load, Worker};
use coracle_jepsen_check::workload::{
    Actor, Workload, append, bank, cached, counter, expiry, feed, list, model, queue, session, set,
    snapshot, subscription, ticket, transfer,
};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::testbed::{Testbed, until};

/// Concurrent register clients; more would make the linearizability search expensive.
const REGISTER_CLIENTS: u32 = 5;
const REGISTERS: Load = Load { keys: 12, value_bytes: 32, pause_ms_max: 150, open_max: 1 };

/// A violation found by a checker.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Finding {
    pub(crate) text: String,
    /// Whether an acknowledged write was lost.
    pub(super) is_loss: bool,
    /// Time of the operation involved.
    pub(super) at_us: Option<u64>,
}

/// Context for starting a workload.
pub(crate) struct StartContext<'a> {
    /// Returns the builder of a workload's client, by the workload's name and the client's number.
    pub(crate) builder: &'a dyn Fn(&str, u32) -> Builder,
    /// Factor on each [`Workload::PAUSE`].
    pub(crate) pause_times: u32,
    pub(crate) rng: &'a mut SeededRng,
    pub(crate) stop: &'a watch::Receiver<bool>,
    pub(crate) tasks: &'a mut JoinSet<()>,
}

/// A workload, independent of its history type.
pub(crate) trait DynWorkload {
    fn name(&self) -> &'static str;

    /// Creates what the workload needs in the cluster.
    fn set_up(&self, client: Client) -> BoxFuture<'static, Result<(), Error>>;

    /// Starts the workload's clients.
    fn start(&self, ctx: StartContext<'_>) -> Result<(), String>;

    /// Reads the final state after all clients have stopped.
    fn final_read(&self, client: Client) -> BoxFuture<'static, Result<(), String>>;

    /// Returns the number of completed operations.
    fn count(&self) -> usize;

    /// Writes the history, one JSON object per line.
    fn write(&self, out: &mut dyn Write) -> std::io::Result<()>;

    /// Checks the recorded history.
    fn check(&self) -> Vec<Finding>;

    /// Checks a history file.
    fn check_file(&self, file: File) -> Result<Vec<Finding>, String>;
}

/// Creates all workloads except those of transactions, with empty histories.
pub(crate) fn all(began: Instant) -> Vec<Box<dyn DynWorkload>> {
    vec![
        Box::new(Registers { recorder: Recorder::default(), trace: Trace::begin(Detail::Silent) }),
        Box::new(CallWorkload::<set::Set>(Calls::since(began))),
        Box::new(CallWorkload::<counter::Counter>(Calls::since(began))),
        Box::new(CallWorkload::<bank::Bank>(Calls::since(began))),
        Box::new(CallWorkload::<list::List>(Calls::since(began))),
        Box::new(CallWorkload::<session::Session>(Calls::since(began))),
        Box::new(CallWorkload::<model::Model>(Calls::since(began))),
        Box::new(CallWorkload::<expiry::Expiry>(Calls::since(began))),
        Box::new(CallWorkload::<feed::Feed>(Calls::since(began))),
        Box::new(CallWorkload::<snapshot::Snapshots>(Calls::since(began))),
        Box::new(CallWorkload::<cached::Cached>(Calls::since(began))),
        Box::new(CallWorkload::<queue::Queues>(Calls::since(began))),
        Box::new(CallWorkload::<subscription::Subscriptions>(Calls::since(began))),
    ]
}

/// Creates the workloads of transactions over several entities.
pub(crate) fn of_transactions(
    began: Instant,
    appends: Calls<Vec<Step>>,
) -> Vec<Box<dyn DynWorkload>> {
    vec![
        Box::new(CallWorkload::<append::Append>(appends)),
        Box::new(CallWorkload::<transfer::Transfers>(Calls::since(began))),
        Box::new(CallWorkload::<ticket::Tickets>(Calls::since(began))),
    ]
}

/// Creates the workloads of both kinds.
pub(crate) fn with_transactions(began: Instant) -> Vec<Box<dyn DynWorkload>> {
    all(began).into_iter().chain(of_transactions(began, Calls::since(began))).collect()
}

/// Reads the final state of stopped workloads, each `within` a time. Then checks their histories,
/// and writes them into the scenario's directory.
pub(crate) async fn judge<Extras>(
    workloads: &[Box<dyn DynWorkload>],
    testbed: &mut Testbed<Extras>,
    client: &Client,
    within: Duration,
) -> Result<(), String> {
    for workload in workloads {
        let name = workload.name();
        let read = until(&format!("the final state of {name} is read"), within, async || {
            let read = timeout(within, workload.final_read(client.clone())).await;
            read.unwrap_or_else(|_| Err("no response".to_owned()))
        })
        .await;
        let mut problems: Vec<String> = read.err().into_iter().collect();
        problems.extend(workload.check().into_iter().map(|finding| finding.text));
        testbed.check(&format!("the {} calls of {name} are right", workload.count()), &problems);
    }
    write(workloads, &testbed.operator.root)
}

/// Creates the keyspaces of the workloads and probes.
pub(super) async fn create_keyspaces(
    client: &Client,
    workloads: &[Box<dyn DynWorkload>],
    probes: &str,
) -> Result<(), String> {
    for workload in workloads {
        let made = workload.set_up(client.clone()).await;
        made.map_err(|error| format!("set up {}: {error}", workload.name()))?;
    }
    let made = client.admin().create_keyspace(NewKeyspace::new(probes)).await;
    made.map(drop).map_err(|error| format!("keyspace {probes}: {error}"))
}

/// Adapter for a workload that records calls.
struct CallWorkload<W: Workload>(Calls<W::Op>);

impl<W: Workload> DynWorkload for CallWorkload<W> {
    fn name(&self) -> &'static str {
        W::NAME
    }

    fn set_up(&self, client: Client) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(W::set_up(client))
    }

    fn start(&self, ctx: StartContext<'_>) -> Result<(), String> {
        for number in 1..=W::CLIENTS {
            let builder = W::configure((ctx.builder)(W::NAME, number));
            let actor = Actor {
                number,
                client: builder.connect_lazy().map_err(|error| error.to_string())?,
                rng: SeededRng::new(ctx.rng.next_u64()),
                stop: ctx.stop.clone(),
                pause: W::PAUSE * ctx.pause_times,
            };
            ctx.tasks.spawn(W::work(actor, self.0.clone()));
        }
        Ok(())
    }

    fn final_read(&self, client: Client) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(W::read_final(client, self.0.clone()))
    }

    fn count(&self) -> usize {
        self.0.all().len()
    }

    fn write(&self, out: &mut dyn Write) -> std::io::Result<()> {
        calls::write(&self.0.all(), out)
    }

    fn check(&self) -> Vec<Finding> {
        findings::<W>(&self.0.all())
    }

    fn check_file(&self, file: File) -> Result<Vec<Finding>, String> {
        let calls = calls::read(&mut BufReader::new(file)).map_err(|error| error.to_string())?;
        Ok(findings::<W>(&calls))
    }
}

fn findings<W: Workload>(calls: &[Call<W::Op>]) -> Vec<Finding> {
    let at = |call: u64| calls.get(call as usize).map(|call| call.began_us);
    W::check(calls).iter().map(|violation| finding(W::NAME, violation, at)).collect()
}

fn finding(name: &str, violation: &Violation, at: impl Fn(u64) -> Option<u64>) -> Finding {
    Finding {
        text: format!("{name}: {violation}"),
        is_loss: violation.rule == LOST,
        at_us: violation.calls.first().and_then(|call| at(*call)),
    }
}

/// The register workload, which has its own history type and two checkers.
struct Registers {
    recorder: Recorder,
    trace: Trace,
}

impl Registers {
    const NAME: &'static str = "register";

    fn worker(&self, number: u32, client: Client, seed: u64) -> Worker {
        let (recorder, trace) = (self.recorder.clone(), self.trace.clone());
        // Only simulated nodes report situations.
        let coverage = Coverage::default();
        let caller = Caller { number, client, recorder, trace, coverage };
        Worker::new(caller, SeededRng::new(seed), REGISTERS)
    }
}

impl DynWorkload for Registers {
    fn name(&self) -> &'static str {
        Registers::NAME
    }

    fn set_up(&self, _: Client) -> BoxFuture<'static, Result<(), Error>> {
        // Registers use the default keyspace.
        Box::pin(async { Ok(()) })
    }

    fn start(&self, ctx: StartContext<'_>) -> Result<(), String> {
        for number in 1..=REGISTER_CLIENTS {
            let client = (ctx.builder)(Registers::NAME, number).connect_lazy();
            let client = client.map_err(|error| error.to_string())?;
            let worker = self.worker(number, client, ctx.rng.next_u64());
            ctx.tasks.spawn(worker.run(ctx.stop.clone()));
        }
        Ok(())
    }

    fn final_read(&self, client: Client) -> BoxFuture<'static, Result<(), String>> {
        let mut worker = self.worker(REGISTER_CLIENTS + 1, client, 0);
        Box::pin(async move {
            let all = worker.read_all().await;
            all.then_some(()).ok_or_else(|| "cannot read a register".to_owned())
        })
    }

    fn count(&self) -> usize {
        self.recorder.history().events.len() / 2
    }

    fn write(&self, out: &mut dyn Write) -> std::io::Result<()> {
        self.recorder.history().write(out)
    }

    fn check(&self) -> Vec<Finding> {
        check_registers(&self.recorder.history())
    }

    fn check_file(&self, file: File) -> Result<Vec<Finding>, String> {
        let history = History::read(&mut BufReader::new(file));
        Ok(check_registers(&history.map_err(|error| error.to_string())?))
    }
}

fn check_registers(history: &History) -> Vec<Finding> {
    let at = |call: u64| history.events.get(call as usize).map(|event| event.time_us);
    let unexplained = search::check(history).into_iter().map(Violation::from);
    let found = witness::check(history).into_iter().chain(unexplained);
    found.map(|violation| finding(Registers::NAME, &violation, at)).collect()
}

/// Writes all histories into `dir`.
pub(crate) fn write(workloads: &[Box<dyn DynWorkload>], dir: &Path) -> Result<(), String> {
    for workload in workloads {
        let path = dir.join(workload.name()).with_extension("jsonl");
        let written = File::create(&path).and_then(|file| {
            let mut file = BufWriter::new(file);
            workload.write(&mut file)?;
            file.flush()
        });
        written.map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

/// Rechecks the histories of a campaign. Returns false if there is a violation.
pub fn replay(dir: &Path) -> Result<bool, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
    let mut folders = vec![dir.to_owned()];
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        folders.push(entry.map_err(failed)?.path());
    }
    folders.sort();
    let (mut checked, mut wrong) = (0, 0);
    for folder in folders {
        for workload in with_transactions(Instant::now()) {
            let path = folder.join(workload.name()).with_extension("jsonl");
            let Ok(file) = File::open(&path) else { continue };
            checked += 1;
            let found = workload.check_file(file);
            let found =
                found.map_err(|why| format!("{}: invalid history: {why}", path.display()))?;
            println!("{}: {} found", path.display(), found.len());
            found.iter().take(20).for_each(|finding| println!("  {}", finding.text));
            wrong += found.len();
        }
    }
    match checked {
        0 => Err(format!("{}: no histories found", dir.display())),
        _ => Ok(wrong == 0),
    }
}
