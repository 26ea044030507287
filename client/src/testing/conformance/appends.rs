//! Checks the Rust client's appends and absolute expiries.

use std::time::Duration;

use coracle_proto::append;
use futures_util::future::join_all;

use super::harness::{KEYSPACE, ok, refused, run_id};
use crate::client::Client;
use crate::error::ErrorKind;
use crate::request::Operation;

const HOUR: Duration = Duration::from_secs(3_600);

pub(super) async fn numbers_have_no_gaps_and_rise_with_versions(kv: &Client) {
    let (chat, name) = (kv.keyspace(KEYSPACE), format!("append{}", run_id()));
    let (prefix, counter) = (format!("{name}/msg/"), format!("{name}/last"));
    let post = || Operation::append(prefix.clone(), "hello", counter.clone());
    let alone = |_| chat.append(prefix.clone(), "hello", counter.clone()).into_future();
    let mut appended: Vec<_> = join_all((0..20).map(alone)).await.into_iter().map(ok).collect();
    appended.sort_by_key(|it| it.written.version);
    assert!(appended.iter().map(|it| it.number).eq(1..=20), "{appended:?}");

    ok(chat.touch(counter.clone(), HOUR).await);
    let expiry = ok(chat.get(counter.clone()).await).expect("a counter").expires_at_ms;
    let elsewhere = Operation::put(format!("{name}-other/seen"), "");
    let refusing = [post(), elsewhere.clone().if_present()];
    assert_eq!(ok(chat.batch(refusing).await).applied, None, "it draws no number");
    let done = ok(chat.batch([elsewhere, post(), post().ttl(2 * HOUR)]).await);
    assert_eq!((done.results[1].counter, done.results[2].counter), (21, 22));
    let number = ok(chat.transact(|tx| std::future::ready(tx.apply_append(post()))).await);
    assert_eq!(number.get(), Some(23));

    let stored = ok(chat.scan(..).prefix(prefix.clone()).list(99, None).await).entries;
    let keys = (1..=23).map(|number| append::key(prefix.as_bytes(), number));
    assert!(stored.iter().map(|pair| pair.key.to_vec()).eq(keys), "{stored:?}");
    assert!(stored[20].expires_at_ms.is_none() && stored[21].expires_at_ms > expiry);
    let last = ok(chat.get(counter).await).expect("a counter");
    assert_eq!((&last.value[..], last.expires_at_ms), (&b"23"[..], expiry));
}

pub(super) async fn a_wrong_append_changes_nothing(kv: &Client) {
    let (chat, name) = (kv.keyspace(KEYSPACE), format!("wrong{}", run_id()));
    let (prefix, counter) = (format!("{name}/msg/"), format!("{name}/last"));
    let post = |counter: &str| chat.append(prefix.clone(), "new", counter.to_owned());
    let first = ok(post(&counter).await);
    for (value, kind) in [
        ("0", ErrorKind::ConditionFailed),
        ("-1", ErrorKind::ConditionFailed),
        ("many", ErrorKind::InvalidArgument),
    ] {
        ok(chat.put(counter.clone(), value).await);
        refused(post(&counter).await, kind);
        assert_eq!(ok(chat.get(counter.clone()).await).expect("a counter").value, value);
    }
    refused(post("elsewhere/last").await, ErrorKind::CrossEntity);
    refused(kv.append(prefix.clone(), "new", counter).await, ErrorKind::CrossEntity);
    let within = |entity| {
        Operation::append(format!("{name}{entity}/"), "new", format!("{name}{entity}/last"))
    };
    refused(chat.batch([within("a"), within("b")]).await, ErrorKind::InvalidArgument);
    let stored = ok(chat.scan(..).prefix(name).list(9, None).await).entries;
    assert_eq!((stored.len(), stored[1].version), (2, first.written.version));
}

pub(super) async fn an_expiry_passes_from_key_to_key(kv: &Client) {
    let (chat, name) = (kv.keyspace(KEYSPACE), format!("expiry{}", run_id()));
    let key = |rest: &str| format!("{name}{rest}");
    ok(chat.put(key("/message"), "").ttl(HOUR).await);
    let at = ok(chat.get(key("/message")).await).expect("just written").expires_at_ms;
    ok(chat.put(key("/put"), "").expires_at_ms(at).await);
    let writes = [
        Operation::append(key("/n/"), "", key("/last")),
        Operation::touch(key("/last"), None),
        Operation::increment(key("-other/likes"), 1),
        Operation::increment(key("-other/stock"), 1).within(0..),
        Operation::put_keep_ttl(key("-third/kept"), ""),
    ];
    assert!(ok(chat.batch(writes.map(|it| it.expires_at_ms(at))).await).applied.is_some());
    let stored = ok(chat.scan(..).prefix(name.clone()).list(9, None).await).entries;
    assert_eq!(Vec::from_iter(stored.iter().map(|pair| pair.expires_at_ms)), [at; 7]);

    let past_ms = 1_000_000_000_000_u64;
    ok(chat.put(key("/put"), "gone").expires_at_ms(past_ms).await);
    assert_eq!(ok(chat.get(key("/put")).await), None);
    let gone = Operation::put(key("/last"), "7").expires_at_ms(past_ms);
    let done = ok(chat.batch([gone, Operation::increment(key("/last"), 1)]).await);
    assert_eq!(done.results[1].counter, 1, "the key is absent within its batch too");
    let put = || chat.put(key("/put"), "");
    refused(put().expires_at_ms(past_ms - 1).await, ErrorKind::InvalidArgument);
    refused(put().expires_at_ms(at).ttl(HOUR).await, ErrorKind::InvalidArgument);
}
