//! Tests that revocations hold on every node: at once, on open streams, after restarts, and with a
//! damaged copy of the policy.

use std::fs;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use prost::Message;

use super::cluster::{Cluster, Login, NODE, UNREACHED};
use super::wire::{self, DEADLINE, Pipeline, Responses, Wire, refused, retried};
use crate::e2e::until;

/// Keys of the open scans, one per page. Together they far exceed a connection's buffers.
const PAGES: usize = 48;
const PAGE_BYTES: usize = 64 << 10;

const KEPT: Login<'static> = Login::Certificate("kept");
const DISMISSED: Login<'static> = Login::Certificate("dismissed");
const STOLEN: Login<'static> = Login::Certificate("stolen");

/// A connection with a pipeline and an unfinished scan.
struct Reading {
    wire: Wire,
    pipeline: Pipeline,
    pages: Responses,
}

impl Reading {
    async fn open(wire: Wire) -> Reading {
        let scan = v1::ScanRequest { page_entries: 1, ..wire::scan("page/") };
        let begun = retried(async || wire.begin("KvService/Scan", scan.encode_to_vec()).await);
        let ((), pages) = begun.await.unwrap();
        let mut reading = Reading { pipeline: wire.pipeline().await.unwrap(), wire, pages };
        reading.pipelined_gets().await.into_iter().for_each(Result::unwrap);
        reading
    }

    /// Sends two gets, which the shard's leader serves as a batch.
    async fn pipelined_gets(&mut self) -> Vec<Result<(), Fault>> {
        let gets = ["order/1", "order/2"].map(|key| Operation::Get(wire::get(key)));
        self.pipeline.send(&gets).await.into_iter().map(|result| result.map(drop)).collect()
    }

    async fn finish_scan(&mut self) -> Result<(), Fault> {
        while self.pages.next::<()>().await?.is_some() {}
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_holds_on_every_node_and_after_restarts() {
    let mut cluster = Cluster::start(3, &["kept", "dismissed", "stolen", "late"]).await;
    let token = cluster.new_token("ci").await;
    for principal in ["cert:kept", "cert:dismissed", "cert:stolen", "cert:late", "token:ci"] {
        cluster.admin(&format!("access grant scan shop --to {principal}")).await;
    }
    let node = cluster.wire(0, NODE);
    for page in 0..PAGES {
        node.put(&format!("page/{page}"), vec![b'v'; PAGE_BYTES]).await.unwrap();
    }

    let mut bystander = Reading::open(cluster.wire(0, KEPT)).await;
    let line = "access revoke scan shop --from cert:dismissed";
    revoke(&cluster, DISMISSED, line, (Reason::NotAllowed, "cert:dismissed may not")).await;
    let removed = (Reason::Unauthenticated, "was removed");
    revoke(&cluster, Login::Token(&token), "access token rm ci", removed).await;
    let revoked = (Reason::Unauthenticated, "was revoked");
    revoke(&cluster, STOLEN, "cert revoke stolen.pem", revoked).await;
    assert_eq!(bystander.pipelined_gets().await, [Ok(()), Ok(())]);
    if let Err(fault) = bystander.finish_scan().await {
        // A slow machine may outlast the keyspace's history, or hold an election.
        assert!(![Reason::NotAllowed, Reason::Unauthenticated].contains(&fault.reason), "{fault}");
    }
    cluster.expect(NODE, "cert revoke node.pem", 8, &["still uses this certificate"]).await;

    stopped_node(&mut cluster).await;
    restart_all(&mut cluster).await;
    for (login, (reason, cause)) in [
        (DISMISSED, (Reason::NotAllowed, "may not")),
        (Login::Token(&token), removed),
        (STOLEN, revoked),
    ] {
        for wire in cluster.wires(login) {
            refused(wire.get("order/1").await, reason, cause);
        }
    }
    cluster.stop().await;
}

async fn revoke(cluster: &Cluster, login: Login<'_>, line: &str, (reason, cause): (Reason, &str)) {
    let mut readings = Vec::new();
    for wire in cluster.wires(login) {
        readings.push(Reading::open(wire).await);
    }
    cluster.admin(line).await;
    for (mut reading, new) in readings.into_iter().zip(cluster.wires(login)) {
        for result in reading.pipelined_gets().await {
            refused(result, reason, cause);
        }
        refused(reading.wire.get("order/1").await, reason, cause);
        refused(new.get("order/1").await, reason, cause);
        refused(reading.finish_scan().await, reason, cause);
    }
}

async fn stopped_node(cluster: &mut Cluster) {
    let late = Login::Certificate("late");
    let status: v1::NodeStatusResponse =
        cluster.wire(2, NODE).call("AdminService/NodeStatus", &()).await.unwrap();
    cluster.kill(2).await;
    // The stopped node may have been the controller, and a slow one may be named as well.
    let unreached = format!("has not reached n{}\n", status.node.unwrap().id);
    until("the command names the stopped node", DEADLINE, async || {
        let ran = cluster.run(NODE, "access revoke scan shop --from cert:late").await;
        assert_ne!(ran.code, Some(0), "{ran:#?}");
        ran.code == Some(UNREACHED) && ran.says(&unreached)
    })
    .await;
    for node in [0, 1] {
        refused(cluster.wire(node, late).get("order/1").await, Reason::NotAllowed, "may not");
    }

    cluster.start_node(2);
    until_refused(&cluster.wire(2, late), "cert:late may not read").await;
    cluster.settle().await;
}

/// Restarts the first node alone, so that only its file can give it the policy.
async fn restart_all(cluster: &mut Cluster) {
    let policy = cluster.json("access ls").await;
    for node in 0..3 {
        cluster.kill(node).await;
    }
    cluster.start_node(0);
    until_refused(&cluster.wire(0, STOLEN), "was revoked").await;
    cluster.kill(0).await;

    let path = cluster.path("node1/ACCESS");
    let intact = fs::read(&path).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    fs::write(&path, damaged).unwrap();
    cluster.start_node(0);
    for login in [KEPT, DISMISSED, STOLEN, Login::Anonymous] {
        until_refused(&cluster.wire(0, login), "waits for the cluster's access policy").await;
    }
    assert!(cluster.read("node1.log").contains("serving only nodes"));

    cluster.start_node(1);
    cluster.start_node(2);
    cluster.settle().await;
    assert_eq!(fs::read(&path).unwrap(), intact, "the controller repairs the file");
    assert_eq!(cluster.json("access ls").await, policy);
    for wire in cluster.wires(KEPT) {
        assert_eq!(wire.get("order/1").await, Ok(None));
    }
}

/// Waits until a get fails with a message that contains `cause`.
async fn until_refused(wire: &Wire, cause: &str) {
    until(cause, DEADLINE, async || {
        let result = wire.attempt::<()>("KvService/Get", &wire::get("order/1")).await;
        result.is_err_and(|fault| fault.message.contains(cause))
    })
    .await;
}
