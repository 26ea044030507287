//! Tests TLS on the client and HTTP ports.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::MemoryBuckets;
use coracle_proto::credentials::NODE_NAME;
use coracle_server::node::{Node, NodeParts};
use coracle_server_base::clock::RealClock;
use coracle_server_base::config::Config;
use coracle_server_base::identity::Locking;
use coracle_server_base::net::{RealNet, Stream};
use coracle_server_security::tls::{Channel, Tls};
use coracle_storage::state::MapEngines;
use coracle_storage_env::RealExec;
use coracle_storage_env::fs::faulty::FaultyFs;
use rustls::{ClientConfig, ClientConnection, HandshakeKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::tls_harness::{Ca, NodeFiles, client_config, identity};
use crate::transport_harness::LONG;

async fn connect<S: Stream>(config: &ClientConfig, stream: S) -> io::Result<TlsStream<S>> {
    let connector = TlsConnector::from(Arc::new(config.clone()));
    connector.connect(NODE_NAME.try_into().unwrap(), stream).await
}

/// Shakes hands in memory, and returns what the node concludes.
async fn shake_hands(tls: &Tls, config: &ClientConfig) -> io::Result<Channel> {
    let (near, far) = duplex(64 << 10);
    let (client, server) = tokio::join!(connect(config, near), tls.accept_client(Box::new(far)));
    let (mut client, (mut server, channel)) = (client?, server?);
    // Reading lets the client receive a session ticket, if there is one.
    server.write_u8(1).await?;
    server.flush().await?;
    client.read_u8().await?;
    assert_eq!(client.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
    Ok(channel)
}

#[tokio::test]
async fn channel_describes_the_certificate_of_every_handshake() {
    let ca = Ca::new("ca");
    let tls = NodeFiles::new(&ca.node()).load().unwrap();
    let with = |pem: String| client_config(&ca, Some(identity(&pem)));
    let anonymous = shake_hands(&tls, &client_config(&ca, None)).await.unwrap();
    assert!(anonymous.is_encrypted() && anonymous.certificate().is_none());
    let good = with(ca.client("checkout", 9999));
    for _ in 0..2 {
        let channel = shake_hands(&tls, &good).await.unwrap();
        assert_eq!(channel.certificate().unwrap().as_ref().unwrap().info.names, ["checkout"]);
        assert!(channel.is_authenticated() && !anonymous.is_authenticated());
    }
    let expired = shake_hands(&tls, &with(ca.client("checkout", 2029))).await.unwrap();
    assert!(expired.certificate().unwrap().as_ref().unwrap_err().contains("expired on"));
    assert!(!expired.is_authenticated() && !anonymous.is_authenticated());
}

#[tokio::test]
async fn certificate_of_version_1_passes_the_handshake_and_is_refused_with_its_cause() {
    let ca = Ca::new("ca");
    let tls = NodeFiles::new(&ca.node()).load().unwrap();
    // With this name both lengths before the version take two bytes, which fixes its base64.
    let pem = ca.client(&"a".repeat(60), 9999);
    let mut old = identity(&pem.replacen("AwIBAgI", "AwIBAAI", 1));
    let channel = shake_hands(&tls, &client_config(&ca, Some(old.clone()))).await.unwrap();
    assert!(channel.certificate().unwrap().as_ref().unwrap_err().contains("X.509 version 1"));
    old.key = identity(&ca.node()).key;
    assert!(shake_hands(&tls, &client_config(&ca, Some(old))).await.is_err());
}

#[tokio::test]
async fn certificate_without_its_key_fails_the_handshake() {
    let ca = Ca::new("ca");
    let tls = NodeFiles::new(&ca.node()).load().unwrap();
    let mut mismatched = identity(&ca.node());
    mismatched.key = identity(&ca.node()).key;
    assert!(shake_hands(&tls, &client_config(&ca, Some(mismatched))).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn stalled_handshakes_delay_no_client_and_time_out() {
    let ca = Ca::new("ca");
    let (tls, config) = (NodeFiles::new(&ca.node()).load().unwrap(), client_config(&ca, None));
    let mut hello = Vec::new();
    let client = ClientConnection::new(Arc::new(config.clone()), NODE_NAME.try_into().unwrap());
    client.unwrap().write_tls(&mut hello).unwrap();
    let mut stalled = Vec::new();
    for sent in [&hello[..0], &hello[..1], &hello[..]].repeat(130) {
        let ((mut near, far), tls) = (duplex(64 << 10), tls.clone());
        near.write_all(sent).await.unwrap();
        let task = tokio::spawn(async move { tls.accept_client(Box::new(far)).await.err() });
        stalled.push((near, task));
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    let start = Instant::now();
    shake_hands(&tls, &config).await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(100));
    for (_near, task) in stalled {
        assert_eq!(task.await.unwrap().unwrap().kind(), io::ErrorKind::TimedOut);
    }
}

/// Returns the settings of a node with room for four unauthenticated connections.
fn node_files(ca: &Ca) -> NodeFiles {
    let ports = ["listen.client", "listen.peer", "listen.http"].into_iter();
    ports
        .fold(NodeFiles::new(&ca.node()), |files, port| files.with(port, "127.0.0.1:0"))
        .with("node.data_dir", "/data")
        .with("test.in_memory", "true")
        .with("limits.connections", "16")
}

async fn start(config: Config) -> Node {
    let fs = Arc::new(FaultyFs::new(7));
    let parts = NodeParts {
        config,
        net: Arc::new(RealNet),
        fs: fs.clone(),
        engines: Arc::new(MapEngines::new(fs)),
        at_rest: Default::default(),
        buckets: Arc::new(MemoryBuckets::default()),
        exec: Arc::new(RealExec::new(tokio::runtime::Handle::current(), 2)),
        clock: Arc::new(RealClock),
        locking: Locking::None,
        seed: 7,
        on_fatal: Arc::new(|why| panic!("{why}")),
    };
    Node::start(parts).await.unwrap()
}

/// The HTTP/2 preface and empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Sends `before` and an HTTP/2 PING, and waits for its acknowledgement.
async fn ping(stream: &mut impl Stream, before: &[u8]) {
    stream.write_all(&[before, b"\0\0\x08\x06\0\0\0\0\0pingping"].concat()).await.unwrap();
    stream.flush().await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"pingping") {
        received.push(timeout(LONG, stream.read_u8()).await.unwrap().unwrap());
    }
}

#[tokio::test]
async fn strangers_evict_each_other_but_no_client() {
    let ca = Ca::new("ca");
    let files = node_files(&ca);
    let node = start(files.config()).await;
    let dial = async || TcpStream::connect(&node.addresses().client).await.unwrap();
    let mut config = client_config(&ca, Some(identity(&ca.client("checkout", 9999))));
    config.alpn_protocols = vec![b"h2".to_vec()];
    let mut early = connect(&config, dial().await).await.unwrap();
    assert_eq!(early.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    ping(&mut early, PREFACE).await;
    let mut strangers = Vec::new();
    for _ in 0..5 {
        let mut stranger = dial().await;
        ping(&mut stranger, PREFACE).await;
        strangers.push(stranger);
    }
    // Both EOF and a reset count as closed.
    let _ = timeout(LONG, strangers[0].read_to_end(&mut Vec::new())).await.expect("evicted");
    ping(&mut strangers[1], b"").await;
    for _ in 0..20 {
        strangers.push(dial().await);
    }
    ping(&mut connect(&config, dial().await).await.unwrap(), PREFACE).await;
    ping(&mut early, b"").await;
    node.stop().await;
}

#[tokio::test]
async fn http_port_answers_with_and_without_tls() {
    let ca = Ca::new("ca");
    let files = node_files(&ca);
    let node = start(files.config()).await;
    let dial = async || TcpStream::connect(&node.addresses().http).await.unwrap();
    let encrypted = connect(&client_config(&ca, None), dial().await).await.unwrap();
    let streams: [Box<dyn Stream>; 2] = [Box::new(encrypted), Box::new(dial().await)];
    for mut stream in streams {
        stream.write_all(b"GET /livez HTTP/1.1\r\nHost: n1\r\n\r\n").await.unwrap();
        stream.flush().await.unwrap();
        let mut status = [0; 12];
        timeout(LONG, stream.read_exact(&mut status)).await.unwrap().unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
    node.stop().await;
}

#[tokio::test]
async fn node_without_credentials_sends_neither_certificate_nor_alert() {
    let ca = Ca::new("ca");
    let mut config = node_files(&ca).config();
    config.tls.credentials = None;
    let node = start(config).await;
    let stream = TcpStream::connect(&node.addresses().client).await.unwrap();
    let error = timeout(LONG, connect(&client_config(&ca, None), stream)).await.unwrap();
    let error = error.expect_err("the node speaks no TLS");
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    assert!(matches!(cause, None | Some(rustls::Error::InvalidMessage(_))), "{error}");
    node.stop().await;
}
