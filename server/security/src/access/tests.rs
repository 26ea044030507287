//! Tests how a node turns credentials into rights: by its protection, its policy and the time.

#![allow(clippy::disallowed_methods, reason = "`tokio::test` blocks on its runtime")]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_proto::credentials::{CertificateInfo, Sha256};
use coracle_proto::reason::Reason;
use coracle_proto::v1::{self, AccessMode, Role};
use coracle_server_base::clock::{Clock, PeerClocks};
use coracle_storage_env::exec::WorkerStep;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::{Fs, write_file_atomic};
use coracle_storage_env::{Exec, Job, Task, Wake};
use serde_json::json;
use tokio::time::{Instant, advance};

use super::{Access, AccessParts, Caller, IdSecret, Need, Protection};
use crate::tls::{Channel, Verified};

const PLAIN: Protection = Protection { has_credentials: false, insecure: false };
const MIGRATING: Protection = Protection { has_credentials: true, insecure: true };
const SECURE: Protection = Protection { has_credentials: true, insecure: false };

const START_MS: u64 = 1_700_000_000_000;
const FILE: &str = "/data/ACCESS";
const BEARER: Option<&str> = Some("Bearer coracle_1_secret");

/// Runs jobs immediately. Its wall time follows the runtime's.
struct Env(Instant);

impl Exec for Env {
    fn worker(&self, _: &str, _: WorkerStep) -> Wake {
        unreachable!("access control starts no worker")
    }

    fn blocking(&self, job: Job) {
        job();
    }

    fn spawn(&self, _: &'static str, _: Task) {
        unreachable!("access control spawns no task")
    }
}

impl Clock for Env {
    fn now_ms(&self) -> u64 {
        START_MS + self.0.elapsed().as_millis() as u64
    }
}

fn open(protection: Protection, fs: &FaultyFs) -> Arc<Access> {
    fs.create_dir_all(Path::new("/data")).unwrap();
    let env = Arc::new(Env(Instant::now()));
    let plain = AccessParts::plain(Arc::new(fs.clone()), env.clone(), "/data".into());
    Access::open(AccessParts { protection, clocks: Arc::new(PeerClocks::new(env)), ..plain })
}

fn with_policy(protection: Protection, policy: v1::Policy) -> Arc<Access> {
    let access = open(protection, &FaultyFs::new(1));
    access.install(Some(policy), 1);
    access
}

/// Returns a policy in which `cert:app` and `token:ci` may read.
fn policy(revision: u64, mode: AccessMode) -> v1::Policy {
    let grant = |principal: &str| v1::Grant {
        principal: principal.to_owned(),
        role: Role::Read.into(),
        ..Default::default()
    };
    let grants = vec![grant("cert:app"), grant("token:ci")];
    v1::Policy { revision, mode: mode.into(), grants, ..Default::default() }
}

/// Returns an enforced policy that knows the token in [`BEARER`].
fn with_token(revision: u64, expires_at_ms: u64) -> v1::Policy {
    let hash = Sha256::of(b"coracle_1_secret").0.to_vec().into();
    let (name, id) = ("ci".to_owned(), "1".to_owned());
    let tokens = vec![v1::Token { name, id, hash, expires_at_ms, created_at_ms: 0 }];
    v1::Policy { tokens, ..policy(revision, AccessMode::Enforced) }
}

/// Returns a certificate whose key hash is that of its name. The name `node` makes it a node's.
fn certificate(name: &str, expires_at_ms: Option<u64>) -> Arc<Verified> {
    let info = CertificateInfo {
        key_hash: Sha256::of(name.as_bytes()),
        subject: format!("CN={name}"),
        issuer: "CN=ca".to_owned(),
        names: vec![name.to_owned()],
        addresses: Vec::new(),
        starts_at_ms: 0,
        expires_at_ms,
        is_authority: false,
    };
    Arc::new(Verified::new(info, name == "node", Sha256::of(b"ca"), expires_at_ms))
}

fn presenting(name: &str) -> Channel {
    Channel::encrypted(Some(Ok(certificate(name, None))))
}

fn call(access: &Arc<Access>, channel: Channel, header: Option<&str>) -> Result<Caller, Reason> {
    Caller::new(access, "Test", channel, header.map(str::as_bytes)).map_err(|fault| fault.reason)
}

fn may_read(caller: &Caller) -> Result<(), Reason> {
    let rights = caller.rights().map_err(|fault| fault.reason)?;
    rights.authorize("get", &Need::cluster(Role::Read)).map_err(|fault| fault.reason)
}

fn read(access: &Arc<Access>, channel: Channel, header: Option<&str>) -> Result<(), Reason> {
    may_read(&call(access, channel, header)?)
}

#[tokio::test(start_paused = true)]
async fn protection_and_mode_decide_who_is_served() {
    let (yes, unknown, no) = (Ok(()), Err(Reason::Unauthenticated), Err(Reason::NotAllowed));
    for (protection, mode, expected) in [
        (MIGRATING, AccessMode::Open, [yes; 5]),
        (MIGRATING, AccessMode::Observe, [yes; 5]),
        (MIGRATING, AccessMode::Enforced, [unknown, unknown, no, yes, yes]),
        (SECURE, AccessMode::Open, [unknown, unknown, yes, yes, yes]),
        (SECURE, AccessMode::Observe, [unknown, unknown, yes, yes, yes]),
        (SECURE, AccessMode::Enforced, [unknown, unknown, no, yes, yes]),
    ] {
        let access = with_policy(protection, policy(1, mode));
        let [other, app, node] = ["other", "app", "node"].map(presenting);
        let channels = [Channel::plain(), Channel::encrypted(None), other, app, node];
        let served = channels.map(|channel| read(&access, channel, None));
        assert_eq!(served, expected, "{protection:?}, {mode:?}");
        let is_reported = access.warnings().iter().any(|it| it.name == "grants_ignored");
        assert_eq!(is_reported, protection.requires_tls() && mode != AccessMode::Enforced);
        let invalid = Channel::encrypted(Some(Err("unknown CA".to_owned())));
        assert_eq!(read(&access, invalid, None), unknown);
    }
    let later = with_policy(SECURE, v1::Policy { mode: 9, ..Default::default() });
    assert_eq!(read(&later, presenting("app"), None), no, "an unknown mode is the strictest");
}

#[tokio::test(start_paused = true)]
async fn changing_the_policy_needs_a_grant_once_the_node_has_credentials() {
    let may_change = |protection, channel| {
        let access = with_policy(protection, policy(1, AccessMode::Open));
        let rights = call(&access, channel, None).unwrap().rights().unwrap();
        rights.authorize_always("ChangePolicy", &Need::cluster(Role::Admin)).is_ok()
    };
    assert!(may_change(PLAIN, Channel::plain()) && may_change(SECURE, presenting("node")));
    assert!(!may_change(MIGRATING, Channel::plain()) && !may_change(SECURE, presenting("app")));
}

#[tokio::test(start_paused = true)]
async fn without_a_policy_a_secure_node_serves_only_nodes() {
    for protection in [PLAIN, MIGRATING] {
        assert_eq!(read(&open(protection, &FaultyFs::new(1)), Channel::plain(), None), Ok(()));
    }
    let access = open(SECURE, &FaultyFs::new(1));
    assert_eq!(read(&access, presenting("node"), None), Ok(()));
    assert_eq!(read(&access, presenting("app"), None), Err(Reason::NotInitialized));
    access.set_node(1);
    access.install(None, 3);
    assert_eq!(read(&access, presenting("node"), BEARER), Err(Reason::NotLeader));
    access.install(Some(v1::Policy::default()), 3);
    assert_eq!(read(&access, presenting("app"), None), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_file_closes_the_node_until_it_is_replaced() {
    let fs = FaultyFs::new(1);
    fs.create_dir_all(Path::new("/data")).unwrap();
    write_file_atomic(&fs, Path::new(FILE), b"damaged").unwrap();
    let access = open(PLAIN, &fs);
    access.set_node(1);
    access.store().await;
    assert_eq!(read(&access, Channel::plain(), None), Err(Reason::NotLeader));
    assert_eq!(access.stored_revision(), None);
    access.install(Some(v1::Policy::default()), 1);
    access.store().await;
    assert_eq!(read(&open(PLAIN, &fs), Channel::plain(), None), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn only_a_cluster_without_security_stores_no_file() {
    for (protection, has_file) in [(PLAIN, false), (MIGRATING, true)] {
        let fs = FaultyFs::new(1);
        let access = open(protection, &fs);
        access.install(Some(v1::Policy::default()), 1);
        access.store().await;
        assert_eq!((access.stored_revision(), fs.exists(Path::new(FILE))), (Some(0), has_file));
    }
}

#[tokio::test(start_paused = true)]
async fn the_revision_never_goes_back_even_after_a_restart() {
    let fs = FaultyFs::new(1);
    let access = open(SECURE, &fs);
    access.install(Some(policy(5, AccessMode::Enforced)), 1);
    assert_eq!(access.stored_revision(), None);
    access.store().await;
    for access in [access, open(SECURE, &fs)] {
        for (revision, nodes) in [(4, 1), (5, 1), (0, 3)] {
            access.install(Some(policy(revision, AccessMode::Open)), nodes);
        }
        assert_eq!((access.mode(), access.stored_revision()), (AccessMode::Enforced, Some(5)));
        access.install(Some(policy(6, AccessMode::Open)), 3);
        assert_eq!(access.mode(), AccessMode::Open);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cached_rights_ends_with_its_credential() {
    let access = with_policy(SECURE, with_token(1, START_MS + 1_000));
    let expiring = Channel::encrypted(Some(Ok(certificate("app", Some(START_MS + 1_000)))));
    let credentials = [(expiring, None), (Channel::encrypted(None), BEARER)];
    let callers = credentials.clone().map(|(it, header)| call(&access, it, header).unwrap());
    advance(Duration::from_millis(900)).await;
    assert_eq!(callers.each_ref().map(may_read), [Ok(()); 2]);
    advance(Duration::from_millis(200)).await;
    let refused = [Err(Reason::Unauthenticated); 2];
    assert_eq!(callers.each_ref().map(may_read), refused);
    assert_eq!(credentials.map(|(it, header)| read(&access, it, header)), refused);
}

#[tokio::test(start_paused = true)]
async fn a_cached_rights_ends_with_its_grant_its_key_or_its_token() {
    let access = with_policy(SECURE, with_token(1, 0));
    let credentials =
        [(presenting("app"), None), (presenting("node"), None), (presenting("app"), BEARER)];
    let callers = credentials.map(|(channel, header)| call(&access, channel, header).unwrap());
    assert_eq!(callers.each_ref().map(may_read), [Ok(()); 3]);
    let rights = callers[0].rights().unwrap();
    access.install(Some(v1::Policy { grants: Vec::new(), ..with_token(2, 0) }), 1);
    assert!(!callers[0].is_current(&rights));
    let no = Err(Reason::NotAllowed);
    assert_eq!(callers.each_ref().map(may_read), [no, Ok(()), no]);
    let revoked = ["app", "node"].map(|name| v1::RevokedKey {
        key_hash: Sha256::of(name.as_bytes()).0.to_vec().into(),
        names: name.to_owned(),
    });
    access.install(Some(v1::Policy { revoked: revoked.into(), ..policy(3, AccessMode::Open) }), 1);
    assert_eq!(callers.each_ref().map(may_read), [Err(Reason::Unauthenticated); 3]);
}

#[tokio::test(start_paused = true)]
async fn lost_trust_ends_only_the_rights_of_that_connection() {
    let access = with_policy(SECURE, policy(1, AccessMode::Enforced));
    let verified = certificate("app", None);
    let caller = call(&access, Channel::encrypted(Some(Ok(verified.clone()))), None).unwrap();
    verified.set_trusted(false);
    assert_eq!(read(&access, presenting("app"), None), Ok(()));
    assert_eq!(may_read(&caller), Err(Reason::Unauthenticated));
}

#[tokio::test(start_paused = true)]
async fn only_the_token_counts_and_a_bad_one_is_refused() {
    let access = with_policy(SECURE, with_token(1, 0));
    let rights = call(&access, presenting("node"), BEARER).unwrap().rights().unwrap();
    assert!(rights.has(&Need::cluster(Role::Read)) && !rights.has(&Need::cluster(Role::Write)));
    assert_eq!(read(&access, presenting("other"), Some("bearer coracle_1_secret")), Ok(()));
    assert_eq!(read(&access, Channel::plain(), BEARER), Err(Reason::Unauthenticated));
    for bad in ["Bearer coracle_1_guess", "Bearer coracle_2_secret", "Basic coracle_1_secret", ""] {
        let refused = Caller::new(&access, "Test", presenting("node"), Some(bad.as_bytes()));
        let fault = refused.err().unwrap();
        assert_eq!(fault.reason, Reason::Unauthenticated, "{bad}");
        assert!(!fault.message.contains("coracle_"), "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_header_is_a_proxys_until_the_cluster_needs_or_knows_credentials() {
    let (header, refused) = (Some("Basic proxy"), Err(Reason::Unauthenticated));
    for (protection, expected) in [(PLAIN, Ok(())), (MIGRATING, Ok(())), (SECURE, refused)] {
        let access = with_policy(protection, policy(1, AccessMode::Open));
        assert_eq!(read(&access, presenting("app"), header), expected, "{protection:?}");
        access.install(Some(with_token(2, 0)), 1);
        assert_eq!(read(&access, presenting("app"), header), refused, "{protection:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_key_is_retryable_only_while_keys_are_being_fetched() {
    let (url, audience) = ("https://issuer.example", "coracle");
    let parts = [
        json!({"alg": "ES256", "kid": "new"}),
        json!({"iss": url, "aud": audience, "sub": "ann", "exp": START_MS / 1_000 + 600}),
    ];
    let [header, payload] = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let jwt = format!("Bearer {header}.{payload}.AAAA");
    let refusal = |access: &Arc<Access>| read(access, Channel::encrypted(None), Some(&jwt));
    let [fetched, fixed] = [false, true].map(|fixed_keys| {
        let (name, url, audience) = ("k8s".to_owned(), url.to_owned(), audience.to_owned());
        let issuers = vec![v1::Issuer { name, url, audience, fixed_keys, ..Default::default() }];
        with_policy(SECURE, v1::Policy { issuers, ..policy(1, AccessMode::Open) })
    });
    assert_eq!(refusal(&fixed), Err(Reason::Unauthenticated));
    assert_eq!(refusal(&fetched), Err(Reason::NoQuorum));
    assert_eq!(fetched.take_unknown_keys(), ["k8s"]);
    assert!(fetched.take_unknown_keys().is_empty());
    advance(Duration::from_secs(8)).await;
    assert_eq!(refusal(&fetched), Err(Reason::Unauthenticated));
    assert!(fetched.take_unknown_keys().is_empty(), "a stray JWT stops causing fetches");
    let later = format!("Bearer {header}.{payload}.BBBB");
    assert_eq!(read(&fetched, Channel::encrypted(None), Some(&later)), Err(Reason::NoQuorum));
    assert_eq!(fetched.take_unknown_keys(), ["k8s"], "its key may have been published since");
    advance(Duration::from_secs(52)).await;
    assert_eq!(refusal(&fetched), Err(Reason::NoQuorum));
}

#[tokio::test(start_paused = true)]
async fn request_ids_are_separated_by_the_secret_or_else_by_the_principal() {
    let access = with_policy(MIGRATING, policy(1, AccessMode::Open));
    let separated = |channel, client, secret: Option<&str>| {
        let rights = call(&access, channel, None).unwrap().rights().unwrap();
        let mut id = v1::RequestId { client, ..Default::default() };
        rights.separate_id(&mut id, secret.map(|text| IdSecret::of(text.as_bytes())));
        id.client
    };
    let of = |name, secret| separated(presenting(name), 7, secret);
    assert_eq!(separated(Channel::plain(), 7, Some("a")), 7, "as on a node without TLS");
    assert_ne!(of("app", None), of("other", None));
    assert_ne!(of("app", None), separated(presenting("app"), 8, None));
    assert_eq!(of("app", Some("a")), of("other", Some("a")));
    assert_ne!(of("app", Some("a")), of("app", Some("b")));
    assert_ne!(of("app", None), of("other", Some("cert:app")));
    // Nodes of different releases must agree.
    assert_eq!(
        (of("app", None), of("app", Some("a"))),
        (0x7f91_0315_9a2b_0f5f, 0x0ff9_be8c_5df2_099e)
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_grant_to_scan_reveals_keys() {
    let mut policy = policy(1, AccessMode::Enforced);
    policy.grants.push(v1::Grant {
        principal: "cert:lister".to_owned(),
        role: Role::Scan.into(),
        keyspace: Some(v1::KeyspaceRef { name: "shop".to_owned(), id: 2 }),
        prefix: "order/".into(),
    });
    let access = with_policy(Protection { has_credentials: true, insecure: false }, policy);
    let may_scan = |name: &str, keyspace: u32, key: &str| {
        let rights = call(&access, presenting(name), None).unwrap().rights().unwrap();
        rights.may_scan(keyspace, key.as_bytes())
    };
    assert!(may_scan("lister", 2, "order/1") && may_scan("node", 2, "user/1"));
    assert!(!may_scan("lister", 2, "user/1") && !may_scan("lister", 3, "order/1"));
    assert!(!may_scan("app", 2, "order/1"), "reading needs the key already");
}

#[tokio::test]
async fn a_caller_learns_whether_another_policy_would_admit_it() {
    let access = with_policy(SECURE, with_token(1, 0));
    let passes = |name: &str, header, other: v1::Policy| {
        let caller = call(&access, presenting(name), header).unwrap();
        caller.passes_under(other, &Need::cluster(Role::Admin))
    };
    let mut other = policy(1, AccessMode::Enforced);
    other.grants.iter_mut().for_each(|grant| grant.set_role(Role::Admin));
    assert!(passes("app", None, other.clone()) && passes("node", None, other.clone()));
    assert!(!passes("west", None, other.clone()));
    assert!(!passes("app", BEARER, other), "it does not know the token");
    assert!(passes("west", None, policy(1, AccessMode::Open)));
}
