//! Stops a watch and a subscription for longer than their history while writes go on. Afterwards
//! the watch must deliver changes without a gap and end with `VERSION_GONE`, and the subscription
//! must report a gap.
//!
//! Real processes add two checks. A node's memory stays near its peak under the same writes without
//! readers. A watch by plain gRPC ends with `OVERLOADED`, which the Rust client hides by resuming.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::subscription::{Message, NewSubscription};
use coracle_client::{Client, Error, ErrorKind, Event, Version, WatchStream};
use coracle_jepsen_check::trace::{Detail, Trace};
use coracle_jepsen_live::cluster::process::Setup;
use coracle_jepsen_live::testbed::memory::MemorySampler;
use coracle_jepsen_live::testbed::servers::Servers;
use coracle_jepsen_live::testbed::{Testbed, conclude};
use coracle_proto::feed::UNREAD_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::feed_service_client::FeedServiceClient;
use coracle_proto::v1::{WatchRequest, WatchResponse};
use futures_util::TryStreamExt;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Streaming;
use tonic::transport::Endpoint;

use crate::cluster::{Settings, SimCluster, seeded_runtime};

/// The name of the keyspace and of its subscription.
const NAME: &str = "slow";
/// The keyspace's history, and how long the subscription keeps changes.
const HISTORY: Duration = Duration::from_secs(60);
/// Number of keys; enough to reach every shard.
const KEYS: u64 = 64;
/// Size of a value.
const VALUE_BYTES: usize = 16 << 10;
/// Interval between writes at full rate.
const FAST: Duration = Duration::from_millis(10);
/// Time at full rate that fills all buffers between a node and a reader.
const FILL: Duration = Duration::from_secs(20);
/// Interval between later writes in the simulation, whose disks are in memory.
const SLOW: Duration = Duration::from_secs(5);
/// Limit of a node's memory above its baseline; a fraction of what the readers leave unread.
const NODE_BYTES_MAX: u64 = 64 << 20;
/// Timeout for a reader to learn what it missed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Pause of the readers in seconds (default: 400; simulated 3600); OVERLOADED needs 360
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(150..))]
    pub pause: Option<u64>,
    /// Run in virtual time, without the checks of memory and plain gRPC
    #[arg(long, conflicts_with_all = ["program", "set"])]
    pub simulated: bool,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test, prints the results, and returns whether it passed.
pub(super) fn run(options: &Options) -> Result<bool, String> {
    let pause = |default| Duration::from_secs(options.pause.unwrap_or(default));
    if !options.simulated {
        // A small budget, so that caches have stopped growing when the baseline ends.
        let settings = vec!["storage.memory_budget=96MiB".to_owned()];
        let setup = Setup { nodes: 3, shards: 4, settings, ..Setup::default() };
        let steps = async |testbed: &mut Testbed| on_processes(testbed, pause(400)).await;
        return options.servers.run("slow-reader", setup, steps);
    }
    seeded_runtime(1).block_on(simulated(pause(3_600)))
}

async fn simulated(pause: Duration) -> Result<bool, String> {
    let settings = Settings { raft_ms: [200, 500, 1_000], ..Settings::healthy(3, 2) };
    let cluster = SimCluster::new(settings, 1, Trace::begin(Detail::Silent));
    cluster.bootstrap().await?;
    let writer = cluster.client("writer").connect().await.map_err(text)?;
    create_keyspace(&writer).await?;
    let reader = cluster.client("reader").connect().await.map_err(text)?;
    let readers = Readers::open(&reader).await?;
    let mut written = write(&writer, FILL, FAST).await?;
    written.extend(write(&writer, pause - FILL, SLOW).await?);
    let checks = readers.check(&written).await;
    for (holds, point) in &checks {
        println!("{}: {point}", if *holds { "ok" } else { "WRONG" });
    }
    Ok(conclude(checks.iter().all(|(holds, _)| *holds)))
}

async fn on_processes(testbed: &mut Testbed, pause: Duration) -> Result<(), String> {
    let cluster = &testbed.cluster;
    let (writer, memory) = (cluster.client(), MemorySampler::start());
    (0..cluster.len()).for_each(|at| memory.set(at, cluster.pid(at)));
    create_keyspace(writer).await?;
    write(writer, HISTORY + FILL, FAST).await?;
    let baseline = memory.take();
    let reader = Client::connect(&cluster.addresses().join(",")).await.map_err(text)?;
    let readers = Readers::open(&reader).await?;
    let plain = open_plain(cluster.address(0)).await?;
    let written = write(writer, pause, FAST).await?;
    let peaks = memory.take().into_values().zip(baseline.into_values());
    let grown = peaks.map(|(peak, before)| peak.saturating_sub(before)).max().unwrap_or(0);
    let (unread, most) = ((written.len() * VALUE_BYTES) >> 20, NODE_BYTES_MAX >> 20);
    let point = format!("{unread} MiB unread: a node grew by {} MiB, at most {most}", grown >> 20);
    let mut checks = vec![(grown <= NODE_BYTES_MAX, point)];
    match pause >= UNREAD_MAX + HISTORY {
        true => checks.push(within("plain gRPC", check_plain(plain)).await),
        false => testbed.say("the pause is too short to check OVERLOADED"),
    }
    checks.extend(readers.check(&written).await);
    for (holds, point) in checks {
        match holds {
            true => testbed.say(&format!("ok: {point}")),
            false => testbed.violation(point),
        }
    }
    // `doctor` would go on reporting its gap.
    reader.subscribe(NAME).remove().await.map_err(text)?;
    Ok(())
}

async fn create_keyspace(client: &Client) -> Result<(), String> {
    let mut new = NewKeyspace::new(NAME);
    new.history = Some(HISTORY);
    client.admin().create_keyspace(new).await.map(drop).map_err(text)
}

/// Writes at an interval for some time; returns the versions and keys.
async fn write(
    client: &Client,
    duration: Duration,
    interval: Duration,
) -> Result<Vec<(Version, Bytes)>, String> {
    let (keyspace, value) = (client.keyspace(NAME), Bytes::from(vec![b'v'; VALUE_BYTES]));
    let (began, mut written) = (Instant::now(), Vec::new());
    while began.elapsed() < duration {
        let (next, key) = (Instant::now() + interval, (written.len() as u64 % KEYS).to_string());
        let put = keyspace.put(key.clone(), value.clone()).await;
        let version = put.map_err(|error| format!("a write beside the readers: {error}"))?.version;
        written.push((version, Bytes::from(key)));
        sleep_until(next).await;
    }
    Ok(written)
}

/// An open watch that is not being read, and a subscription without members.
struct Readers {
    client: Client,
    watch: WatchStream,
}

impl Readers {
    async fn open(client: &Client) -> Result<Readers, String> {
        let mut watch = client.keyspace(NAME).watch(..).stream();
        watch.try_next().await.map_err(text)?;
        let new = NewSubscription::new(NAME).keep(HISTORY);
        client.subscribe(NAME).create(new).await.map_err(text)?;
        Ok(Readers { client: client.clone(), watch })
    }

    async fn check(self, written: &[(Version, Bytes)]) -> Vec<(bool, String)> {
        vec![
            within("the watch", check_watch(self.watch, written)).await,
            within("the subscription", check_subscription(&self.client)).await,
        ]
    }
}

async fn check_watch(
    mut watch: WatchStream,
    written: &[(Version, Bytes)],
) -> Result<String, String> {
    let (mut received, mut resolved) = (BTreeSet::new(), Version(0));
    let error = loop {
        match watch.try_next().await {
            Ok(Some(Event::Change(change))) => {
                received.insert((change.version, Bytes::copy_from_slice(&change.key)));
            }
            Ok(Some(Event::Resolved(version))) => resolved = version,
            Ok(None) => return Err("ended without an error".to_owned()),
            Err(error) => break error,
        }
    };
    if let Some(missing) = written.iter().find(|it| it.0 <= resolved && !received.contains(*it)) {
        return Err(format!("resolved {resolved} without {missing:?}"));
    }
    match error.oldest_version() {
        Some(oldest) if error.kind() == ErrorKind::VersionGone && oldest > resolved => {
            let (received, written) = (received.len(), written.len());
            Ok(format!("{received} of {written} changes, then VERSION_GONE, oldest {oldest}"))
        }
        _ => Err(format!("expected VERSION_GONE above {resolved}: {error}")),
    }
}

async fn check_subscription(client: &Client) -> Result<String, String> {
    let mut member = client.subscribe(NAME).stream();
    while let Some(message) = member.try_next().await.map_err(text)? {
        match message {
            Message::Change(delivery) => delivery.ack(),
            Message::Gap { after, oldest, .. } => {
                return Ok(format!("a gap from {after} to {oldest}"));
            }
        }
    }
    Err("ended without a gap".to_owned())
}

async fn open_plain(address: &str) -> Result<Streaming<WatchResponse>, String> {
    let failed = |error: tonic::transport::Error| format!("connect to {address}: {error}");
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
    let mut service = FeedServiceClient::new(endpoint.connect().await.map_err(failed)?);
    let request = WatchRequest { keyspace: NAME.to_owned(), ..WatchRequest::default() };
    let response = service.watch(futures_util::stream::iter([request])).await;
    response.map(tonic::Response::into_inner).map_err(|status| format!("a watch: {status}"))
}

async fn check_plain(mut stream: Streaming<WatchResponse>) -> Result<String, String> {
    let mut changes = 0;
    let status = loop {
        match stream.message().await {
            Ok(Some(response)) => changes += response.changes.len(),
            Ok(None) => return Err("ended without an error".to_owned()),
            Err(status) => break status,
        }
    };
    match Fault::from_status(&status).reason {
        Reason::Overloaded => Ok(format!("{changes} changes, then OVERLOADED")),
        _ => Err(format!("expected OVERLOADED: {status}")),
    }
}

/// Runs a reader's check under the timeout.
async fn within(name: &str, check: impl Future<Output = Result<String, String>>) -> (bool, String) {
    match timeout(ANSWER_TIMEOUT, check).await {
        Ok(Ok(point)) => (true, format!("{name}: {point}")),
        Ok(Err(why)) => (false, format!("{name}: {why}")),
        Err(_) => (false, format!("{name}: learned of no loss within {ANSWER_TIMEOUT:?}")),
    }
}

fn text(error: Error) -> String {
    error.to_string()
}
