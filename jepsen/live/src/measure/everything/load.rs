//! Runs the load with the application's certificate: checked requests, none of which may fail, and
//! workloads whose histories are checked at the end.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::testbed::{APP, REQUEST_TIMEOUT, Testbed};
use crate::chaos::workloads::{self, DynWorkload, StartContext};
use crate::measure::checked_load::{CheckedLoad, LoadShape};
use crate::measure::testbed::until;

/// The workloads, each with the scopes of its grants.
const WORKLOADS: &[(&str, &[&str])] = &[
    ("set", &["set"]),
    ("feed", &["feed", "feed-long"]),
    ("queue", &["queues --prefix queue/"]),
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
    requests: CheckedLoad,
    workloads: Vec<Box<dyn DynWorkload>>,
    tasks: JoinSet<()>,
    stop: watch::Sender<bool>,
}

impl Load {
    /// Counts the following requests for the step of this name.
    pub(super) fn enter(&self, name: &str) {
        self.requests.enter(name);
    }
}

/// Creates the keyspaces and grants of the load, and starts it.
pub(super) async fn start(testbed: &mut Testbed) -> Result<(), String> {
    let mut workloads = workloads::all(Instant::now());
    workloads.retain(|workload| WORKLOADS.iter().any(|(name, _)| *name == workload.name()));
    assert_eq!(workloads.len(), WORKLOADS.len(), "each name is that of a workload");
    for workload in &workloads {
        let made = workload.set_up(testbed.cluster.client().clone()).await;
        made.map_err(|error| format!("set up {}: {error}", workload.name()))?;
    }
    testbed.grant(APP, "default").await?;
    for scope in WORKLOADS.iter().flat_map(|(_, scopes)| scopes.iter()) {
        testbed.grant(APP, scope).await?;
    }

    let (seed, builder) = (testbed.extras.seed, testbed.builder(APP));
    let requests = CheckedLoad::start(&testbed.client(APP)?, LoadShape { seed, ..SHAPE }).await?;
    requests.enter("start the load");
    let (stop, stopped) = watch::channel(false);
    let (mut tasks, mut rng) = (JoinSet::new(), coracle_jepsen_check::rng::of(seed, "workloads"));
    for workload in &workloads {
        workload.start(StartContext {
            builder: &|name, _| builder.clone().name(name),
            pause_times: PAUSE_TIMES,
            rng: &mut rng,
            stop: &stopped,
            tasks: &mut tasks,
        })?;
    }
    testbed.extras.load = Some(Load { requests, workloads, tasks, stop });
    Ok(())
}

/// Stops the load, reads the final state, writes the histories, and checks them.
pub(super) async fn stop(testbed: &mut Testbed) -> Result<(), String> {
    testbed.say("stop the load and check its histories");
    let load = testbed.extras.load.take().ok_or("the load does not run")?;
    let Load { requests, workloads, tasks, stop } = load;
    stop.send_replace(true);
    testbed.stop_load(requests).await;
    let stopped = timeout(END_TIMEOUT, tasks.join_all()).await;
    stopped.map_err(|_| format!("calls are still in flight after {END_TIMEOUT:?}"))?;
    let client = testbed.client(APP)?;
    for workload in &workloads {
        let name = workload.name();
        let read = until(&format!("the final state of {name} is read"), END_TIMEOUT, async || {
            let read = timeout(END_TIMEOUT, workload.final_read(client.clone())).await;
            read.unwrap_or_else(|_| Err("no response".to_owned()))
        })
        .await;
        let mut problems: Vec<String> = read.err().into_iter().collect();
        problems.extend(workload.check().into_iter().map(|finding| finding.text));
        testbed.check(&format!("the {} calls of {name} are right", workload.count()), &problems);
    }
    workloads::write(&workloads, &testbed.operator.root)
}
