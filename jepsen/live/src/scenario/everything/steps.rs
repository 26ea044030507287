//! Runs the steps under load.

use std::time::Duration;

use coracle_client::{Error, ErrorKind, KeyValue};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use rand::RngExt;

use super::extras::{APP, Extras, NODES, ORDERS};
use super::refusals::Request::{Put, Watch};
use super::refusals::expect;
use super::{load, mailer};
use crate::cluster::process::http_get;
use crate::testbed::contents::scan;
use crate::testbed::{Testbed, until};

/// The keyspace that is above its quota.
const FULL: &str = "full";
/// Its quota, and its contents, which do not compress.
const QUOTA: &str = "16KiB";
const FULL_KEYS: usize = 2_048;
const VALUE_BYTES: usize = 128;
/// The certificate whose only grant is on [`ORDERS`].
const TENANT: &str = "tenant";
/// A workload's keyspace, whose keys have one part, and the index by that part.
const INDEXED: &str = "set";
const INDEX: &str = "by-key";
/// Deadline for a restarted node to allow the next restart, and for a fill of the index.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Enforces grants, sets the quota, creates the subscriptions, starts the load, indexes some of it,
/// and schedules the backup.
pub(super) async fn switch_on(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    for certificate in [APP, TENANT, "revoked"] {
        testbed.operator.run(&format!("cert client {certificate}")).await?;
    }
    testbed.operator.run("access mode enforced").await?;
    testbed.grant("revoked", "default").await?;
    testbed.operator.run("cert revoke revoked.pem").await?;
    expect(testbed, "a revoked certificate", "revoked", Put("default"), ErrorKind::Unauthenticated);
    expect(testbed, "a write without a grant", TENANT, Put("default"), ErrorKind::NotAllowed);

    exceed_quota(testbed).await?;
    create_orders(testbed).await?;
    testbed.grant(TENANT, ORDERS).await?;
    mailer::create(testbed).await?;
    load::start(testbed).await?;
    let set = testbed.client("node")?.keyspace(INDEXED);
    let created = set.create_index(INDEX, ["key[0]"]).timeout(READY_TIMEOUT).await;
    created.map_err(|error| format!("create the index: {error}"))?;
    testbed.schedule_backup().await
}

async fn exceed_quota(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    testbed.operator.run(&format!("keyspace create {FULL}")).await?;
    testbed.grant(APP, FULL).await?;
    let full = testbed.client(APP)?.keyspace(FULL);
    // Many small values, because the estimate counts unflushed ones by their store's average size.
    let puts = (0..FULL_KEYS).map(|number| {
        let value: Vec<u8> = (0..VALUE_BYTES).map(|_| rand::rng().random()).collect();
        full.put(format!("ballast-{number}"), value).into_future()
    });
    try_join_all(puts).await.map_err(|error| format!("fill {FULL}: {error}"))?;
    testbed.operator.run(&format!("limit set small --keyspace {FULL} --stored {QUOTA}")).await?;
    expect(testbed, "a write above the quota", APP, Put(FULL), ErrorKind::QuotaExceeded);
    Ok(())
}

/// The history outlasts the test, so that it never explains a `VERSION_GONE`.
async fn create_orders(testbed: &Testbed<Extras>) -> Result<(), String> {
    testbed.operator.run(&format!("keyspace create {ORDERS} --history 1h")).await?;
    testbed.grant(APP, ORDERS).await
}

/// Compares a query with a scan. After a promotion or a restore, the index must first fill again.
pub(super) async fn check_index(testbed: &Testbed<Extras>) -> Result<(), String> {
    let set = testbed.client(APP)?.keyspace(INDEXED);
    let read = async || {
        let snapshot = set.snapshot().await?;
        let query = snapshot.index(INDEX).scan(());
        let found: Vec<KeyValue> = query.stream().try_collect().await?;
        let scanned: Vec<KeyValue> = snapshot.scan(..).stream().try_collect().await?;
        Ok::<_, Error>((found, scanned))
    };
    let answered = async || read().await.map_err(|error| error.to_string());
    let (found, scanned) = until("the index answers", READY_TIMEOUT, answered).await?;
    let why =
        format!("a query differs from a scan, with {} of {} keys", found.len(), scanned.len());
    if found == scanned { Ok(()) } else { Err(why) }
}

/// Replaces a keyspace by one of the same name, which must inherit nothing.
pub(super) async fn create_again(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let written = testbed.client(TENANT)?.keyspace(ORDERS).put("old", "x").await;
    let cursor = written.map_err(|error| format!("write to {ORDERS}: {error}"))?.version;
    testbed.operator.run(&format!("keyspace delete {ORDERS} --yes")).await?;
    create_orders(testbed).await?;

    let left: Vec<String> = scan(&testbed.client(APP)?, ORDERS).await?.into_keys().collect();
    testbed.check("the new keyspace is empty", &left);
    expect(testbed, "the deleted keyspace's grant", TENANT, Put(ORDERS), ErrorKind::NotAllowed);
    let watch = Watch(ORDERS, cursor);
    expect(testbed, "the deleted keyspace's cursor", APP, watch, ErrorKind::VersionGone);
    mailer::remove_orphan(testbed).await?;
    mailer::create(testbed).await
}

/// Removes the last node, which shares its zone with the first.
pub(super) async fn decommission(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let node = testbed.cluster.status(NODES).await?.node.id.0;
    testbed.operator.run(&format!("node decommission n{node} --wait --timeout 120s")).await?;
    testbed.cluster.terminate(NODES).await?;
    testbed.operator.endpoints.truncate(NODES);
    Ok(())
}

/// Restarts the remaining nodes, each once the probe of the previous one passes.
pub(super) async fn restart(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    for at in 0..NODES {
        testbed.restart(at).await?;
        let http = testbed.cluster.http(at);
        let probe = async || http_get(http, "/readyz?strict").await;
        until("the node is strictly ready", READY_TIMEOUT, probe).await?;
        testbed.say(&format!("restarted n{}", at + 1));
    }
    Ok(())
}
