//! Runs a cluster with all features on for hours, under light load and occasional faults. What it
//! uses must level off.
//!
//! The run is a series of equal rounds. Each checks its own histories and deletes their data, so
//! neither the harness nor the live data grow. The keyspaces, one client and one member of a
//! subscription last for the whole run. Only n3 is ever restarted, because a restart hides a leak.

mod trend;
mod samples;

use std::fs;
use std::time::Duration;

use coracle_client::subscription::Message;
use coracle_client::{Client, Error, KeyValue};
use futures_util::TryStreamExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::extras::{self, APP, Extras, NODES, ORDERS, REQUEST_TIMEOUT};
use super::{load, mailer};
use crate::cluster::operator::{Operator, now_ms};
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::{Testbed, in_directory};
use samples::Samples;

/// The smallest budgets, and frequent rewrites, so that the nodes fill up during the warm-up.
const SETTINGS: [&str; 4] = [
    "storage.memory_budget=64MiB",
    "storage.log_segment_bytes=1MiB",
    "storage.log_bytes_target=4MiB",
    "storage.forget_after=2m",
];
/// The workloads, and the commands that give them the empty start that their checkers expect.
const WORKLOADS: [&str; 3] = ["expiry", "queue", "transfer"];
const RESET: [&str; 8] = [
    "delete-range --keyspace expiry --yes",
    "delete-range --keyspace transfer --yes",
    "queue rm queue --yes",
    "queue create queue",
    "queue rm queue-once --yes",
    "queue create queue-once",
    "queue rm transfer --yes",
    "queue create transfer",
];
/// The timeout of each. On a busy machine, a first contact may take longer than the default allows.
const RESET_TIMEOUT: &str = "--timeout 30s";
/// The factor on the workloads' pauses: each of their clients makes about one call a second.
const PAUSE_TIMES: u32 = 16;
/// The checked requests. They have no increments, whose counter would outlast its round.
const SHAPE: LoadShape = LoadShape {
    keys: 200,
    value_bytes: 4_096,
    rate: 10,
    increments: 0,
    deadline: REQUEST_TIMEOUT,
    ..LoadShape::LIGHT
};
/// Pause between visits. Each brings a new client, and a reading of every measure.
const VISIT_PAUSE: Duration = Duration::from_secs(2);
/// TTL of a visit's key. Nothing but its expiry removes it.
const VISIT_TTL: Duration = Duration::from_secs(30);
/// Number of kinds of faults, which take turns.
const FAULTS: u32 = 4;
/// Duration of a pause or a partition; enough for elections.
const FAULT_TIME: Duration = Duration::from_secs(3);
/// Deadline for the subscription to deliver a round's last key.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Duration of the load; fewer than 30 minutes are too short to judge
    #[arg(long, value_name = "N", default_value_t = 120)]
    pub minutes: u32,
    /// Run one short round for each fault, and check only the answers
    #[arg(long, conflicts_with = "minutes")]
    pub quick: bool,
    #[command(flatten)]
    shared: super::Options,
}

/// Runs the test, prints the results, and returns whether it passed. A run that is too short to
/// judge is an error.
pub fn run(opts: &Options) -> Result<bool, String> {
    let super::Options { seed, dir, program } = &opts.shared;
    in_directory("endure", program.clone(), dir.as_deref(), async |operator| {
        println!("seed {seed}, samples.csv and other files in {}", operator.root.display());
        let mut samples = Samples::create(&operator.root)?;
        let mut testbed = start(operator, *seed).await?;
        let steps = all_rounds(&mut testbed, &mut samples, opts).await;
        let judged = samples.judge(&mut testbed);
        let passed = testbed.finish(steps).await;
        match judged {
            Err(why) if passed && !opts.quick => return Err(why),
            Err(why) => println!("{why}; only the answers are checked"),
            Ok(()) => {}
        }
        Ok(passed)
    })
}

async fn start(mut operator: Operator, seed: u64) -> Result<Testbed<Extras>, String> {
    // A build may replace the program during the run.
    let copy = operator.file("coracle");
    fs::copy(&operator.program, &copy).map_err(|error| format!("copy the program: {error}"))?;
    operator.program = copy;
    let (mut setup, bucket) = extras::prepare(&mut operator, NODES).await?;
    setup.settings.extend(SETTINGS.map(String::from));
    let commands = [
        format!("cert client {APP}"),
        "access mode enforced".to_owned(),
        format!("keyspace create {ORDERS}"),
        format!("limit set ample --keyspace {ORDERS} --stored 1GiB"),
        format!(
            "backup create main --to {bucket} --every 1m --keep 150s --continuous --accept-plain"
        ),
    ];
    let extras = Extras { seed, bucket, load: None, standby: None, refusals: Vec::new() };
    let mut testbed = Testbed::start(operator, setup, extras).await?;
    for command in commands {
        testbed.operator.run(&command).await?;
    }
    load::set_up(&testbed, &WORKLOADS).await?;
    for scope in [ORDERS, "expiry"] {
        testbed.grant(APP, scope).await?;
    }
    mailer::create(&mut testbed).await?;
    Ok(testbed)
}

async fn all_rounds(
    testbed: &mut Testbed<Extras>,
    samples: &mut Samples,
    opts: &Options,
) -> Result<(), String> {
    let (rounds, round_s, fault_every) =
        if opts.quick { (FAULTS, 10, 1) } else { (opts.minutes, 60, 3) };
    let client = testbed.client(APP)?;
    let (delivered_tx, mut delivered) = watch::channel(0);
    let mut member = JoinSet::new();
    member.spawn(acknowledge_all(client.clone(), delivered_tx));
    for round in 1..=rounds {
        let end = Instant::now() + Duration::from_secs(round_s);
        for command in RESET {
            testbed.operator.run(&format!("{command} {RESET_TIMEOUT}")).await?;
        }
        let seed = testbed.extras.seed.wrapping_add(u64::from(round));
        let requests = CheckedLoad::start(&client, LoadShape { seed, ..SHAPE }).await?;
        requests.enter(&format!("round {round}"));
        load::start_workloads(testbed, &WORKLOADS, seed, PAUSE_TIMES, None)?;
        let mut version = visit(testbed, &client, samples).await?;
        if round.is_multiple_of(fault_every) {
            fault(testbed, round / fault_every).await?;
        }
        while Instant::now() < end {
            version = visit(testbed, &client, samples).await?;
        }
        let line = samples.end_round(requests.phase().quantiles())?;
        testbed.stop_load(requests).await;
        load::stop(testbed).await?;
        testbed.say(&format!("round {round} of {rounds}: {line}"));
        let delivery = delivered.wait_for(|newest| *newest >= version);
        if !matches!(timeout(DELIVERY_TIMEOUT, delivery).await, Ok(Ok(_))) {
            let ended = member.try_join_next();
            return Err(format!("version {version} is not delivered; the member's end: {ended:?}"));
        }
        if testbed.has_violations() {
            return Err(format!("stopped after round {round}, to keep its histories"));
        }
    }
    // A backup that has stopped would level off too.
    testbed.wait_for_base().await
}

/// Writes an expiring key with a new client, and takes readings. Returns the key's version.
async fn visit(
    testbed: &Testbed<Extras>,
    client: &Client,
    samples: &mut Samples,
) -> Result<u64, String> {
    sleep(VISIT_PAUSE).await;
    samples.read_cluster(testbed).await?;
    let failed = |error: Error| format!("a visit: {error}");
    let visitor = testbed.client(APP)?.keyspace(ORDERS);
    let written = visitor.put(now_ms().to_string(), "x").ttl(VISIT_TTL).await.map_err(failed)?;

    let began = Instant::now();
    client.put("visit", "x").await.map_err(failed)?;
    let write = began.elapsed();
    // This scan passes over whatever the expired keys have left.
    let scan = client.keyspace(ORDERS).scan(..).stream();
    scan.try_collect::<Vec<KeyValue>>().await.map_err(failed)?;
    samples.add_latencies(write, began.elapsed() - write);
    Ok(written.version.0)
}

/// Runs a member of `mailer` until it fails, and publishes the newest version that it has received.
async fn acknowledge_all(client: Client, delivered: watch::Sender<u64>) -> String {
    let mut member = client.subscribe("mailer").stream();
    loop {
        match member.try_next().await {
            Ok(Some(Message::Change(delivery))) => {
                delivered.send_modify(|newest| *newest = delivery.change().version.0.max(*newest));
                delivery.ack();
            }
            other => return format!("{other:?}"),
        }
    }
}

async fn fault(testbed: &mut Testbed<Extras>, turn: u32) -> Result<(), String> {
    match turn % FAULTS {
        0 => {
            testbed.say("fault: partition n1");
            testbed.cluster.cut(0, true).await?;
            sleep(FAULT_TIME).await;
            testbed.cluster.cut(0, false).await
        }
        1 => {
            testbed.say("fault: kill n3");
            testbed.crash(2).await
        }
        2 => {
            testbed.say("fault: pause n2");
            testbed.cluster.pause(1, true)?;
            sleep(FAULT_TIME).await;
            testbed.cluster.pause(1, false)
        }
        _ => {
            testbed.say("fault: restart n3");
            testbed.restart(2).await
        }
    }
}
