//! Checks the Rust client's indexes: what queries find, in which order, and what they refuse.
//!
//! Each check has a keyspace of its own, since one holds only a few indexes.

use std::time::Duration;

use futures_util::TryStreamExt;

use super::harness::{keys, ok, refused, run_id, with_entities};
use crate::answer::KeyValue;
use crate::client::{Client, Keyspace};
use crate::error::ErrorKind;
use crate::request::Operation;
use crate::scan::Scan;

/// A time in 2001, in milliseconds since 1970.
const PAST_MS: u64 = 1_000_000_000_000;

async fn new_keyspace(kv: &Client, name: &str) -> Keyspace {
    let name = format!("conformance-{name}-{}", run_id());
    ok(kv.admin().create_keyspace(with_entities(&name)).await);
    kv.keyspace(name)
}

async fn found(scan: Scan) -> Vec<String> {
    keys(&scan.stream().try_collect().await.map_err(Into::into))
}

fn message(author: &str, at: impl std::fmt::Display) -> String {
    format!(r#"{{"author":"{author}","at":{at}}}"#)
}

pub(super) async fn queries_follow_every_write(kv: &Client) {
    let chat = new_keyspace(kv, "writes").await;
    for (key, at) in [("a/1", 3), ("b/1", 1), ("c/1", 2), ("d/1", 4), ("e/1", 5)] {
        ok(chat.put(key, message("ada", at)).await);
    }
    let early = ok(chat.snapshot().await);
    assert!(ok(chat.create_index("by-author", ["$.author", "$.at"]).await).filled);
    let (index, filled) = (chat.index("by-author"), ok(chat.snapshot().await));
    refused(early.index("by-author").list("ada", 9, None).await, ErrorKind::IndexNotFilled);
    let all = ["b/1", "c/1", "a/1", "d/1", "e/1"];
    assert_eq!(found(index.scan("ada")).await, all, "the keys from before the index");

    ok(chat.put("a/1", message("ada", 0)).await);
    let batch = [Operation::put("b/1", message("bob", 1)), Operation::delete("c/1")];
    assert!(ok(chat.batch(batch).await).applied.is_some());
    ok(chat.delete_range(..).prefix("d/").await);
    ok(chat.touch("e/1", None).expires_at_ms(PAST_MS).await);
    ok(chat.append("f/", message("ada", 9), "f/last").await);
    let now = ["a/1", "f/00000000000000000001"];
    assert_eq!(found(index.scan("ada")).await, now);
    assert_eq!(found(filled.index("by-author").scan("ada")).await, all, "a snapshot stays");

    ok(chat.put("b/2", message("bob", 2)).ttl(Duration::from_millis(100)).await);
    ok(chat.put("b/3", message("bob", 3)).ttl(Duration::from_secs(3_600)).await);
    let read = async |scan: Scan| ok(scan.list(9, None).await).entries;
    let expired = async {
        while read(chat.scan(..).prefix("b/")).await.len() > 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    ok(tokio::time::timeout(Duration::from_secs(20), expired).await);
    let scanned: Vec<KeyValue> = read(chat.scan(..).prefix("b/")).await;
    assert_eq!(read(index.scan("bob")).await, scanned, "with values, versions and expiries");
    let bare = read(index.scan("bob").keys_only()).await;
    assert!(bare.len() == 2 && bare.iter().all(|pair| pair.value.is_empty()), "{bare:?}");
}

pub(super) async fn values_are_ordered_and_compared_exactly(kv: &Client) {
    let rows = new_keyspace(kv, "order").await;
    ok(rows.create_index("by-value", ["$.v"]).await);
    let long = |end: &str| format!("{}{end}", "x".repeat(256));
    let quoted = |end: &str| format!("\"{}\"", long(end));
    let ordered = [
        ("j/", "false"),
        ("i/", "true"),
        ("h/", "-1.5"),
        ("f/", "1.0"),
        ("g/", "1"),
        ("e/", "9007199254740992"),
        ("d/", "9007199254740993"),
        ("c/", "\"1\""),
        // Texts with the same first 256 bytes are ordered by key.
        ("a/", &quoted("b")),
        ("b/", &quoted("a")),
    ];
    for (key, value) in ordered.into_iter().chain([("k/", "null"), ("l/", "[1]"), ("m/", "?")]) {
        ok(rows.put(key, format!(r#"{{"v":{value}}}"#)).await);
    }
    let index = rows.index("by-value");
    assert_eq!(found(index.scan(())).await, ordered.map(|(key, _)| key));
    assert_eq!(found(index.left_out()).await, ["l/", "m/"]);
    assert_eq!(found(index.scan(1)).await, ["f/", "g/"]);
    assert_eq!(found(index.scan(9_007_199_254_740_993_u64)).await, ["d/"]);
    assert_eq!(found(index.scan(()).gt(1)).await, ["e/", "d/"], "a bound keeps to its type");
    assert_eq!(found(index.scan(()).lte(1).reverse().limit(2)).await, ["g/", "f/"]);
    assert!(found(index.scan(()).gt(2).lt(1)).await.is_empty());
    assert_eq!(found(index.scan(long("a")).limit(1)).await, ["b/"]);
    assert_eq!(found(index.scan(()).gt(long("a"))).await, ["a/"]);
}

pub(super) async fn queries_page_and_resume(kv: &Client) {
    let chat = new_keyspace(kv, "pages").await;
    ok(chat.create_index("joined", ["key[2]"]).matching("*/member/*").await);
    ok(chat.create_index("newest", ["entity", "$.at"]).await);
    // Several entities, with values large enough for several pages.
    let all: Vec<String> = (0..7).map(|channel| format!("c{channel}/member/ada")).collect();
    for key in &all {
        ok(chat.put(key.clone(), vec![b'x'; 400 << 10]).await);
    }
    for (key, at) in [("c1/member/bob", 2), ("c1/msg/ada", 3), ("c1/x", 1), ("c2/x", 1)] {
        ok(chat.put(key, message("ada", at)).await);
    }
    let newest = chat.index("newest").scan("c1").gte(2).reverse();
    assert_eq!(found(newest).await, ["c1/msg/ada", "c1/member/bob"]);

    let scan = || chat.index("joined").scan("ada");
    for is_reverse in [false, true] {
        let (mut listed, mut cursor) = (Vec::new(), None::<String>);
        for _ in 0..3 {
            let scan = if is_reverse { scan().reverse() } else { scan() };
            let page = ok(scan.keys_only().list(3, cursor.as_deref()).await);
            listed.extend(keys(&Ok(page.entries)));
            cursor = page.cursor;
        }
        if is_reverse {
            listed.reverse();
        }
        assert_eq!((&listed, cursor), (&all, None));
    }

    let first = ok(scan().pages().try_next().await).expect("a page");
    let delivered = first.entries.len();
    assert!(delivered < all.len(), "a page holds 1 MiB at most");
    ok(chat.delete("c6/member/ada").await);
    assert_eq!(found(scan().resume(first.resume_token.clone())).await, all[delivered..]);
    let other = chat.index("joined").scan("bob").resume(first.resume_token);
    refused(other.pages().try_next().await.map(drop), ErrorKind::InvalidArgument);
}

pub(super) async fn mistakes_change_nothing(kv: &Client) {
    let rows = new_keyspace(kv, "mistakes").await;
    refused(rows.index("i0").list((), 1, None).await, ErrorKind::NotFound);
    refused(rows.create_index("i0", ["author"]).await, ErrorKind::InvalidArgument);
    refused(rows.create_index("i0", ["entity"; 5]).await, ErrorKind::TooLarge);
    assert!(ok(rows.indexes().await).is_empty());
    ok(rows.put("a/1", r#"{"a":1,"b":2}"#).await);
    for number in 0..8 {
        ok(rows.create_index(format!("i{number}"), ["$.a"]).await);
    }
    refused(rows.create_index("i8", ["$.a"]).await, ErrorKind::TooLarge);
    refused(rows.create_index("i0", ["$.b"]).await, ErrorKind::Conflict);
    ok(rows.create_index("i0", ["$.a"]).await);
    assert_eq!(ok(rows.indexes().await).len(), 8);
    let index = rows.index("i0");
    for wrong in [index.scan((1, 2)), index.scan(1).gt(0), index.scan(()).gt(0).lt("z")] {
        refused(wrong.list(1, None).await, ErrorKind::InvalidArgument);
    }

    assert!(ok(rows.drop_index("i0").await) && !ok(rows.drop_index("i0").await));
    ok(rows.create_index("i0", ["$.b"]).await);
    assert_eq!(found(index.scan(2)).await, ["a/1"]);
    assert!(found(index.scan(1)).await.is_empty(), "the entries went with their index");
}
