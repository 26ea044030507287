//! Tests credentials that expire or are unusable, plain text beside access control, and an audit
//! log that cannot be written.

use std::fs;

use coracle_client::ShardId;
use coracle_server_diagnosis::Problem;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Equipped, Layout, N3};

/// Time after which less than a quarter of a day is left.
const MOST_OF_A_DAY_S: i64 = 20 * 3_600;

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "expiring",
        "the nodes' certificate is valid for a day, and 20 hours pass",
        Layout::of(3, Equipment::CredentialsAndClocks),
        Expected::of(Problem::CredentialExpiring, ""),
        |drill| Box::pin(expiring(drill)),
    ),
    case(
        "foreign-ca",
        "a node gets the node.pem of another cluster",
        Layout::of(3, Equipment::Credentials),
        Expected {
            related: &["issuer_unreachable", "not_encrypted", "key_beside_data", "restart_blocked"],
            ..Expected::of(Problem::CredentialsRejected, "n3")
        },
        |drill| Box::pin(foreign_ca(drill)),
    ),
    case(
        "insecure",
        "a node of a secured cluster is restarted with --insecure",
        Layout::of(3, Equipment::Credentials),
        Expected::of(Problem::Insecure, "n3"),
        |drill| Box::pin(insecure(drill)),
    ),
    case(
        "open-mode",
        "a secured cluster is put in the access mode open",
        Layout::of(3, Equipment::Credentials),
        Expected::of(Problem::GrantsIgnored, ""),
        |drill| Box::pin(open_mode(drill)),
    ),
    case(
        "audit",
        "the folder of a node's audit log disappears",
        Layout::of(3, Equipment::Plain),
        Expected::of(Problem::AuditLost, "n3"),
        |drill| Box::pin(audit(drill)),
    ),
];

/// Runs a command that replaces `node.pem`, and copies that file to every node.
async fn renew(testbed: &Equipped, line: &str) -> Result<(), String> {
    testbed.operator.run_line(line).await?;
    let file = testbed.operator.file("node.pem");
    (0..testbed.cluster.len()).try_for_each(|at| testbed.extras.install(at, &file))
}

async fn expiring(drill: &mut Drill) -> Result<(), String> {
    renew(&drill.testbed, "coracle cert node --days 1").await?;
    drill.begin().await?;
    drill.testbed.machines.set_clocks(MOST_OF_A_DAY_S)?;
    drill.observe().await?;
    drill.follow_advice("coracle cert node");
    renew(&drill.testbed, "coracle cert node --days never").await
}

async fn foreign_ca(drill: &mut Drill) -> Result<(), String> {
    drill.testbed.operator.run_line("mkdir other && coracle cert new --dir other").await?;
    drill.begin().await?;
    drill.testbed.extras.install(N3, &drill.testbed.operator.file("other/node.pem"))?;
    drill.observe().await?;
    drill.follow_advice("copy the right node.pem");
    drill.testbed.extras.install(N3, &drill.testbed.operator.file("node.pem"))
}

async fn insecure(drill: &mut Drill) -> Result<(), String> {
    let (program, secure) =
        (drill.inputs.program.clone(), drill.testbed.extras.credentials_flag(N3));
    drill.testbed.operator.run_line("coracle access mode enforced").await?;
    drill.begin().await?;
    drill.testbed.restart_as(N3, &program, vec![secure.clone(), "--insecure".to_owned()]).await?;
    drill.observe().await?;
    drill.follow_advice("without --insecure");
    drill.testbed.restart_as(N3, &program, vec![secure]).await
}

async fn open_mode(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.operator.run_line("coracle access mode open").await?;
    drill.observe().await?;
    drill.follow_advice("coracle access mode enforced");
    drill.testbed.operator.run_line("coracle access mode enforced").await.map(drop)
}

async fn audit(drill: &mut Drill) -> Result<(), String> {
    let folder = drill.testbed.extras.dir.join("audit");
    let failed = |error: std::io::Error| format!("{}: {error}", folder.display());
    fs::create_dir(&folder).map_err(failed)?;
    let flag = format!("--set=observability.audit={}", folder.join("n3.audit").display());
    drill.testbed.restart_as(N3, &drill.inputs.program, vec![flag]).await?;
    drill.begin().await?;
    fs::remove_dir_all(&folder).map_err(failed)?;
    // An administrative act, which the node audits.
    let (admin, address) =
        (drill.testbed.cluster.client().admin(), drill.testbed.cluster.address(N3));
    admin.compact_shard(address, ShardId(1)).await.map_err(|error| error.to_string())?;
    drill.observe().await?;
    drill.follow_advice("audit log");
    fs::create_dir(&folder).map_err(failed)?;
    // Without a restart, the node reports the loss for ten minutes.
    drill.testbed.restart(N3).await
}
