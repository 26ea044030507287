//! Switches over to a standby and fails over to another, over TLS. Clients in Rust, Python and
//! Node.js write throughout, without a restart. Each `promote` is killed half way, and run again.

mod counters;
mod old_client;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::testing::conformance::Handle;
use coracle_client::{Builder, Client, Credentials, Error, ErrorKind, Event, Lock, Version};
use coracle_jepsen_check::ledger::counters::{faults, time_lost};
use coracle_jepsen_check::ledger::times::{check_progress, longest_pause};
use coracle_jepsen_check::ledger::{Record, Request};
use coracle_proto::v1::{ClusterRole, StandbyState};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::operator::Operator;
use crate::cluster::process::{Cluster, Setup};
use crate::testbed::driver::{Driver, Mode};
use crate::testbed::servers::Servers;
use crate::testbed::standby::begin_standby;
use crate::testbed::{Testbed, binary, in_directory, until};
use counters::Counters;
use old_client::OldClient;

/// Nodes of each cluster.
const NODES: usize = 3;
/// Shards of the first cluster and of the second. They differ, so that no arcs match.
const SHARDS: [u32; 2] = [4, 3];
/// Duration of the load between two steps: a few deltas.
const LOAD_TIME: Duration = Duration::from_secs(5);
/// Long enough that the lock outlasts a slow promotion, and short enough that it is renewed.
const LOCK_TTL: Duration = Duration::from_secs(90);
/// Events of the watch that wait for their check: many minutes of the load.
const EVENTS_MAX: usize = 1 << 17;
/// Deadline of each step and each request; many elections on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Aim: the longest pause of writes in a switchover, here with the second start of `promote`.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Aim: the acknowledged writes that are lost with all disks are at most this old.
const LOST_MAX: Duration = Duration::from_secs(5);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
    /// Binary of the previous release, whose client must follow both promotions too, and whose
    /// follower feeds the first standby
    #[arg(long, value_name = "FILE")]
    pub old: Option<PathBuf>,
}

/// The second cluster, which is the first one's standby and then its primary.
struct West {
    cluster: Cluster,
    operator: Operator,
    /// The folder that holds the buckets.
    buckets: String,
}

/// What the application does through its clients.
struct Application {
    client: Client,
    counters: Counters,
    /// The processes of the clients in other languages.
    drivers: Vec<Driver>,
    lock: Lock,
    /// The events of a watch, which a task reads as they come.
    watch: mpsc::Receiver<Result<Event, Error>>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let old = opts.old.clone().map(|old| binary(Some(old))).transpose()?;
    in_directory("standby", opts.servers.program.clone(), None, async |mut operator: Operator| {
        operator.timeout = Some(TIMEOUT);
        let buckets = operator.file("buckets").display().to_string();
        let mut settings = vec![format!("backup.allow={buckets}")];
        settings.extend_from_slice(&opts.servers.set);
        // Both clusters share a CA, and for brevity a certificate, which has every role.
        let mut issuer = operator.clone();
        issuer.enter_folder("certs")?;
        issuer.run("cert new 127.0.0.1").await?;
        let node_pem = issuer.file("node.pem");
        let setup = Setup {
            nodes: NODES,
            shards: SHARDS[0],
            settings,
            flags: vec![vec![format!("--credentials={}", node_pem.display())]; NODES],
            credentials: Some(Credentials::file(node_pem.clone())),
            ..Setup::default()
        };
        operator.credentials = Some(node_pem);
        let west = West::start(operator.clone(), setup.clone(), buckets).await?;
        let mut testbed = Testbed::start(operator, setup, west).await?;
        let mut steps = testbed.all_steps(old.as_deref()).await;
        if let Some(exit) = testbed.extras.cluster.unexpected_exit() {
            steps = Err(format!("west: {exit}\n{}", steps.err().unwrap_or_default()));
        }
        Ok(testbed.finish(steps).await)
    })
}

impl West {
    /// Starts empty nodes.
    async fn start(mut operator: Operator, setup: Setup, buckets: String) -> Result<West, String> {
        operator.enter_folder("west")?;
        let (program, dir) = (Some(operator.program.clone()), Some(operator.root.join("west")));
        let setup = Setup { program, dir, stays_empty: true, ..setup };
        let cluster = Cluster::start_with(setup).await?;
        operator.endpoints = cluster.addresses();
        Ok(West { cluster, operator, buckets })
    }
}

impl Application {
    async fn start(builder: Builder) -> Result<Application, Error> {
        let client = builder.operation_timeout(TIMEOUT).connect().await?;
        let lock = client.lock("lock", LOCK_TTL).acquire().await?;
        let mut events = client.watch(..).prefix(counters::PREFIX).stream();
        // The first event names the start. No later write is missed.
        events.next().await.transpose()?;
        let (sender, watch) = mpsc::channel(EVENTS_MAX);
        tokio::spawn(async move {
            while let Some(event) = events.next().await
                && sender.send(event).await.is_ok()
            {}
        });
        let (counters, drivers) = (Counters::start(&client), Vec::new());
        Ok(Application { client, counters, drivers, lock, watch })
    }

    /// Starts the clients in other languages, and waits until they write.
    async fn start_drivers(&mut self, both: &Operator) -> Result<(), String> {
        let nodes: BTreeMap<String, String> =
            both.endpoints.iter().map(|node| (node.clone(), node.clone())).collect();
        for mode in [Mode::PythonAsyncio, Mode::Node] {
            let driver = Driver::start_as(mode, &nodes, both.credentials.as_deref())?;
            let handle = Handle::new(driver.subject());
            self.counters.add_driver(mode.name(), &handle);
            self.drivers.push(driver);
        }
        wait_for_writes(&self.counters).await.map(drop)
    }

    /// Reads the watch until it has passed all known versions, and returns those that it skipped.
    async fn unwatched(&mut self, record: &Record) -> Result<Vec<String>, String> {
        let acks = record.values().flatten().filter_map(Request::ack);
        let mut versions: BTreeSet<Version> =
            acks.filter(|ack| ack.version != 0).map(|ack| Version(ack.version)).collect();
        let last = versions.last().copied();
        loop {
            match timeout(TIMEOUT, self.watch.recv()).await {
                Ok(Some(Ok(Event::Change(change)))) => _ = versions.remove(&change.version),
                Ok(Some(Ok(Event::Resolved(version)))) if Some(version) >= last => {
                    return Ok(versions.iter().map(|it| format!("{it:?} is missing")).collect());
                }
                Ok(Some(Ok(Event::Resolved(_)))) => {}
                other => return Err(format!("the watch must go on, but it got {other:?}")),
            }
        }
    }
}

impl Testbed<West> {
    async fn all_steps(&mut self, old: Option<&Path>) -> Result<(), String> {
        let mut both = self.operator.clone();
        both.endpoints = [self.extras.cluster.addresses(), self.cluster.addresses()].concat();
        let started = Application::start(builder(&both)).await;
        let mut application = started.map_err(|error| format!("start the load: {error}"))?;
        application.start_drivers(&both).await?;
        let mut reader = self.extras.operator.clone();
        reader.program = old.map_or(reader.program, Path::to_owned);
        let mut old = old.map(|program| OldClient::start(program, &both)).transpose()?;
        self.check_old(old.as_mut(), &application.client, false).await?;
        let buckets = self.extras.buckets.clone();
        self.operator.run(&format!("backup create main --to {buckets}/1 --continuous")).await?;
        self.switch_over(&mut application, &buckets, &reader).await?;
        self.check_old(old.as_mut(), &application.client, false).await?;
        self.fail_over(&mut application, &buckets).await?;
        self.check_old(old.as_mut(), &application.client, true).await?;
        application.client.close().await;
        Ok(())
    }

    /// Waits until the previous release's client, if there is one, writes to the primary.
    async fn check_old(
        &mut self,
        old: Option<&mut OldClient>,
        client: &Client,
        may_lose: bool,
    ) -> Result<(), String> {
        let Some(old) = old else { return Ok(()) };
        let missing = old.missing_writes(client, TIMEOUT).await?;
        let claim = format!("the old client writes on, and {missing} of its writes are lost");
        self.require(&claim, may_lose || missing == 0);
        Ok(())
    }

    /// Switches over to a standby. `reader` verifies the backup, and follows it.
    async fn switch_over(
        &mut self,
        app: &mut Application,
        buckets: &str,
        reader: &Operator,
    ) -> Result<(), String> {
        let (url, west) = (format!("{buckets}/1/main"), self.extras.operator.clone());
        let (standby, follower) = begin_standby(&west, &url, NODES, SHARDS[1]).await?;
        follower.kill().await?;
        let follower = reader.spawn(&format!("standby follow {url}"))?;
        self.say("killed the follower, and started another");
        sleep(LOAD_TIME).await;
        reader.run(&format!("backup verify {url}")).await?;

        let (began, east) = (Instant::now(), self.operator.endpoints.join(","));
        let options = format!("--from {east} --to {buckets}/2 --yes-i-mean {standby}");
        let is_retired = |state: &StandbyState| state.role() == ClusterRole::Retired;
        promote_twice(&west, &format!("{url} {options}"), &self.operator, is_retired).await?;
        follower.succeed().await?;
        let record = wait_for_writes(&app.counters).await?;
        let pause = longest_pause(&record, began);
        let claim = format!("switchover: writes paused for {pause:.1?}, at most {PAUSE_MAX:?}");
        self.require(&claim, pause <= PAUSE_MAX);
        self.check("no write failed, was lost or was applied twice", &faults(&record, None));
        let unwatched = app.unwatched(&record).await?;
        self.check("the watch goes on, and misses no change", &unwatched);
        let rival = app.client.lock("lock", LOCK_TTL).try_acquire().await;
        self.require("the lock stays held", app.lock.is_held() && matches!(rival, Ok(None)));
        self.operator.is_refused("put late 1 --timeout 2s", "").await
    }

    async fn fail_over(&mut self, app: &mut Application, buckets: &str) -> Result<(), String> {
        let (url, east) = (format!("{buckets}/2/main"), self.operator.clone());
        for at in 0..NODES {
            self.cluster.destroy(at)?;
        }
        for at in 0..NODES {
            self.cluster.restart(at)?;
        }
        let (standby, follower) = begin_standby(&east, &url, NODES, SHARDS[0]).await?;
        for at in 0..NODES {
            self.extras.cluster.kill(at)?;
        }
        let killed = Instant::now();
        self.say("the old primary is the standby now; killed every node of the new one");

        let options = format!("--lost --to {buckets}/3 --yes-i-mean {standby}");
        let is_decided =
            |state: &StandbyState| state.record.as_ref().is_some_and(|it| it.decided_ms != 0);
        promote_twice(&east, &format!("{url} {options}"), &east, is_decided).await?;
        follower.succeed().await?;
        let record = wait_for_writes(&app.counters).await?;
        let (lost, pause) = (time_lost(&record, killed), longest_pause(&record, killed));
        self.say(&format!("failover: writes paused for {pause:.1?}"));
        let claim = format!("failover: {lost:.1?} of writes are lost, at most {LOST_MAX:?}");
        self.require(&claim, lost <= LOST_MAX);
        let claim = "only the last writes were lost, none was applied twice, and versions rise";
        self.check(claim, &faults(&record, Some(killed)));

        let error = async {
            loop {
                if let Err(error) = app.watch.recv().await? {
                    return Some(error);
                }
            }
        };
        let ended = timeout(TIMEOUT, error).await;
        let is_gone = matches!(&ended, Ok(Some(error)) if error.kind() == ErrorKind::VersionGone);
        let problems = if is_gone { Vec::new() } else { vec![format!("it got {ended:?}")] };
        self.check("the watch ends with VERSION_GONE", &problems);
        app.lock.release().await.map_err(|error| format!("release the lock: {error}"))?;
        let next = app.client.lock("lock", LOCK_TTL).try_acquire().await;
        let rises = matches!(&next, Ok(Some(lock)) if lock.token() > app.lock.token());
        self.require("the lock's next holder gets a higher token", rises);
        Ok(())
    }
}

/// Runs `standby promote`, kills it once the cluster of `watched` is half way, and runs it again.
async fn promote_twice(
    operator: &Operator,
    arguments: &str,
    watched: &Operator,
    is_half_way: fn(&StandbyState) -> bool,
) -> Result<(), String> {
    let client = builder(watched).any_role().connect_lazy().map_err(|error| error.to_string())?;
    let line = format!("standby promote {arguments}");
    let mut first = operator.spawn(&line)?;
    until("the promotion is half way", TIMEOUT, async || {
        // The kill reports a command that has ended.
        if !first.is_running() {
            return Ok(());
        }
        let state = client.admin().standby().await.map_err(|error| error.to_string())?;
        if is_half_way(&state) { Ok(()) } else { Err(format!("{state:?}")) }
    })
    .await?;
    first.kill().await?;
    operator.run(&line).await?;
    client.close().await;
    Ok(())
}

/// Returns a builder of clients with the operator's endpoints and credentials.
fn builder(operator: &Operator) -> Builder {
    let builder = Client::builder().seeds(operator.endpoints.clone()).name("coracle-jepsen");
    match &operator.credentials {
        Some(file) => builder.credentials(Credentials::file(file.clone())),
        None => builder,
    }
}

/// Waits until each counter has been incremented from now on, and returns the record until then.
async fn wait_for_writes(counters: &Counters) -> Result<Record, String> {
    let since = Instant::now();
    until("every client writes to the primary", TIMEOUT, async || {
        let record = counters.ledger.record();
        check_progress(&record, since, since).map(|()| record.clone())
    })
    .await
}
