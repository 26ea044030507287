//! Tests importing the dumps of other stores, from the file to the keys of a fake cluster.

use coracle_client::testing::FakeCluster;
use futures_util::TryStreamExt;

use super::*;
use crate::args::{Column, RecordFormat, Table};
use crate::encoding::escape;
use crate::failure::Exit;

const ETCD: &str = concat!(
    r#"{"header":{"cluster_id":17237436991929493444,"member_id":9372538179322589801,"revision":9,"#,
    r#""raft_term":2},"kvs":[{"key":"YS8x","create_revision":2,"mod_revision":2,"version":1,"#,
    r#""value":"/wA="},{"key":"Yg==","create_revision":3,"mod_revision":9,"version":2,"#,
    r#""lease":7587869750331243012}],"count":2}"#,
    "\n"
);

const CONSUL: &str = "[\n\t{\n\t\t\"key\": \"a/}\\\"]\",\n\t\t\"flags\": 0,\n\t\t\"value\": \
    \"Wm/Dqw==\"\n\t},\n\t{\n\t\t\"key\": \"b/\",\n\t\t\"flags\": 42,\n\t\t\"value\": \"\"\n\t}\n]\n";

const DYNAMODB: &str = concat!(
    r#"{"Item":{"id":{"S":"a"},"at":{"N":"7"},"data":{"B":"/wA="},"ttl":{"N":"0"},"#,
    r#""more":{"M":{"l":{"L":[{"NULL":true},{"BOOL":false},{"SS":["\""]}]},"#,
    r#""n":{"NS":["12345678901234567890.123456789"]}}}}}"#,
    "\n"
);

struct Testbed {
    cluster: FakeCluster,
    keyspace: Keyspace,
    options: ImportOptions,
    dir: tempfile::TempDir,
}

impl Testbed {
    async fn new() -> Testbed {
        let (cluster, dir) = (FakeCluster::start(), tempfile::tempdir().unwrap());
        let options = ImportOptions {
            file: dir.path().join("dump"),
            format: None,
            table: Table::default(),
            resume: None,
            origin: String::new(),
            on_bad: OnBad::Stop,
            limit: None,
            concurrency: 4,
            patience: PATIENCE,
        };
        let keyspace = cluster.client().await.keyspace("default");
        // The response carries the fake cluster's time.
        keyspace.get("a").await.unwrap();
        Testbed { keyspace, cluster, options, dir }
    }

    async fn import(&self, text: &str) -> Result<ImportState, Failure> {
        std::fs::write(&self.options.file, text).unwrap();
        import_all(&self.options, &self.keyspace, &Output::new(&Global::default())).await
    }

    /// Returns `key=value` for all keys.
    async fn keys(&self) -> Vec<String> {
        let pairs = self.keyspace.scan(..).stream();
        let lines = pairs.map_ok(|pair| format!("{}={}", escape(&pair.key), escape(&pair.value)));
        lines.try_collect().await.unwrap()
    }
}

#[tokio::test]
async fn dumps_of_etcd_and_consul_are_read_as_they_are() {
    let (etcd, consul) = ([r"a/1=\xff\x00", "b="], ["a/}\"]=Zoë", "b/="]);
    let pretty = format!("{:#}", serde_json::from_str::<serde_json::Value>(ETCD).unwrap());
    for (text, expected) in [
        (ETCD.to_owned(), etcd),
        (pretty, etcd),
        (format!("{{\"header\":{{\"revision\":1}}}}\n{ETCD}{ETCD}"), etcd),
        (CONSUL.to_owned(), consul),
        (format!("\u{feff}{}", CONSUL.replace('\n', "\r\n")), consul),
    ] {
        let bench = Testbed::new().await;
        bench.import(&text).await.expect(&text);
        assert_eq!(bench.keys().await, expected, "{text}");
    }
}

#[tokio::test]
async fn the_last_record_of_a_key_wins_with_thousands_in_flight() {
    let mut bench = Testbed::new().await;
    (bench.options.format, bench.options.concurrency) = (Some(RecordFormat::Tsv), 4_096);
    let text: String = (0..6_000).map(|line| format!("{:04}\t{line}\n", line % 3_000)).collect();
    let state = bench.import(&text).await.unwrap();
    assert_eq!((state.records, state.repeats.records), (6_000, 3_000));
    let expected: Vec<_> = (0..3_000).map(|key| format!("{key:04}={}", key + 3_000)).collect();
    assert_eq!(bench.keys().await, expected);
}

#[tokio::test]
async fn a_dump_resumes_within_its_line() {
    let mut bench = Testbed::new().await;
    bench.options.resume = Some(bench.dir.path().join("state"));
    for (limit, earlier, records) in [(Some(1), 0, 1), (None, 1, 2), (None, 2, 2)] {
        bench.options.limit = limit;
        let state = bench.import(ETCD).await.unwrap();
        assert_eq!((state.earlier, state.records), (earlier, records));
    }
}

#[tokio::test]
async fn an_incomplete_dump_fails() {
    let mut bench = Testbed::new().await;
    bench.options.on_bad = OnBad::Skip;
    let limited = ETCD.replace("\"count\"", "\"more\":true,\"count\"");
    let unclosed = CONSUL.trim_end_matches(['\n', ']']);
    for (text, why) in [(&ETCD[..200], "middle"), (unclosed, "middle"), (&limited, "--limit")] {
        let failure = bench.import(text).await.expect_err(text);
        assert!(failure.what.contains(why), "{failure:?}");
    }
}

#[tokio::test]
async fn bad_records_of_a_dump_can_be_corrected_and_imported() {
    let mut bench = Testbed::new().await;
    bench.options.on_bad = OnBad::Keep(None);
    let state = bench.import(&CONSUL.replace("Wm/Dqw==", "!")).await.unwrap();
    assert_eq!((state.records, state.skipped), (1, 1));
    let saved = std::fs::read_to_string(state.bad_file.unwrap()).unwrap();
    bench.import(&saved.replace('!', "MQ==")).await.unwrap();
    assert_eq!(bench.keys().await, ["a/}\"]=1", "b/="]);
}

#[tokio::test]
async fn dynamodb_items_keep_their_digits() {
    let mut bench = Testbed::new().await;
    let failure = bench.import(DYNAMODB).await.unwrap_err();
    assert!(failure.what.contains("--key-column") && failure.what.contains("at, data, id"));
    let column = |name: &str| Some(Column::Name(name.to_owned()));
    bench.options.table.key_column = column("id");
    bench.options.table.expires_column = column("ttl");
    bench.import(DYNAMODB).await.unwrap();
    let item = concat!(
        r#"{"at":7,"data":"/wA=","id":"a","more":{"l":[null,false,["\""]],"#,
        r#""n":[12345678901234567890.123456789]},"ttl":0}"#
    );
    let entry = bench.keyspace.get("a").await.unwrap().unwrap();
    assert_eq!((&entry.value[..], entry.expires_at_ms), (item.as_bytes(), None));

    bench.options.table.sort_column = Some("at".to_owned());
    bench.options.table.value_column = column("data");
    let seconds = bench.cluster.now_ms() / 1_000 + 3_600;
    bench.import(&DYNAMODB.replace("\"0\"", &format!("\"{seconds}\""))).await.unwrap();
    let entry = bench.keyspace.get("a/7").await.unwrap().unwrap();
    assert_eq!(entry.value, &b"\xff\0"[..]);
    assert!(entry.expires_at_ms.unwrap().abs_diff(seconds * 1_000) < 60_000);
}

#[tokio::test]
async fn redis_rows_are_unescaped_and_their_expiry_is_not_guessed() {
    let mut bench = Testbed::new().await;
    bench.options.on_bad = OnBad::Skip;
    let later = format!(r#""b","1",{}"#, bench.cluster.now_ms() + 3_600_000);
    let rows = [
        r#"ERROR,"WRONGTYPE Operation against a key holding the wrong kind of value""#,
        r#""a","Zo\xc3\xab, \"Z\"\\a\a\n",-1"#,
        &later,
        r#""gone",NULL,-2"#,
        r#""ttl","1",3600"#,
    ];
    let state = bench.import(&rows.join("\n")).await.unwrap();
    assert_eq!((state.records, state.expired, state.skipped), (2, 1, 2));
    assert_eq!(bench.keys().await, [r#"a=Zoë, "Z"\\a\x07\n"#, "b=1"]);
    assert!(bench.keyspace.get("b").await.unwrap().unwrap().expires_at_ms.is_some());
}

#[tokio::test]
async fn repeated_keys_are_counted_and_only_bad_records_are_a_failure() {
    let mut bench = Testbed::new().await;
    let state = bench.import("key,value\n1.2E+15,a\nb,b\n1.2E+15,c\n1.2E+15,d\n").await.unwrap();
    let text = "4 records in keyspace k, 2 of them with a repeated key (first on line 4)";
    assert_eq!((describe(&state, "k").as_str(), verdict(&state)), (text, Ok(())));
    assert_eq!(bench.keys().await, ["1.2E+15=d", "b=b"]);

    bench.options.on_bad = OnBad::Skip;
    let state = bench.import("{\"id\":1}\n{\"id\":2}\n").await.unwrap();
    assert_eq!(verdict(&state).unwrap_err().exit, Exit::Failed);
    assert_eq!(verdict(&bench.import("").await.unwrap()), Ok(()));
}
