//! Tests the audit file, observe mode, changes of the policy and `coracle erase` on one node.

use coracle_proto::credentials::Sha256;
use coracle_proto::reason::Reason;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::{queue, v1};
use prost::Message;
use serde_json::{Value, json};

use super::cluster::{Cluster, DENIED, Login, NODE};
use super::wire::{self, DEADLINE, bytes, refused};
use crate::e2e::until;

const CHECKOUT: Login<'static> = Login::Certificate("checkout");

const VALUE: &str = "a-private-value";
/// A key that is only refused or observed, and so never logged.
const UNLOGGED_KEY: &str = "a-private-key";
const ERASED: &str = "user/ann/";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acts_and_refusals_are_audited_without_secrets() {
    let cluster = Cluster::start(1, &["checkout", "stolen"]).await;
    let token = cluster.new_token("ci").await;
    let (known_id, secret) = token.rsplit_once('_').unwrap();
    let wrong_secret = "5".repeat(secret.len());

    refusals(&cluster, &format!("{known_id}_{wrong_secret}")).await;
    observe(&cluster).await;
    erase(&cluster).await;
    data_access(&cluster, &token).await;
    omitted_settings(&cluster).await;
    safeguards_in_force(&cluster).await;
    acts(&cluster).await;
    successor(&cluster).await;

    let hash = Sha256::of(token.as_bytes()).to_string();
    for file in ["node1.audit", "node1.log"] {
        let text = cluster.read(file);
        for secret in [secret, &wrong_secret, &hash, VALUE, UNLOGGED_KEY, ERASED, "PRIVATE KEY"] {
            assert!(!text.contains(secret), "{file} contains {secret}:\n{text}");
        }
    }
    assert_eq!(count(&cluster, &json!({"coracle.kind": "lost"}), ""), 0);
    cluster.stop().await;
}

/// Counts the events that have all `fields`, and a message that contains `part`.
fn count(cluster: &Cluster, fields: &Value, part: &str) -> u64 {
    let text = cluster.read("node1.audit");
    // The node may be writing the last line.
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let events = lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
    let matches = |event: &Value| {
        fields.as_object().unwrap().iter().all(|(name, value)| event[name] == *value)
            && event["message"].as_str().unwrap_or_default().contains(part)
    };
    events.filter(matches).map(|event| event["coracle.count"].as_u64().unwrap()).sum()
}

/// Waits for such an event. Refusals are written up to a second late.
async fn logged(cluster: &Cluster, fields: &Value, part: &str) {
    let what = format!("the audit log has {fields} with {part:?}");
    until(&what, DEADLINE, async || count(cluster, fields, part) > 0).await;
}

async fn refusals(cluster: &Cluster, wrong_token: &str) {
    let checkout = cluster.wire(0, CHECKOUT);
    for _ in 0..5 {
        refused(checkout.put(UNLOGGED_KEY, VALUE).await, Reason::NotAllowed, "may not write");
    }
    cluster.expect(CHECKOUT, "access mode open", DENIED, &[]).await;
    let strangers = [
        (Login::Token(wrong_token), "the token is unknown"),
        (Login::Anonymous, "no credential"),
        (Login::PlainText, "wants TLS"),
    ];
    for (login, cause) in strangers {
        refused(cluster.wire(0, login).get(UNLOGGED_KEY).await, Reason::Unauthenticated, cause);
    }

    let stranger = json!({
        "coracle.kind": "refusal",
        "event.category": ["authentication"],
        "error.code": "UNAUTHENTICATED",
        "user.name": "anyone",
    });
    for (_, cause) in strangers {
        logged(cluster, &stranger, cause).await;
    }
    let change = json!({"event.action": "ChangePolicy", "user.name": "cert:checkout"});
    logged(cluster, &change, "may not administer").await;
    let put = json!({
        "coracle.kind": "refusal",
        "event.action": "put",
        "event.outcome": "failure",
        "error.code": "NOT_ALLOWED",
        "user.name": "cert:checkout",
        "source.address": "127.0.0.1",
        "coracle.keyspace": "shop",
    });
    until("every refusal is counted", DEADLINE, async || count(cluster, &put, "") >= 5).await;
    assert_eq!(count(cluster, &put, ""), 5);
}

async fn observe(cluster: &Cluster) {
    let checkout = cluster.wire(0, CHECKOUT);
    cluster.admin("access mode observe").await;
    checkout.put(UNLOGGED_KEY, VALUE).await.unwrap();
    assert_eq!(checkout.get(UNLOGGED_KEY).await, Ok(Some(bytes(VALUE))));
    // In every mode, callers need a credential, and changes of the policy need a grant.
    let anonymous = cluster.wire(0, Login::Anonymous);
    refused(anonymous.get(UNLOGGED_KEY).await, Reason::Unauthenticated, "no credential");
    cluster.expect(CHECKOUT, "access grant admin * --to cert:checkout", DENIED, &[]).await;

    let observed = json!({"coracle.kind": "would_refuse", "user.name": "cert:checkout"});
    for role in ["write", "read"] {
        let next = format!("coracle access grant {role} shop --prefix PREFIX --to cert:checkout");
        logged(cluster, &observed, &next).await;
    }
    cluster.admin("access mode enforced").await;
    refused(checkout.get(UNLOGGED_KEY).await, Reason::NotAllowed, "may not read");
}

async fn erase(cluster: &Cluster) {
    let node = cluster.wire(0, NODE);
    for key in ["user/ann/mail", "user/ann/name", "user/anna/name"] {
        node.put(key, VALUE).await.unwrap();
    }
    let users = async || node.scan(&wire::scan("user/")).await.unwrap();
    let line = format!("erase shop --prefix {ERASED} --yes");
    cluster.admin("access grant write shop --to cert:checkout").await;
    cluster.expect(CHECKOUT, &line, DENIED, &["coracle access grant admin shop"]).await;
    assert_eq!(users().await.len(), 3);

    cluster.admin("access grant admin shop --prefix user/ --to cert:checkout").await;
    // This caller has no grant on the queues.
    cluster.admin("queue create mail-failed").await;
    for key in ["user/ann/mail", "user/anna/name"] {
        let (keyspace, key) = ("shop".to_owned(), bytes(key));
        let letter = v1::FailedChange { keyspace, key, ..Default::default() }.encode_to_vec();
        let push = wire::push("mail-failed", letter);
        node.call::<v1::PushResponse>("QueueService/Push", &push).await.unwrap();
    }
    let tasks = v1::ScanRequest { keyspace: "queues".into(), ..wire::scan("mail-failed/due/") };
    // Neither the record deletes a letter, nor a call that resumes after it.
    for letters in [false, true] {
        let (keyspace, prefix) = ("shop".to_owned(), bytes(ERASED));
        let resume_token = bytes("mail-failed/e");
        let request = v1::RecordErasureRequest { keyspace, prefix, letters, resume_token };
        let (tenant, method) = (cluster.wire(0, CHECKOUT), "AccessService/RecordErasure");
        tenant.call::<v1::RecordErasureResponse>(method, &request).await.unwrap();
        assert_eq!(node.scan(&tasks).await.unwrap().len(), 2);
    }
    cluster.expect(CHECKOUT, &line, 0, &["the values leave the disks by 2"]).await;
    let [task] = node.scan(&tasks).await.unwrap().try_into().unwrap();
    let body = queue::decode(task.entry.unwrap().value).unwrap().body;
    assert_eq!(v1::FailedChange::decode(body).unwrap().key, "user/anna/name");
    let left: Vec<_> = users().await.into_iter().map(|entry| entry.key).collect();
    assert_eq!(left, ["user/anna/name"]);
    let (list, hash) = (cluster.json("erase --list").await, Sha256::of(ERASED.as_bytes()));
    assert_eq!(list["items"].as_array().unwrap().len(), 1, "{list}");
    assert_eq!(list["items"][0]["prefixHash"], hash.to_string());
    assert_eq!(list["items"][0]["prefixLength"], ERASED.len());
    let erasure = json!({"event.action": "RecordErasure", "user.name": "cert:checkout"});
    logged(cluster, &erasure, &hash.to_string()).await;
}

async fn data_access(cluster: &Cluster, token: &str) {
    cluster.admin("access grant read,write shop --to token:ci").await;
    cluster.admin("access audit shop --writes").await;
    let ci = cluster.wire(0, Login::Token(token));
    ci.get(UNLOGGED_KEY).await.unwrap();
    ci.put("order/1", VALUE).await.unwrap();
    cluster.admin("access audit shop --reads --no-writes").await;
    ci.put(UNLOGGED_KEY, VALUE).await.unwrap();
    ci.get("order/1").await.unwrap();
    for action in ["put", "get"] {
        let access = json!({
            "coracle.kind": "data",
            "event.action": action,
            "user.name": "token:ci",
            "coracle.keys": ["order/1"],
        });
        logged(cluster, &access, "").await;
    }
}

async fn omitted_settings(cluster: &Cluster) {
    cluster.admin("access grant admin shop --to cert:checkout").await;
    cluster.admin("limit set own --to token:ci --keyspace shop --ops 500").await;
    // This caller cannot read the policy.
    let raised = cluster.expect(CHECKOUT, "limit set own --ops 800", 0, &[]).await;
    let scope = "operations/s for token:ci in keyspace shop";
    assert_eq!(raised.out, format!("limit own set\n  was: 500 {scope}\n  now: 800 {scope}\n"));
    assert_eq!(cluster.json("access audit shop --writes").await["after"], "reads and writes");
    cluster.admin("access token new job --days 90").await;
    assert!(cluster.json("access token new job").await["expiresAtMs"].is_u64());
    assert!(cluster.json("access token new job --no-end").await["expiresAtMs"].is_null());
}

/// A restore by a keyspace's administrator asks for safeguards, which pass only if they are in force.
async fn safeguards_in_force(cluster: &Cluster) {
    let passes = async |login, change| {
        let (wire, request) =
            (cluster.wire(0, login), v1::ChangePolicyRequest { change: Some(change) });
        wire.call::<v1::ChangePolicyResponse>("AccessService/ChangePolicy", &request).await.is_ok()
    };
    let audit = |name: &str, reads, writes| {
        let keyspace = Some(v1::KeyspaceRef { name: name.to_owned(), id: 0 });
        Change::SetAudit(v1::AuditRule { keyspace, reads, writes })
    };
    let revoke =
        || Change::RevokeKey(v1::RevokedKey { key_hash: vec![7; 32].into(), ..Default::default() });
    assert!(!passes(CHECKOUT, revoke()).await);
    assert!(passes(NODE, revoke()).await && passes(CHECKOUT, revoke()).await);
    assert!(!passes(Login::Certificate("stolen"), revoke()).await);
    assert!(passes(CHECKOUT, audit("shop", true, false)).await);
    assert!(!passes(CHECKOUT, audit("shop", false, false)).await);
    assert!(!passes(CHECKOUT, audit("*", true, false)).await);
    assert_eq!(cluster.json("access audit shop --reads").await["after"], "reads and writes");
}

/// A new keyspace under the name of a deleted one is not shown with that one's settings.
async fn successor(cluster: &Cluster) {
    cluster.admin("keyspace create shop").await;
    let policy = cluster.json("access ls").await;
    assert_eq!((&policy["items"], &policy["audited"]), (&json!([]), &json!([])));
    assert_eq!(cluster.json("limit ls").await["items"], json!([]));
}

async fn acts(cluster: &Cluster) {
    let left = ["admin shop --prefix user/ --to cert:checkout", "or pass --exact"];
    cluster.expect(NODE, "access revoke write shop --from cert:checkout", 8, &left).await;
    cluster.admin("access revoke read shop --from cert:checkout --exact").await;
    let removed = ["was: admin shop --prefix user/ --to cert:checkout; admin shop --to"];
    cluster.expect(NODE, "access revoke admin,write shop --from cert:checkout", 0, &removed).await;
    cluster.admin("cert client stolen").await;
    cluster.expect(NODE, "cert revoke stolen.pem", 0, &["cert revoke stolen.previous.pem"]).await;
    for line in [
        "access token rm ci",
        "limit set batch --ops 500",
        "limit rm batch",
        "cert revoke stolen.previous.pem",
        "keyspace set shop --history 5m",
        "keyspace delete shop --yes",
    ] {
        cluster.admin(line).await;
    }
    for (action, part) in [
        ("Init", "shards: 3"),
        ("CreateKeyspace", "shop"),
        ("UpdateKeyspace", "shop"),
        ("DeleteKeyspace", "shop"),
        ("ChangePolicy", "add token ci"),
        ("ChangePolicy", "OBSERVE"),
        ("ChangePolicy", "ENFORCED"),
        ("ChangePolicy", "grant admin shop --prefix user/ --to cert:checkout"),
        ("ChangePolicy", "audit shop"),
        ("ChangePolicy", "revoke write shop --to cert:checkout"),
        ("ChangePolicy", "remove token ci"),
        ("ChangePolicy", "set limit batch"),
        ("ChangePolicy", "remove limit batch"),
        ("ChangePolicy", "of stolen"),
    ] {
        let act = json!({
            "coracle.kind": "admin",
            "event.action": action,
            "event.outcome": "success",
            "user.name": "cert:node.coracle.internal",
        });
        logged(cluster, &act, part).await;
    }
}
