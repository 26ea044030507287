//! Tests commands familiar from other stores against a real cluster: counters, multi-key gets,
//! atomic batches, key lookup, and messages for no-ops.

use serde_json::Value;

use super::{Fixture, finish};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_and_several_keys() {
    let bench = Fixture::start(3).await;
    assert_eq!(bench.expect(&["increment", "visits"], 0).await.0, "1\n");
    assert_eq!(bench.expect(&["increment", "visits", "41"], 0).await.0, "42\n");
    let counter = json(&bench.expect(&["increment", "visits", "-50", "-o", "json"], 0).await.0);
    assert_eq!((&counter["kind"], &counter["value"]["utf8"]), (&"Counter".into(), &"-8".into()));
    assert_eq!(counter["key"]["utf8"], "visits");
    assert!(counter["version"].is_string() && counter["shard"].is_u64(), "{counter}");
    let expiry_after = async |command: &[&str]| {
        bench.expect(command, 0).await;
        json(&bench.expect(&["get", "rate", "-o", "json"], 0).await.0)["expiresAtMs"].as_u64()
    };
    let first = expiry_after(&["increment", "rate", "--ttl", "1h"]).await;
    assert!(first.is_some());
    let counter =
        json(&bench.expect(&["increment", "rate", "--keep-ttl", "-o", "json"], 0).await.0);
    let batch =
        json(&bench.expect(&["batch", "increment rate --keep-ttl", "-o", "json"], 0).await.0);
    assert_eq!(counter["expiresAtMs"].as_u64(), first);
    assert_eq!(batch["operations"][0]["expiresAtMs"].as_u64(), first);
    let (_, err) = bench.expect(&["increment", "rate", "--max", "1"], 8).await;
    assert!(err.contains("the counter expires in 3"), "{err}");
    assert_eq!(expiry_after(&["increment", "rate"]).await, first);
    assert_eq!(expiry_after(&["batch", "increment rate"]).await, first);
    assert_eq!(expiry_after(&["batch", "increment rate --ttl 2h"]).await, first);
    assert_eq!(expiry_after(&["put", "rate", "1", "--keep-ttl", "--if-present"]).await, first);
    assert_eq!(expiry_after(&["increment", "rate", "-1", "--min", "0"]).await, first);
    bench.expect(&["batch", "increment rate -1 --min 0"], 8).await;
    assert!(expiry_after(&["touch", "rate", "--ttl", "3h"]).await > first);
    assert_eq!(expiry_after(&["increment", "rate", "--no-ttl"]).await, None);
    bench.expect(&["touch", "token", "--no-ttl"], 3).await;
    assert_eq!(bench.expect(&["put", "token", "once", "--replaced"], 0).await.0, "");
    assert_eq!(bench.expect(&["delete", "token", "--replaced"], 0).await.0, "once");
    bench.expect(&["delete", "token", "--replaced"], 3).await;
    let page = json(&bench.expect(&["scan", "--limit=1", "--cursor=", "-o", "json"], 0).await.0);
    let cursor = page["cursor"].as_str().expect("a key follows");
    let (out, _) = bench.expect(&["scan", "--limit=1", "--cursor", cursor], 0).await;
    assert_eq!(out, "visits\t-8\n");
    assert_eq!(expiry_after(&["increment", "rate"]).await, None);
    assert_eq!(expiry_after(&["increment", "rate", "--ttl=1h", "--min=0", "--max=9"]).await, None);
    let (_, err) = bench.expect(&["increment", "rate", "--ttl=1h", "--max=1"], 8).await;
    assert!(err.contains("the counter expires in 3"), "{err}");
    bench.expect(&["touch", "rate", "--no-ttl"], 0).await;
    assert!(expiry_after(&["increment", "rate", "--ttl=1h", "--max=9"]).await.is_some());
    bench.expect(&["put", "name", "Ada\tL"], 0).await;
    let (_, err) = bench.expect(&["increment", "name"], 2).await;
    assert!(err.contains("\"name\"") && err.contains("decimal number"), "{err}");

    let (out, err) = bench.expect(&["get", "visits", "nobody", "name", "nothing"], 3).await;
    assert_eq!(out, "visits\t-8\nname\tAda\\tL\n");
    assert!(err.contains("no key \"nobody\", \"nothing\" in keyspace default"), "{err}");
    let list = json(&bench.expect(&["get", "name", "visits", "-o", "json"], 0).await.0);
    assert_eq!(
        (&list["kind"], &list["items"][1]["value"]["utf8"]),
        (&"EntryList".into(), &"-8".into())
    );
    let (hex, _) = bench.expect(&["get", "6e616d65", "766973697473", "--encoding", "hex"], 0).await;
    assert_eq!(hex, "6e616d65\t416461094c\n766973697473\t2d38\n");

    assert!(bench.expect(&["delete", "name"], 0).await.0.starts_with("name deleted, version "));
    let (again, _) = bench.expect(&["delete", "name"], 0).await;
    assert_eq!(again, "no key \"name\" in keyspace default: nothing to delete\n");
    let written = json(&bench.expect(&["delete", "name", "-o", "json"], 0).await.0);
    assert_eq!(written["kind"], "Written", "JSON output stays compatible");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_shows_its_shard() {
    let bench = Fixture::start(3).await;
    let create = ["keyspace", "create", "orders", "--entity", "delimiter:/"];
    assert!(bench.expect(&create, 0).await.0.contains("created"));
    let (again, _) = bench.expect(&create, 0).await;
    assert_eq!(again, "keyspace orders already exists (entity delimiter:/)\n");

    for key in ["7/state", "8/state", "9/state"] {
        let put = json(&bench.expect(&["put", key, "x", "-k", "orders", "-o", "json"], 0).await.0);
        let of = ["shard", "of", key, "-k", "orders"];
        let place = json(&bench.expect(&[&of[..], &["-o", "json"]].concat(), 0).await.0);
        assert_eq!((&place["kind"], &place["shard"]), (&"KeyShard".into(), &put["shard"]));
        assert_eq!(place["entity"]["utf8"], key[..2]);
        assert_eq!(place["voters"].as_array().map(Vec::len), Some(3), "{place}");
        let other = if place["shard"] == 1 { "2" } else { "1" };
        let split = ["shard", "split", other, "--key", key, "--keyspace", "orders", "--dry-run"];
        let (_, err) = bench.expect(&split, 2).await;
        assert!(err.contains("coracle shard of KEY"), "{err}");
        let (text, _) = bench.expect(&of, 0).await;
        assert!(text.starts_with(&format!("shard {} holds \"{key}\"", put["shard"])), "{text}");
    }
    let (_, err) = bench.expect(&["shard", "of", "a", "-k", "nowhere"], 1).await;
    assert!(err.contains("no keyspace \"nowhere\"") && err.contains("keyspace ls"), "{err}");
    bench.expect(&["shard", "of", ""], 2).await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_is_atomic() {
    let bench = Fixture::start(3).await;
    bench.expect(&["keyspace", "create", "orders", "--entity", "delimiter:/"], 0).await;
    let batch = ["batch", "-k", "orders"];
    let expect = async |more: &[&str], code| bench.expect(&[&batch[..], more].concat(), code).await;
    let (out, _) = expect(&["put 7/state open --if-absent", "increment 7/events 4"], 0).await;
    assert!(out.starts_with("2 operations applied, version "), "{out}");
    assert!(out.ends_with("\n7/events is 4 now\n"), "{out}");

    let lines = b"put 7/state 'to be sent' --if-value open\r\n\r\nincrement 7/events\r\n";
    let run = async || bench.run_with(&[&batch[..], &["-", "-o", "json"]].concat(), lines).await;
    let done = run().await;
    let done = json(&crate::offline::text(&done.stdout));
    assert_eq!(
        (&done["kind"], &done["operations"][1]["value"]["utf8"]),
        (&"Batch".into(), &"5".into())
    );
    assert_eq!(done["operations"].as_array().map(Vec::len), Some(2), "{done}");
    let again = run().await;
    let err = crate::offline::text(&again.stderr);
    assert_eq!((again.status.code(), &*again.stdout), (Some(8), &b""[..]), "{err}");
    assert!(err.contains("nothing was changed") && err.contains("put \"7/state\""), "{err}");
    let (kept, _) = bench.expect(&["get", "7/state", "7/events", "-k", "orders"], 0).await;
    assert_eq!(kept, "7/state\tto be sent\n7/events\t5\n");

    let (_, err) = expect(&["put 7/state x", "putt 7/a b"], 2).await;
    assert!(err.contains("operation 2: \"putt 7/a b\" is not an operation"), "{err}");
    expect(&["put 7/state x", "put 8/state x --if-value open"], 8).await;
    expect(&["put 8/state x", "put latest 8 -k default"], 0).await;
    assert_eq!(bench.expect(&["get", "latest"], 0).await.0, "8");
    assert_eq!(bench.expect(&["get", "7/state", "-k", "orders"], 0).await.0, "to be sent");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_key_and_value_survive_a_shell_script() {
    let bench = Fixture::start(1).await;
    std::fs::write(bench.home.path().join("notes"), "a private file").unwrap();
    // In the order and the encoding of a scan.
    let rows = " a \t b \n-\t\\x40notes\n\\x2d-\t-\n\\x2d-help\t\\x2d-\n\\x2dk\t\\x2d-ttl\n\
        \\x40notes\t\n\\xff\t\\x00\\n\\\\\n";
    let script = r#"
        put_all() {
            while IFS=$'\t' read -r key value; do
                "$0" put -k "$1" --encoding escape --literal -- "$key" "$value" >/dev/null
            done
        }
        "$0" keyspace create copy >/dev/null
        put_all default
        printf %s -- >dashes
        "$0" put --value-file dashes -- --help >/dev/null
        "$0" put -- --help @notes && exit 1
        "$0" put -- --help - <notes && exit 1
        "$0" delete '\xff' >/dev/null
        "$0" scan | put_all copy
        "$0" get -- - | "$0" put -k copy --value-file - -- - >/dev/null
        "$0" scan -k copy"#;
    let mut shell = std::process::Command::new("bash");
    shell.args(["-eo", "pipefail", "-c", script, env!("CARGO_BIN_EXE_coracle")]);
    shell.current_dir(bench.home.path()).env_clear().env("CORACLE_ENDPOINTS", bench.endpoints());
    shell.envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "LD_LIBRARY_PATH"));
    let done = finish(shell, rows.as_bytes()).await;
    assert_eq!(crate::offline::text(&done.stdout), rows, "{done:?}");
    let said = crate::offline::text(&done.stderr);
    for note in ["nothing was written", "add --literal", "add --encoding escape"] {
        assert!(said.contains(note), "{said}");
    }
    bench.stop().await;
}
