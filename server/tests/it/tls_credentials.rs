//! Tests how a node loads and reloads its credentials, and what it concludes from a certificate.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::credentials::NODE_NAME;
use coracle_server_security::tls::Tls;
use coracle_storage_env::RealExec;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use tokio_util::sync::CancellationToken;

use crate::tls_harness::{Ca, NOW_MS, NodeFiles, YEAR_MS, chain, key_hash, node_params, params};
use crate::transport_harness::until;

#[test]
fn unusable_credentials_are_refused_with_file_cause_and_command() {
    let (ca, expired_ca) = (Ca::new("ca"), Ca::until("old", 2029));
    let only = |usage| {
        let mut params = node_params(9999);
        params.extended_key_usages = vec![usage];
        ca.issue(&params) + &ca.pem
    };
    let mut early = node_params(9999);
    early.not_before = rcgen::date_time_ymd(2031, 1, 1);
    for (content, cause) in [
        ("text".to_owned(), "no PEM certificate"),
        (ca.pem.clone(), "no private key"),
        (ca.key.serialize_pem() + &ca.pem, "the key of a CA"),
        (ca.issue(&node_params(9999)), "no CA certificate"),
        (ca.client("checkout", 9999), "checkout is not a node's"),
        (ca.issue(&params(&["*.coracle.internal"], 9999)) + &ca.pem, "is not a node's"),
        (ca.issue(&node_params(2029)) + &ca.pem, "expired on 2029-01-01 00:00:00 UTC"),
        (ca.issue(&early) + &ca.pem, "clock is wrong: it shows 2030-01-01"),
        (expired_ca.node(), "a CA that expired on 2029-01-01"),
        (ca.issue(&node_params(9999)) + &Ca::new("ca").pem, "does not trust"),
        (only(ClientAuth), "lacks the usage \"server auth\""),
        (only(ServerAuth), "lacks the usage \"client auth\""),
    ] {
        let error = NodeFiles::new(&content).load().err().expect(cause);
        for part in ["node.pem (tls.credentials)", cause, "coracle cert"] {
            assert!(error.contains(part), "{part}: {error}");
        }
    }
    let with_key = NodeFiles::new(&ca.node()).with_client_ca(&ca.node()).load().err().unwrap();
    assert!(with_key.contains("clients.pem (tls.client_ca): it has a private key"), "{with_key}");
}

#[test]
fn directory_needs_all_three_files() {
    let ca = Ca::new("ca");
    let (files, node) = (NodeFiles::new(""), ca.issue(&node_params(9999)));
    let (key, certificate) = node.split_at(node.find("-----BEGIN CERTIFICATE").unwrap());
    files.write("tls.crt", certificate);
    let key_path = files.write("tls.key", key);
    let files = files.with("tls.credentials", key_path.parent().unwrap().to_str().unwrap());
    assert!(files.load().err().unwrap().contains("ca.crt (tls.credentials)"));
    files.write("ca.crt", &ca.pem);
    let status = files.load().unwrap().status();
    assert_eq!((status.certificate.key_hash, status.authority), (key_hash(&node), ca.key_hash()));
}

#[test]
fn only_a_node_ca_makes_nodes() {
    let (ca, company) = (Ca::new("ca"), Ca::new("company"));
    let tls = NodeFiles::new(&ca.node()).with_client_ca(&company.pem).load().unwrap();
    let is_node = |pem: String| tls.verify_client(&chain(&pem)).unwrap().is_node;
    assert!(is_node(ca.node()));
    assert!(!is_node(company.node()));
    assert!(!is_node(ca.client(NODE_NAME, 9999)), "it lacks server auth");
    assert!(!is_node(ca.issue(&params(&["*.coracle.internal"], 9999))));
    let cause = |pem: String| tls.verify_client(&chain(&pem)).unwrap_err();
    let expired = cause(company.client("checkout", 2029));
    assert!(expired.starts_with("the certificate of checkout expired on 2029-01-01"), "{expired}");
    assert!(cause(Ca::new("other").client("checkout", 9999)).contains("does not trust"));
}

#[test]
fn a_client_ca_below_the_nodes_root_makes_no_nodes() {
    let [root, nodes, apps, team] = ["root", "nodes", "apps", "team"].map(Ca::new);
    let node_of = |ca: &Ca| ca.issue(&node_params(9999)) + &root.cross_sign(ca) + &root.pem;
    let files = NodeFiles::new(&node_of(&nodes)).with_client_ca(&root.cross_sign(&apps));
    let tls = files.load().unwrap();
    let is_node = |pem: String| tls.verify_client(&chain(&pem)).unwrap().is_node;
    assert!(is_node(node_of(&nodes)));
    assert!(!is_node(node_of(&apps)));
    let below = team.issue(&node_params(9999)) + &apps.cross_sign(&team) + &root.cross_sign(&apps);
    assert!(!is_node(below));
    assert_eq!(tls.status().shared_ca, None);
}

#[test]
fn a_client_ca_above_the_nodes_is_reported_only_if_their_chain_needs_it() {
    let [root, nodes] = ["root", "nodes"].map(Ca::new);
    let node = nodes.issue(&node_params(9999)) + &root.cross_sign(&nodes);
    for (credentials, is_shared) in [(node.clone(), false), (node + &root.pem, true)] {
        let tls = NodeFiles::new(&credentials).with_client_ca(&root.pem).load().unwrap();
        assert!(tls.verify_client(&chain(&credentials)).unwrap().is_node);
        assert_eq!(tls.verify_client(&chain(&root.node())).unwrap().is_node, is_shared);
        assert_eq!(tls.status().shared_ca.is_some(), is_shared);
    }
}

#[test]
fn nodes_of_the_old_ca_stay_nodes_while_it_is_both_trusted_and_a_client_ca() {
    let [old, new] = ["old", "new"].map(Ca::new);
    let tls = NodeFiles::new(&(new.node() + &old.pem)).with_client_ca(&old.pem).load().unwrap();
    assert!(tls.verify_client(&chain(&old.node())).unwrap().is_node);
    assert!(tls.status().shared_ca.is_some());
}

#[test]
fn intermediates_and_client_cas_are_in_use_but_idle_roots_are_not() {
    let (root, middle) = (Ca::until("root", 2040), Ca::until("middle", 2031));
    let (people, idle) = (Ca::new("people"), Ca::until("idle", 2020));
    let node = middle.issue(&node_params(9999)) + &root.cross_sign(&middle) + &root.pem + &idle.pem;
    let load = |client_cas: &str| NodeFiles::new(&node).with_client_ca(client_cas).load().unwrap();
    let in_use = |tls: &Tls| Vec::from_iter(tls.status().cas_in_use.iter().map(|ca| ca.key_hash));
    let all = [&middle, &root, &people].map(Ca::key_hash);
    assert_eq!(in_use(&load(&people.pem)), all);

    let tls = load(&(people.pem.clone() + &idle.pem));
    assert_eq!(in_use(&tls), all[..2]);
    tls.verify_client(&chain(&people.client("alice", 9999))).unwrap();
    assert_eq!(in_use(&tls), all);
    assert_eq!(tls.status().first_to_end().key_hash, middle.key_hash());
}

#[test]
fn only_needed_certificates_decide_authority_and_end() {
    let (root, middle) = (Ca::until("root", 2040), Ca::until("middle", 2031));
    let tls = NodeFiles::new(&root.node()).load().unwrap();
    let decoy = root.cross_sign(&Ca::until("middle", 2020));
    let pem = middle.issue(&params(&["checkout"], 9999)) + &decoy + &root.cross_sign(&middle);
    let verified = tls.verify_client(&chain(&pem)).unwrap();
    assert_eq!(verified.authority, middle.key_hash());
    assert_eq!(verified.expires_at_ms, Some(NOW_MS + YEAR_MS));
}

#[test]
fn chain_has_at_most_four_intermediates() {
    let mut issuer = Ca::new("root");
    let tls = NodeFiles::new(&issuer.node()).load().unwrap();
    let mut intermediates = String::new();
    for count in 1..=5 {
        let next = Ca::new(&format!("middle {count}"));
        intermediates.insert_str(0, &issuer.cross_sign(&next));
        issuer = next;
        let pem = issuer.issue(&params(&["checkout"], 9999)) + &intermediates;
        assert_eq!(tls.verify_client(&chain(&pem)).is_ok(), count <= 4, "{count}");
    }
}

#[test]
fn wrong_files_leave_the_credentials_in_use() {
    let ca = Ca::new("ca");
    let (first, revoked) = (ca.node(), ca.node());
    let files = NodeFiles::new(&first);
    let tls = files.load().unwrap();
    tls.set_revoked([key_hash(&revoked)].into());
    for (content, cause) in [
        (String::new(), "no PEM certificate"),
        (Ca::new("other").node(), "coracle cert rotate"),
        (ca.issue(&node_params(9999)) + &Ca::new("other").pem, "does not trust"),
        (revoked, "revoked"),
    ] {
        let rejected = files.replace(&tls, &content).expect(cause);
        assert!(rejected.contains(cause), "{rejected}");
        assert_eq!(tls.status().certificate.key_hash, key_hash(&first));
    }
    assert_eq!(files.replace(&tls, &first), None);
}

#[test]
fn finished_rotation_ends_trust_in_open_connections() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let files = NodeFiles::new(&old.node());
    let tls = files.load().unwrap();
    let before = tls.verify_client(&chain(&old.client("a", 9999))).unwrap();
    let finished = new.node() + &old.cross_sign(&new);
    assert_eq!(files.replace(&tls, &(finished.clone() + &old.pem)), None);
    assert_eq!((tls.status().authority, tls.status().trusted.len()), (new.key_hash(), 2));
    let after = tls.verify_client(&chain(&new.client("b", 9999))).unwrap();
    assert!(before.is_trusted());
    assert_eq!(files.replace(&tls, &finished), None);
    assert!(!before.is_trusted() && after.is_trusted());
}

#[tokio::test(start_paused = true)]
async fn files_are_read_again_after_ten_seconds() {
    let ca = Ca::new("ca");
    let (files, renewed) = (NodeFiles::new(&ca.node()), ca.node());
    let (tls, stop) = (files.load().unwrap(), CancellationToken::new());
    files.write("node.pem", &renewed);
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let task = tokio::spawn(tls.clone().keep_reloading(exec, stop.clone()));
    tokio::time::sleep(Duration::from_secs(11)).await;
    tokio::time::resume();
    let key = key_hash(&renewed);
    until("the new key is in use", || tls.status().certificate.key_hash == key).await;
    stop.cancel();
    task.await.unwrap();
}
