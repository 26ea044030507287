//! Tests connecting with real TLS: which credentials and node certificates pass, and what the
//! errors say.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::net::{Connecting, Net};
use coracle_client::testing::FakeCluster;
use coracle_client::{Builder, Credentials, Error, ErrorKind, Outcome, Token};
use coracle_proto::credentials::{DIRECTORY_FILES, NODE_NAME};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use tokio::time::{Instant, sleep};

use crate::harness::{N1, N2, N3};
use crate::tls_front::{Authority, Front};

fn trusting(front: &Front) -> Builder {
    front.builder().credentials(Credentials::pem(front.authority.pem()))
}

/// Writes a key, and returns the only caller that the front saw.
async fn caller(front: &Front, builder: Builder) -> String {
    let kv = builder.connect().await.expect("a client");
    kv.put("k", "v").await.expect("a put");
    let mut callers = front.take_callers();
    callers.dedup();
    assert_eq!(callers.len(), 1, "{callers:?}");
    callers.remove(0)
}

/// Returns the error of `connect`, which must not wait for its timeout.
async fn prompt_error(builder: Builder) -> Error {
    let started = Instant::now();
    let error = builder.connect().await.err().expect("connecting fails");
    assert!(started.elapsed() < Duration::from_millis(500), "{:?}: {error}", started.elapsed());
    error
}

#[tokio::test(start_paused = true)]
async fn certificate_comes_from_text_file_or_directory() {
    let (front, directory) = (Front::start(), tempfile::tempdir().unwrap());
    let parts = front.authority.issue("checkout", ClientAuth, 9999);
    let file = directory.path().join("checkout.pem");
    fs::write(&file, parts.concat()).unwrap();
    for (name, part) in DIRECTORY_FILES.iter().zip(&parts) {
        fs::write(directory.path().join(name), part).unwrap();
    }
    let text = Credentials::pem(parts.concat());
    for credentials in [text, Credentials::file(file), Credentials::file(directory.path())] {
        assert_eq!(caller(&front, front.builder().credentials(credentials)).await, "checkout");
    }
}

#[tokio::test(start_paused = true)]
async fn authorities_alone_give_tls_for_a_token() {
    let (front, directory) = (Front::start(), tempfile::tempdir().unwrap());
    assert_eq!(caller(&front, trusting(&front)).await, "anonymous");
    let token = directory.path().join("token");
    fs::write(&token, "\u{feff}coracle_ci_secret\r\n").unwrap();
    fs::write(directory.path().join("ca.crt"), front.authority.pem()).unwrap();
    let builder = front.builder().credentials(Credentials::file(directory.path()));
    assert_eq!(caller(&front, builder.token(Token::file(token))).await, "coracle_ci_secret");
}

#[tokio::test(start_paused = true)]
async fn unusable_settings_fail_before_any_call() {
    let (front, directory) = (Front::start(), tempfile::tempdir().unwrap());
    let [certificate, key, _] = front.authority.issue("checkout", ClientAuth, 9999);
    let path = |name: &str| directory.path().join(name);
    fs::write(path("no-ca.pem"), certificate.clone() + &key).unwrap();
    fs::write(path("large.pem"), vec![b'x'; 2 << 20]).unwrap();
    fs::write(path("empty"), "").unwrap();
    fs::write(path("tls.crt"), certificate).unwrap();
    let with = |name| front.builder().credentials(Credentials::file(path(name)));
    let misnamed = Credentials::pem(front.authority.pem()).node_name("no name");
    for (builder, place, cause) in [
        (with("missing.pem"), "missing.pem", "coracle cert client"),
        (with("empty"), "empty", "no PEM certificate"),
        (with("no-ca.pem"), "no-ca.pem", "no CA certificate"),
        (with("large.pem"), "large.pem", "more than 1048576 bytes"),
        (with(""), "tls.key", "cannot read"),
        (front.builder().credentials(misnamed), "no name", "not a DNS name"),
        (trusting(&front).token(Token::file(path("empty"))), "token in", "it is empty"),
        (front.builder().token(Token::text("a.b.c")), "token", "never sent in plain text"),
    ] {
        let error = prompt_error(builder).await;
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{text}");
        assert!(text.contains(place) && text.contains(cause), "{text}");
    }
    assert!(front.take_callers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn node_certificate_may_name_the_host_or_the_node_name() {
    let front = Front::start();
    for node in [N1, N2, N3] {
        front.present(node, &front.authority.node(&format!("n{node}")));
    }
    assert_eq!(caller(&front, trusting(&front)).await, "anonymous");
    front.present_everywhere(&front.authority.node("db.example"));
    let credentials = Credentials::pem(front.authority.pem()).node_name("db.example");
    assert_eq!(caller(&front, front.builder().credentials(credentials)).await, "anonymous");
}

#[tokio::test(start_paused = true)]
async fn unacceptable_node_certificate_is_explained_and_gets_no_token() {
    let front = Front::start();
    for (pem, cause) in [
        (front.authority.issue(NODE_NAME, ServerAuth, 2001).concat(), "has expired"),
        (Authority::new("other CA").node(NODE_NAME), "from a CA that this client does not trust"),
        (Authority::new("first CA").node(NODE_NAME), "from a CA that this client does not trust"),
        (front.authority.node("elsewhere"), "neither the dialled host nor node.coracle.internal"),
        (front.authority.client(NODE_NAME), "is not for servers"),
    ] {
        front.present_everywhere(&pem);
        let error = prompt_error(trusting(&front).token(Token::text("a.b.c"))).await;
        assert_eq!((error.kind(), error.reason()), (ErrorKind::Unavailable, Some("UNREACHABLE")));
        assert!(error.to_string().contains(cause), "{error}");
    }
    assert!(front.take_callers().is_empty());
}

#[tokio::test(start_paused = true)]
async fn node_with_a_bad_certificate_is_bypassed() {
    let front = Front::start();
    front.present(N1, &Authority::new("other CA").node(NODE_NAME));
    assert_eq!(caller(&front, trusting(&front)).await, "anonymous");
    assert!(front.cluster.take_requests().iter().all(|request| request.node != N1));
}

#[tokio::test(start_paused = true)]
async fn change_sent_to_a_node_with_a_bad_certificate_is_not_applied() {
    let front = Front::start();
    front.present(N1, &Authority::new("other CA").node(NODE_NAME));
    let kv = trusting(&front).seeds(["n2:7400"]).connect().await.unwrap();
    let error = kv.admin().inject_fault("n1:7400", &[]).await.unwrap_err();
    assert_eq!((error.reason(), error.outcome()), (Some("UNREACHABLE"), Outcome::NotApplied));
    assert!(error.to_string().starts_with("cannot connect to n1:7400: the node's"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn tls_at_a_plain_node_is_explained() {
    let credentials = Credentials::pem(Authority::new("CA").pem());
    let error = prompt_error(FakeCluster::start().client_builder().credentials(credentials)).await;
    assert!(error.to_string().contains("does not speak TLS: start it with --cred"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn plain_text_at_a_tls_node_gets_the_nodes_message() {
    let error = prompt_error(Front::start().builder()).await;
    assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    assert!(error.to_string().contains(":7400 refuses this client: this node wants"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn refused_client_does_not_flood_the_nodes() {
    let front = Front::start();
    let _kv = front.builder().connect_lazy().unwrap();
    sleep(Duration::from_secs(5)).await;
    front.take_callers();
    sleep(Duration::from_secs(10)).await;
    // One round over three nodes every 0.5 to 1 s, and no probes.
    let calls = front.take_callers().len();
    assert!((27..=63).contains(&calls), "{calls}");
}

/// A network that takes half a second to connect.
struct SlowNet(Arc<dyn Net>);

impl Net for SlowNet {
    fn connect(&self, address: &str) -> Connecting {
        let (net, address) = (self.0.clone(), address.to_owned());
        Box::pin(async move {
            sleep(Duration::from_millis(500)).await;
            net.connect(&address).await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn default_connect_timeout_is_longer_only_with_tls() {
    let front = Front::start();
    let tls = trusting(&front).net(Arc::new(SlowNet(Arc::new(front.clone()))));
    // A first attempt that times out adds its 250 ms. The next has twice as long.
    let (began, two_attempts) = (tokio::time::Instant::now(), Duration::from_millis(750));
    assert!(tls.clone().connect().await.is_ok());
    assert!(began.elapsed() < two_attempts, "{:?}", began.elapsed());
    assert!(tls.connect_timeout(Duration::from_millis(250)).connect().await.is_err());
    let plain = front.builder().net(Arc::new(SlowNet(Arc::new(front.cluster.clone()))));
    let began = tokio::time::Instant::now();
    assert!(plain.connect().await.is_ok());
    assert!(began.elapsed() >= two_attempts, "{:?}", began.elapsed());
}
