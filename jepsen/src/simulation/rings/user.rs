//! Runs the clients in a ring's home, and records the time and outcome of each call. Two work on
//! registers. The user makes one round of all other kinds of calls after another.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::admin::access::AuditRule;
use coracle_client::queue::Retries;
use coracle_client::subscription::{Message, NewSubscription, Subscription};
use coracle_client::testing::conformance::Failure;
use coracle_client::{Client, Error, Event, Keyspace, Transaction, WatchStream};
use coracle_jepsen_check::history::{Action, Response};
use coracle_jepsen_check::ledger::{Change, Ledger, contents};
use coracle_jepsen_check::trace::Trace;
use coracle_jepsen_check::workload::register::{RegisterClient, Worker};
use futures_util::TryStreamExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::world::{ROUND_TRIP, Ring};
use super::{END_TIMEOUT, Story};
use crate::disaster::{eventually, text};

/// The name of each ring's queue and subscription.
const NAME: &str = "mail";
/// The keys that the user overwrites in the ledger's keyspace.
const SLOTS: u64 = 6;
/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(1_500);
/// Time after which the user gives a call up. A dead member keeps its partitions for 10 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest call without faults: many transfers of a leadership, but no timeout of a request.
const CALM_MAX: Duration = Duration::from_millis(1_500);

/// The calls that also wait for a timer or a clock, and the longest of them without faults.
const TAKE: &str = "take";
const DELIVERY: &str = "delivery of a subscription";
const TIMED_CALM_MAX: Duration = Duration::from_secs(5);

/// What the clients of one ring have done.
#[derive(Default)]
pub(super) struct Log {
    /// The writes to [`Ring::users`].
    pub(super) ledger: Ledger,
    calls: Mutex<Vec<Call>>,
    /// The start of the last round without an error.
    whole_round: Mutex<Option<Instant>>,
}

struct Call {
    kind: &'static str,
    began: Instant,
    /// Its end and its error; `None` while it runs.
    end: Option<(Instant, Option<String>)>,
}

/// Running clients.
pub(super) struct Users {
    stop: watch::Sender<bool>,
    pub(super) stopped: watch::Receiver<bool>,
    pub(super) tasks: JoinSet<()>,
    /// Each ring's client, and whether it works on registers.
    clients: Vec<(Ring, Client, bool)>,
}

/// A client of the register workload that records its calls, and ignores short timeouts.
#[derive(Clone)]
struct Registers(Keyspace, Arc<Log>);

struct User {
    ring: Ring,
    /// What makes its values unique.
    number: u32,
    client: Client,
    log: Arc<Log>,
    trace: Trace,
    /// The value that the subscription has delivered last.
    delivered: watch::Sender<Bytes>,
}

/// Creates a ring's keyspaces and its queue, and has the ledger's keyspace audited.
pub(super) async fn set_up(client: &Client, ring: Ring) -> Result<(), Error> {
    let admin = client.admin();
    for name in [ring.users(), ring.notes()] {
        admin.create_keyspace_in(ring.name(), NewKeyspace::new(name), true).await?;
    }
    let mut rule = AuditRule::new(ring.users());
    (rule.reads, rule.writes) = (true, true);
    admin.access().set_audit(&rule).await?;
    client.keyspace(ring.notes()).queue(NAME).create().await
}

/// Removes all subscriptions of a ring.
pub(super) async fn unsubscribe(client: &Client, ring: Ring) -> Result<(), Error> {
    let notes = client.keyspace(ring.notes());
    for info in notes.subscriptions().await? {
        notes.subscribe(info.name).of_any_keyspace().remove().await?;
    }
    Ok(())
}

fn subscription(client: &Client, ring: Ring) -> Subscription {
    client.keyspace(ring.notes()).subscribe(NAME)
}

/// Returns the key that is watched and subscribed to.
fn note(ring: Ring) -> String {
    format!("{}note", ring.mark())
}

/// Returns retries by which the first failure makes a dead task or a dead letter.
fn no_retries() -> Retries {
    Retries { attempts: 1, ..Retries::default() }
}

/// Returns whether the task and the change with this value fail. Those of the first round do.
fn fails(value: &[u8]) -> bool {
    value.ends_with(b"1")
}

impl Log {
    /// Fails unless a round that began at `since` or later has had no error.
    pub(super) fn check_round_since(&self, since: Instant) -> Result<(), String> {
        if *self.whole_round.lock() >= Some(since) {
            return Ok(());
        }
        let calls = self.calls.lock();
        let error =
            |call: &Call| Some(format!("{}: {}", call.kind, call.end.as_ref()?.1.as_ref()?));
        Err(calls.iter().rev().find_map(error).unwrap_or_else(|| "no round has ended".to_owned()))
    }

    /// Fails if a call that began at `since` or later has failed, or has taken long.
    pub(super) fn check_calm(&self, ring: Ring, since: Instant, when: &str) -> Result<(), String> {
        let now = Instant::now();
        for Call { kind, began, end } in self.calls.lock().iter().filter(|it| it.began >= since) {
            let (ended, error) = end.clone().unwrap_or((now, None));
            let limit = if [TAKE, DELIVERY].contains(kind) { TIMED_CALM_MAX } else { CALM_MAX };
            if error.is_some() || ended - *began > limit {
                let (offset, took) = (*began - since, ended - *began);
                let outcome = error.as_deref().unwrap_or("no error");
                return Err(format!(
                    "no local call fails or waits {when}: in {ring}, a {kind} that began after \
                     {offset:?} has taken {took:?}, with {outcome}"
                ));
            }
        }
        Ok(())
    }

    /// Fails if most successful calls of a kind have had time for the long link.
    pub(super) fn check_nearness(&self, ring: Ring) -> Result<(), String> {
        // The cut shows the calls that need the link. This shows those that only prefer it.
        let mut counts: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        for call in self.calls.lock().iter().filter(|it| ![TAKE, DELIVERY].contains(&it.kind)) {
            if let Some((ended, None)) = call.end {
                let (slow, all) = counts.entry(call.kind).or_default();
                (*slow, *all) = (*slow + u64::from(ended - call.began >= ROUND_TRIP), *all + 1);
            }
        }
        match counts.into_iter().find(|(_, (slow, all))| *slow > 2 && slow * 4 > *all) {
            Some((kind, (slow, all))) => Err(format!(
                "no local call waits for the long link: in {ring}, a {kind} took {ROUND_TRIP:?} or \
                 more in {slow} of {all} cases"
            )),
            None => Ok(()),
        }
    }

    async fn record<T, E: Display>(
        &self,
        kind: &'static str,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let at = {
            let mut calls = self.calls.lock();
            calls.push(Call { kind, began: Instant::now(), end: None });
            calls.len() - 1
        };
        let result = call.await;
        self.calls.lock()[at].end = Some((Instant::now(), result.as_ref().err().map(text)));
        result
    }
}

impl Users {
    pub(super) fn new() -> Users {
        let (stop, stopped) = watch::channel(false);
        Users { stop, stopped, tasks: JoinSet::new(), clients: Vec::new() }
    }

    /// Subscribes, and starts a ring's clients. The history of registers cannot span a restore.
    pub(super) async fn start(
        &mut self,
        story: &Story<'_>,
        ring: Ring,
        has_registers: bool,
    ) -> Result<(), String> {
        let client = story.client(ring)?;
        eventually(&format!("{ring} can be subscribed to"), async || {
            // A restore in place brings back neither the queue nor the subscription.
            client.keyspace(ring.notes()).queue(NAME).create().await.map_err(text)?;
            let new = NewSubscription::new(ring.notes()).prefix(note(ring)).retries(no_retries());
            subscription(&client, ring).create(new).await.map_err(text)
        })
        .await?;
        for _ in (0..2).filter(|_| has_registers) {
            self.tasks.spawn(worker(story, ring, &client).run(self.stopped.clone()));
        }
        self.clients.push((ring, client.clone(), has_registers));
        let (number, log, trace) =
            (story.number(), story.log(ring).clone(), story.run.trace.clone());
        let user = User { ring, number, client, log, trace, delivered: watch::Sender::default() };
        self.tasks.spawn(user.run(self.stopped.clone()));
        Ok(())
    }

    /// Stops the clients once each ring has a dead letter. Reads all registers, so that the
    /// checkers see a lost write.
    pub(super) async fn stop(mut self, story: &Story<'_>) -> Result<(), String> {
        for (ring, client, _) in &self.clients {
            eventually(&format!("a failed change of {ring} becomes a dead letter"), async || {
                let dead = subscription(client, *ring).dead_letters(1).await.map_err(text)?;
                if dead.is_empty() { Err("there is none".to_owned()) } else { Ok(()) }
            })
            .await?;
        }
        self.stop.send_replace(true);
        let finished = async { while self.tasks.join_next().await.is_some() {} };
        timeout(END_TIMEOUT, finished).await.map_err(|_| "every call ends: clients hang")?;
        for (ring, client, has_registers) in self.clients {
            let mut reader = worker(story, ring, &client);
            eventually(&format!("every register of {ring} can be read"), async || {
                let is_read = !has_registers || reader.read_all().await;
                if is_read { Ok(()) } else { Err("a read has failed".to_owned()) }
            })
            .await?;
            client.close().await;
        }
        Ok(())
    }
}

fn worker(story: &Story<'_>, ring: Ring, client: &Client) -> Worker<Registers> {
    let registers = Registers(client.keyspace(ring.notes()), story.log(ring).clone());
    story.run.worker_with(story.number(), registers).marked(ring.mark())
}

impl RegisterClient for Registers {
    async fn send(
        &self,
        key: String,
        action: &Action,
        _: Option<Duration>,
        trace: &Trace,
    ) -> Result<Response, Failure> {
        let call = self.0.send(key, action, None, trace);
        match action {
            // Its version may be gone, or ahead.
            Action::GetAt { .. } => call.await,
            _ => self.1.record("call of a register", call).await,
        }
    }

    async fn close(self) {}
}

impl User {
    async fn run(self, stop: watch::Receiver<bool>) {
        let rounds = async {
            for round in (1..).take_while(|_| !*stop.borrow()) {
                let began = Instant::now();
                match self.make_round(round).await {
                    Ok(()) => *self.log.whole_round.lock() = Some(began),
                    Err(why) => self.trace.event(format_args!("the user of {}: {why}", self.ring)),
                }
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = rounds => {}
            () = self.receive() => unreachable!("the members never end"),
        }
    }

    async fn make_round(&self, round: u64) -> Result<(), String> {
        let (mark, ledger) = (self.ring.mark(), &self.log.ledger);
        let value = Bytes::from(format!("{mark}{}-{round}", self.number));
        let (users, notes) =
            (self.client.keyspace(self.ring.users()), self.client.keyspace(self.ring.notes()));
        let [first, rest @ ..] = [0, 1, 2]
            .map(|at| (format!("{mark}{}", (round + at) % SLOTS), Change::put(value.clone())));
        self.call("put", ledger.write(&users, &first.0, first.1, None)).await?;
        self.call("batch", ledger.write_batch(&users, &rest, CALL_TIMEOUT)).await?;
        self.call("scan", contents::scan(&self.client, users.name())).await?;
        let mut events = notes.watch(..).prefix(note(self.ring)).stream();
        self.call("start of a watch", events.try_next()).await?;
        self.call("transaction", transact(&notes, self.ring, &value)).await?;
        self.call("change of a watch", await_change(events, &value)).await?;
        self.call(TAKE, work_off(&notes)).await?;
        let mut delivered = self.delivered.subscribe();
        self.call(DELIVERY, async { delivered.wait_for(|it| *it == value).await.map(drop) }).await
    }

    async fn call<T, E: Display>(
        &self,
        kind: &'static str,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, String> {
        let bounded = async {
            timeout(CALL_TIMEOUT, call).await.map_err(|_| "no answer".to_owned())?.map_err(text)
        };
        self.log.record(kind, bounded).await.map_err(|why| format!("{kind}: {why}"))
    }

    /// Runs one member of the subscription after another.
    async fn receive(&self) {
        loop {
            let mut member = subscription(&self.client, self.ring).stream();
            while let Ok(Some(message)) = member.try_next().await {
                let Message::Change(delivery) = message else {
                    member.acknowledge_gap();
                    continue;
                };
                let value = delivery.change().entry.clone().map(|it| it.value).unwrap_or_default();
                if fails(&value) {
                    delivery.fail()
                } else {
                    delivery.ack()
                }
                self.delivered.send_replace(value);
            }
            self.trace.event(format_args!("a member of {} has failed", self.ring));
            sleep(PAUSE).await;
        }
    }
}

/// Copies the note to another entity, replaces it, and pushes a task.
async fn transact(notes: &Keyspace, ring: Ring, value: &Bytes) -> Result<(), Error> {
    let body = move |tx: Transaction| async move {
        let old = tx.get(note(ring)).await?.map(|entry| entry.value).unwrap_or_default();
        tx.put(format!("{}old note", ring.mark()), old)?;
        tx.put(note(ring), value.clone())?;
        tx.push(NAME, value.clone())
    };
    notes.transact(body).await
}

async fn await_change(mut events: WatchStream, value: &Bytes) -> Result<(), String> {
    while let Some(event) = events.try_next().await.map_err(text)? {
        if matches!(event, Event::Change(it) if it.entry.as_ref().is_some_and(|it| it.value == value))
        {
            return Ok(());
        }
    }
    Err("the watch has ended".to_owned())
}

/// Takes the tasks that are due, of which there must be one, and finishes or fails them.
async fn work_off(notes: &Keyspace) -> Result<(), String> {
    let queue = notes.queue(NAME).retries(no_retries());
    let tasks = queue.take_within(4, TIMED_CALM_MAX).await.map_err(text)?;
    if tasks.is_empty() {
        return Err("the transaction's task is missing".to_owned());
    }
    for task in tasks {
        let ended = if fails(task.body()) { task.fail().await } else { task.done().await };
        ended.map_err(text)?;
    }
    Ok(())
}
