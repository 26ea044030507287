//! Loses two nodes under load, of three and of five, and checks what `coracle recover` keeps.

mod load;
mod readers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::topology::Shard;
use coracle_client::{Client, ClusterMap, ErrorKind, NodeId, ShardId, Version};
use coracle_jepsen_check::ledger::{Ledger, Request, acks, contents, times};
use futures_util::StreamExt;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::testbed::servers::Servers;
use crate::testbed::{Testbed, in_directory, moves, until};
use load::Held;
use readers::Readers;

/// Enough shards that, of five nodes, two hold the majority of some but not of all.
const SHARDS: u32 = 6;
/// Puts that each shard must acknowledge before the loss, and again after the recovery.
const PUTS_MIN: usize = 10;
/// Time for a refused node to exit. It aborts after two seconds at the latest.
const EXIT_TIME: Duration = Duration::from_secs(3);
/// Time after a recovery in which no refusal may come. A node notices its new majority sooner.
const SERVING_TIME: Duration = Duration::from_millis(500);
/// Deadline of each step; many elections on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Sizes of the clusters, each of which loses two nodes
    #[arg(long, value_name = "N,M", value_delimiter = ',', default_value = "3,5")]
    #[arg(value_parser = clap::value_parser!(u8).range(3..=9))]
    pub nodes: Vec<u8>,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// What is lost.
struct Loss {
    /// The shard map before the loss.
    map: ClusterMap,
    nodes: [NodeId; 2],
    /// The nodes' processes. The first loses its disk, and the second returns with its data.
    processes: [usize; 2],
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let mut passed = true;
    for nodes in opts.nodes.iter().map(|nodes| usize::from(*nodes)) {
        println!("2 of {nodes} nodes are lost");
        let scenario = async |mut operator: Operator| {
            operator.timeout = Some(TIMEOUT);
            let mut settings = vec![format!("backup.allow={}", operator.file("bucket").display())];
            // The default sizes cover both encrypted and plain directories.
            if nodes == 3 {
                settings.push(operator.storage_keys()?);
            }
            settings.extend_from_slice(&opts.servers.set);
            let setup = Setup { nodes, shards: SHARDS, settings, ..Setup::default() };
            let mut testbed = Testbed::start(operator, setup, ()).await?;
            let steps = all_steps(&mut testbed).await;
            Ok(testbed.finish(steps).await)
        };
        passed &= in_directory("recover", opts.servers.program.clone(), None, scenario)?;
    }
    Ok(passed)
}

async fn all_steps(testbed: &mut Testbed) -> Result<(), String> {
    // This client lives through the recovery, as an application's would.
    let client = testbed.new_client()?;
    moves::disable_balancer(&client).await?;
    let loss = Loss::choose(testbed, moves::settle(&client).await?).await?;
    let readers = Readers::start(testbed, &client).await?;
    let before = client.snapshot().await.map_err(|error| format!("snapshot: {error}"))?.version();
    let ledger = Arc::new(Ledger::default());
    let writers = load::start(&client, &ledger);
    wait_for_puts(&client, &ledger).await?;

    testbed.operator.is_refused(&loss.command(), "still").await?;
    testbed.cluster.destroy(loss.processes[0])?;
    testbed.operator.is_refused(&loss.command(), "still").await?;
    testbed.say("ok: the command refuses while a named node runs");
    testbed.cluster.kill(loss.processes[1])?;
    let held = plan(testbed, &loss).await?;
    recover(testbed, &loss).await?;
    wait_for_puts(&client, &ledger).await?;
    check_watch(testbed, &client, before).await;
    shut_out(testbed, loss.processes[1], loss.nodes[1]).await?;
    replace(testbed, &loss).await?;

    writers.stop().await;
    let found = contents::scan(&client, "default").await?;
    let record = std::mem::take(&mut *ledger.record());
    let missing = record.iter().filter(|(key, _)| !found.contains_key(*key));
    let lost = missing.flat_map(|(_, writes)| acks(writes)).filter(|(it, _)| is_put(it)).count();
    testbed.say(&format!("{} keys; {lost} acknowledged puts lost", found.len()));
    let problems = contents::losses(&record, |_, write| load::owed(&held, write.ack()), &found);
    testbed
        .check("every write that a survivor held remains, and none was applied twice", &problems);
    readers.check(testbed, &client).await
}

impl Loss {
    /// Chooses two voters of one shard. If it can, it leaves another shard its majority.
    async fn choose(testbed: &Testbed, map: ClusterMap) -> Result<Loss, String> {
        let shards = || map.shards.iter().filter(|shard| shard.id != ShardId(0));
        let pairs = shards().flat_map(|shard| {
            let nodes: Vec<NodeId> = voters(shard).collect();
            nodes.windows(2).map(|pair| [pair[0], pair[1]]).collect::<Vec<_>>()
        });
        let nodes = pairs.max_by_key(|pair| shards().any(|shard| has_majority(shard, pair)));
        let nodes = nodes.ok_or("no shard has two voters")?;
        let cluster = &testbed.cluster;
        let processes = [cluster.find(nodes[0]).await?, cluster.find(nodes[1]).await?];
        Ok(Loss { map, nodes, processes })
    }

    fn command(&self) -> String {
        let [first, second] = self.nodes;
        format!("recover --lost n{first},n{second} --yes-i-mean {}", self.map.cluster_id)
    }

    /// Returns the groups that have lost their majority.
    fn groups(&self) -> BTreeSet<ShardId> {
        let lost = self.map.shards.iter().filter(|shard| !has_majority(shard, &self.nodes));
        lost.map(|shard| shard.id).collect()
    }
}

fn voters(shard: &Shard) -> impl Iterator<Item = NodeId> + '_ {
    shard.replicas.iter().filter(|replica| replica.voter).map(|replica| replica.node)
}

fn has_majority(shard: &Shard, lost: &[NodeId]) -> bool {
    voters(shard).filter(|node| !lost.contains(node)).count() * 2 > voters(shard).count()
}

fn is_put(write: &Request) -> bool {
    write.effect.value().is_some()
}

/// Waits until each shard of the current map has acknowledged further puts.
async fn wait_for_puts(client: &Client, ledger: &Ledger) -> Result<(), String> {
    let began = Instant::now();
    let puts = |shard: u64| {
        let record = ledger.record();
        times::acks_since(&record, began)
            .filter(|(it, ack)| ack.shard == shard && is_put(it))
            .count()
    };
    until("every shard takes writes", TIMEOUT, async || {
        let arcs = moves::arcs(client).await?;
        let quiet = arcs.keys().find(|shard| puts(shard.0) < PUTS_MIN);
        quiet.map_or(Ok(()), |shard| Err(format!("shard {shard} does not")))
    })
    .await
}

/// Checks the dry run, and returns what the survivors hold by their own reports.
async fn plan(testbed: &mut Testbed, loss: &Loss) -> Result<Held, String> {
    let line = format!("{} --dry-run -o json", loss.command());
    // The remaining nodes count the lost ones as heard for a moment.
    let plan = until("the dry run shows a plan", TIMEOUT, async || {
        let finished = testbed.operator.attempt(&line).await?;
        serde_json::from_str::<Value>(&finished.stdout).map_err(|_| finished.to_string())
    })
    .await?;
    let groups = plan["groups"].as_array().into_iter().flatten();
    let planned: BTreeSet<ShardId> =
        groups.filter_map(|group| group["shard"].as_u64()).map(ShardId).collect();
    let lost = loss.groups();
    let claim = format!("the plan {planned:?} has the groups without a majority, {lost:?}");
    testbed.require(&claim, planned == lost);

    let mut held = Held::new();
    for at in (0..testbed.cluster.len()).filter(|at| testbed.cluster.is_running(*at)) {
        for group in testbed.cluster.status(at).await?.groups {
            if lost.contains(&group.shard) {
                let last = held.entry(group.shard).or_default();
                *last = group.last_index.max(*last);
            }
        }
    }
    testbed.require("the dry run leaves the old replicas running", held.len() == lost.len());
    Ok(held)
}

/// Recovers, and repeats the command, which must then change nothing.
async fn recover(testbed: &mut Testbed, loss: &Loss) -> Result<(), String> {
    let [first, second] = loss.nodes;
    let unconfirmed = format!("recover --lost n{first},n{second}");
    testbed.operator.is_refused(&unconfirmed, "--yes-i-mean").await?;
    let began = Instant::now();
    testbed.operator.run(&loss.command()).await?;
    testbed.say(&format!("recovered in {:.1} s", began.elapsed().as_secs_f64()));
    let (arcs, ended) = (moves::arcs(testbed.cluster.client()).await?, Instant::now());
    while ended.elapsed() < SERVING_TIME {
        moves::arcs(testbed.cluster.client()).await?;
        sleep(SERVING_TIME / 100).await;
    }
    testbed.say("ok: the cluster answers from the moment that the command ends");
    let lost = loss.groups();
    let mut old = loss.map.shards.iter().map(|shard| shard.id).filter(|id| *id != ShardId(0));
    let is_renamed = old.all(|id| arcs.contains_key(&id) != lost.contains(&id));
    testbed.require("only the recovered shards have new ids", is_renamed);
    testbed.operator.run(&loss.command()).await?;
    let again = moves::arcs(testbed.cluster.client()).await?;
    testbed.require("repeating the command changes no shard", again == arcs);
    Ok(())
}

async fn check_watch(testbed: &mut Testbed, client: &Client, before: Version) {
    let mut watch = client.watch(..).after(before).stream();
    let first = tokio::time::timeout(TIMEOUT, watch.next()).await;
    let is_gone = matches!(&first, Ok(Some(Err(error))) if error.kind() == ErrorKind::VersionGone);
    let problems = if is_gone { Vec::new() } else { vec![format!("it got {first:?}")] };
    testbed.check("a watch from before the recovery gets VERSION_GONE", &problems);
}

/// Starts a lost node with its data. No remaining node may connect to it, and it must stop.
async fn shut_out(testbed: &mut Testbed, at: usize, node: NodeId) -> Result<(), String> {
    testbed.cluster.restart(at)?;
    let cluster = &testbed.cluster;
    until("the lost node says why it exits", TIMEOUT, async || {
        let log = std::fs::read_to_string(cluster.log(at)).map_err(|error| error.to_string())?;
        if log.contains("has given it up as lost") { Ok(()) } else { Err("it runs".to_owned()) }
    })
    .await?;
    sleep(EXIT_TIME).await;
    let mut problems = Vec::new();
    for other in testbed.others(at).into_iter().filter(|other| cluster.is_running(*other)) {
        let status = cluster.status(other).await?;
        if status.peers.iter().any(|peer| peer.node == node && peer.connected) {
            problems.push(format!("n{} is connected to it", status.node.id));
        }
    }
    if cluster.status(at).await.is_ok() {
        problems.push("it still answers".to_owned());
    }
    testbed.check("a lost node that returns is shut out, and exits", &problems);
    testbed.cluster.kill(at)
}

/// Adds two nodes, and waits until the repair has given every group its three voters.
async fn replace(testbed: &mut Testbed, loss: &Loss) -> Result<(), String> {
    for _ in loss.nodes {
        testbed.cluster.add().await?;
    }
    let admin = testbed.cluster.client().admin();
    until("every group has three voters", TIMEOUT, async || {
        let map = admin.map().await.map_err(|error| error.to_string())?;
        let live = |shard: &Shard| voters(shard).filter(|node| !loss.nodes.contains(node)).count();
        let short = map.shards.iter().find(|shard| live(shard) < 3);
        short.map_or(Ok(()), |shard| Err(format!("shard {} has {}", shard.id, live(shard))))
    })
    .await?;
    testbed.say("ok: new nodes restore the copies");
    Ok(())
}
