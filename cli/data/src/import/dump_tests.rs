//! Tests importing the dumps of other stores, from the file to the keys of a fake cluster.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_cli_base::args::{Column, RecordFormat};
use coracle_cli_base::encoding::escape;
use coracle_cli_base::export_file::{FIRST_MARK, INCOMPLETE, write};
use coracle_cli_base::failure::Exit;
use coracle_client::testing::FakeCluster;
use futures_util::TryStreamExt;

use super::*;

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

const SCAN: &str = r#"{
    "Items": [
        { "id": { "S": "a" }, "name": { "S": "Ann]" } },
        { "id": { "S": "b" }, "name": { "L": [{ "N": "1.50" }] } }
    ],
    "Count": 2,
    "ScannedCount": 2,
    "ConsumedCapacity": { "TableName": "people", "CapacityUnits": 0.5 }
}
"#;

fn column(name: &str) -> Option<Column> {
    Some(Column::Name(name.to_owned()))
}

struct Testbed {
    cluster: FakeCluster,
    keyspace: Keyspace,
    options: ImportOptions,
    dir: tempfile::TempDir,
    /// The messages of the last import.
    notes: Arc<Mutex<String>>,
}

impl Testbed {
    async fn new() -> Testbed {
        let (cluster, dir) = (FakeCluster::start(), tempfile::tempdir().unwrap());
        let options =
            ImportOptions { concurrency: 4, ..ImportOptions::of(dir.path().join("dump")) };
        let keyspace = cluster.client().await.keyspace("default");
        // The response carries the fake cluster's time.
        keyspace.get("a").await.unwrap();
        Testbed { keyspace, cluster, options, dir, notes: Arc::default() }
    }

    async fn import(&self, text: &str) -> Result<ImportState, Failure> {
        std::fs::write(&self.options.file, text).unwrap();
        let notes = self.notes.clone();
        notes.lock().unwrap().clear();
        let output = Output::new(&Global::default())
            .with_listener(move |note| notes.lock().unwrap().push_str(note));
        import_all(&self.options, &self.keyspace, &output).await
    }

    fn notes(&self) -> String {
        self.notes.lock().unwrap().clone()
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
        let mut bench = Testbed::new().await;
        let flag = if expected == etcd { "--accept-leases" } else { "--accept-flags" };
        let what = bench.import(&text).await.unwrap_err().what;
        assert!(what.contains(flag), "{what}");
        assert_eq!(bench.keys().await, expected[..1], "{text}");
        let accept = &mut bench.options.accept;
        (accept.leases, accept.flags) = (expected == etcd, expected == consul);
        bench.import(&text).await.expect(&text);
        assert_eq!(bench.keys().await, expected, "{text}");
    }
}

#[tokio::test]
async fn a_dump_of_etcd_without_values_is_imported_only_on_request() {
    let mut bench = Testbed::new().await;
    let text = r#"{"header":{"revision":9},"kvs":[{"key":"YS8x","version":1}],"count":1}"#;
    assert!(bench.import(text).await.unwrap_err().what.contains("--accept-no-values"));
    bench.options.accept.no_values = true;
    assert_eq!(bench.import(text).await.unwrap().records, 1);
}

#[tokio::test]
async fn a_value_is_replaced_only_on_request() {
    let mut bench = Testbed::new().await;
    (bench.options.resume, bench.options.limit) = (Some(bench.dir.path().join("state")), Some(1));
    let text = "a\t1\nb\t1\nc\t1\nc\t1\nd\t1\n";
    bench.import(text).await.unwrap();
    // The interrupted run has written `b`, and an application `d`.
    bench.keyspace.put("b", "1").await.unwrap();
    bench.keyspace.put("d", "newer").await.unwrap();
    bench.options.limit = None;
    let failure = bench.import(text).await.unwrap_err();
    assert!(failure.what.contains("dump:5") && failure.exit == Exit::Precondition, "{failure:?}");
    bench.options.on_bad = OnBad::Keep(None);
    let state = bench.import(text).await.unwrap();
    assert_eq!((state.records, state.skipped), (4, 1));
    assert_eq!(bench.keys().await, ["a=1", "b=1", "c=1", "d=newer"]);
    (bench.options.resume, bench.options.replace) = (None, true);
    bench.import(&std::fs::read_to_string(state.bad_file.unwrap()).unwrap()).await.unwrap();
    assert_eq!(bench.keys().await, ["a=1", "b=1", "c=1", "d=1"]);
}

#[tokio::test]
async fn nothing_of_a_cut_export_is_written() {
    let line = write(RecordFormat::Ndjson, b"a", b"1", None);
    let first = line.replace('\n', &format!("{}\n", FIRST_MARK));
    for text in ["a\t1\nb\t22", &first, &format!("{line}{}\n", INCOMPLETE)] {
        let mut bench = Testbed::new().await;
        bench.options.on_bad = OnBad::Skip;
        let what = bench.import(text).await.expect_err(text).what;
        assert!(what.contains("--accept-cut-off"), "{what}");
        assert_eq!(bench.keys().await, [""; 0]);
        bench.options.accept.cut_off = true;
        assert_eq!(bench.import(text).await.unwrap().skipped, 0);
        assert_eq!(bench.keys().await[0], "a=1");
    }
}

#[tokio::test]
async fn a_record_above_the_header_is_skipped_only_on_request() {
    let mut bench = Testbed::new().await;
    let text = "a,1\nkey,value\nb,2\n";
    assert!(bench.import(text).await.unwrap_err().what.contains("--accept-titles"));
    bench.import("Title,\nkey,value\nc,3\n").await.unwrap();
    bench.options.accept.titles = true;
    bench.import(text).await.unwrap();
    assert_eq!(bench.keys().await, ["b=2", "c=3"]);
}

#[tokio::test]
async fn different_items_never_share_a_key() {
    let mut bench = Testbed::new().await;
    let item =
        |pk, sk| format!("{{\"Item\":{{\"pk\":{{\"S\":\"{pk}\"}},\"sk\":{{\"S\":\"{sk}\"}}}}}}\n");
    (bench.options.table.key_column, bench.options.replace) = (column("pk"), true);
    let what = bench.import(&(item("a", "1") + &item("a", "2"))).await.unwrap_err().what;
    assert!(what.contains("dump:2") && what.contains("--sort-column"), "{what}");
    bench.options.table.sort_column = Some("sk".to_owned());
    let items = item("a/b", "c") + &item("a", "b/c");
    let what = bench.import(&items).await.unwrap_err().what;
    assert!(what.contains("dump:2") && what.contains("--sort-separator"), "{what}");
    bench.options.table.sort_separator = Some("#".to_owned());
    bench.import(&items).await.unwrap();
    for key in ["a/b#c", "a#b/c"] {
        assert!(bench.keyspace.get(key).await.unwrap().is_some(), "{key}");
    }
}

#[tokio::test]
async fn the_dates_and_uuids_of_mongoexport_are_read() {
    let mut bench = Testbed::new().await;
    let table = &mut bench.options.table;
    (table.key_column, table.expires_column) = (column("_id"), column("end"));
    let end_ms = bench.cluster.now_ms() + 3_600_000;
    let id = r#"{"$binary":{"base64":"OyQRAeK7QlWMr0E2xWapYg==","subType":"04"}}"#;
    let date = coracle_proto::utc::rfc3339(end_ms);
    let line = format!(r#"{{"_id":{id},"end":{{"$date":"{date}"}}}}"#);
    bench.import(&line).await.unwrap();
    let entry = bench.keyspace.get("3b241101-e2bb-4255-8caf-4136c566a962").await.unwrap().unwrap();
    assert!(entry.expires_at_ms.unwrap().abs_diff(end_ms) < 60_000);
    for (from, to, why) in [(r#":"04""#, r#":"03""#, "subtype 04"), ("Z\"", "\"", "with a zone")] {
        let what = bench.import(&line.replace(from, to)).await.unwrap_err().what;
        assert!(what.contains(why), "{what}");
    }
    let parsed = record::Lifetime::parse(b"2030-01-01 01:00:00+01:00");
    assert_eq!(parsed, Ok(record::Lifetime::UntilMs(1_893_456_000_000)));
}

#[tokio::test]
async fn a_dump_of_redis_may_begin_with_keys_of_other_types() {
    let mut bench = Testbed::new().await;
    bench.options.on_bad = OnBad::Skip;
    let text = "ERROR,\"WRONGTYPE\"\n".repeat(25) + "\"a\",\"Zo\\xc3\\xab\",-1\n";
    assert_eq!(bench.import(&text).await.unwrap().skipped, 25);
    let table = &mut bench.options.table;
    (table.key_column, table.value_column) = (Some(Column::Number(1)), Some(Column::Number(2)));
    assert!(bench.import(&text).await.unwrap_err().what.contains("--format redis"));
    assert_eq!(bench.keys().await, ["a=Zoë"]);
}

#[tokio::test]
async fn the_last_record_of_a_key_wins_with_thousands_in_flight() {
    let mut bench = Testbed::new().await;
    bench.options.replace = true;
    (bench.options.format, bench.options.concurrency) = (Some(RecordFormat::Tsv), 4_096);
    let text: String = (0..6_000).map(|line| format!("{:04}\t{line}\n", line % 3_000)).collect();
    let state = bench.import(&text).await.unwrap();
    assert_eq!((state.records, state.repeats.records), (6_000, 3_000));
    let expected: Vec<_> = (0..3_000).map(|key| format!("{key:04}={}", key + 3_000)).collect();
    assert_eq!(bench.keys().await, expected);
}

#[tokio::test]
async fn a_repeated_key_does_not_end_a_batch() {
    let mut bench = Testbed::new().await;
    bench.options.replace = true;
    (bench.options.format, bench.options.concurrency) = (Some(RecordFormat::Tsv), 4_096);
    let text: String = (0..3_000).map(|line| format!("{:04}\t{}\n", line / 3, line % 3)).collect();
    assert_eq!(bench.import(&text).await.unwrap().records, 3_000);
    assert!(bench.cluster.counts().writes < 1_500, "{:?}", bench.cluster.counts());
    assert_eq!(bench.keys().await, Vec::from_iter((0..1_000).map(|key| format!("{key:04}=2"))));
}

#[tokio::test]
async fn records_travel_in_batches() {
    let mut bench = Testbed::new().await;
    bench.keyspace = bench.cluster.client().await.keyspace("default");
    bench.keyspace.get("a").await.unwrap();
    (bench.options.format, bench.options.concurrency) = (Some(RecordFormat::Tsv), 256);
    let text: String = (0..5_000).map(|line| format!("{line:04}\t1\n")).collect();
    assert_eq!(bench.import(&text).await.unwrap().records, 5_000);
    assert!((1..2_500).contains(&bench.cluster.counts().writes), "{:?}", bench.cluster.counts());
    assert_eq!(bench.keys().await.len(), 5_000);
}

#[tokio::test]
async fn a_refused_record_among_many_is_named_and_the_import_resumes_there() {
    let mut bench = Testbed::new().await;
    (bench.options.format, bench.options.concurrency) = (Some(RecordFormat::Tsv), 4_096);
    bench.options.resume = Some(bench.dir.path().join("state"));
    let key = |line| if line == 700 { "k".repeat(5_000) } else { format!("{line:04}") };
    let text: String = (1..=1_000).map(|line| format!("{}\t1\n", key(line))).collect();
    let failure = bench.import(&text).await.unwrap_err();
    assert!(failure.what.contains("line 700"), "{failure:?}");
    bench.options.on_bad = OnBad::Skip;
    let state = bench.import(&text).await.unwrap();
    assert_eq!((state.earlier, state.records, state.skipped), (699, 999, 1));
    assert!(bench.notes().contains("dump:700"), "{}", bench.notes());
    assert_eq!(bench.keys().await.len(), 999);
}

#[tokio::test]
async fn a_record_does_not_wait_for_the_next_line() {
    let mut bench = Testbed::new().await;
    bench.options.concurrency = 4_096;
    let (reader, mut writer) = std::io::pipe().unwrap();
    let (queue, input) = ReadAhead::pair(bench.options.concurrency);
    let (reader, format) = (std::io::BufReader::new(reader), RecordFormat::Tsv);
    let records = record::Records::new(reader, format, Position::default());
    spawn_detached(move || queue.fill(records)).unwrap();
    let (output, state) = (Output::new(&Global::default()), ImportState::default());
    let mut run = ImportRun::new(&bench.options, &bench.keyspace, &output, format, state, None);
    let trickle = async {
        for key in ["a", "b", "c"] {
            std::io::Write::write_all(&mut writer, format!("{key}\t1\n").as_bytes()).unwrap();
            while bench.keyspace.get(key).await.unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        drop(writer);
    };
    let both = async { tokio::join!(run.write_all(input), trickle).0 };
    tokio::time::timeout(PATIENCE, both).await.unwrap().unwrap();
    assert_eq!((run.state.records, run.state.done), (3, true));
}

#[tokio::test]
async fn an_old_export_brings_back_the_keys_that_have_not_expired() {
    for format in [RecordFormat::Ndjson, RecordFormat::Tsv] {
        let mut bench = Testbed::new().await;
        let is_tsv = format == RecordFormat::Tsv;
        bench.options.table.expires_column = is_tsv.then_some(Column::Number(3));
        let (now_ms, year_ms) = (bench.cluster.now_ms(), 365 * 86_400_000);
        let records = [("a", None), ("b", Some(now_ms - year_ms)), ("c", Some(now_ms + year_ms))];
        let lines = records.map(|(key, at_ms)| write(format, key.as_bytes(), b"1", at_ms));
        let state = bench.import(&lines.concat()).await.unwrap();
        assert_eq!((state.records, state.expired, state.expiring), (2, 1, 1), "{format:?}");
        assert_eq!(bench.keys().await, ["a=1", "c=1"]);
    }
}

#[tokio::test]
async fn a_third_column_of_times_is_not_taken_for_an_expiry() {
    let bench = Testbed::new().await;
    for at_ms in [1_500_000_000_000, bench.cluster.now_ms() + 3_600_000] {
        let failure = bench.import(&format!("a\t1\t{at_ms}\n")).await.unwrap_err();
        assert!(format!("{failure:?}").contains("--expires-column 3"), "{failure:?}");
        assert_eq!(bench.keys().await, [""; 0]);
    }
}

#[tokio::test]
async fn the_json_lines_of_a_scan_are_records() {
    let bench = Testbed::new().await;
    let at_ms = bench.cluster.now_ms() + 3_600_000;
    let line = r#"{"key":{"utf8":"a"},"value":{"base64":"/w=="},"version":"7","expiresAtMs":AT}"#;
    let state = bench.import(&line.replace("AT", &at_ms.to_string())).await.unwrap();
    assert_eq!((state.expiring, bench.keys().await), (1, vec![r"a=\xff".to_owned()]));
}

#[tokio::test]
async fn a_column_of_past_times_is_doubted() {
    let mut bench = Testbed::new().await;
    bench.options.table.expires_column = column("created");
    let now_ms = bench.cluster.now_ms();
    let (recent, old) = (now_ms - 86_400_000, now_ms - 35 * 86_400_000);
    let what = bench.import(&format!("key,value,created\na,1,{recent}\n")).await.unwrap_err().what;
    assert!(what.contains("--expires-column created has passed"), "{what}");
    for text in [
        format!("key,value,created\na,1,{old}\nb,1,\n"),
        format!("key\tvalue\tcreated\na\t1\t{old}\nb\t1\t\n"),
    ] {
        let what = bench.import(&text).await.expect_err(&text).what;
        assert!(what.contains("dump:2") && what.contains("--expires-column holds"), "{what}");
    }
    // This table looks like an export, and a resumed import must fail again.
    bench.options.table.expires_column = Some(Column::Number(3));
    bench.options.resume = Some(bench.dir.path().join("state"));
    for _ in 0..2 {
        let what = bench.import(&format!("a\t1\t{old}\nb\t1\t{recent}\n")).await.unwrap_err().what;
        assert!(what.contains("nothing was imported"), "{what}");
    }
}

#[tokio::test]
async fn a_dump_resumes_within_its_line() {
    let mut bench = Testbed::new().await;
    bench.options.accept.leases = true;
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
    bench.options.accept.flags = true;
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
    bench.options.replace = true;
    let failure = bench.import(DYNAMODB).await.unwrap_err();
    assert!(failure.what.contains("--key-column") && failure.what.contains("at, data, id"));
    bench.options.table.key_column = column("id");
    bench.options.table.expires_column = column("ttl");
    bench.options.accept.no_expiry = true;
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
async fn a_wrong_name_of_the_time_to_live_is_refused() {
    let mut bench = Testbed::new().await;
    let seconds = bench.cluster.now_ms() / 1_000 + 3_600;
    let item = DYNAMODB.replace("\"0\"", &format!("\"{seconds}\""));
    bench.options.table.key_column = column("id");
    bench.options.table.expires_column = column("TTL");
    assert!(bench.import(&item).await.unwrap_err().what.contains("has ttl, not TTL"));
    bench.options.table.expires_column = column("expires");
    assert!(bench.import(&item).await.unwrap_err().what.contains("--expires-column expires"));
    bench.options.table.expires_column = column("ttl");
    assert!(bench.import(&item).await.unwrap_err().what.contains("another value or expiry"));
    bench.options.replace = true;
    let result = describe(&bench.import(&item).await.unwrap(), "k");
    assert_eq!(result, "1 record in keyspace k; read as dynamodb; 1 key got an expiry");
    assert_eq!(bench.notes(), "");
}

#[tokio::test]
async fn items_with_odd_times_can_be_kept_as_the_error_says() {
    for is_ms in [true, false] {
        let mut bench = Testbed::new().await;
        let time = if is_ms { bench.cluster.now_ms() } else { 3_600 };
        let scan = SCAN.replace("\"a\" },", &format!(r#""a" }}, "ttl": {{"N":"{time}"}},"#));
        bench.options.table.key_column = column("id");
        bench.options.table.expires_column = column("ttl");
        let what = bench.import(&scan).await.unwrap_err().what;
        assert!(what.contains("dump:3") && what.contains("without --expires-column"), "{what}");
        assert_eq!(what.contains("is in milliseconds"), is_ms, "{what}");
        bench.options.on_bad = OnBad::Keep(None);
        bench.options.accept.no_expiry = true;
        let saved = bench.import(&scan).await.unwrap().bad_file.unwrap();
        bench.options.table.expires_column = None;
        bench.import(&std::fs::read_to_string(saved).unwrap()).await.unwrap();
        assert_eq!(bench.keys().await.len(), 2);
    }
}

#[tokio::test]
async fn a_scan_of_dynamodb_is_read_if_it_is_whole() {
    let mut bench = Testbed::new().await;
    assert!(bench.import(SCAN).await.unwrap_err().what.ends_with("has: id, name"));
    bench.options.table.key_column = column("id");
    bench.options.table.value_column = column("name");
    for more in [r#""LastEvaluatedKey":{"id":{"S":"b"}},"Count""#, r#""NextToken":"e30=","Count""#]
    {
        let page = SCAN.replace("\"Count\"", more);
        assert!(bench.import(&page).await.unwrap_err().what.contains("more items"), "{page}");
        assert_eq!(bench.import(&format!("{page}{SCAN}")).await.unwrap().records, 4);
    }
    assert!(bench.import(&SCAN[..SCAN.len() - 9]).await.unwrap_err().what.contains("middle"));
    assert_eq!(bench.keys().await, ["a=Ann]", "b=[1.50]"]);
    assert_eq!(bench.import(r#"{"Count":0,"Items":[]}"#).await.unwrap().records, 0);

    bench.options.resume = Some(bench.dir.path().join("state"));
    for (limit, earlier, records) in [(Some(1), 0, 1), (None, 1, 2), (None, 2, 2)] {
        bench.options.limit = limit;
        let state = bench.import(SCAN).await.unwrap();
        assert_eq!((state.earlier, state.records), (earlier, records));
    }
}

#[tokio::test]
async fn an_empty_part_of_an_export_has_no_records() {
    let mut bench = Testbed::new().await;
    bench.options.table.key_column = column("id");
    bench.options.table.sort_column = Some("at".to_owned());
    bench.options.table.expires_column = column("ttl");
    assert_eq!((bench.import("").await.unwrap().records, bench.notes()), (0, String::new()));
}

#[tokio::test]
async fn members_of_json_lines_keep_their_text() {
    let mut bench = Testbed::new().await;
    bench.options.replace = true;
    let line =
        r#"{"id": 12345678901234567890123, "n\u0061me": "Zo\u00eb\n", "z": {"b":1.10,"a":"},"}}"#;
    bench.options.table.key_column = column("id");
    for (name, value) in
        [(None, line), (column("name"), "Zoë\n"), (column("z"), r#"{"b":1.10,"a":"},"}"#)]
    {
        bench.options.table.value_column = name;
        bench.import(&format!("{line}\r\n")).await.unwrap();
        let entry = bench.keyspace.get("12345678901234567890123").await.unwrap().unwrap();
        assert_eq!(entry.value, value);
    }
    bench.options.table.expires_column = column("end");
    let later = bench.cluster.now_ms() + 3_600_000;
    let lines =
        format!("{{\"id\":1,\"z\":1,\"end\":{later}}}\n{{\"id\":2,\"z\":1,\"end\":null}}\n");
    let state = bench.import(&lines).await.unwrap();
    assert_eq!((state.records, state.expiring), (2, 1));
    for (line, why) in [
        (r#"{"id":1}"#, "no member z, only: id"),
        (r#"{"id":null,"z":1}"#, "string or a number"),
        (r#"{"id":1,"z":1,"z":2}"#, "twice"),
        (r#"{"id":1,"z":1,"End":1}"#, "has End, not end"),
        (r#"{"id":1,"z":1,"end":"soon"}"#, "not a time"),
        (r#"{"id":1,"z":1}{"id":2,"z":1}"#, "trailing"),
    ] {
        let what = bench.import(line).await.unwrap_err().what;
        assert!(what.contains("dump:1") && what.contains(why), "{what}");
    }
}

#[tokio::test]
async fn the_typed_ids_and_times_of_mongoexport_are_read() {
    let mut bench = Testbed::new().await;
    let table = &mut bench.options.table;
    (table.key_column, table.value_column) = (column("_id"), column("v"));
    table.expires_column = column("end");
    let lines = r#"{"_id":{"$oid":"5ca4bbcea2dd94ee58162a68"},"v":{"$numberInt":"1"}}
        {"_id": { "$numberLong": "7" },"v":"b","end":{"$date":{"$numberLong":"LATER"}}}"#;
    let lines = lines.replace("LATER", &(bench.cluster.now_ms() + 3_600_000).to_string());
    assert_eq!(bench.import(&lines).await.unwrap().expiring, 1);
    assert_eq!(bench.keys().await, [r#"5ca4bbcea2dd94ee58162a68={"$numberInt":"1"}"#, "7=b"]);
    for id in [r#"{"day":"1"}"#, r#"{"$oid":"1","day":2}"#, r#"[{"$oid":"1"}]"#] {
        let failure = bench.import(&format!(r#"{{"_id":{id},"v":1}}"#)).await.expect_err(id);
        assert!(failure.what.contains("string or a number"), "{failure:?}");
    }
}

#[tokio::test]
async fn json_lines_are_not_taken_for_a_dump_because_of_one_name() {
    for member in
        [r#""flags":0"#, r#""header":{}"#, r#""mod_revision":1"#, r#""Item":{}"#, r#""Items":[]"#]
    {
        let mut bench = Testbed::new().await;
        let line = format!(r#"{{{member},"key":"blue","value":"true"}}"#);
        let what = bench.import(&line).await.unwrap_err().what;
        assert!(what.contains("--value-column"), "{what}");
        bench.options.table.value_column = column("value");
        bench.import(&line).await.unwrap();
        assert_eq!(bench.keys().await, ["blue=true"]);
    }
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
    let state = bench.import(&(rows.join("\n") + "\n")).await.unwrap();
    assert_eq!((state.records, state.expired, state.skipped), (2, 1, 2));
    assert_eq!(bench.keys().await, [r#"a=Zoë, "Z"\\a\x07\n"#, "b=1"]);
    assert!(bench.keyspace.get("b").await.unwrap().unwrap().expires_at_ms.is_some());
    let cut = format!("{later}\n\"c\",\"1\"");
    assert!(bench.import(&cut).await.unwrap_err().what.contains("cut off"));
}

#[tokio::test]
async fn repeated_keys_are_counted_and_only_bad_records_are_a_failure() {
    let mut bench = Testbed::new().await;
    let rows = "key,value\n1.2E+15,a\nb,b\n1.2E+15,c\n1.2E+15,d\n";
    let what = bench.import(rows).await.unwrap_err().what;
    assert!(what.contains("dump:4") && what.contains("an earlier record"), "{what}");
    assert_eq!(bench.keys().await, ["1.2E+15=a", "b=b"]);
    bench.options.replace = true;
    let state = bench.import(rows).await.unwrap();
    let text = "4 records in keyspace k, 2 of them with a repeated key (first on line 4); \
        read as csv; 0 keys got an expiry";
    assert_eq!((describe(&state, "k").as_str(), verdict(&state, false)), (text, Ok(())));
    assert_eq!(bench.keys().await, ["1.2E+15=d", "b=b"]);

    bench.options.on_bad = OnBad::Skip;
    let state = bench.import("{\"id\":1}\n{\"id\":2}\n").await.unwrap();
    assert_eq!(verdict(&state, false).unwrap_err().exit, Exit::Failed);
    assert_eq!(verdict(&bench.import("").await.unwrap(), false), Ok(()));
}
