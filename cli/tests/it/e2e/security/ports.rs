//! Presents expired, foreign, revoked and misnamed certificates at each of a node's three ports.

use std::io;

use coracle_proto::credentials::NODE_NAME;
use coracle_proto::peer::{Hello, KnownNode};
use coracle_proto::reason::{Outcome, Reason};
use coracle_server_base::net::http_get_over;
use prost::Message;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{CertificateParams, Issuer, KeyPair, date_time_ymd};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::cluster::{Cluster, Login, NODE};
use super::wire::{DEADLINE, Dialer, refused};
use crate::e2e::until;

/// The certificates that are no node's, and the client port's answer to each.
const CERTIFICATES: [(&str, Reason, &str); 9] = [
    ("expired-node", Reason::Unauthenticated, "expired on 2001-01-01"),
    ("expired-client", Reason::Unauthenticated, "expired on 2001-01-01"),
    ("foreign/node", Reason::Unauthenticated, "a CA that this cluster does not trust"),
    ("foreign/checkout", Reason::Unauthenticated, "a CA that this cluster does not trust"),
    ("revoked-node", Reason::Unauthenticated, "was revoked"),
    ("revoked-client", Reason::Unauthenticated, "was revoked"),
    ("nameless", Reason::Unauthenticated, "has no DNS name"),
    // These two are valid certificates of clients, and have none of a node's rights.
    ("misnamed", Reason::NotAllowed, "cert:other.coracle.internal may not"),
    ("client-with-node-name", Reason::NotAllowed, "may not"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_certificates_get_nothing_at_any_port() {
    let cluster = Cluster::start(1, &["checkout"]).await;
    create_certificates(&cluster).await;
    cluster.admin("access grant read,write shop --to cert:checkout").await;
    cluster.admin("limit set batch --to cert:checkout --ops 1000").await;
    cluster.admin("queue create payroll").await;
    client_port(&cluster).await;
    peer_port(&cluster).await;
    http_port(&cluster).await;
    cluster.stop().await;
}

async fn create_certificates(cluster: &Cluster) {
    let ca = cluster.read("ca.pem");
    let key = KeyPair::from_pem(&ca[ca.find("-----BEGIN PRIVATE KEY").unwrap()..]).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&cluster.read("trust.pem"), key).unwrap();
    let (node, client) = (&[ServerAuth, ClientAuth][..], &[ClientAuth][..]);
    for (file, name, usages, end_year) in [
        ("expired-node", Some(NODE_NAME), node, 2001),
        ("expired-client", Some("checkout"), client, 2001),
        ("revoked-node", Some(NODE_NAME), node, 3000),
        ("revoked-client", Some("checkout"), client, 3000),
        ("nameless", None, node, 3000),
        ("misnamed", Some("other.coracle.internal"), node, 3000),
        ("client-with-node-name", Some(NODE_NAME), client, 3000),
    ] {
        let mut params = CertificateParams::new(Vec::from_iter(name.map(str::to_owned))).unwrap();
        params.extended_key_usages = usages.to_vec();
        params.not_after = date_time_ymd(end_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap().pem();
        let parts = [certificate, cluster.read("trust.pem"), key.serialize_pem()];
        std::fs::write(cluster.path(&format!("{file}.pem")), parts.concat()).unwrap();
    }
    // Only the revocation separates this certificate from `node.pem`.
    expect_greeting(cluster, Login::Certificate("revoked-node")).await;
    cluster.admin("cert revoke revoked-node.pem").await;
    cluster.admin("cert revoke revoked-client.pem").await;
    cluster.admin("cert new 127.0.0.1 --dir foreign").await;
    cluster.admin("cert client checkout --dir foreign").await;
}

async fn client_port(cluster: &Cluster) {
    for (name, reason, cause) in CERTIFICATES {
        let wire = cluster.wire(0, Login::Certificate(name));
        let fault = refused(wire.put("order/1", "paid").await, reason, cause);
        assert_eq!(fault.outcome, Outcome::NotApplied, "{name}");
    }
    assert_eq!(cluster.wire(0, Login::Certificate("checkout")).get("order/1").await, Ok(None));
}

async fn peer_port(cluster: &Cluster) {
    expect_greeting(cluster, NODE).await;
    let others = [Login::Certificate("checkout"), Login::Anonymous];
    for login in CERTIFICATES.map(|(name, ..)| Login::Certificate(name)).into_iter().chain(others) {
        // On a loaded machine, the node's timeout may close the connection before the alert.
        until(&format!("{login:?} gets a TLS alert"), DEADLINE, async || {
            let error = greet(cluster, login).await.expect_err(&format!("{login:?} gets no frame"));
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
            matches!(cause, Some(rustls::Error::AlertReceived(_)))
        })
        .await;
    }
    // Plain text gets a fixed refusal, which a node without credentials can log.
    let reply = first_reply(cluster, Login::PlainText).await;
    assert!(reply.refused.contains("--credentials node.pem"), "{reply:?}");
    let (refused, from) = (reply.refused.clone(), Some(KnownNode::default()));
    assert_eq!(reply, Hello { protocol: 1, from, refused, ..Default::default() });
}

/// Asserts that the node reads a Hello, and answers with its own.
async fn expect_greeting(cluster: &Cluster, login: Login<'_>) {
    let reply = first_reply(cluster, login).await;
    assert!(!reply.cluster_id.is_empty() && reply.refused.contains("incarnation"), "{reply:?}");
}

async fn first_reply(cluster: &Cluster, login: Login<'_>) -> Hello {
    let mut reply = None;
    until(&format!("{login:?} gets a frame"), DEADLINE, async || {
        reply = greet(cluster, login).await.ok();
        reply.is_some()
    })
    .await;
    reply.unwrap()
}

/// Sends a Hello to the peer port, and reads the reply. The Hello has no incarnation, so the node
/// never takes its sender for a new node.
async fn greet(cluster: &Cluster, login: Login<'_>) -> io::Result<Hello> {
    let hello = Hello { protocol: 1, from: Some(KnownNode::default()), ..Default::default() };
    let body = hello.encode_to_vec();
    let header = [body.len() as u32, crc32fast::hash(&body)].map(u32::to_be_bytes);
    let mut socket = cluster.dialer(cluster.ports[0].peer, login).connect().await?;
    socket.write_all(&[header.as_flattened(), &body].concat()).await?;
    socket.flush().await?;
    let (length, _checksum) = (socket.read_u32().await?, socket.read_u32().await?);
    let mut reply = vec![0; length as usize];
    socket.read_exact(&mut reply).await?;
    Ok(Hello::decode(&reply[..]).unwrap())
}

async fn http_port(cluster: &Cluster) {
    let token = cluster.new_token("grafana").await;
    let result = cluster.wire(0, Login::Token(&token)).get("order/1").await;
    refused(result, Reason::NotAllowed, "token:grafana may not");
    let monitor = cluster.new_token("prometheus").await;
    cluster.admin("access grant monitor * --to token:prometheus").await;
    let scrape = async |login, token: &str| {
        let mut socket = cluster.dialer(cluster.ports[0].http, login).connect().await.unwrap();
        let request = format!("GET /metrics HTTP/1.0\r\nauthorization: Bearer {token}\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        socket.flush().await.unwrap();
        let mut page = String::new();
        socket.read_to_string(&mut page).await.unwrap();
        page
    };
    let is_named = async || scrape(Login::Anonymous, &monitor).await.contains("\"payroll\"");
    until("a monitor sees the queue", DEADLINE, is_named).await;
    for (login, token) in [(Login::Anonymous, &token), (Login::PlainText, &monitor)] {
        assert!(scrape(login, token).await.contains("coracle_queue_tasks{queue=\"*\"} 0"));
    }
    let others = [Login::PlainText, Login::Anonymous];
    for login in CERTIFICATES.map(|(name, ..)| Login::Certificate(name)).into_iter().chain(others) {
        let dialer = cluster.dialer(cluster.ports[0].http, login);
        let page = fetch(dialer.clone(), "/metrics").await;
        for reason in ["UNAUTHENTICATED", "NOT_ALLOWED"] {
            let series = format!("coracle_refused_total{{reason=\"{reason}\"}}");
            assert!(page.contains(&series), "{login:?}: {page}");
        }
        for private in ["checkout", "grafana", ".coracle.internal", "order/1", "payroll"] {
            assert!(!page.contains(private), "{private}: {page}");
        }
        assert!(fetch(dialer, "/livez").await.ends_with("\r\n\r\nlive\n"));
    }
}

/// Returns the head and the body of a page.
async fn fetch(dialer: Dialer, path: &str) -> String {
    let response = http_get_over(dialer.connect().await.unwrap(), "n1", path).await.unwrap();
    format!("{:?}\r\n\r\n{}", response.headers(), response.body())
}
