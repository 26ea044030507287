//! Secures a new cluster command by command, and tests that each mistake on the way is answered by
//! the command that mends it.

use std::net::Ipv4Addr;

use super::cluster::{Cluster, DENIED, Login, NODE, Ran, UNREACHABLE};
use super::wire::DEADLINE;
use crate::e2e::until;

const CHECKOUT: Login<'static> = Login::Certificate("checkout");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_and_each_mistake_names_the_next_command() {
    let mut cluster = Cluster::prepare(3).await;
    let mut exposed = cluster.spec(0);
    exposed.ports.client.set_ip(Ipv4Addr::UNSPECIFIED.into());
    let ran = Ran::of(cluster.server(&exposed, "")).await;
    failed(&ran, &["without encryption", "coracle cert new", "--credentials node.pem"]);
    let ran = Ran::of(cluster.server(&cluster.spec(0), "--credentials node.pem")).await;
    failed(&ran, &["cannot read node.pem", "coracle cert new"]);
    assert!(!cluster.path("node.pem").exists(), "each node would have a CA of its own");

    let next = ["coracle server --credentials node.pem", "coracle cert client NAME"];
    cluster.expect(Login::PlainText, "cert new n1 n2 n3", 0, &next).await;
    let next = ["coracle access grant", "--to cert:checkout"];
    cluster.expect(Login::PlainText, "cert client checkout", 0, &next).await;

    start_nodes(&mut cluster).await;
    initialize(&cluster).await;
    grant(&cluster).await;
    store_context(&cluster).await;
    cluster.stop().await;
}

async fn start_nodes(cluster: &mut Cluster) {
    for (file, cause) in [
        ("checkout.pem", "is not a node's"),
        ("ca.pem", "the key of a CA"),
        ("trust.pem", "no private key"),
    ] {
        let ran = Ran::of(cluster.server(&cluster.spec(0), &format!("--credentials {file}"))).await;
        failed(&ran, &[file, cause, "Use the node.pem"]);
    }

    cluster.start_node_with(0, "");
    let line = format!("get a --endpoints {}", cluster.ports[0].client);
    cluster.expect(CHECKOUT, &line, UNREACHABLE, &["TLS", "with --credentials"]).await;
    cluster.kill(0).await;

    (0..3).for_each(|node| cluster.start_node(node));
    for (node, ports) in (1..).zip(&cluster.ports) {
        let next = format!("init --nodes 3 --endpoints {} --credentials node.pem", ports.client);
        let is_logged = async || cluster.read(&format!("node{node}.log")).contains(&next);
        until("the node logs the next command", DEADLINE, is_logged).await;
    }
}

async fn initialize(cluster: &Cluster) {
    let wants_tls = ["wants TLS", "--credentials FILE", "coracle cert client NAME"];
    cluster.expect(Login::PlainText, "init --nodes 3", DENIED, &wants_tls).await;
    let next = ["only a node's certificate", "--credentials node.pem"];
    cluster.expect(CHECKOUT, "init --nodes 3", UNREACHABLE, &next).await;

    cluster.expect(NODE, "init --nodes 3", 0, &["Next: coracle status"]).await;
    cluster.settle().await;
    assert_eq!(cluster.admin("access mode").await, "enforced\n");
    cluster.expect(Login::PlainText, "get order/1", DENIED, &wants_tls).await;
    let next = ["no credential", "coracle cert client NAME"];
    cluster.expect(Login::Anonymous, "get order/1", DENIED, &next).await;
}

async fn grant(cluster: &Cluster) {
    let next = ["NOT_ALLOWED", "access grant write default --prefix PREFIX --to cert:checkout"];
    cluster.expect(CHECKOUT, "put order/1 paid", DENIED, &next).await;
    let line = "access grant read,write default --prefix order/ --to cert:checkout";
    cluster.expect(CHECKOUT, line, DENIED, &["--credentials node.pem"]).await;

    cluster.admin(line).await;
    cluster.expect(CHECKOUT, "put order/1 paid", 0, &[]).await;
    cluster.expect(CHECKOUT, "get order/1", 0, &["paid"]).await;
    cluster.expect(CHECKOUT, "put user/1 ann", DENIED, &next).await;
    cluster.expect(NODE, "access ls", 0, &["cert:checkout", "order/"]).await;
    let line = "access explain cert:checkout write default order/17";
    cluster.expect(NODE, line, 0, &["yes: cert:checkout has write on prefix \"order/\""]).await;

    cluster.admin("access revoke write default --prefix order/ --from cert:checkout").await;
    cluster.expect(CHECKOUT, "put order/1 open", DENIED, &next).await;
    let next = ["no: ", "coracle access grant write default --prefix order/17 --to cert:checkout"];
    cluster.expect(NODE, line, 0, &next).await;
}

async fn store_context(cluster: &Cluster) {
    let add = format!("context add prod {} --credentials", cluster.ports[0].client);
    let next = ["is a node's certificate", "coracle cert client NAME"];
    cluster.expect(Login::PlainText, &format!("{add} node.pem"), 2, &next).await;
    cluster.expect(Login::PlainText, &format!("{add} checkout.pem"), 0, &[]).await;
    cluster.expect(Login::PlainText, "get order/1 --context prod", 0, &["paid"]).await;
}

#[track_caller]
fn failed(ran: &Ran, parts: &[&str]) {
    assert!(ran.code == Some(1) && parts.iter().all(|part| ran.says(part)), "{parts:?}: {ran:#?}");
}
