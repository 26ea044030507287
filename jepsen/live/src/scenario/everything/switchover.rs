//! Switches over to a standby under the workloads. It is the cluster of all later steps.

use std::fs;
use std::time::Duration;

use coracle_client::{Credentials, Version};
use serde_json::Value;

use super::extras::{Extras, NODES};
use super::load;
use crate::cluster::operator::Operator;
use crate::cluster::process::{Cluster, Setup};
use crate::testbed::epilogue::allow_epilogue;
use crate::testbed::standby::begin_standby;
use crate::testbed::{Testbed, until};

/// Shards of the standby; the primary has fewer, so that no arcs match.
const SHARDS: u32 = 5;
/// Deadline for the subscriptions to pass what is written by now. One without members takes a minute.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts the standby's nodes, which stay empty for now. The workloads need their addresses.
pub(super) async fn start_nodes(operator: &Operator, primary: Setup) -> Result<Cluster, String> {
    let dir = operator.root.join("standby");
    fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let (program, dir) = (Some(operator.program.clone()), Some(dir));
    let credentials = operator.credentials.clone().map(Credentials::file);
    let mut setup = Setup { program, dir, credentials, nodes: NODES, stays_empty: true, ..primary };
    allow_epilogue(&mut setup, &operator.root);
    Cluster::start_with(setup).await
}

/// Makes a standby of those nodes, promotes it, and kills the old primary.
pub(super) async fn run(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    // They allow no unknown outcome and use session marks, neither of which a switchover promises.
    load::stop_requests(testbed).await;
    let standby = testbed.extras.standby.take().ok_or("the standby's nodes do not run")?;
    let mut operator = testbed.operator.clone();
    operator.endpoints = standby.addresses();
    let url = format!("{}/main", testbed.extras.bucket);
    let (id, follower) = begin_standby(&operator, &url, NODES, SHARDS).await?;
    wait_for_subscriptions(testbed).await?;

    let from = testbed.operator.endpoints.join(",");
    let to = format!("{}/promoted", testbed.extras.bucket);
    let promote = format!("standby promote {url} --from {from} --to {to} --accept-plain");
    operator.run(&format!("{promote} --yes-i-mean {id}")).await?;
    follower.succeed().await?;
    testbed.operator.is_refused("put late 1 --timeout 2s", "").await?;
    if let Some(exit) = testbed.cluster.unexpected_exit() {
        return Err(exit);
    }
    (testbed.cluster, testbed.operator, testbed.extras.bucket) = (standby, operator, to);
    // The schedule cannot change while the base that `promote` has started is being written.
    testbed.wait_for_base_above(0).await?;
    testbed.schedule_backup().await
}

/// Waits until the subscriptions have passed the standby's base. A base holds no changes, so
/// `promote` refuses a cursor before it (docs/standby.md).
async fn wait_for_subscriptions(testbed: &Testbed<Extras>) -> Result<(), String> {
    let Version(now) = testbed.version().await?;
    until("the subscriptions have passed the standby's base", CATCH_UP_TIMEOUT, async || {
        let listed = testbed.operator.attempt("subscription ls -o json").await?;
        let printed = serde_json::from_str::<Value>(&listed.stdout).unwrap_or_default();
        let items = printed["items"].as_array().into_iter().flatten();
        let cursors = items.map(|item| item["acknowledged"].as_str()?.parse::<u64>().ok());
        let cursor = cursors.min().flatten();
        cursor.filter(|cursor| *cursor >= now).map(drop).ok_or_else(|| listed.to_string())
    })
    .await
}
