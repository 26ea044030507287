//! Tests `coracle top` and `coracle node log`, and that no key or value reaches logs, metrics or a
//! support report.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_cli_base::encoding::hex;
use coracle_client::admin::NewKeyspace;
use coracle_client::{EntityRule, Keyspace, Operation};
use coracle_server_base::net::{http_get, http_get_over};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{Fixture, until};
use crate::offline::text;

/// The time within which a hot key must be listed.
const LIMIT: Duration = Duration::from_secs(10);

const KEY: &str = "MarkedKey4711";
const VALUE: &str = "MarkedValue0815";

/// Returns the rows of a view.
async fn top(bench: &Fixture, view: &str) -> Vec<Value> {
    let (out, _) = bench.expect(&["top", view, "-o", "json"], 0).await;
    let document: Value = serde_json::from_str(&out).unwrap();
    document["items"].as_array().unwrap_or_else(|| panic!("{out}")).clone()
}

/// Sends 500 operations a second to one shard, forever. Three keys have 5 % each.
async fn skewed_load(shop: &Keyspace) {
    let mut ticks = tokio::time::interval(Duration::from_millis(40));
    for tick in 0..u64::MAX {
        ticks.tick().await;
        let cold = |numbers: std::ops::Range<u64>| numbers.map(move |n| format!("e/{tick}-{n}"));
        let gets = cold(0..9).chain(["e/get".to_owned()]).map(|key| shop.get(key).into_future());
        let multi = shop.multi_get(cold(9..17).chain(["e/multi".to_owned()]));
        let put = shop.put("e/put", "1");
        // A failure only lowers the load.
        let _ = tokio::join!(join_all(gets), multi.into_future(), put.into_future());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_finds_hot_keys_and_names_missing_nodes() {
    let mut bench = Fixture::start(3).await;
    let new = NewKeyspace { entity_rule: EntityRule::Delimiter(b'/'), ..NewKeyspace::new("shop") };
    bench.cluster.client().admin().create_keyspace(new).await.unwrap();
    let shop = bench.cluster.client().keyspace("shop");
    let watch = async {
        let mut keys = Vec::new();
        let hot = [("get", "reads"), ("multi", "reads"), ("put", "writes")];
        until("the hot keys are listed", LIMIT, async || {
            keys = top(&bench, "keys").await;
            hot.iter().all(|(name, kind)| {
                let key = json!({ "utf8": format!("e/{name}") });
                let rate = format!("{kind}PerSecond");
                keys.iter().any(|row| row["key"] == key && row[&rate].as_u64() > Some(0))
            })
        })
        .await;
        let (nodes, shards) = tokio::join!(top(&bench, "nodes"), top(&bench, "shards"));
        assert!(nodes.iter().any(|node| node["readP99Us"].as_u64() > Some(0)), "{nodes:?}");
        assert!(nodes.iter().any(|node| node["requestsPerSecond"].as_f64() > Some(0.0)));
        assert!(shards[0]["readsPerSecond"].as_f64() > Some(0.0), "{shards:?}");
        assert!(keys.iter().all(|key| key["shard"] == shards[0]["id"]), "{keys:?}");
    };
    tokio::select! {
        () = skewed_load(&shop) => unreachable!("the load never ends"),
        () = watch => {}
    }
    bench.kill(2).await;
    let (table, notes) = bench.expect(&["top", "keys", "--once"], 0).await;
    assert!(table.starts_with("SHARD"), "{table}");
    assert!(notes.contains("no figures from n3 (down)"), "{notes}");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_and_doctor_name_a_contended_entity_but_a_support_report_does_not() {
    let bench = Fixture::start(1).await;
    let keyspace = bench.cluster.client().keyspace("default");
    let outdated = keyspace.put(KEY, "1").await.unwrap().version;
    for key in [KEY, "ballot"] {
        keyspace.put(key, "2").await.unwrap();
    }
    let load = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        loop {
            ticks.tick().await;
            let late = std::iter::repeat_n(Operation::put(KEY, "3").if_version(outdated), 10);
            let puts = late.chain([Operation::put("ballot", "3").if_absent()]);
            join_all(puts.map(|put| keyspace.batch([put]).into_future())).await;
        }
    };
    let watch = async {
        let named = format!("most are on {KEY} in keyspace default");
        until("doctor names the entity", 3 * LIMIT, async || {
            let said = text(&bench.run_with(&["doctor"], b"").await.stdout);
            said.contains("INFO keys_contended") && said.contains(&named)
        })
        .await;
        let rows = top(&bench, "conflicts").await;
        let entities: Vec<_> = rows.iter().map(|row| &row["entity"]["utf8"]).collect();
        assert_eq!(entities, [KEY]);
        let support = text(&bench.run_with(&["support"], b"").await.stdout);
        assert!(support.contains("coracle_conflicts_total{"), "{support}");
        assert_eq!(forms(KEY).iter().find(|form| support.contains(*form)), None);
    };
    tokio::select! {
        () = load => unreachable!("the load never ends"),
        () = watch => {}
    }
    bench.stop().await;
}

/// Sends an HTTP request to the port for nodes, which may reset the connection.
async fn call_as_stranger(peer: SocketAddr) {
    let _ = http_get_over(TcpStream::connect(peer).await.unwrap(), "n1", "/metrics").await;
}

fn read_log(path: &Path) -> String {
    text(&std::fs::read(path).unwrap())
}

/// Returns the texts in which a marker may appear: plain, hex, base64 and as a list of bytes.
fn forms(marker: &str) -> Vec<String> {
    let bytes = marker.as_bytes();
    let list = format!("{bytes:?}").trim_matches(['[', ']']).to_owned();
    let mut forms = vec![marker.to_owned(), hex(bytes), hex(bytes).to_uppercase()];
    forms.extend([list.replace(' ', ""), list]);
    // Base64 depends on the marker's offset in the encoded bytes.
    forms.extend((0..3).map(|skipped| STANDARD.encode(&bytes[skipped..skipped + 9])));
    forms
}

/// Makes requests with marked keys and values. Some are slow, and some fail.
async fn marked_requests(bench: &Fixture) {
    let client = bench.cluster.client();
    for number in 0..4 {
        client.put(format!("{KEY}/{number}"), VALUE.repeat(50_000)).await.unwrap();
    }
    client.put(KEY, VALUE).await.unwrap();
    client.multi_get([KEY; 200]).await.unwrap();
    let [put, cross] = [format!("check {KEY} --if-absent"), format!("put {KEY}2 {VALUE}")];
    let commands: [(&[&str], bool); 6] = [
        (&["scan", "--prefix", KEY, "--keys-only"], true),
        (&["put", KEY, VALUE, "--if-absent"], false),
        (&["increment", KEY], false),
        (&["batch", &put, &cross], false),
        (&["get", KEY, "--keyspace", "missing"], false),
        (&["delete", KEY, "--if-value", VALUE], true),
    ];
    for (args, succeeds) in commands {
        let output = bench.run_with(args, b"").await;
        assert_eq!(output.status.success(), succeeds, "{args:?}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raised_log_level_returns_and_reveals_no_key_or_value() {
    let mut bench = Fixture::prepare(3, &["observability.slow_request=1ms"]).await;
    bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let specs: Vec<_> = (0..3).map(|at| bench.cluster.process(at).spec().clone()).collect();
    bench.expect(&["node", "log", "n9", "debug"], 2).await;
    bench.expect(&["node", "log", "n1", "debug", "--for", "2d"], 2).await;
    for node in ["n1", "n2", "n3"] {
        bench.expect(&["node", "log", node, "trace", "--for", "10m"], 0).await;
    }
    // A node logs at level debug that a connection did not come from a node.
    let (first, first_log) = (specs[0].ports, specs[0].log());
    let debug_lines = || read_log(&first_log).matches("handshake failed").count();
    call_as_stranger(first.peer).await;
    until("a debug line", LIMIT, async || debug_lines() > 0).await;

    marked_requests(&bench).await;
    let slow = top(&bench, "slow").await;
    let has_stage = |slow: &Value| slow["stages"][1]["name"] == "replicate";
    assert!(slow.iter().any(|slow| slow["operation"] == "put" && has_stage(slow)), "{slow:?}");
    let support = text(&bench.run_with(&["support"], b"").await.stdout);
    assert!(support.contains("handshake failed") && support.contains("slow request"), "{support}");
    let mut texts = vec![support, format!("{slow:?}")];
    for spec in &specs {
        let metrics = http_get(spec.ports.http, "/metrics").await.unwrap().into_body();
        assert!(metrics.contains("coracle_requests_total"), "{metrics}");
        texts.extend([metrics, read_log(&spec.log())]);
    }
    for form in forms(KEY).into_iter().chain(forms(VALUE)) {
        let line = texts.iter().flat_map(|text| text.lines()).find(|line| line.contains(&form));
        assert_eq!(line, None, "{form}");
    }

    bench.expect(&["node", "log", "n1", "debug", "--for", "1ms"], 0).await;
    let has_returned = async || read_log(&first_log).contains("log level applies again");
    until("the configured level", LIMIT, has_returned).await;
    let before = debug_lines();
    call_as_stranger(first.peer).await;
    assert_eq!(debug_lines(), before);
    bench.stop().await;
}
