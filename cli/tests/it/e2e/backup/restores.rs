//! Restores an encrypted backup into its own cluster: beside the keyspace and in place, after a
//! killed run, from a damaged object, and after an erasure.

use std::fs;
use std::process::Stdio;

use serde_json::{Value, json};
use tokio::process::Command;

use super::records::{FIELDS, Records, USERS};
use super::site::{Encryption, Reader, Site, TIMEOUT, entries};
use crate::e2e::until;
use crate::offline::{coracle, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_backup_is_restored_into_its_own_cluster() {
    let reader = Reader::install();
    let site = Site::start(1, Encryption::On, &[]).await;
    let users = site.live("users").await;
    assert_eq!(users.count(), USERS);
    let base = site.back_up("").await;
    let version = base["job"]["version"].as_str().unwrap();

    reading_needs_the_key(&site, &reader, &users).await;
    closing_keeps_the_keys(&site, &users).await;
    a_keyspace_with_keys_is_restored_beside_itself(&site, &users).await;
    in_place_changes_only_what_was_asked(&site, &users).await;
    a_killed_restore_continues(&site, &users).await;
    a_damaged_object_is_named(&site, &reader, &users).await;
    an_erasure_is_repeated(&site, &reader, &users, version).await;
    site.bench.stop().await;
}

async fn reading_needs_the_key(site: &Site, reader: &Reader, users: &Records) {
    site.backed_up("-k users").await.assert_equals(users);
    reader.records(site, "-k users").await.assert_equals(users);
    assert_eq!(site.items("backup status").await[0]["encrypted"], true);

    let listed = site.items(&format!("backup ls {}", site.url)).await;
    let key_id = listed[0]["keyId"].as_str().unwrap();
    let other = site.dir.path().join("other.key");
    fs::write(&other, [7; 32]).unwrap();
    for source in [site.url.clone(), format!("{} --key-file {}", site.url, other.display())] {
        let (_, err) = site.expect(&format!("backup verify {source}"), 7).await;
        assert!(err.contains(key_id), "{err}");
        site.expect(&format!("restore {source} -k users --as locked"), 7).await;
        assert_reader_fails(reader, &format!("{source} -k users"), key_id).await;
    }
    assert_eq!(site.keyspace("locked").await, None);
}

async fn closing_keeps_the_keys(site: &Site, users: &Records) {
    for _ in 0..2 {
        assert_eq!(site.json("keyspace close users").await["state"], "closed");
    }
    site.assert_closed("users").await;
    site.expect("put other 1 -k default", 0).await;
    site.expect(&format!("restore {} -k users --in-place", site.source), 8).await;
    // This refusal comes only after the restore has begun, and must leave the keyspace as it was.
    site.expect(&format!("restore {} -k users", site.source), 8).await;
    site.assert_closed("users").await;
    assert_eq!(site.json("keyspace open users").await["state"], "open");
    site.live("users").await.assert_equals(users);
}

async fn a_keyspace_with_keys_is_restored_beside_itself(site: &Site, users: &Records) {
    let restore = format!("restore {} -k users", site.source);
    let (_, err) = site.expect(&restore, 8).await;
    assert!(err.contains("--as") && err.contains("--in-place"), "{err}");
    site.live("users").await.assert_equals(users);

    let planned = site.json(&format!("{restore} --as beside --dry-run")).await;
    assert_eq!((&planned["restored"], &planned["operation"]), (&json!(USERS), &Value::Null));
    assert_eq!(site.keyspace("beside").await, None);
    assert_eq!(site.json(&format!("{restore} --as beside")).await["restored"], USERS);
    site.live("beside").await.assert_restores(users);
}

async fn in_place_changes_only_what_was_asked(site: &Site, users: &Records) {
    for change in ["delete 1/session", "put 2/name changed", "put new/name added"] {
        site.expect(&format!("{change} -k users"), 0).await;
    }
    let changed = site.live("users").await;
    let restore = format!("restore {} -k users --in-place", site.source);
    let counts = async |flags: &str| {
        let done = site.json(&format!("{restore}{flags}")).await;
        ["restored", "changed", "reverted", "deleted"].map(|fate| done[fate].as_u64().unwrap())
    };
    assert_eq!(counts(" --dry-run").await, [1, 1, 0, 0]);
    assert_eq!(counts(" --exact --dry-run").await, [1, 0, 1, 1]);
    assert_eq!(counts(" --exact --dry-run --prefix 2/").await, [0, 0, 1, 0]);
    site.expect(&format!("{restore} --exact"), 2).await;
    site.live("users").await.assert_equals(&changed);

    assert_eq!(counts("").await, [1, 1, 0, 0]);
    site.expect("get 1/session -k users", 0).await;
    let (kept, _) = site.expect("get 2/name new/name -k users", 0).await;
    assert_eq!(kept, "2/name\tchanged\nnew/name\tadded\n");

    assert_eq!(counts(" --exact --yes").await, [0, 0, 1, 1]);
    site.live("users").await.assert_restores(users);
}

async fn a_killed_restore_continues(site: &Site, users: &Records) {
    let restore = format!("restore {} -k users --as continued", site.source);
    // At this rate the restore takes about 20 s, and the first of its files a quarter of that.
    let slow = format!("{restore} --rate 4KiB --endpoints {}", site.bench.endpoints());
    let args: Vec<&str> = slow.split(' ').collect();
    let mut slow = Command::from(coracle(site.bench.home.path(), &args));
    let mut slow = slow.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let mut id = Value::Null;
    until("the restore reports progress", TIMEOUT, async || {
        let listed = site.items("operation ls").await;
        let running = listed.iter().find(|it| it["job"]["keyspaces"] == json!(["continued"]));
        id = running.map_or(Value::Null, |it| it["id"].clone());
        running.is_some_and(|it| it["bytesDone"].as_u64() > Some(0))
    })
    .await;
    slow.kill().await.unwrap();
    site.assert_closed("continued").await;
    // Opening would serve a part of the backup, so it needs a confirmation.
    site.expect("keyspace open continued", 2).await;

    let done = site.json(&restore).await;
    assert_eq!((&done["operation"], &done["restored"]), (&id, &json!(USERS)));
    assert_eq!(site.operation(&id).await["state"], "done");
    site.live("continued").await.assert_restores(users);
}

async fn a_damaged_object_is_named(site: &Site, reader: &Reader, users: &Records) {
    let mut files = entries(&site.folder().await);
    files.retain(|file| file.to_str().unwrap().ends_with("-000000.crb"));
    let file = files.pop().expect("the base has a data file");
    let (name, intact) = (file.file_name().unwrap().to_str().unwrap(), fs::read(&file).unwrap());
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    fs::write(&file, damaged).unwrap();

    let source = &site.source;
    let (out, _) = site.expect(&format!("backup verify {source}"), 4).await;
    assert!(out.contains(name), "{out}");
    assert_reader_fails(reader, &format!("{source} -k users"), name).await;
    let restore = format!("restore {source} -k users --as repaired");
    for command in [&format!("backup export {source} -k users"), &restore] {
        let (_, err) = site.expect(command, 4).await;
        assert!(err.contains(name), "{command}: {err}");
    }
    site.assert_closed("repaired").await;

    fs::write(&file, intact).unwrap();
    site.expect(&format!("backup verify {source}"), 0).await;
    site.expect(&restore, 0).await;
    site.live("repaired").await.assert_restores(users);
}

async fn an_erasure_is_repeated(site: &Site, reader: &Reader, users: &Records, version: &str) {
    site.expect("erase users --prefix 7/ --yes", 0).await;
    let (rest, source) = (users.without_user(7), &site.source);
    let done = site.json(&format!("restore {source} -k users --as erased")).await;
    assert_eq!(done["erased"], FIELDS.len());
    site.live("erased").await.assert_restores(&rest);
    site.expect(&format!("restore {source} -k users --in-place"), 0).await;
    site.live("users").await.assert_restores(&rest);

    // The next base carries the erasure into the bucket, for the readers of the first one.
    site.back_up("").await;
    let first = format!("-k users --base {version}");
    site.backed_up(&first).await.assert_equals(&rest);
    reader.records(site, &first).await.assert_equals(&rest);
}

async fn assert_reader_fails(reader: &Reader, args: &str, cause: &str) {
    let output = reader.run(args).await;
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{args}: {err}");
    assert!(err.contains(cause) && !err.contains("Traceback"), "{args}: {err}");
}
