//! Tests credentials and the access commands as far as they work without a cluster.

use std::fs;

use tempfile::TempDir;

use crate::offline::{closed_port, coracle, home, run, text};

/// Writes a self-signed certificate for `name` with its key. Returns the file's path.
fn credentials(home: &TempDir, name: &str) -> String {
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
    let path = home.path().join(format!("{name}.pem"));
    fs::write(&path, params.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
    path.display().to_string()
}

#[test]
fn a_context_stores_absolute_paths_and_no_secret() {
    let home = home();
    credentials(&home, "alice");
    let dir = home.path().canonicalize().unwrap();
    fs::write(dir.join("token"), "topsecret").unwrap();
    let add = "context add a h:1 --credentials alice.pem --token-file token".split(' ');
    let added = coracle(&dir, &add.collect::<Vec<_>>()).current_dir(&dir).output().unwrap();
    assert!(added.status.success(), "{}", text(&added.stderr));
    let stored = fs::read_to_string(dir.join(".config/coracle/contexts.toml")).unwrap();
    assert!(!stored.contains("topsecret") && !stored.contains("PRIVATE"), "{stored}");
    let shown = run(&home, &["context", "show", "-o", "json"], 0).stdout;
    let shown: serde_json::Value = serde_json::from_slice(&shown).unwrap();
    assert_eq!(shown["credentials"].as_str(), dir.join("alice.pem").to_str());
    assert_eq!(shown["tokenFile"].as_str(), dir.join("token").to_str());

    let mut show = coracle(&dir, &["context", "show"]);
    let shown = text(&show.env("CORACLE_TOKEN", "topsecret").output().unwrap().stdout);
    assert!(shown.ends_with("alice.pem and CORACLE_TOKEN\n"), "{shown}");
}

#[test]
fn a_context_refuses_a_nodes_certificate() {
    let home = home();
    let (node, custom) = (credentials(&home, "node.coracle.internal"), credentials(&home, "db"));
    for flags in [&["--credentials", &node][..], &["--credentials", &custom, "--node-name", "db"]] {
        let refused = run(&home, &[&["context", "add", "a", "h:1"], flags].concat(), 2);
        assert!(text(&refused.stderr).contains("a node's certificate"));
    }
    assert!(!home.path().join(".config/coracle/contexts.toml").exists());
}

#[test]
fn a_contexts_file_without_credentials_still_works() {
    let home = home();
    let dir = home.path().join(".config/coracle");
    fs::create_dir_all(&dir).unwrap();
    let old = "current = \"a\"\n[contexts.a]\nendpoints = [\"h:1\"]\n";
    fs::write(dir.join("contexts.toml"), old).unwrap();
    let shown = text(&run(&home, &["context", "show"], 0).stdout);
    assert_eq!(shown, "h:1 (context a), selected by: current context\n");
}

#[test]
fn mistakes_are_reported_before_connecting() {
    let (home, endpoint) = (home(), closed_port());
    let missing = home.path().join("missing.pem").display().to_string();
    let alice = credentials(&home, "alice");
    let issuer = ["access", "issuer", "set", "a", "--issuer", "u", "--audience", "b", "--ca"];
    for (args, code, expected) in [
        (&["status", "--credentials", &missing][..], 1, "missing.pem"),
        (&["status", "--token-file", &missing], 2, "only sent over TLS"),
        (&["cert", "revoke", &missing], 1, "missing.pem"),
        (&["erase", "shop", "--prefix", "a"], 2, "pass --yes"),
        (&["erase", "shop", "--prefix", "", "--yes"], 2, "--prefix is empty"),
        (&["access", "token", "new", "ci", "--out", &alice], 1, "a new file"),
        (&[&issuer[..], &[&alice]].concat(), 2, "contains a private key"),
    ] {
        let output = run(&home, &[args, &["--endpoints", &endpoint]].concat(), code);
        assert!(text(&output.stderr).contains(expected), "{args:?}: {}", text(&output.stderr));
    }
}

#[test]
fn a_token_that_the_cluster_did_not_get_is_neither_shown_nor_saved() {
    let (home, endpoint) = (home(), closed_port());
    let file = home.path().join("ci.token");
    let new = ["access", "token", "new", "ci", "--endpoints", &endpoint, "--timeout", "100ms"];
    assert!(run(&home, &new, 5).stdout.is_empty());
    run(&home, &[&new[..], &["--out", file.to_str().unwrap()]].concat(), 5);
    assert!(!file.exists());
}

#[test]
fn the_credentials_flag_of_a_server_is_a_setting() {
    let home = home();
    let node = credentials(&home, "node.coracle.internal");
    let shown = run(&home, &["config", "show", "--diff-default", "--credentials", &node], 0);
    assert!(text(&shown.stdout).contains(&node), "{}", text(&shown.stdout));
}
