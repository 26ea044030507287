//! Tests `coracle watch`, `coracle subscription` and `coracle queue` against a real node.

use std::process::Stdio;
use std::time::Duration;

use coracle_client::Operation;
use coracle_client::queue::Retries;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{Fixture, until};
use crate::offline::coracle;

/// Longest wait for anything, sized for a loaded machine.
const DEADLINE: Duration = Duration::from_secs(60);

async fn run(bench: &Fixture, line: &str, code: i32) -> (String, String) {
    bench.expect(&line.split(' ').collect::<Vec<_>>(), code).await
}

async fn json(bench: &Fixture, line: &str) -> Value {
    let (out, _) = run(bench, &format!("{line} -o json"), 0).await;
    serde_json::from_str(&out).unwrap_or_else(|error| panic!("{line}: {error}: {out}"))
}

/// Runs a write in the keyspace `orders`, and returns its version.
async fn write(bench: &Fixture, line: &str) -> String {
    json(bench, &format!("{line} -k orders")).await["version"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_subscriptions_and_queues() {
    let bench = Fixture::start(1).await;
    run(&bench, "keyspace create orders --entity delimiter:/ --history 1h", 0).await;
    live_watch(&bench).await;
    let version = write(&bench, "put 7/state open").await;
    resumed_watch(&bench, &version).await;
    limited_watches_see_each_change_once(&bench, &version).await;
    a_quiet_watch_ends_with_its_pipe(&bench).await;
    subscriptions(&bench, &version).await;
    queues(&bench).await;
    retry_all_runs_each_task_once(&bench).await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_change_log_is_a_setting_of_the_keyspace() {
    let bench = Fixture::start(1).await;
    let created = json(&bench, "keyspace create orders --change-log off").await;
    assert_eq!(created["changeLog"], "off");
    assert!(run(&bench, "keyspace ls", 0).await.0.contains(" off"));
    let (_, err) = run(&bench, "watch -k orders", 1).await;
    assert!(err.contains("coracle keyspace set orders --change-log on"), "{err}");
    for line in ["create queues", "create subscriptions", "set queues", "set subscriptions"] {
        let (_, err) = run(&bench, &format!("keyspace {line} --change-log off"), 2).await;
        assert!(err.contains("leave it on"), "{err}");
    }
    let admin = bench.cluster.client().admin();
    let refused = admin.set_change_log("system", false, false).await.unwrap_err();
    assert!(refused.to_string().contains("reserved"), "{refused}");
    run(&bench, "keyspace set orders", 2).await;

    run(&bench, "keyspace create orders --change-log off", 0).await;
    run(&bench, "keyspace set orders --history 1h", 0).await;
    let (_, err) = run(&bench, "subscription create mailer -k orders", 1).await;
    assert!(err.contains("--change-log on"), "{err}");

    let on = json(&bench, "keyspace set orders --change-log on").await;
    assert!(on["changeLog"] == "on" && on["historyMs"] == 3_600_000, "{on}");
    let version = write(&bench, "put a 1").await;
    write(&bench, "put b 2").await;
    run(&bench, &format!("watch -k orders --after {version} --limit 1"), 0).await;
    bench.stop().await;
}

async fn live_watch(bench: &Fixture) {
    write(bench, "put 5/a old").await;
    let line = "watch -k orders --prefix 5/ --with-snapshot --limit 2 -o jsonl --endpoints";
    let mut command = coracle(bench.home.path(), &line.split(' ').collect::<Vec<_>>());
    command.arg(bench.endpoints()).stdout(Stdio::piped());
    let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = async || -> Value {
        let line = tokio::time::timeout(DEADLINE, lines.next_line()).await;
        serde_json::from_str(&line.expect("each event is flushed").unwrap().unwrap()).unwrap()
    };
    assert_eq!(next().await["value"]["utf8"], "old");
    assert_eq!(next().await["type"], "resolved");
    until("the node counts the watch", DEADLINE, async || {
        run(bench, "support", 0).await.0.contains("coracle_watches 1")
    })
    .await;
    let version = write(bench, "put 5/b new --ttl 1h").await;
    let mut event = next().await;
    while event["type"] == "resolved" {
        event = next().await;
    }
    assert_eq!((&event["type"], &event["key"]["utf8"]), (&"put".into(), &"5/b".into()));
    assert!(event["version"] == version && event["expiresAtMs"].is_u64(), "{event}");
    assert!(child.wait().await.unwrap().success());
}

async fn resumed_watch(bench: &Fixture, after: &str) {
    write(bench, "put 8/state open").await;
    write(bench, "put 7/state paid").await;
    let deleted = write(bench, "delete 7/state").await;
    let watch = format!("watch -k orders --after {after} --limit 2");
    for (flags, expected) in [
        ("--prefix 7/", "put\t7/state\tpaid\ndelete\t7/state\t\n"),
        ("--start 7 --end 8 --keys-only", "put\t7/state\ndelete\t7/state\n"),
        ("--prefix 7/ --with-before", "put\t7/state\tpaid\topen\ndelete\t7/state\t\tpaid\n"),
    ] {
        assert_eq!(run(bench, &format!("{watch} {flags}"), 0).await.0, expected);
    }
    let list = json(bench, &format!("{watch} --prefix 7/ --with-before")).await;
    let [.., resolved] = &list["items"].as_array().unwrap()[..] else { panic!("{list}") };
    assert!(resolved["type"] == "resolved" && resolved["version"] == deleted, "{list}");
    let mut items = list["items"].as_array().unwrap().iter();
    let last = items.rfind(|item| item["type"] != "resolved").unwrap();
    assert!(last["type"] == "delete" && last["version"] == deleted, "{list}");
    assert!(last["value"].is_null() && last["before"]["value"]["utf8"] == "paid", "{list}");

    let (out, err) = run(bench, "watch -k orders --after 1 --limit 1", 8).await;
    assert!(out.is_empty() && err.contains("--with-snapshot"), "{out}{err}");
    assert!(run(bench, "watch -o json", 2).await.1.contains("-o jsonl"));
    assert!(run(bench, "watch -k nowhere", 1).await.1.contains("keyspace ls"));
}

async fn limited_watches_see_each_change_once(bench: &Fixture, after: &str) {
    for line in ["put 9/a 1", "put 9/b 2", "put 9/c 3 --ttl 1h"] {
        write(bench, line).await;
    }
    let mut after = after.to_owned();
    for key in ["9/a", "9/b", "9/c"] {
        let line = format!("watch -k orders --prefix 9/ --after {after} --limit 1 -o wide");
        let (out, _) = run(bench, &line, 0).await;
        let puts: Vec<&str> = out.lines().filter(|line| line.starts_with("put")).collect();
        assert!(puts.len() == 1 && puts[0].contains(key), "{out}");
        assert_eq!(puts[0].contains("\texpires 2"), key == "9/c", "{out}");
        after = out.lines().last().unwrap().strip_prefix("resolved\t").expect(&out).to_owned();
    }
}

async fn a_quiet_watch_ends_with_its_pipe(bench: &Fixture) {
    let line = "watch -k orders --prefix 9/a --with-snapshot --endpoints";
    let mut command = coracle(bench.home.path(), &line.split(' ').collect::<Vec<_>>());
    command.arg(bench.endpoints()).stdout(Stdio::piped());
    let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "put\t9/a\t1");
    drop(lines);
    assert!(tokio::time::timeout(DEADLINE, child.wait()).await.unwrap().unwrap().success());
}

async fn subscriptions(bench: &Fixture, version: &str) {
    assert_eq!(run(bench, "subscription ls --no-headers", 0).await.0, "");
    let (_, err) = run(bench, "queue dead thumbnails", 1).await;
    assert!(err.contains("coracle queue create") && !err.contains("keyspace create"), "{err}");
    let create = "subscription create mailer -k orders --prefix 7/";
    assert!(run(bench, &format!("{create} --keep 2h"), 0).await.0.contains("mailer created"));
    let (_, err) = run(bench, &format!("{create} --keep 3h"), 8).await;
    assert!(err.contains("--keep from 2h to 3h") && err.contains("subscription set"), "{err}");
    run(bench, "subscription create mailer -k orders", 8).await;
    run(bench, "subscription create late -k orders --after 5", 8).await;
    run(bench, "subscription seek mailer --after 5", 8).await;
    run(bench, "subscription set mailer", 2).await;
    let (set, _) = run(bench, "subscription set mailer --attempts 10", 0).await;
    assert_eq!(set, "subscription mailer: --attempts from forever to 10\n");
    assert_eq!(run(bench, "subscription dead mailer --no-headers", 0).await.0, "");
    run(bench, "subscription dead nobody", 1).await;
    assert_eq!(json(bench, "subscription redeliver mailer").await["letters"], 0);
    assert_eq!(
        json(bench, "subscription seek mailer --with-snapshot --yes").await["state"],
        "loading"
    );
    let (again, _) = run(bench, create, 0).await;
    assert!(again.contains("already exists") && again.contains("for 2h"), "{again}");
    run(bench, "subscription create Mailer -k orders", 2).await;

    run(bench, &format!("subscription seek mailer --after {version}"), 0).await;
    let list = json(bench, "subscription ls").await;
    let mailer = &list["items"][0];
    assert!(mailer["acknowledged"] == version && mailer["prefix"]["utf8"] == "7/", "{list}");
    assert!(mailer["keepMs"] == 7_200_000 && mailer["members"] == 0, "{list}");
    assert!(run(bench, "subscription seek mailer --now", 2).await.1.contains("--yes"));
    let moved = json(bench, "subscription seek mailer --now --yes").await;
    let number = |text: &str| text.parse::<u64>().unwrap();
    assert!(number(moved["acknowledged"].as_str().unwrap()) > number(version), "{moved}");
    until("the node measures the lag", DEADLINE, async || {
        // A report is large, and the node measures only every ten seconds.
        tokio::time::sleep(Duration::from_secs(1)).await;
        run(bench, "support", 0).await.0.contains("coracle_subscription_lag_seconds{")
    })
    .await;

    let admin = bench.cluster.client().admin();
    until("the subscription keeps the change log on", DEADLINE, async || {
        let result = admin.set_change_log("orders", false, true).await;
        result.is_err_and(|error| error.to_string().contains("has a subscription"))
    })
    .await;
    run(bench, "keyspace set orders --change-log off", 2).await;

    let (_, err) = run(bench, "keyspace delete orders --dry-run", 0).await;
    assert!(err.contains("ends these subscriptions: mailer"), "{err}");

    assert!(run(bench, "subscription rm mailer", 2).await.1.contains("--yes"));
    assert_eq!(json(bench, "subscription rm mailer --yes").await["removed"], true);
    assert_eq!(json(bench, "subscription rm mailer --yes").await["removed"], false);
    assert_eq!(run(bench, "subscription ls --no-headers", 0).await.0, "");
}

async fn retry_all_runs_each_task_once(bench: &Fixture) {
    let kv = bench.cluster.client();
    let queue = kv.queue("hooks").retries(Retries { attempts: 1, ..Retries::default() });
    queue.create().await.unwrap();
    let pushes = (0..600).map(|_| Operation::push("hooks", "a"));
    assert!(kv.batch(pushes).await.unwrap().applied.is_some());
    let (runs, ran) = std::sync::mpsc::channel();
    let worker = tokio::spawn(queue.worker().concurrency(64).run(move |task| {
        runs.send(task.id).unwrap();
        async { Err("it fails again") }
    }));
    let all_die =
        || until("all are dead", DEADLINE, async || queue.info().await.unwrap().dead == 600);
    all_die().await;
    let first = Vec::from_iter(ran.try_iter());
    assert_eq!(run(bench, "queue retry hooks --all", 0).await.0, "600 tasks retried\n");
    all_die().await;
    let mut second = Vec::from_iter(ran.try_iter());
    second.sort();
    assert_eq!(second, Vec::from_iter(std::collections::BTreeSet::from_iter(first)));
    worker.abort();
}

async fn queues(bench: &Fixture) {
    run(bench, "queue create thumbnails", 0).await;
    assert!(run(bench, "queue push thumbnail a", 1).await.1.contains("no queue \"thumbnail\""));
    let queue = bench.cluster.client().queue("thumbnails");
    let queue = queue.retries(Retries { attempts: 10, ..Retries::default() });
    for body in ["a.jpg", "b.jpg", "c.jpg"] {
        queue.push(body).await.unwrap();
    }
    until("all tasks are dead", DEADLINE, async || {
        for task in queue.try_take(3).await.unwrap() {
            task.retry_after(Duration::ZERO).await.unwrap();
        }
        queue.info().await.unwrap().dead == 3
    })
    .await;
    let dead = json(bench, "queue dead thumbnails --limit 2").await;
    assert_eq!(dead["items"].as_array().unwrap().len(), 2, "{dead}");
    let task = &dead["items"][0];
    assert!(task["body"]["utf8"].as_str().unwrap().ends_with(".jpg"), "{dead}");
    assert_eq!(task["attempts"], 10);

    let retry = format!("queue retry thumbnails {}", task["id"].as_str().unwrap());
    assert_eq!(run(bench, &retry, 0).await.0, "1 task retried\n");
    assert!(run(bench, &retry, 3).await.1.contains("no dead task"));
    assert_eq!(run(bench, "queue retry thumbnails --all", 0).await.0, "2 tasks retried\n");
    let list = json(bench, "queue ls").await;
    let mut items = list["items"].as_array().unwrap().iter();
    let row = items.find(|row| row["name"] == "thumbnails").unwrap();
    let count = |name: &str| row[name].as_u64().unwrap();
    assert_eq!((count("due") + count("later"), count("dead")), (3, 0), "{list}");

    let pushed = json(bench, "queue push thumbnails d.jpg --delay 1h").await;
    let last = &json(bench, "queue peek thumbnails").await["items"][3];
    assert!(last["id"] == pushed["id"] && last["body"]["utf8"] == "d.jpg", "{last}");
    run(bench, &format!("queue discard thumbnails {}", pushed["id"].as_str().unwrap()), 3).await;
    assert_eq!(json(bench, "queue discard thumbnails --all --yes").await["deleted"], 0);
    assert!(run(bench, "queue purge thumbnails", 2).await.1.contains("--yes"));
    assert_eq!(run(bench, "queue purge thumbnails --yes", 0).await.0, "4 tasks deleted\n");
    for line in ["queue push thumbnails -", "queue push thumbnails @job.json"] {
        assert!(run(bench, line, 2).await.1.contains("--value-file"), "{line}");
    }
    run(bench, "queue push thumbnails @ada --literal", 0).await;
    bench.run_with(&["queue", "push", "thumbnails", "--value-file=-", "--delay=1h"], b"e").await;
    let bodies = queue.peek(9).await.unwrap().into_iter().map(|task| task.body);
    assert_eq!(Vec::from_iter(bodies), ["@ada", "e"]);
    assert_eq!(json(bench, "queue rm thumbnails --yes").await["removed"], true);
}
