//! Checks the promise of `coracle upgrade finalize` with the binary of the previous release: until
//! it is called, that release can come back on the same data, and afterwards it refuses to start.
//! If both releases know the same formats, there is nothing to finalize, and those steps are omitted.
//!
//! A checked load runs throughout, and every key is read back after each phase. A fourth node has
//! no replica at first, so that one can move between the releases, by a snapshot in each direction.
//! A fifth, encrypted node joins while all others run the old release.

mod extras;
mod gates;
mod plain_gets;

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, Entry, Error, ShardId};
use coracle_proto::formats;

use crate::testbed::checked_load::{CheckedLoad, LoadShape};
use crate::testbed::{Testbed, binary, in_directory, moves, until};
use extras::{N1, N2, N3, N4, OldProgram, Release, TIMEOUT};

/// A light load, with a deadline that debug servers meet.
const SHAPE: LoadShape =
    LoadShape { rate: 100, deadline: Duration::from_secs(10), ..LoadShape::LIGHT };
/// The keyspace that the new release creates.
const KEYSPACE: &str = "expiring";
/// TTL of a key that expires during the test.
const TTL_SHORT: Duration = Duration::from_secs(5);
/// TTL of a key that outlasts the test.
const TTL_LONG: Duration = Duration::from_secs(3_600);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Server binary of the previous release
    #[arg(long, value_name = "FILE")]
    pub old: PathBuf,
    /// Binary of the new servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Keep logs and data in this new or empty directory, even if the test passes
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(options: &Options) -> Result<bool, String> {
    let old = binary(Some(options.old.clone()))?;
    in_directory("upgrade", options.program.clone(), options.dir.as_deref(), async |operator| {
        let mut testbed = extras::start(operator, old).await?;
        let load = CheckedLoad::start(testbed.cluster.client(), SHAPE).await?;
        let steps = run_phases(&mut testbed, &load).await;
        testbed.stop_load(load).await;
        Ok(testbed.finish(steps).await)
    })
}

async fn run_phases(testbed: &mut Testbed<OldProgram>, load: &CheckedLoad) -> Result<(), String> {
    let client = testbed.cluster.client().clone();
    let shard = load.run_phase("old release", split(&client, ShardId(1))).await?;
    let active = client.admin().upgrade().await.map_err(text)?.active_version;
    load.run_phase("roll forward", roll_forward(testbed, shard, active)).await?;
    let (child, kept) = load.run_phase("new release", use_new_release(testbed, shard)).await?;
    load.run_phase("roll back", roll_back(testbed, child)).await?;
    load.run_phase("old release again", check_expiring(&client, &kept)).await?;
    load.run_phase("encrypted node", add_encrypted_node(testbed, child)).await?;
    load.run_phase("roll forward again", testbed.roll(&[N1, N2, N3, N4], Release::New)).await?;
    if active < formats::NEWEST {
        load.run_phase("finalize", gates::finalize(testbed)).await?;
        load.run_phase("old release is refused", refuse_old_release(testbed)).await?;
    }
    check_expiring(&client, &kept).await?;
    gates::check_watch_works(&client).await
}

/// Splits a shard and returns its child. The child's log lacks the keys that it has inherited, so
/// a new replica of it needs a snapshot.
async fn split(client: &Client, shard: ShardId) -> Result<ShardId, String> {
    let before = moves::arcs(client).await?;
    moves::halve(client, shard).await?;
    let map = moves::settle(client).await?;
    let child = map.shards.iter().map(|it| it.id).find(|id| id.0 != 0 && !before.contains_key(id));
    child.ok_or_else(|| format!("the split of shard {shard} has left no new shard"))
}

/// Upgrades all nodes. Meanwhile the leaderships move between the releases in both directions, and
/// an old leader sends a snapshot to a new node. `active` is the cluster's active version.
async fn roll_forward(
    testbed: &mut Testbed<OldProgram>,
    shard: ShardId,
    active: u32,
) -> Result<(), String> {
    testbed.roll(&[N3], Release::New).await?;
    testbed.transfer_both_ways(shard, N1, N3).await?;
    testbed.cluster.lead_all(N1).await?;
    plain_gets::check_forwarded(testbed, N3).await?;
    testbed.cluster.lead_all(N3).await?;
    plain_gets::check(testbed, N1).await?;
    // Old followers must apply what the new leader proposes, and then an old leader takes part.
    gates::check_batches(testbed.cluster.client()).await?;
    gates::check_queue(testbed, N3).await?;
    until("n1 leads a shard", TIMEOUT, async || testbed.lead(shard, N1).await.map(drop)).await?;
    gates::check_batches(testbed.cluster.client()).await?;
    testbed.switch(N4, Release::New).await?;
    testbed.move_replica(shard, N1, N4).await?;
    testbed.roll(&[N2], Release::New).await?;
    if active < formats::NEWEST {
        gates::check_finalize_is_refused(testbed, N2, N1).await?;
    }
    testbed.roll(&[N1], Release::New).await
}

/// Has the new release write a keyspace, TTLs and a split, and recover from a kill. Returns the
/// split's child and the entry with the long TTL.
async fn use_new_release(
    testbed: &mut Testbed<OldProgram>,
    shard: ShardId,
) -> Result<(ShardId, Entry), String> {
    let client = testbed.cluster.client().clone();
    client.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await.map_err(text)?;
    let keyspace = client.keyspace(KEYSPACE);
    keyspace.put("long", "kept").ttl(TTL_LONG).await.map_err(text)?;
    keyspace.put("short", "gone").ttl(TTL_SHORT).await.map_err(text)?;
    let kept = keyspace.get("long").await.map_err(text)?;
    let kept = kept.filter(|entry| entry.expires_at_ms.is_some()).ok_or("a TTL is missing")?;
    let child = split(&client, shard).await?;
    testbed.cluster.kill(N3)?;
    testbed.cluster.restart(N3)?;
    moves::caught_up(&mut testbed.cluster, N3).await?;
    Ok((child, kept))
}

/// Downgrades all nodes. Meanwhile a new leader sends a snapshot to an old node, and the leadership
/// moves between the two.
async fn roll_back(testbed: &mut Testbed<OldProgram>, shard: ShardId) -> Result<(), String> {
    testbed.roll(&[N1], Release::Old).await?;
    testbed.move_replica(shard, N4, N1).await?;
    testbed.transfer_both_ways(shard, N2, N1).await?;
    testbed.roll(&[N2, N3, N4], Release::Old).await?;
    // Only a leader's copy is read, so let the node with that snapshot lead.
    until("n1 leads the moved shard", TIMEOUT, async || testbed.lead(shard, N1).await.map(drop))
        .await
}

/// Gives a new, encrypted node in the zone of n2 a snapshot of the old release, and lets it lead.
async fn add_encrypted_node(
    testbed: &mut Testbed<OldProgram>,
    shard: ShardId,
) -> Result<(), String> {
    let flags = vec![format!("--set={}", testbed.operator.storage_keys()?)];
    let at = testbed.cluster.add_as(&testbed.operator.program, flags).await?;
    testbed.move_replica(shard, N2, at).await?;
    testbed.transfer_both_ways(shard, at, N1).await
}

async fn check_expiring(client: &Client, kept: &Entry) -> Result<(), String> {
    let keyspace = client.keyspace(KEYSPACE);
    let found = keyspace.get("long").await.map_err(text)?;
    if found.as_ref() != Some(kept) {
        return Err(format!("a key with a TTL was {kept:?}, and is {found:?}"));
    }
    until("a key expires", TIMEOUT, async || match keyspace.get("short").await.map_err(text)? {
        None => Ok(()),
        Some(entry) => Err(format!("{entry:?}")),
    })
    .await
}

async fn refuse_old_release(testbed: &mut Testbed<OldProgram>) -> Result<(), String> {
    for at in [N1, N2, N3, N4] {
        gates::check_old_release_is_refused(testbed, at).await?;
    }
    Ok(())
}

fn text(error: Error) -> String {
    error.to_string()
}
