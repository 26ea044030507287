//! Runs the load with the application's certificate: checked requests, none of which may fail, and
//! workloads whose histories are checked at the end.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::extras::{APP, Extras, REQUEST_TIMEOUT};
use crate::chaos::workloads::{self, DynWorkload, StartContext};
use crate::testbed::Testbed;
use crate::testbed::checked_load::{CheckedLoad, LoadShape};

/// The workloads, each with the scopes of its grants.
const WORKLOADS: &[(&str, &[&str])] = &[
    ("set", &["set"]),
    ("feed", &["feed", "feed-long"]),
    ("append", &["append", "append-other"]),
    ("transfer", &["transfer", "queues --prefix transfer/"]),
    ("ticket", &["ticket"]),
    ("queue", &["queues --prefix queue/", "queues --prefix queue-once/"]),
    (
        "subscription",
        &[
            "subscription",
            "subscriptions --prefix subscription/",
            "queues --prefix subscription-failed/",
        ],
    ),
];

/// The checked requests, and the factor on the workloads' pauses: light enough for debug servers.
const SHAPE: LoadShape =
    LoadShape { keys: 200, rate: 20, deadline: REQUEST_TIMEOUT, ..LoadShape::LIGHT };
const PAUSE_TIMES: u32 = 4;
/// Deadline for the clients to stop, and for each final read. The subscription's may take 35 s.
const END_TIMEOUT: Duration = Duration::from_secs(60);

/// The running load.
pub(super) struct Load {
    /// `None` once they have been stopped.
    requests: Option<CheckedLoad>,
    workloads: Vec<Box<dyn DynWorkload>>,
    tasks: JoinSet<()>,
    stop: watch::Sender<bool>,
}

impl Load {
    /// Counts the following requests for the step of this name.
    pub(super) fn enter(&self, name: &str) {
        if let Some(requests) = &self.requests {
            requests.enter(name);
        }
    }
}

/// Creates the keyspaces and grants of the load, and starts it.
pub(super) async fn start(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let names: Vec<&str> = WORKLOADS.iter().map(|(name, _)| *name).collect();
    set_up(testbed, &names).await?;
    let seed = testbed.extras.seed;
    let requests = CheckedLoad::start(&testbed.client(APP)?, LoadShape { seed, ..SHAPE }).await?;
    requests.enter("start the load");
    start_workloads(testbed, &names, seed, PAUSE_TIMES, Some(requests))
}

fn named(names: &[&str]) -> Vec<Box<dyn DynWorkload>> {
    let mut workloads = workloads::with_transactions(Instant::now());
    workloads.retain(|workload| names.contains(&workload.name()));
    assert_eq!(workloads.len(), names.len(), "each name is that of a workload");
    workloads
}

/// Creates the keyspaces of these workloads, and the grants that [`WORKLOADS`] lists for them.
pub(super) async fn set_up(testbed: &Testbed<Extras>, names: &[&str]) -> Result<(), String> {
    for workload in named(names) {
        let made = workload.set_up(testbed.cluster.client().clone()).await;
        made.map_err(|error| format!("set up {}: {error}", workload.name()))?;
    }
    testbed.grant(APP, "default").await?;
    let listed = WORKLOADS.iter().filter(|(name, _)| names.contains(name));
    for scope in listed.flat_map(|(_, scopes)| scopes.iter()) {
        testbed.grant(APP, scope).await?;
    }
    Ok(())
}

/// Starts these workloads with new clients and empty histories. [`stop`] also stops `requests`.
pub(super) fn start_workloads(
    testbed: &mut Testbed<Extras>,
    names: &[&str],
    seed: u64,
    pause_times: u32,
    requests: Option<CheckedLoad>,
) -> Result<(), String> {
    let mut seeds = testbed.operator.endpoints.clone();
    seeds.extend(testbed.extras.standby.iter().flat_map(|standby| standby.addresses()));
    let builder = testbed.builder_for(APP, seeds);
    let workloads = named(names);
    let (stop, stopped) = watch::channel(false);
    let (mut tasks, mut rng) = (JoinSet::new(), coracle_jepsen_check::rng::of(seed, "workloads"));
    for workload in &workloads {
        workload.start(StartContext {
            builder: &|name, _| builder.clone().name(name),
            pause_times,
            rng: &mut rng,
            stop: &stopped,
            tasks: &mut tasks,
        })?;
    }
    testbed.extras.load = Some(Load { requests, workloads, tasks, stop });
    Ok(())
}

/// Stops the checked requests, and checks them. The workloads go on.
pub(super) async fn stop_requests(testbed: &mut Testbed<Extras>) {
    if let Some(requests) = testbed.extras.load.as_mut().and_then(|load| load.requests.take()) {
        testbed.stop_load(requests).await;
    }
}

/// Stops the load, reads the final state, writes the histories, and checks them.
pub(super) async fn stop(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    testbed.say("stop the load and check its histories");
    stop_requests(testbed).await;
    let load = testbed.extras.load.take().ok_or("the load does not run")?;
    let Load { workloads, tasks, stop, .. } = load;
    stop.send_replace(true);
    let stopped = timeout(END_TIMEOUT, tasks.join_all()).await;
    stopped.map_err(|_| format!("calls are still in flight after {END_TIMEOUT:?}"))?;
    let client = testbed.client(APP)?;
    workloads::judge(&workloads, testbed, &client, END_TIMEOUT).await
}
