//! Tests the audit log on an in-memory disk, in paused time.

#![allow(clippy::disallowed_methods, reason = "`tokio::test` blocks on its runtime")]

use std::fmt;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use coracle_storage_env::exec::WorkerStep;
use coracle_storage_env::fs::faulty::{FaultyFs, Loss};
use coracle_storage_env::fs::{read_file, write_file_atomic};
use coracle_storage_env::{Job, Task, Wake};
use serde_json::{Value, json};
use tracing::span;

use super::event::{DETAIL_BYTES_MAX, LINE_KEY_BYTES_MAX};
use super::queue::{BYTES_MAX, LINES_MAX, REFUSALS_MAX, WINDOW};
use super::*;

const PATH: &str = "/audit.log";
const MOMENT: Duration = Duration::from_millis(1);

/// Runs jobs immediately, at a fixed wall time.
struct Env;

impl Exec for Env {
    fn worker(&self, _: &str, _: WorkerStep) -> Wake {
        unreachable!("the audit log starts no worker")
    }

    fn blocking(&self, job: Job) {
        job();
    }

    fn spawn(&self, _: &'static str, _: Task) {
        unreachable!("the audit log spawns no task")
    }
}

impl Clock for Env {
    fn now_ms(&self) -> u64 {
        1_700_000_000_123
    }
}

fn open(destination: Destination, fs: &FaultyFs) -> Result<Arc<Audit>, String> {
    Audit::new(destination, Arc::new(fs.clone()), Arc::new(Env), Arc::new(Env))
}

/// An audit log whose task runs only when the test lets it.
struct Harness {
    fs: FaultyFs,
    audit: Arc<Audit>,
    stop: CancellationToken,
    task: Pin<Box<dyn Future<Output = ()>>>,
}

impl Harness {
    fn new() -> Harness {
        Harness::with(Destination::File(PATH.into()), FaultyFs::new(1))
    }

    fn with(destination: Destination, fs: FaultyFs) -> Harness {
        let (audit, stop) = (open(destination, &fs).unwrap(), CancellationToken::new());
        let task = Box::pin(audit.clone().run(stop.clone()));
        Harness { fs, audit, stop, task }
    }

    async fn run_for(&mut self, time: Duration) {
        assert!(tokio::time::timeout(time, &mut self.task).await.is_err(), "it ended early");
    }

    async fn stop(&mut self) {
        self.stop.cancel();
        self.task.as_mut().await;
    }
}

fn text(fs: &FaultyFs, path: &str) -> String {
    String::from_utf8(read_file(fs, Path::new(path)).unwrap()).unwrap()
}

fn lines(fs: &FaultyFs) -> Vec<Value> {
    text(fs, PATH).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Sums the counts of the lines of one kind.
fn count(lines: &[Value], kind: &str) -> usize {
    let of_kind = lines.iter().filter(|line| line["coracle.kind"] == kind);
    of_kind.map(|line| line["coracle.count"].as_u64().unwrap() as usize).sum()
}

fn event(kind: Kind, detail: &str) -> Event {
    Event {
        kind,
        action: "put",
        principal: "cert:checkout".to_owned(),
        source: Some("10.0.0.7:5000".to_owned()),
        keyspace: Some("shop".to_owned()),
        keys: Vec::new(),
        detail: detail.to_owned(),
        error: matches!(kind, Kind::Refusal | Kind::WouldRefuse).then_some("NOT_ALLOWED"),
        is_uncertain: false,
    }
}

#[tokio::test(start_paused = true)]
async fn line_has_ecs_fields_and_text_cannot_break_it() {
    let mut harness = Harness::new();
    harness.audit.set_node(3);
    let keys = vec![Bytes::from("größe\n"), Bytes::from_static(&[0xff, 0])];
    harness.audit.record(Event { keys, ..event(Kind::Data, "\"}\n{\"a\":1") });
    harness.run_for(MOMENT).await;
    let expected = json!({
        "@timestamp": "2023-11-14T22:13:20.123Z",
        "event.dataset": "coracle.audit",
        "event.category": ["database"],
        "event.action": "put",
        "event.outcome": "success",
        "user.name": "cert:checkout",
        "source.address": "10.0.0.7",
        "source.port": 5000,
        "message": "\"}\n{\"a\":1",
        "coracle.kind": "data",
        "coracle.node": 3,
        "coracle.count": 1,
        "coracle.keyspace": "shop",
        "coracle.keys": ["größe\n"],
        "coracle.keys_base64": ["/wA="],
    });
    assert_eq!(lines(&harness.fs), [expected]);
}

#[test]
fn timestamps_follow_the_calendar() {
    assert_eq!(line::rfc3339(0), "1970-01-01T00:00:00.000Z");
    assert_eq!(line::rfc3339(951_868_799_999), "2000-02-29T23:59:59.999Z");
    assert_eq!(line::rfc3339(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
}

#[tokio::test(start_paused = true)]
async fn equal_refusals_within_a_second_are_one_line() {
    let mut harness = Harness::new();
    for port in 1..=100 {
        let (source, keys) = (Some(format!("10.0.0.7:{port}")), vec![Bytes::from("private")]);
        harness.audit.record(Event { source, keys, ..event(Kind::Refusal, "no grant") });
        harness.run_for(MOMENT).await;
    }
    harness.audit.record(event(Kind::WouldRefuse, "no grant"));
    assert!(lines(&harness.fs).is_empty());
    harness.run_for(WINDOW).await;
    let written = lines(&harness.fs);
    assert_eq!((written.len(), count(&written, "refusal")), (2, 100));
    assert_eq!(written[0]["event.outcome"], "failure");
    assert_eq!(written[0]["error.code"], "NOT_ALLOWED");
    assert_eq!(written[1]["event.outcome"], "unknown");
    assert!(!text(&harness.fs, PATH).contains("private"));
    assert_eq!(harness.audit.queue.lock().window_end(), None, "an idle log has no timer");

    harness.audit.record(event(Kind::Refusal, "no grant"));
    harness.run_for(2 * WINDOW).await;
    assert_eq!(lines(&harness.fs).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn floods_leave_room_for_admin_events_and_losses_are_counted() {
    let mut harness = Harness::new();
    let operations = harness.fs.ops();
    for kind in [Kind::Data, Kind::Refusal, Kind::Admin] {
        (0..LINES_MAX).for_each(|n| harness.audit.record(event(kind, &n.to_string())));
    }
    assert_eq!(harness.fs.ops(), operations, "recording touches no disk");
    harness.stop().await;
    let written = lines(&harness.fs);
    let counts = ["data", "refusal", "admin"].map(|kind| count(&written, kind));
    assert_eq!(counts, [LINES_MAX / 2, LINES_MAX / 4 + REFUSALS_MAX, LINES_MAX / 4]);
    let lost = 3 * LINES_MAX - counts.iter().sum::<usize>();
    assert_eq!((harness.audit.lost(), count(&written, "lost")), (lost as u64, lost));
}

#[test]
fn queue_is_bounded_in_bytes() {
    let audit = open(Destination::Log, &FaultyFs::new(1)).unwrap();
    let large = event(Kind::Admin, &"x".repeat(DETAIL_BYTES_MAX));
    (0..BYTES_MAX / DETAIL_BYTES_MAX).for_each(|_| audit.record(large.clone()));
    assert!((1..200).contains(&audit.lost()), "{}", audit.lost());
}

#[test]
fn long_texts_are_cut_and_many_keys_take_several_lines() {
    let keys: Vec<Bytes> = (0..5).map(|n| vec![n; LINE_KEY_BYTES_MAX / 2].into()).collect();
    let large = Event { keys: keys.clone(), ..event(Kind::Data, &"€".repeat(DETAIL_BYTES_MAX)) };
    let entries = large.into_entries(0);
    assert_eq!(entries.len(), 3);
    assert!(entries.iter().flat_map(|entry| &entry.event.keys).eq(&keys));
    let detail = &entries[0].event.detail;
    assert!(detail.ends_with("€…") && detail.len() <= DETAIL_BYTES_MAX + "…".len());
}

#[test]
fn a_long_administrative_act_is_logged_whole() {
    let detail =
        format!("{}{}--to cert:last", "read shop --to cert:é; ".repeat(600), "€".repeat(4_000));
    let entries = event(Kind::Admin, &detail).into_entries(0);
    let parts: Vec<&str> = entries.iter().map(|entry| entry.event.detail.as_str()).collect();
    assert_eq!(parts.concat(), detail);
    assert!(parts[0].ends_with("; ") && parts.iter().all(|part| part.len() <= DETAIL_BYTES_MAX));
}

#[tokio::test(start_paused = true)]
async fn admin_events_survive_a_power_cut() {
    let mut harness = Harness::new();
    harness.audit.record(event(Kind::Admin, "grant"));
    harness.run_for(MOMENT).await;
    assert_eq!(count(&lines(&harness.fs.crash(Loss::All)), "admin"), 1);
}

#[tokio::test(start_paused = true)]
async fn stop_makes_everything_durable_and_later_events_are_lost() {
    let mut harness = Harness::new();
    harness.audit.record(event(Kind::Data, ""));
    harness.audit.record(event(Kind::Refusal, ""));
    harness.run_for(MOMENT).await;
    harness.stop().await;
    assert_eq!(lines(&harness.fs.crash(Loss::All)).len(), 2);
    harness.audit.record(event(Kind::Admin, ""));
    assert_eq!(harness.audit.lost(), 1);
}

#[tokio::test(start_paused = true)]
async fn full_disk_loses_lines_counts_them_and_recovers() {
    let mut harness = Harness::new();
    harness.fs.fail_writes_as_full(1);
    (0..3).for_each(|_| harness.audit.record(event(Kind::Admin, "lost")));
    harness.run_for(MOMENT).await;
    assert_eq!((harness.audit.lost(), text(&harness.fs, PATH).as_str()), (3, ""));
    for _ in 0..2 {
        harness.audit.record(event(Kind::Admin, "kept"));
        harness.run_for(MOMENT).await;
    }
    let written = lines(&harness.fs);
    assert_eq!((count(&written, "admin"), count(&written, "lost")), (2, 3));
}

#[test]
fn torn_line_does_not_corrupt_the_next() {
    let fs = FaultyFs::new(1);
    write_file_atomic(&fs, Path::new(PATH), b"whole\nto").unwrap();
    let file = AuditFile::new(Arc::new(fs.clone()), PATH.into()).unwrap();
    file.append("next\n", false).unwrap();
    assert_eq!(text(&fs, PATH), "whole\nto\nnext\n");
}

#[test]
fn rotation_keeps_the_newest_eight_files_and_fills_gaps() {
    let fs = FaultyFs::new(1);
    let mut file = AuditFile::new(Arc::new(fs.clone()), PATH.into()).unwrap();
    file.bytes_max = 7;
    (10..30).for_each(|n| file.append(&format!("{n}\n"), false).unwrap());
    assert_eq!(fs.read_dir(Path::new("/")).unwrap().len(), 8);
    assert_eq!([text(&fs, PATH), text(&fs, "/audit.log.7")], ["28\n29\n", "14\n15\n"]);

    fs.remove_file(Path::new("/audit.log.1")).unwrap();
    file.append("30\n", false).unwrap();
    assert_eq!([text(&fs, "/audit.log.1"), text(&fs, "/audit.log.7")], ["28\n29\n", "14\n15\n"]);

    fs.remove_file(Path::new(PATH)).unwrap();
    file.append("31\n", false).unwrap();
    assert_eq!(text(&fs, PATH), "31\n");
}

#[test]
fn unwritable_file_fails_the_start() {
    let error = open(Destination::File("/missing/a".into()), &FaultyFs::new(1)).err().unwrap();
    assert!(error.contains("/missing/a") && error.contains("observability.audit"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn off_writes_and_loses_nothing() {
    let mut harness = Harness::with(Destination::Off, FaultyFs::new(1));
    (0..=LINES_MAX).for_each(|_| harness.audit.record(event(Kind::Admin, "")));
    harness.stop().await;
    assert_eq!((harness.audit.lost(), harness.fs.ops()), (0, 0));
}

/// Collects the messages at the audit target, unless it hides them.
#[derive(Default)]
struct Collector {
    hides: AtomicBool,
    messages: Mutex<Vec<String>>,
}

impl tracing::Subscriber for Collector {
    fn register_callsite(&self, _: &tracing::Metadata<'_>) -> tracing::subscriber::Interest {
        tracing::subscriber::Interest::sometimes()
    }

    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.target() == LOG_TARGET && !self.hides.load(Ordering::Relaxed)
    }

    fn event(&self, event: &tracing::Event<'_>) {
        if self.enabled(event.metadata()) {
            event.record(&mut |_: &tracing::field::Field, value: &dyn fmt::Debug| {
                self.messages.lock().push(format!("{value:?}"));
            });
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

#[tokio::test(start_paused = true)]
async fn log_gets_the_lines_and_hidden_ones_count_as_lost() {
    let collector = Arc::new(Collector::default());
    let _default = tracing::subscriber::set_default(collector.clone());
    let mut harness = Harness::with(Destination::Log, FaultyFs::new(1));
    harness.audit.record(event(Kind::Admin, "shown"));
    harness.run_for(MOMENT).await;
    let line: Value = serde_json::from_str(&collector.messages.lock().concat()).unwrap();
    assert_eq!((&line["message"], harness.audit.lost()), (&json!("shown"), 0));

    collector.hides.store(true, Ordering::Relaxed);
    harness.audit.record(event(Kind::Admin, "hidden"));
    harness.run_for(MOMENT).await;
    assert_eq!(harness.audit.lost(), 1);
    assert!(harness.audit.failure().unwrap().contains("observability.log_filter"));
}
