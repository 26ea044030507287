//! Wipes all disks, and restores the newest scheduled base with its access policy into a new
//! cluster at the same addresses. The load has stopped, so every key must come back.

use coracle_client::{Credentials, ErrorKind};
use coracle_proto::feed_keys::SUBSCRIPTIONS;

use super::extras::{APP, Extras, NODES, ORDERS};
use super::mailer;
use super::refusals::{Request, expect};
use crate::testbed::Testbed;
use crate::testbed::contents::{Contents, disallowed, exactly, scan};

/// Shards of the new cluster; the lost one has more.
const SHARDS: u32 = 3;
/// Prefixes below which the workloads leave keys. Their checkers would pass if all writes failed.
const WRITTEN: [&str; 8] = [
    "set:",
    "feed-long:",
    "queues:queue/d",
    "subscription:",
    "append-other:",
    "queues:transfer/d",
    "transfer:",
    "ticket:series0",
];

/// Loses the cluster, restores it, and schedules its backup again.
pub(super) async fn run(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let (before, cursor) = (lasting_keys(testbed).await?, testbed.version().await?);
    let is_missing = |prefix: &&str| !before.keys().any(|key| key.starts_with(*prefix));
    let missing: Vec<String> = WRITTEN.into_iter().filter(is_missing).map(String::from).collect();
    testbed.check("the workloads have left keys", &missing);
    testbed.wait_for_base().await?;

    replace_cluster(testbed).await?;
    let bucket = &testbed.extras.bucket;
    // The backup may end with that base.
    let restore = format!("restore {bucket}/main --all --with-grants --accept-lost");
    testbed.operator.run(&restore).await?;
    let differences = disallowed(&exactly(&before), &lasting_keys(testbed).await?);
    testbed.check(&format!("exactly the {} keys are back", before.len()), &differences);
    let watch = Request::Watch(ORDERS, cursor);
    expect(testbed, "the lost cluster's cursor", APP, watch, ErrorKind::VersionGone);
    mailer::resume(testbed).await?;
    testbed.schedule_backup().await
}

async fn replace_cluster(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let map = testbed.cluster.client().admin().map().await;
    let lost = map.map_err(|error| format!("read the shard map: {error}"))?.cluster_id;
    (0..testbed.cluster.len()).try_for_each(|at| testbed.cluster.destroy(at))?;
    testbed.say("wiped all disks");

    // The harness's own client must not remember the lost cluster.
    testbed.cluster.set_credentials(testbed.operator.credentials.clone().map(Credentials::file))?;
    (0..NODES).try_for_each(|at| testbed.cluster.restart(at))?;
    for at in 0..NODES {
        testbed.cluster.wait_listening(at).await?;
    }
    let init = format!("init --nodes {NODES} --shards {SHARDS} --closed --continues {lost}");
    testbed.operator.run(&init).await?;
    for at in 0..NODES {
        testbed.cluster.wait_ready(at).await?;
    }
    Ok(())
}

/// Reads all keys without a TTL, named `KEYSPACE:KEY`. Omits subscriptions, which a restore edits.
async fn lasting_keys(testbed: &Testbed<Extras>) -> Result<Contents, String> {
    let (client, mut all) = (testbed.client("node")?, Contents::new());
    let listed = client.admin().keyspaces().await;
    let listed = listed.map_err(|error| format!("list the keyspaces: {error}"))?;
    for name in listed.iter().map(|it| it.name.as_str()).filter(|name| *name != SUBSCRIPTIONS) {
        let mut keys = scan(&client, name).await?;
        keys.retain(|_, stored| stored.expires_at_ms.is_none());
        all.extend(keys.into_iter().map(|(key, stored)| (format!("{name}:{key}"), stored)));
    }
    Ok(all)
}
