//! Fills a standby from a folder, and switches over to it while a client stays connected. On the
//! way, switchovers are refused and aborted, and a delta is damaged. Also fails over after a
//! missing delta, which outdates a second standby, and opens that one without the bucket. A third
//! standby keeps the writes that a recovery of its primary loses.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use coracle_cli_commands::demo::cluster::LocalCluster;
use coracle_client::{Client, Entry, Event};
use coracle_proto::v1::change_standby_request::Step;
use coracle_proto::v1::{FailedChange, RetireStep};
use futures_util::StreamExt;
use prost::Message;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use super::records::Records;
use super::site::{self, Encryption, Site, TIMEOUT};
use crate::e2e::tools::succeeded;
use crate::e2e::{coracle, plan, run, until};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_keeps_versions_expiry_times_locks_and_watches() {
    let site = Site::start(1, Encryption::Off, &[]).await;
    let standby = empty_node(&site, &[]);
    let (east, west) = (site.bench.endpoints(), standby.nodes()[0].address());
    let (url, both) = (&site.url, format!("{west},{east}"));
    let on = async |endpoints: &str, command: &str| run_on(&site, endpoints, command).await;

    let builder = Client::builder().seeds([west.clone(), east.clone()]);
    let client = builder.operation_timeout(TIMEOUT).connect().await.unwrap();
    let mut import = start_import(&site, &both);
    import_key(&mut import, "imported early", &client).await;
    site.expect("subscription create idle -k default", 0).await;
    client.put("in the base", "1").ttl(HOUR).await.unwrap();
    client.put("deleted", "1").await.unwrap();
    site.expect("keyspace create cache", 0).await;
    site.back_up(" --continuous --without cache").await;
    let id = &make_standby(&site, &west).await;
    assert!(!on(&west, "put early 1 --timeout 1s").await.status.success());

    abort_a_switchover(&site, &west, id).await;
    stop_at_a_damaged_delta(&site, &west, client.put("damaged", "1").await.unwrap().version.0)
        .await;
    let switch = format!("standby promote {url} --from {east} --yes-i-mean {id}");
    let dropping = format!("{switch} --without cache --no-backup");
    assert_fails(on(&west, &dropping).await, 8, "with --accept-gap idle");
    let switch = format!("{switch} --accept-gap idle");
    let without = fail_after_the_retirement(&site, &west, &switch).await;

    succeeded("put through both clusters", on(&both, "put listed 1").await);
    client.put("in a delta", "2").ttl(HOUR).await.unwrap();
    client.delete("deleted").await.unwrap();
    let lock = client.lock("lock", HOUR).acquire().await.unwrap();
    let mut watch = client.watch(..).prefix("after").stream();
    watch.next().await.unwrap().unwrap();
    let (before, users) = (entries(&client).await, site.live("users").await);

    let elsewhere = format!("{switch} {without} --to {}-other --dry-run", site.bucket);
    assert_fails(on(&west, &elsewhere).await, 1, "backup.allow");
    let promote = format!("{switch} {without} --to {}/west", site.bucket);
    let planned = succeeded("plan", on(&west, &format!("{promote} --dry-run")).await);
    assert!(planned.contains("for the subscriptions idle, unless"), "{planned}");
    succeeded("status of a standby", on(&west, "status").await);
    succeeded("promote", on(&west, &promote).await);
    let (_, said) = site.expect("status", 4).await;
    assert!(said.contains("has retired"), "{said}");
    assert_eq!(entries(&client).await, before);
    assert_eq!(client.known_cluster().unwrap().id(), id.as_str());
    let exported = succeeded("export", on(&both, "export -k users").await);
    Records::parse(&exported).assert_equals(&users);
    assert!(!on(&east, "put late 1 --timeout 1s").await.status.success());
    let (_, warned) = site.expect(&format!("backup export {url} -k users"), 0).await;
    assert!(warned.contains(&format!("cluster {id} has taken over")), "{warned}");
    assert_fails(on(&west, &format!("init --nodes 1 --standby-of {url}")).await, 8, "taken over");

    let written = client.put("after", "3").await.unwrap();
    assert!(written.version > lock.token());
    let change = async {
        loop {
            if let Event::Change(change) = watch.next().await.unwrap().unwrap() {
                return change.version;
            }
        }
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, change).await, Ok(written.version));
    assert!(lock.release().await.unwrap(), "the holder has kept its lock");
    import_key(&mut import, "imported late", &client).await;
    assert!(import.wait().await.unwrap().success());
    client.close().await;
    standby.stop().await;
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_base_leads_past_a_missing_delta_and_a_failover_retires_a_running_primary() {
    let site = Site::start(1, Encryption::On, &[]).await;
    let keys = format!("backup.keys={}", site.dir.path().join("backup.key").display());
    let (standby, second) = (empty_node(&site, &[&keys]), empty_node(&site, &[]));
    let (west, north) = (standby.nodes()[0].address(), second.nodes()[0].address());
    let url = &site.source;
    site.expect("erase users --prefix 7/ --yes", 0).await;
    site.expect("access grant read users --to cert:shop", 0).await;
    // Enough keys for all arcs and shards, which sort before and after the others.
    let gone: Vec<_> = (0..8).flat_map(|n| [format!("!{n}/gone"), format!("~{n}/gone")]).collect();
    for key in &gone {
        site.expect(&format!("put {key} 1 -k users"), 0).await;
    }
    site.back_up(" --continuous").await;
    let (id, second_id) = (make_standby(&site, &west).await, make_standby(&site, &north).await);
    let first_users = site.live("users").await;

    let deleted = site.json("delete 1/name -k users").await;
    let version = deleted["version"].as_str().unwrap().parse().unwrap();
    fs::remove_file(delta_reaching(&site, version).await.1).unwrap();
    for key in &gone {
        site.expect(&format!("delete {key} -k users"), 0).await;
    }
    // Only a later delta shows that one is missing.
    let put = site.json("put 2/name changed -k users").await;
    delta_reaching(&site, put["version"].as_str().unwrap().parse().unwrap()).await;
    site.expect("backup now main", 0).await;
    succeeded("follow", run_on(&site, &west, &format!("standby follow {url} --once")).await);
    site.expect("put 3/name last -k users", 0).await;
    let users = site.live("users").await;

    let to = format!("{}/west", site.bucket);
    let promote = format!("standby promote {url} --lost --to {to} --yes-i-mean {id}");
    assert_fails(run_on(&site, &west, &promote).await, 8, "still writes");
    succeeded("promote", run_on(&site, &west, &format!("{promote} --accept-alive")).await);
    let exported = succeeded("export", run_on(&site, &west, "export -k users").await);
    Records::parse(&exported).assert_equals(&users);
    assert_eq!(site.json("standby status").await["state"], "superseded");
    standby.stop().await;

    open_an_outdated_standby(&site, &north, &second_id).await;
    let exported = succeeded("export", run_on(&site, &north, "export -k users").await);
    Records::parse(&exported).assert_equals(&first_users);
    second.stop().await;
    reopen_the_old_primary(&site).await;
    site.live("users").await.assert_equals(&users);
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_repeats_an_erasure_beyond_a_missing_delta_for_keys_and_dead_letters() {
    let site = Site::start(1, Encryption::Off, &[]).await;
    let standby = empty_node(&site, &[]);
    let west = standby.nodes()[0].address();
    site.expect("queue create mail-failed", 0).await;
    let client = Client::builder().seeds([site.bench.endpoints()]).connect().await.unwrap();
    for key in ["7/name", "8/name"] {
        let letter =
            FailedChange { keyspace: "users".into(), key: key.into(), ..Default::default() };
        client.queue("mail-failed").push(letter.encode_to_vec()).await.unwrap();
    }
    site.back_up(" --continuous").await;
    let id = make_standby(&site, &west).await;
    let next_delta = async || {
        let version = client.put("a", "1").await.unwrap().version.0;
        delta_reaching(&site, version).await.1
    };
    fs::remove_file(next_delta().await).unwrap();
    site.expect("erase users --prefix 7/ --yes", 0).await;
    next_delta().await;
    client.close().await;

    let promote = format!("standby promote {} --lost --no-backup --accept-alive", site.url);
    let promote = format!("{promote} --yes-i-mean {id}");
    succeeded("promote", run_on(&site, &west, &promote).await);
    assert_eq!(run_on(&site, &west, "get 7/name -k users").await.status.code(), Some(3));
    let client = Client::builder().seeds([west]).connect().await.unwrap();
    let tasks = client.keyspace("queues").scan(..).prefix("mail-failed/due/").stream();
    let tasks: Vec<_> = tasks.map(|task| task.unwrap().value).collect().await;
    assert!(tasks.len() == 1 && tasks[0].windows(6).any(|it| it == b"8/name"), "{tasks:?}");
    standby.stop().await;
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_begins_beside_that_of_a_living_cluster_only_on_request() {
    let site = Site::start(1, Encryption::Off, &[]).await;
    let other = empty_node(&site, &[]);
    let west = other.nodes()[0].address();
    site.back_up(" --continuous").await;
    let init = "init --nodes 1 --voters 1 --shards 1 --timeout 50s";
    succeeded("init", run_on(&site, &west, init).await);
    // An idle cluster would show a sign of life only every 20 s.
    let write = async || {
        let put = site.json("put 1/name changed -k users").await;
        delta_reaching(&site, put["version"].as_str().unwrap().parse().unwrap()).await;
    };
    write().await;
    let create = format!("backup create main --to {}", site.bucket);
    let refused = tokio::select! {
        refused = run_on(&site, &west, &create) => refused,
        _ = async { loop { write().await } } => unreachable!(),
    };
    assert_fails(refused, 8, "--accept-alive");
    succeeded("create", run_on(&site, &west, &format!("{create} --accept-alive")).await);
    other.stop().await;
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_begins_beside_the_bases_of_another_cluster_only_on_request() {
    let site = Site::start(1, Encryption::Off, &[]).await;
    let other = empty_node(&site, &[]);
    let west = other.nodes()[0].address();
    site.back_up(" --every 1d").await;
    let init = "init --nodes 1 --voters 1 --shards 1 --timeout 50s";
    succeeded("init", run_on(&site, &west, init).await);
    let create = format!("backup create main --to {}", site.bucket);
    assert_fails(run_on(&site, &west, &create).await, 8, "of another cluster");
    site.expect("backup end main --yes", 0).await;
    site.back_up("").await;
    succeeded("create", run_on(&site, &west, &format!("{create} --accept-alive")).await);
    other.stop().await;
    site.bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_standby_starts_a_plain_backup_only_on_request() {
    let site = Site::start(1, Encryption::Off, &[]).await;
    let key = site.dir.path().join("disk.key");
    fs::write(&key, "ab".repeat(32)).unwrap();
    let standby = empty_node(&site, &[&format!("storage.keys={}", key.display())]);
    let west = standby.nodes()[0].address();
    site.back_up(" --continuous").await;
    let (id, url, to) = (make_standby(&site, &west).await, &site.url, &site.bucket);
    let promote =
        format!("standby promote {url} --lost --accept-alive --to {to}/west --yes-i-mean {id}");
    assert_fails(run_on(&site, &west, &promote).await, 8, "--accept-plain");
    assert_eq!(site.json("standby status").await["state"], "serving");
    succeeded("promote", run_on(&site, &west, &format!("{promote} --accept-plain")).await);
    standby.stop().await;
    site.bench.stop().await;
}

/// Takes back a failover, whose backup [`open_an_outdated_standby`] has moved away.
async fn reopen_the_old_primary(site: &Site) {
    fs::rename(format!("{}.away", site.url), &site.url).unwrap();
    let (east, status) = (site.bench.endpoints(), site.json("standby status").await);
    let id = status["clusterId"].as_str().unwrap();
    let abort = format!("standby abort --from {east} --force --yes-i-mean {id}");
    assert_fails(run_on(site, &east, &abort).await, 8, "successor.crb");
    for series in fs::read_dir(&site.url).unwrap() {
        fs::remove_file(series.unwrap().path().join("successor.crb")).unwrap();
    }
    succeeded("reopen", run_on(site, &east, &abort).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_the_writes_that_a_recovery_loses_and_opens_without_the_bucket() {
    let mut site = Site::start(3, Encryption::Off, &[]).await;
    let standby = empty_node(&site, &[]);
    let (west, url) = (standby.nodes()[0].address(), site.url.clone());
    site.back_up(" --continuous").await;
    let id = make_standby(&site, &west).await;
    recover_without_a_write(&mut site, &west).await;
    site.expect("get 1/lost -k users", 3).await;
    let is_complete = |base: &&Value| base["state"] == "complete";
    let has_base = async || {
        site.items(&format!("backup ls {url}")).await.iter().filter(is_complete).count() > 1
    };
    until("the recovered cluster has a base", TIMEOUT, has_base).await;

    let followed = run_on(&site, &west, &format!("standby follow {url} --once")).await;
    let said = assert_fails(followed, 4, "was recovered");
    let restore = said.split_once("coracle restore ").and_then(|it| it.1.split_once(" brings"));
    site.expect(&format!("restore {}", restore.unwrap().0.replace("NAME", "users")), 0).await;
    site.expect("get 1/lost -k users", 0).await;

    site.bench.kill(0).await;
    let away = format!("{url}.away");
    fs::rename(&url, &away).unwrap();
    let promote = format!("standby promote {url} --lost --without-bucket --no-backup");
    let promote = format!("{promote} --yes-i-mean {id}");
    assert_fails(run_on(&site, &west, &promote).await, 8, "--accept-outdated");
    let promote = format!("{promote} --accept-outdated");
    succeeded("promote", run_on(&site, &west, &promote).await);
    succeeded("get", run_on(&site, &west, "get 1/lost -k users").await);

    fs::rename(&away, &url).unwrap();
    succeeded("put the marker", run_on(&site, &west, &promote).await);
    site.bench.cluster.restart(&[0]).await.unwrap();
    let is_superseded = async || {
        let status = run_on(&site, &site.bench.endpoints(), "standby status").await;
        String::from_utf8_lossy(&status.stdout).contains("retired (superseded)")
    };
    until("the recovered cluster retires", TIMEOUT, is_superseded).await;
    standby.stop().await;
    site.bench.stop().await;
}

/// Lets the standby at `west` import the key `1/lost` while the primary's first node is down. Then
/// loses the other two, and recovers from the first.
async fn recover_without_a_write(site: &mut Site, west: &str) {
    let (survivor, status) =
        (site.bench.cluster.nodes()[0].address(), site.json("standby status").await);
    let nodes = site.items("node ls").await;
    let others = nodes.iter().filter(|it| it["address"] != survivor);
    let lost = others.map(|it| format!("n{}", it["id"])).collect::<Vec<_>>().join(",");
    site.bench.kill(0).await;
    let put = site.json("put 1/lost 1 -k users --timeout 30s").await;
    delta_reaching(site, put["version"].as_str().unwrap().parse().unwrap()).await;
    succeeded("follow", run_on(site, west, &format!("standby follow {} --once", site.url)).await);
    for node in [1, 2] {
        site.bench.kill(node).await;
    }
    site.bench.cluster.restart(&[0]).await.unwrap();
    let id = status["clusterId"].as_str().unwrap();
    site.expect(&format!("recover --lost {lost} --yes-i-mean {id}"), 0).await;
}

/// Lets the standby at `north` find another's marker. Then loses the bucket, and opens it.
async fn open_an_outdated_standby(site: &Site, north: &str, id: &str) {
    let on = async |command: &str| run_on(site, north, command).await;
    let (source, url) = (&site.source, &site.url);
    assert_fails(on(&format!("standby follow {source}")).await, 4, "has taken over");
    let status = succeeded("status", on("standby status").await);
    assert!(status.contains("standby (outdated)"), "{status}");
    let promote = format!("standby promote {source} --lost --no-backup --yes-i-mean {id}");
    assert_fails(on(&promote).await, 8, "has taken over");

    let away = format!("{url}.away");
    fs::rename(url, &away).unwrap();
    assert_fails(on(&promote).await, 1, "--without-bucket");
    let promote = format!("standby promote {url} --lost --without-bucket --yes-i-mean {id}");
    assert_fails(on(&format!("{promote} --no-backup")).await, 8, "has taken over");
    let in_plain_text = format!("{promote} --accept-outdated --to {}/north", site.bucket);
    assert_fails(on(&in_plain_text).await, 8, "backup.keys");
    let opened = on(&format!("{promote} --accept-outdated --no-backup")).await;
    assert!(
        String::from_utf8_lossy(&opened.stderr).contains("without successor.crb"),
        "{opened:?}"
    );
    succeeded("promote", opened);
    assert!(succeeded("grants", on("access ls").await).contains("cert:shop"));
    assert!(succeeded("erasures", on("erase --list").await).contains("users"));
}

/// Creates a keyspace that no promotion may lose, so late that only the primary's last delta shows
/// it. Returns the flag that gives up all such keyspaces.
async fn fail_after_the_retirement(site: &Site, west: &str, switch: &str) -> String {
    let mut without = "--without cache".to_owned();
    let is_aborted = async || {
        let name = format!("late{}", without.len());
        site.expect(&format!("keyspace create {name} --change-log off"), 0).await;
        let refused = run_on(site, west, &format!("{switch} {without} --no-backup")).await;
        without = format!("{without},{name}");
        let said = assert_fails(refused, 8, &name);
        assert_eq!(site.json("standby status").await["role"], "primary", "{said}");
        said.contains("the switchover was aborted")
    };
    // If an earlier delta shows the keyspace, the command refuses before it retires the primary.
    until("a switchover fails after the retirement", TIMEOUT, is_aborted).await;
    without
}

/// Asserts a command's exit code and a part of its standard error, and returns that.
#[track_caller]
fn assert_fails(output: Output, code: i32, part: &str) -> String {
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(code) && said.contains(part), "{output:?}");
    said
}

/// Starts the standby's node. A second testbed would wait for the lock that the first one holds.
pub(super) fn empty_node(site: &Site, settings: &[&str]) -> LocalCluster {
    let allow = format!("backup.allow={}", site.bucket);
    let mut standby =
        LocalCluster::prepare(&plan(1, None, &[&[allow.as_str()], settings].concat())).unwrap();
    standby.process(0).start().unwrap();
    standby
}

/// Makes a standby of the node at `west`, lets it catch up, and returns its id.
pub(super) async fn make_standby(site: &Site, west: &str) -> String {
    let url = &site.source;
    let init = format!("init --nodes 1 --voters 1 --shards 2 --standby-of {url} --timeout 50s");
    let made = succeeded("init", run_on(site, west, &format!("{init} -o json")).await);
    succeeded("follow", run_on(site, west, &format!("standby follow {url} --once")).await);
    serde_json::from_str::<Value>(&made).unwrap()["clusterId"].as_str().unwrap().to_owned()
}

pub(super) async fn run_on(site: &Site, endpoints: &str, command: &str) -> Output {
    let line = format!("{command} --endpoints {endpoints}");
    run(site.dir.path(), &line.split(' ').collect::<Vec<_>>(), b"").await
}

/// Starts a command that runs until its input ends.
fn start_import(site: &Site, endpoints: &str) -> Child {
    let line = format!("import - --format ndjson --concurrency 1 --endpoints {endpoints}");
    let command = coracle(site.dir.path(), &line.split(' ').collect::<Vec<_>>());
    Command::from(command).stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

/// Gives the import a key, and waits until `client` reads it.
async fn import_key(import: &mut Child, key: &'static str, client: &Client) {
    let line = format!("{}\n", serde_json::json!({ "key": key, "value": "1" }));
    import.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.unwrap();
    until(key, TIMEOUT, async || client.get(key).await.unwrap().is_some()).await;
}

/// Retires the primary as a `promote` that then died would, and reopens it.
async fn abort_a_switchover(site: &Site, west: &str, successor: &str) {
    let east = site.bench.endpoints();
    let builder = Client::builder().seeds([east.clone()]).any_role();
    let client = builder.operation_timeout(TIMEOUT).connect().await.unwrap();
    let admin = client.admin();
    let epoch = admin.standby().await.unwrap().epoch;
    let retire = RetireStep { attempt: 7, successor: successor.to_owned(), epoch };
    admin.change_standby(0, Step::Retire(retire)).await.unwrap();
    for (flag, state, role) in [
        (" --dry-run", "planned", "retired"),
        ("", "aborted", "primary"),
        ("", "notNeeded", "primary"),
    ] {
        let abort = format!("standby abort --from {east} -o json{flag}");
        let out = succeeded("abort", run_on(site, west, &abort).await);
        assert_eq!(serde_json::from_str::<Value>(&out).unwrap()["state"], state, "{out}");
        assert_eq!(site.json("standby status").await["role"], role, "{state}");
    }
    client.close().await;
}

/// Waits for the first delta that reaches `version`, and returns its last version and its file.
pub(super) async fn delta_reaching(site: &Site, version: u64) -> (u64, PathBuf) {
    let appearing = async {
        loop {
            let found = deltas(Path::new(&site.url)).into_iter().filter(|it| it.0 >= version).min();
            if let Some(delta) = found {
                return delta;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, appearing).await.expect("a delta")
}

/// Damages the delta that reaches `version`, and repairs it once the follower has stopped there.
async fn stop_at_a_damaged_delta(site: &Site, west: &str, version: u64) {
    let (end, path) = delta_reaching(site, version).await;
    let intact = fs::read(&path).unwrap();
    fs::write(&path, &intact[..intact.len() - 1]).unwrap();
    let followed = run_on(site, west, &format!("standby follow {} --once", site.url)).await;
    assert_eq!(followed.status.code(), Some(4), "{followed:?}");
    let out = succeeded("status", run_on(site, west, "standby status -o json").await);
    let status: Value = serde_json::from_str(&out).unwrap();
    assert!(status["message"].as_str().unwrap().starts_with("stopped: "), "{out}");
    assert!(status["applied"].as_str().unwrap().parse::<u64>().unwrap() < end, "{out}");
    fs::write(&path, intact).unwrap();
}

/// Lists the deltas below a folder, each with its last version.
fn deltas(folder: &Path) -> Vec<(u64, PathBuf)> {
    let end = |path: &Path| -> Option<u64> {
        let (to, from) = path.file_name()?.to_str()?.strip_suffix(".crb")?.split_once('-')?;
        from.parse::<u64>().and(to.parse::<u64>()).ok()
    };
    let mut found = Vec::new();
    for path in site::entries(folder) {
        match end(&path) {
            Some(to) => found.push((to, path)),
            None => found.extend(deltas(&path)),
        }
    }
    found
}

async fn entries(client: &Client) -> Vec<Option<Entry>> {
    let mut entries = Vec::new();
    for key in ["in the base", "in a delta", "deleted", "listed", "early", "lock", "damaged"] {
        entries.push(client.get(key).await.unwrap());
    }
    entries
}
