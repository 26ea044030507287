//! Tests the commands for indexes, appends and absolute expiry against a real cluster.

use std::time::Duration;

use serde_json::Value;

use super::{Fixture, until};

/// 2100-01-01T00:00Z.
const EXPIRY_MS: u64 = 4_102_444_800_000;

/// Runs a line, whose words have no spaces, in the keyspace `chat`.
async fn run(bench: &Fixture, line: &str, code: i32) -> (String, String) {
    let words: Vec<&str> = line.split(' ').chain(["-k", "chat"]).collect();
    bench.expect(&words, code).await
}

async fn json(bench: &Fixture, line: &str) -> Value {
    let (out, _) = run(bench, &format!("{line} -o json"), 0).await;
    serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appended_messages_are_found_by_an_index() {
    let bench = Fixture::start(3).await;
    bench.expect(&["keyspace", "create", "chat", "--entity", "delimiter:/"], 0).await;
    append_messages(&bench).await;
    query_messages(&bench).await;
    expire_at_a_time(&bench).await;
    bench.stop().await;
}

async fn append_messages(bench: &Fixture) {
    let bodies = [r#"{"by":"ada","at":9}"#, r#"{"by":"ada","at":10}"#, r#"{"by":"17","at":1}"#];
    for (number, body) in (1..).zip(bodies) {
        let (out, _) = run(bench, &format!("append a/msg/ {body} --counter a/last"), 0).await;
        assert_eq!(out, format!("{number}\n"));
    }
    let batch = ["batch", "-k", "chat", "increment b/posts", "append a/msg/ text --counter a/last"];
    assert!(bench.expect(&batch, 0).await.0.ends_with("appended under a/msg/ as number 4\n"));
    run(bench, "put a/last 3", 0).await;
    let (_, err) = run(bench, "append a/msg/ late --counter a/last", 8).await;
    assert!(err.contains("\"a/last\" is behind"), "{err}");
    let (_, err) = bench.expect(&["append", "a/msg/", "lost", "--counter", "a/last"], 2).await;
    assert!(err.contains("--entity delimiter:/"), "{err}");
}

async fn query_messages(bench: &Fixture) {
    let key = |number: u64| format!("a/msg/{number:020}\n");
    let (out, err) = run(bench, "index create by-author $.by $.at --match */msg/*", 0).await;
    assert_eq!(out, "index by-author of keyspace chat: filled\n");
    assert!(err.contains("coracle index query by-author --left-out -k chat"), "{err}");
    run(bench, "index create by-author $.by", 8).await;
    run(bench, "index create wrong author", 2).await;
    let listed = json(bench, "index ls").await;
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(1), "{listed}");
    assert!(listed["items"][0]["filled"] == true && listed["items"][0]["leftOut"] == 1, "{listed}");

    let keys = async |more: &str| {
        run(bench, &format!("index query by-author --keys-only {more}"), 0).await.0
    };
    assert_eq!(keys("ada --reverse").await, key(2) + &key(1));
    assert_eq!(keys("ada --gt number:9").await, key(2));
    assert_eq!(keys("text:17").await, key(3));
    assert_eq!(keys("--left-out").await, key(4));
    let page = json(bench, "index query by-author ada --limit=1 --cursor=").await;
    let cursor = page["cursor"].as_str().expect("a key follows");
    assert_eq!(keys(&format!("ada --limit=1 --cursor={cursor}")).await, key(2));
    let (_, err) = run(bench, "index query by-author 17", 2).await;
    assert!(err.contains("number:17 or text:17"), "{err}");

    run(bench, "index drop by-author", 0).await;
    let (_, err) = run(bench, "index drop by-author", 1).await;
    assert!(err.contains("coracle index ls"), "{err}");
    until("a query finds no index", Duration::from_secs(10), async || {
        let query = bench.run_with(&["index", "query", "by-author", "-k", "chat"], b"").await;
        let err = String::from_utf8_lossy(&query.stderr);
        query.status.code() == Some(1) && err.contains("coracle index ls")
    })
    .await;
}

async fn expire_at_a_time(bench: &Fixture) {
    let first = format!("c/msg/{:020}", 1);
    for (line, key) in [
        ("put c/put 1", "c/put"),
        ("increment c/count", "c/count"),
        ("increment c/rate --max 9", "c/rate"),
        ("append c/msg/ 1 --counter c/last", first.as_str()),
        ("touch c/last", "c/last"),
    ] {
        run(bench, &format!("{line} --expires-at 2100-01-01T00:00Z"), 0).await;
        assert_eq!(json(bench, &format!("get {key}")).await["expiresAtMs"], EXPIRY_MS, "{line}");
    }
    let (_, err) = run(bench, "put c/put 2 --expires-at 2020-01-01", 0).await;
    assert!(err.contains("has passed"), "{err}");
    run(bench, "get c/put", 3).await;
}
