//! Gives a serving cluster in Europe a second ring in America, and compares that ring with a
//! separate American cluster. Then it cuts the link between the continents, and finally searches
//! each continent's files for the other's keys and values.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use coracle_client::subscription::{Message, NewSubscription};
use coracle_client::{Client, Error, Event, Keyspace};
use coracle_jepsen_check::ring;
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout};

use super::continents::{AMERICA, EUROPE, Ocean, distance_flags, start_nodes};
use super::extras::TIMEOUT;
use super::{Options, use_old_client};
use crate::cluster::operator::Operator;
use crate::cluster::process::http_get;
use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::search::MarkedValues;
use crate::testbed::{Quantiles, Testbed, create_dir, in_directory, moves, until};

/// Each continent's region and keyspace. Its index numbers its marked key and value.
const SIDES: [(&str, &str); 2] = [(EUROPE, "users-eu"), (AMERICA, "users-us")];
/// Puts that are timed in each cluster.
const PUTS: usize = 501;
/// How much longer than in a separate cluster a median may be before the test fails. The aim is
/// 1.2, but a few kills on a busy machine vary by more than that.
const RATIO_MAX: f64 = 1.5;
/// Deadline for a change to reach a watch, a worker or a subscriber.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The most rounds of calls in each half of a cut, so that a cut of hours is a light load.
const ROUNDS_MAX: u32 = 2_000;

/// Runs the scenario, and returns whether it passed. It begins on the `old` program, if any.
pub(super) fn run(
    options: &Options,
    old: Option<&Path>,
    round_trip: Duration,
) -> Result<bool, String> {
    let (kills, cut_s) = if options.quick { (5, 20) } else { (21, 300) };
    let cut_s = options.cut_seconds.unwrap_or(cut_s);
    in_directory("rings", options.program.clone(), options.dir.as_deref(), async |operator| {
        let first = old.unwrap_or(operator.program.as_path()).to_owned();
        let regions = [[EUROPE; 3], [AMERICA; 3]].concat();
        let mut testbed = start_nodes(operator, &first, regions, round_trip).await?;
        let marks = MarkedValues::new(SIDES.len(), 1);
        let steps = async {
            adopt(&mut testbed, old, round_trip).await?;
            compare(&mut testbed, kills).await?;
            cut(&mut testbed, &marks, Duration::from_secs(cut_s)).await?;
            search(&mut testbed, &marks).await
        };
        let steps = Box::pin(steps).await;
        // The epilogue's new node is a twin of the last one, and so American.
        Ok(ring::scope("us", testbed.finish(steps)).await)
    })
}

/// Begins with Europe alone, and adds the ring under a load of which no request may fail.
async fn adopt(
    testbed: &mut Testbed<Ocean>,
    old: Option<&Path>,
    round_trip: Duration,
) -> Result<(), String> {
    for at in testbed.nodes_of(AMERICA) {
        testbed.cluster.destroy(at)?;
    }
    repeat(&testbed.operator, "init --nodes 3 --shards 2").await?;
    let client = testbed.connect_in(EUROPE).await?;
    let before = moves::placement(&moves::settle(&client).await?);
    let load = CheckedLoad::start(&client, LoadShape { rate: 30, ..LoadShape::LIGHT }).await?;
    let steps = load.run_phase("upgrade, and add a ring", add_ring(testbed, old, round_trip)).await;
    testbed.stop_load(load).await;
    steps?;
    let after = moves::placement(&moves::settle(&client).await?);
    let stays = before.iter().all(|(shard, nodes)| after.get(shard) == Some(nodes));
    testbed.require("no replica of the first ring has moved", stays);
    client.close().await;
    Ok(())
}

async fn add_ring(
    testbed: &mut Testbed<Ocean>,
    old: Option<&Path>,
    round_trip: Duration,
) -> Result<(), String> {
    let (program, operator) = (testbed.operator.program.clone(), testbed.operator.clone());
    for at in 0..testbed.cluster.len() {
        let flags = [testbed.extras.flags[at].clone(), distance_flags(round_trip).into()].concat();
        testbed.cluster.set_command(at, &program, flags);
    }
    for at in testbed.nodes_of(EUROPE) {
        testbed.restart(at).await?;
    }
    operator.run("upgrade finalize --yes").await?;
    operator.run(&format!("ring set --regions {EUROPE} --survive zone --yes")).await?;
    for at in testbed.nodes_of(AMERICA) {
        testbed.cluster.restart(at)?;
    }
    use_old_client(testbed, old, "before").await?;
    operator.run(&format!("ring create us --regions {AMERICA} --shards 2 --yes")).await?;
    for ((region, keyspace), name) in SIDES.into_iter().zip(["default", "us"]) {
        operator.run(&format!("keyspace create {keyspace} --ring {name}")).await?;
        let bucket = operator.file(region).display().to_string();
        let backup = format!("backup create {name} --ring {name} --to {bucket}");
        operator.run(&format!("{backup} --every 1d --continuous")).await?;
    }
    operator.shows("ring ls", "users-us").await?;
    use_old_client(testbed, old, "after").await
}

/// Repeats a command that is refused until new nodes have met.
async fn repeat(operator: &Operator, command: &str) -> Result<(), String> {
    until(&format!("`{command}` succeeds"), TIMEOUT, async || operator.run(command).await).await
}

/// Times puts and failovers in the American ring, and in turn in a cluster that is only there.
async fn compare(testbed: &mut Testbed<Ocean>, kills: usize) -> Result<(), String> {
    let program = testbed.operator.program.clone();
    let operator = Operator::new(&program, &create_dir(Some(&testbed.operator.file("alone")), "")?);
    let mut alone = start_nodes(operator, &program, vec![AMERICA; 3], Duration::ZERO).await?;
    repeat(&alone.operator, &format!("init --nodes 3 --shards 2 --regions {AMERICA}")).await?;
    let bucket = alone.operator.file(AMERICA).display().to_string();
    repeat(&alone.operator, "keyspace create users-us").await?;
    alone.operator.run(&format!("backup create us --to {bucket} --every 1d --continuous")).await?;
    let clients = [alone.connect_in(AMERICA).await?, testbed.connect_in(AMERICA).await?];
    let users = clients.each_ref().map(|client| client.keyspace("users-us"));
    let (mut puts, mut failovers) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    for at in (0..PUTS).flat_map(|_| [0, 1]) {
        puts[at].push(time_put(&users[at]).await?);
    }
    for _ in 0..kills {
        failovers[0].push(time_failover(&mut alone, &users[0]).await?);
        failovers[1].push(time_failover(testbed, &users[1]).await?);
    }
    for (name, took) in [("a put", puts), ("a failover", failovers)] {
        let [separate, own] = took.map(|took| Quantiles::of(&took).p50);
        let ratio = own.div_duration_f64(separate);
        let claim = format!(
            "{name} takes about as long in the ring as in a separate cluster \
             (medians {own:.1?} and {separate:.1?}, ratio {ratio:.2})"
        );
        testbed.require(&claim, ratio <= RATIO_MAX);
    }
    for client in clients {
        client.close().await;
    }
    Ok(())
}

async fn time_put(users: &Keyspace) -> Result<Duration, String> {
    let began = Instant::now();
    users.put("timed", "value").await.map_err(|error| format!("a timed put: {error}"))?;
    Ok(began.elapsed())
}

/// Kills the leader of a key's shard, and times the next put.
async fn time_failover(testbed: &mut Testbed<Ocean>, users: &Keyspace) -> Result<Duration, String> {
    let shard = users.shard_of("timed").ok_or("the client has no map")?;
    let leader = until("the shard has a leader", TIMEOUT, async || {
        time_put(users).await?;
        let leaders = testbed.cluster.leaders().await;
        leaders.get(&shard).map(|leader| leader.at).ok_or_else(|| format!("{leaders:?}"))
    });
    let at = leader.await?;
    testbed.cluster.kill(at)?;
    let took = time_put(users).await?;
    testbed.cluster.restart(at)?;
    moves::caught_up(&mut testbed.cluster, at).await?;
    // Outlast the restarted replica's vote embargo.
    sleep(Duration::from_secs(1)).await;
    Ok(took)
}

/// Uses every feature on both continents while the link is cut, also after all American nodes have
/// restarted, and with a client that connects only then.
async fn cut(
    testbed: &mut Testbed<Ocean>,
    marks: &MarkedValues,
    lasts: Duration,
) -> Result<(), String> {
    let mut clients = vec![testbed.connect_in(EUROPE).await?, testbed.connect_in(AMERICA).await?];
    for ((_, name), client) in SIDES.into_iter().zip(&clients) {
        let users = client.keyspace(name);
        users.queue("mail").create().await.map_err(|error| error.to_string())?;
        let subscription = users.subscribe("index");
        subscription.create(NewSubscription::new(name)).await.map_err(|error| error.to_string())?;
    }
    testbed.extras.distances.cut_off(Some(AMERICA));
    let mut failed = use_for(testbed, &clients, marks, lasts / 2).await;
    for at in testbed.nodes_of(AMERICA) {
        testbed.cluster.kill(at)?;
    }
    for at in testbed.nodes_of(AMERICA) {
        testbed.cluster.restart(at)?;
    }
    for at in testbed.nodes_of(AMERICA) {
        testbed.cluster.wait_ready(at).await?;
    }
    clients.push(testbed.connect_in(EUROPE).await?);
    clients.push(testbed.connect_in(AMERICA).await?);
    failed.extend(use_for(testbed, &clients, marks, lasts / 2).await);
    testbed.check(&format!("no local call fails during a cut of {lasts:?}"), &failed);
    testbed.extras.distances.cut_off(None);
    for client in clients {
        client.close().await;
    }
    // The American backup writes one delta for each minute of the cut, in about a second.
    testbed.operator.run(&format!("doctor --wait {}s", (lasts.as_secs() / 20).max(120))).await?;
    // The status no longer shows a gap that a new base has ended.
    let gaps = moves::metric_sum(&testbed.cluster, "coracle_backup_gaps_total").await?;
    let gaps = Vec::from_iter((gaps > 0).then(|| format!("the controller has opened {gaps} gaps")));
    testbed.check("the backups catch up without a gap", &gaps);
    Ok(())
}

/// Lets the clients, which alternate between the continents, work for a while. Returns what has
/// failed, including the nodes' strict probes at the end.
async fn use_for(
    testbed: &Testbed<Ocean>,
    clients: &[Client],
    marks: &MarkedValues,
    lasts: Duration,
) -> Vec<String> {
    let (began, mut failed) = (Instant::now(), Vec::new());
    while began.elapsed() < lasts {
        sleep(lasts / ROUNDS_MAX).await;
        for (side, client) in (0..SIDES.len()).cycle().zip(clients) {
            let (region, users) = (SIDES[side].0, client.keyspace(SIDES[side].1));
            match timeout(DELIVERY_TIMEOUT, use_features(&users, marks, side)).await {
                Ok(Ok(true)) => {}
                other => failed.push(format!("{region} after {:.0?}: {other:?}", began.elapsed())),
            }
        }
    }
    for at in 0..testbed.cluster.len() {
        failed.extend(http_get(testbed.cluster.http(at), "/readyz?strict").await.err());
    }
    failed
}

/// Writes a side's marked key and value by a transaction under a lock. Returns whether a get, a
/// scan, a watch, a queue and a subscription all give them back.
async fn use_features(users: &Keyspace, marks: &MarkedValues, side: usize) -> Result<bool, Error> {
    let value = marks.get(side);
    let key = value.slice(..64);
    let lock = users.lock("lock", Duration::from_secs(10)).acquire().await?;
    let write = users.transact(|transaction| {
        let (key, value) = (key.clone(), value.clone());
        async move {
            transaction.get("other").await?;
            transaction.put("other", value.clone())?;
            transaction.push("mail", value.clone())?;
            transaction.put(key, value)
        }
    });
    write.await?;
    lock.release().await?;
    let Some(entry) = users.get(key.clone()).await? else { return Ok(false) };
    let scanned: Vec<_> = users.scan(..).prefix(key.clone()).stream().try_collect().await?;
    let mut watch = users.watch(..).prefix(key.clone()).stream();
    watch.next().await.transpose()?;
    let written = users.put(key.clone(), value.clone()).await?.version;
    while let Some(event) = watch.next().await {
        if matches!(event?, Event::Change(change) if change.version == written) {
            break;
        }
    }
    let task = users.queue("mail").take().await?;
    let is_right = entry.value == value && scanned.len() == 1 && *task.body() == value;
    task.done().await?;
    let mut member = users.subscribe("index").stream();
    while let Some(message) = member.next().await {
        let Message::Change(delivery) = message? else {
            member.acknowledge_gap();
            continue;
        };
        let is_last = delivery.change().version == written;
        delivery.ack();
        if is_last {
            break;
        }
    }
    member.leave().await?;
    Ok(is_right)
}

/// Searches each node's directory, log and audit log, and each bucket.
async fn search(testbed: &mut Testbed<Ocean>, marks: &MarkedValues) -> Result<(), String> {
    let mut abroad = Vec::new();
    for (side, (region, _)) in SIDES.into_iter().enumerate() {
        let mut dirs = vec![testbed.operator.file(region)];
        for at in testbed.nodes_of(region) {
            let audit = testbed.operator.file(&format!("audit-{at}"));
            let copied = std::fs::copy(testbed.cluster.log(at), audit.join("stderr"));
            copied.map_err(|error| format!("copy the log of n{}: {error}", at + 1))?;
            dirs.extend([testbed.cluster.dir(at).to_owned(), audit]);
        }
        let mut is_at_home = false;
        for dir in dirs {
            let found = loop {
                match marks.search(&dir) {
                    Err(error) if error.kind() == ErrorKind::NotFound && dir.exists() => {}
                    found => break found.map_err(|error| format!("{}: {error}", dir.display()))?,
                }
            };
            is_at_home |= found.contains_key(&side);
            abroad.extend(found.get(&(1 - side)).map(|file| file.display().to_string()));
        }
        testbed.require(&format!("the search finds the marks of {region} there"), is_at_home);
    }
    testbed.check("no file has a marked key or value of the other continent", &abroad);
    Ok(())
}
