//! Restarts the nodes one at a time while many TLS clients are connected. Each client slowly
//! increments and reads a counter of its own.

use std::time::Duration;

use coracle_client::{Client, Error};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::extras::{Extras, NODES, Stage};
use crate::testbed::Testbed;

/// Pause between a client's requests: 1,000 clients send 200 per second.
const PAUSE: Duration = Duration::from_secs(5);
/// Clients that connect at a time before the restart.
const CONNECTING_MAX: usize = 8;
/// File descriptors of the harness besides these clients' connections.
const OTHER_FILES_MAX: u64 = 512;
/// Maximum number of problems that are printed.
const REPORTED_MAX: usize = 20;

/// Runs the restart with `count` clients, and prints their results.
pub(super) async fn run(testbed: &mut Testbed<Extras>, count: u32) -> Result<(), String> {
    // A client may briefly have an old and a new connection to a node.
    allow_files(u64::from(count) * (NODES as u64 + 1) + OTHER_FILES_MAX)?;
    let builder = testbed.new_principal("trickle").await?;
    let connecting = stream::iter(0..count).map(|_| builder.clone().connect());
    let clients = connecting.buffer_unordered(CONNECTING_MAX).try_collect::<Vec<_>>().await;
    let clients = clients.map_err(|error| format!("connect {count} clients: {error}"))?;

    let (stop, stopped) = watch::channel(false);
    let mut running = JoinSet::new();
    for (number, client) in (0..count).zip(clients) {
        running.spawn(trickle(client, number, PAUSE * number / count, stopped.clone()));
    }
    // Each client sends a request before the first restart, and another after the last.
    sleep(PAUSE).await;
    let rolled = testbed.roll(0..NODES, Stage::Secure).await;
    sleep(PAUSE).await;
    stop.send_replace(true);

    let results = running.join_all().await;
    let requests: u64 = results.iter().map(|(requests, _)| requests).sum();
    let problems: Vec<String> = results.into_iter().filter_map(|(_, problem)| problem).collect();
    println!("    {count} TLS clients: {requests} requests, {} failed or wrong", problems.len());
    problems.into_iter().take(REPORTED_MAX).for_each(|problem| testbed.violation(problem));
    rolled
}

/// Raises the limit of open files to `needed`, if it is lower.
fn allow_files(needed: u64) -> Result<(), String> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= needed) {
        return Ok(());
    }
    setrlimit(Resource::Nofile, Rlimit { current: Some(needed), ..limit }).map_err(|error| {
        format!("cannot open {needed} files ({error}): raise ulimit -Hn, or pass fewer --clients")
    })
}

/// Sends requests from `delay` on, until the stop or the first problem. Returns their number and
/// that problem.
async fn trickle(
    client: Client,
    number: u32,
    mut delay: Duration,
    mut stopped: watch::Receiver<bool>,
) -> (u64, Option<String>) {
    let (key, mut requests, mut expected) = (format!("trickle/{number}"), 0, 0_u64);
    while timeout(delay, stopped.changed()).await.is_err() {
        (requests, delay) = (requests + 1, PAUSE);
        let is_write = (requests + u64::from(number)).is_multiple_of(2);
        expected += u64::from(is_write);
        let problem = match request(&client, &key, is_write).await {
            Ok(value) if value == expected.to_string() => continue,
            Ok(value) => format!("returned {value}, expected {expected}"),
            Err(error) => format!("failed: {error}"),
        };
        let kind = if is_write { "an increment" } else { "a read" };
        return (requests, Some(format!("{kind} of {key} {problem}")));
    }
    (requests, None)
}

/// Increments or reads a counter, and returns its value.
async fn request(client: &Client, key: &str, is_write: bool) -> Result<String, Error> {
    if is_write {
        return Ok(client.increment(key.to_owned(), 1).await?.value.to_string());
    }
    let entry = client.get(key.to_owned()).await?;
    Ok(entry.map_or("0".to_owned(), |entry| String::from_utf8_lossy(&entry.value).into()))
}
