//! Tests that the client follows changes of its certificate, CA and token files without failing a
//! call.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use coracle_client::testing::{Act, Hold, Refusal};
use coracle_client::{Client, Credentials, EntityRule, ErrorKind, Token};
use coracle_proto::credentials::NODE_NAME;
use futures_util::TryStreamExt;
use rcgen::ExtendedKeyUsagePurpose::ClientAuth;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::harness::{N1, until};
use crate::tls_front::{Authority, Front};

const OLD: &str = "coracle_old_secret";
const NEW: &str = "coracle_new_secret";

/// Virtual time in which the client reads its files once without a refusal.
const PERIOD: Duration = Duration::from_secs(11);

/// A client whose certificate is for `old`, and its files.
struct Setup {
    front: Front,
    kv: Client,
    pem: PathBuf,
    token: PathBuf,
    _directory: TempDir,
}

impl Setup {
    async fn new(uses_token: bool) -> Setup {
        let (front, directory) = (Front::start(), tempfile::tempdir().expect("a directory"));
        let (pem, token) = (directory.path().join("client.pem"), directory.path().join("token"));
        fs::write(&pem, front.authority.client("old")).expect("a file");
        fs::write(&token, OLD).expect("a file");
        let mut builder = front.builder().credentials(Credentials::file(&pem));
        if uses_token {
            builder = builder.token(Token::file(&token));
        }
        let kv = builder.connect().await.expect("a client");
        kv.put("k", "v").await.expect("a put");
        front.take_callers();
        front.cluster.take_requests();
        Setup { front, kv, pem, token, _directory: directory }
    }

    fn replace_token(&self) {
        fs::write(&self.token, NEW).expect("a file");
        self.front.revoke(OLD);
    }
}

#[tokio::test(start_paused = true)]
async fn new_certificate_replaces_watch_and_pipeline() {
    let setup = Setup::new(false).await;
    sleep(PERIOD).await;
    assert!(setup.front.take_callers().is_empty(), "unchanged files replace nothing");
    fs::write(&setup.pem, setup.front.authority.client("new")).unwrap();
    sleep(PERIOD).await;
    assert_eq!(setup.front.take_callers(), ["new"], "the map watch");
    until(&setup.front.cluster, |cluster| cluster.connections() == 1).await;
    setup.kv.put("k", "v").await.unwrap();
    assert_eq!(setup.front.take_callers(), ["new"], "the pipeline");
}

#[tokio::test(start_paused = true)]
async fn id_secret_outlasts_the_principal_and_differs_between_clients() {
    let setup = Setup::new(false).await;
    fs::write(&setup.pem, setup.front.authority.client("new")).unwrap();
    sleep(PERIOD).await;
    setup.kv.put("k", "v").await.unwrap();
    assert_eq!(setup.front.take_callers(), ["new", "new"]);
    assert!(matches!(setup.front.id_secrets()[..], [Some(_)]));
    let other = setup.front.builder().credentials(Credentials::file(&setup.pem));
    other.connect().await.unwrap();
    assert_eq!(setup.front.id_secrets().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn operation_in_flight_finishes_on_the_old_connection() {
    let (front, directory) = (Front::start(), tempfile::tempdir().unwrap());
    let token = directory.path().join("token");
    fs::write(&token, OLD).unwrap();
    let builder = front.builder().credentials(Credentials::pem(front.authority.pem()));
    let builder = builder.operation_timeout(3 * PERIOD).attempt_timeout(3 * PERIOD);
    let kv = builder.token(Token::file(&token)).connect().await.unwrap();
    let hold = Hold::new();
    front.cluster.script(N1, [Act::Hold(hold.clone())]);
    let held = tokio::spawn(kv.put("held", "v").into_future());
    until(&front.cluster, |cluster| cluster.requests_seen() == 1).await;
    front.take_callers();
    fs::write(&token, NEW).unwrap();
    sleep(PERIOD).await;
    kv.put("later", "v").await.unwrap();
    // The held put has the old connection probed every second.
    let renewed = front.take_callers().into_iter().filter(|caller| *caller == NEW);
    assert_eq!(renewed.count(), 2, "the map watch and the pipeline");
    hold.release();
    held.await.unwrap().unwrap();
    assert_eq!(front.cluster.requests_seen(), 2, "nothing was sent twice");
}

#[tokio::test(start_paused = true)]
async fn refused_writes_are_retried_with_the_new_token_under_their_ids() {
    let setup = Setup::new(true).await;
    setup.replace_token();
    // The pipeline to node 1 is open, so its items are refused. The others refuse the stream.
    setup.front.cluster.refuse(20, Refusal::new("UNAUTHENTICATED"));
    let started = Instant::now();
    let increments = (0..20).map(|_| setup.kv.increment("n", 1).into_future());
    futures_util::future::try_join_all(increments).await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
    let requests = setup.front.cluster.take_requests();
    let mut sequences: Vec<_> =
        requests.iter().map(|request| request.request_id.unwrap().sequence).collect();
    assert_eq!(sequences.len(), 40);
    sequences.sort_unstable();
    sequences.dedup();
    assert_eq!(sequences.len(), 20);
    assert_eq!(setup.kv.get("n").await.unwrap().unwrap().value, "20");
}

#[tokio::test(start_paused = true)]
async fn scan_resumes_with_the_new_token() {
    let setup = Setup::new(true).await;
    for key in ["a", "b", "c", "d"] {
        setup.kv.put(key, "v").await.unwrap();
    }
    for node in setup.front.cluster.nodes() {
        let refusal = Act::RefuseAfterPages(1, Refusal::new("UNAUTHENTICATED"));
        setup.front.cluster.script(node, [refusal]);
    }
    let mut entries = setup.kv.scan(..).stream();
    let mut keys = vec![entries.try_next().await.unwrap().unwrap().key];
    setup.replace_token();
    while let Some(entry) = entries.try_next().await.unwrap() {
        keys.push(entry.key);
    }
    assert_eq!(keys, ["a", "b", "c", "d", "k"]);
}

#[tokio::test(start_paused = true)]
async fn keyspace_lookup_uses_the_new_token_or_reports_the_refusal() {
    let setup = Setup::new(true).await;
    setup.front.cluster.hold_map();
    setup.front.cluster.create_keyspace("shop", EntityRule::Whole);
    setup.front.revoke(OLD);
    let error = setup.kv.keyspace("shop").get("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    setup.replace_token();
    assert_eq!(setup.kv.keyspace("shop").get("k").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn unknown_node_certificate_causes_a_read_of_the_new_authority() {
    let setup = Setup::new(false).await;
    let authority = Authority::new("second CA");
    setup.front.present_everywhere(&authority.node(NODE_NAME));
    fs::write(&setup.pem, authority.client("new")).unwrap();
    // A scan opens a connection of its own.
    let started = Instant::now();
    let entries: Vec<_> = setup.kv.scan(..).stream().try_collect().await.unwrap();
    assert_eq!(entries.len(), 1);
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn half_written_files_leave_the_old_ones_in_use() {
    let setup = Setup::new(true).await;
    let [certificate, key, _] = setup.front.authority.issue("new", ClientAuth, 9999);
    for (pem, token) in [
        (String::new(), ""),
        (certificate[..100].to_owned(), "coracle_ne"),
        (certificate.clone(), "head.claims"),
        (certificate + &key, OLD),
    ] {
        fs::write(&setup.pem, &pem).unwrap();
        fs::write(&setup.token, token).unwrap();
        sleep(PERIOD).await;
        setup.kv.put("k", "v").await.unwrap();
        assert!(setup.front.take_callers().is_empty(), "no stream was replaced: {token}");
    }
    fs::remove_file(&setup.pem).unwrap();
    fs::write(&setup.token, NEW).unwrap();
    sleep(PERIOD).await;
    assert_eq!(setup.front.take_callers(), [NEW], "a bad certificate does not delay a token");
}

#[tokio::test(start_paused = true)]
async fn lazy_client_recovers_when_its_token_is_replaced() {
    let setup = Setup::new(true).await;
    setup.front.revoke(OLD);
    let builder = setup.front.builder().credentials(Credentials::file(&setup.pem));
    let kv = builder.token(Token::file(&setup.token)).connect_lazy().unwrap();
    assert_eq!(kv.get("k").await.unwrap_err().kind(), ErrorKind::Unauthenticated);
    setup.replace_token();
    assert!(kv.get("k").await.unwrap().is_some());
}
