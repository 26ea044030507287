//! Checks that each language's watch, queue worker and subscription member miss nothing.
//!
//! The Rust client writes keys, and pushes each as a task. A program in each language gets the
//! seeds, the name of its queue and subscription, and the version after which to watch. It prints
//! `change KEY`, `resolved VERSION`, `task KEY` or `delivery KEY` for whatever it receives, and
//! ends with its input.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::subscription::NewSubscription;
use coracle_client::{Client, Error};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::testbed::Testbed;
use crate::testbed::driver::Mode;

/// The keyspace that the programs watch.
const KEYSPACE: &str = "consumed";

/// Pause between keys: several fall into each failover, and the other workloads keep their cores.
const PAUSE: Duration = Duration::from_millis(200);

/// Wait for the last items. It outlasts a member's lease and a delivery's timeout.
const ARRIVAL_DEADLINE: Duration = Duration::from_secs(90);

/// The programs of all languages.
pub(super) struct Consumers {
    client: Client,
    programs: Vec<Program>,
    /// The version of each acknowledged key.
    written: BTreeMap<String, u64>,
    _readers: JoinSet<()>,
}

struct Program {
    mode: Mode,
    /// The acknowledged tasks of its queue.
    pushed: BTreeSet<String>,
    seen: Arc<Mutex<Seen>>,
    _child: Child,
}

/// What a program has printed.
#[derive(Default)]
struct Seen {
    resolved: u64,
    /// Each key, with the resolved version at its first arrival.
    changes: BTreeMap<String, u64>,
    tasks: BTreeSet<String>,
    deliveries: BTreeSet<String>,
    failure: Option<String>,
}

impl Consumers {
    /// Creates the keyspace, the queues and the subscriptions, and starts the programs.
    pub(super) async fn start(
        modes: &[Mode],
        client: Client,
        seeds: &str,
    ) -> Result<Consumers, String> {
        let failed = |error: Error| format!("prepare the consumers: {error}");
        client.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await.map_err(failed)?;
        let (mut programs, mut readers) = (Vec::new(), JoinSet::new());
        for mode in modes.iter().copied() {
            let name = mode.name();
            client.queue(name).create().await.map_err(failed)?;
            if has_members(mode) {
                let new = NewSubscription::new(KEYSPACE);
                client.subscribe(name).create(new).await.map_err(failed)?;
            }
            let after = client.snapshot().await.map_err(failed)?.version();
            let mut command = mode.script("consumer");
            command.args([seeds, name]).arg(after.0.to_string());
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
            let mut child = command.spawn().map_err(|error| format!("start {name}: {error}"))?;
            let seen = Arc::new(Mutex::new(Seen::default()));
            readers.spawn(read(child.stdout.take().expect("the output is piped"), seen.clone()));
            programs.push(Program { mode, pushed: BTreeSet::new(), seen, _child: child });
        }
        Ok(Consumers { client, programs, written: BTreeMap::new(), _readers: readers })
    }

    /// Writes and pushes until `script` ends, and returns its result.
    pub(super) async fn feed_during<T>(&mut self, script: impl Future<Output = T>) -> T {
        let mut script = Box::pin(script);
        let mut number = 0_u64;
        loop {
            number += 1;
            tokio::select! {
                result = &mut script => return result,
                () = self.feed(number.to_string()) => {}
            }
        }
    }

    /// Waits for all that was acknowledged, and records a violation for each program that misses
    /// something.
    pub(super) async fn check(self, testbed: &mut Testbed, faults: &str) {
        let deadline = Instant::now() + ARRIVAL_DEADLINE;
        for program in &self.programs {
            while program.violation(&self.written).is_some()
                && program.seen.lock().failure.is_none()
                && Instant::now() < deadline
            {
                sleep(PAUSE).await;
            }
            let name = program.mode.name();
            let (keys, tasks) = (self.written.len(), program.pushed.len());
            let claim = format!("{name}, {faults}: {keys} changes and {tasks} tasks arrive");
            testbed.check(&claim, program.violation(&self.written).as_slice());
        }
    }

    /// A write that fails may arrive or not.
    async fn feed(&mut self, key: String) {
        let keyspace = self.client.keyspace(KEYSPACE);
        if let Ok(written) = keyspace.put(key.clone(), "").await {
            self.written.insert(key.clone(), written.version.0);
        }
        for program in &mut self.programs {
            if self.client.queue(program.mode.name()).push(key.clone()).await.is_ok() {
                program.pushed.insert(key.clone());
            }
        }
        sleep(PAUSE).await;
    }
}

impl Program {
    fn violation(&self, written: &BTreeMap<String, u64>) -> Option<String> {
        self.seen.lock().violation(written, &self.pushed, has_members(self.mode))
    }
}

impl Seen {
    fn note(&mut self, line: &str) {
        match line.split_once(' ') {
            Some(("change", key)) => {
                self.changes.entry(key.to_owned()).or_insert(self.resolved);
            }
            Some(("resolved", version)) if version.parse::<u64>().is_ok() => {
                self.resolved = self.resolved.max(version.parse().unwrap_or_default());
            }
            Some(("task", key)) => self.tasks.extend([key.to_owned()]),
            Some(("delivery", key)) => self.deliveries.extend([key.to_owned()]),
            _ => {
                self.failure.get_or_insert_with(|| line.to_owned());
            }
        }
    }

    fn violation(
        &self,
        written: &BTreeMap<String, u64>,
        pushed: &BTreeSet<String>,
        has_member: bool,
    ) -> Option<String> {
        if self.failure.is_some() {
            return self.failure.clone();
        }
        if written.is_empty() || pushed.is_empty() {
            return Some("the run is vacuous: no write or no push was acknowledged".to_owned());
        }
        for (key, version) in written {
            let problem = match self.changes.get(key) {
                None => "never reached the watch",
                Some(resolved) if resolved >= version => "came after its version was resolved",
                _ if self.resolved < *version => "was never resolved",
                _ if has_member && !self.deliveries.contains(key) => "was never delivered",
                _ => continue,
            };
            return Some(format!("key {key} at version {version} {problem}"));
        }
        pushed.difference(&self.tasks).next().map(|task| format!("task {task} was never taken"))
    }
}

fn has_members(mode: Mode) -> bool {
    mode != Mode::Go
}

async fn read(output: ChildStdout, seen: Arc<Mutex<Seen>>) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        seen.lock().note(&line);
    }
    seen.lock().note("the program has exited");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_missing_or_late_item_is_a_violation() {
        let violation = |lines: &str| {
            let mut seen = Seen::default();
            lines.split(',').for_each(|line| seen.note(line));
            let written = BTreeMap::from([("a".to_owned(), 5)]);
            seen.violation(&written, &BTreeSet::from(["a".to_owned()]), true)
        };
        assert_eq!(violation("resolved 4,change a,change a,resolved 5,task a,delivery a"), None);
        for (lines, expected) in [
            ("resolved 5,task a,delivery a", "never reached"),
            ("resolved 5,change a,task a,delivery a", "came after"),
            ("change a,resolved 4,task a,delivery a", "never resolved"),
            ("change a,resolved 5,task a", "never delivered"),
            ("change a,resolved 5,delivery a", "never taken"),
            ("change a,resolved 5,task a,delivery a,failed badly", "badly"),
        ] {
            assert!(violation(lines).is_some_and(|found| found.contains(expected)), "{lines}");
        }
    }
}
