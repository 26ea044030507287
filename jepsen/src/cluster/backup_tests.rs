//! Tests how far a continuous backup falls behind the acknowledged writes when a node dies.

use std::cell::RefCell;
use std::time::Duration;

use coracle_backup::delta::Series;
use coracle_backup::{BucketUrl, Buckets, Keys, catalog};
use coracle_client::admin::{BackupSettings, NewKeyspace};
use coracle_client::{Client, Keyspace, Operation};
use coracle_proto::shard_map::META_SHARD;
use coracle_storage_env::Failpoint;
use coracle_storage_env::failpoint::FailAction;
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::{Instant, sleep};

use super::SimCluster;
use super::failpoints::Trigger;
use super::net::Down;
use super::rollback_tests::run;
use crate::disaster::eventually;

/// Aim: the age of the oldest acknowledged write that the bucket lacks.
const LOSS_MAX: Duration = Duration::from_secs(15);

/// Time between two writes, and between two looks into the bucket.
const PAUSE: Duration = Duration::from_millis(100);

/// Creates a continuous backup, and waits for its first base.
async fn start_backup(cluster: &SimCluster, client: &Client) -> Series {
    let mut settings = BackupSettings::new("main", "s3://simulated/backups");
    settings.continuous = true;
    let url = client.admin().backups().create(&settings).await.expect("a backup").url();
    let bucket = cluster.buckets.open(&BucketUrl::parse(&url).expect("a URL")).expect("a bucket");
    let base = eventually("a base is made", async || {
        let bases = catalog::list(&*bucket).await.expect("a healthy bucket");
        bases.into_iter().find(|it| it.complete).ok_or_else(|| "there is none".to_owned())
    });
    let series = base.await.expect("a healthy cluster").series;
    Series::new(bucket, &series, Keys::default())
}

/// Returns the machine of the meta group's leader, which writes the deltas.
fn controller(cluster: &SimCluster) -> usize {
    let meta = |at: usize| cluster.node(at)?.host()?.group(META_SHARD);
    (0..cluster.len()).find(|at| meta(*at).is_some_and(|it| it.leads())).expect("a leader")
}

/// Sends a batch over several shards, whose coordinator dies at `step`. Returns its machine. The
/// client gives up then, so that no retry ends the locks.
async fn coordinator(cluster: &SimCluster, keyspace: &Keyspace, step: Failpoint) -> usize {
    let (failpoints, action) = ([step].into(), FailAction::End);
    cluster.failpoints.arm(Trigger { failpoints, node: None, skips: 0, action });
    let batch = keyspace.batch((0..16).map(|n| Operation::increment(format!("account{n}"), 1)));
    let died = async {
        loop {
            match cluster.failpoints.fired() {
                Some((at, _)) => return at,
                None => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    tokio::select! {
        biased;
        at = died => at,
        ended = batch => panic!("{step:?} was not reached: {:?}", ended.err()),
    }
}

#[test]
fn the_bucket_lacks_at_most_15_s_after_an_election_or_a_coordinators_death() {
    let steps = [None, Some(Failpoint::BatchPrepared), Some(Failpoint::BatchDecided)];
    for (seed, step) in (1..).zip(steps) {
        run(seed, 3, async |cluster, client| {
            client.admin().create_keyspace(NewKeyspace::new("bank")).await.expect("a keyspace");
            let (keyspace, series) =
                (client.keyspace("bank"), start_backup(cluster, &client).await);
            let acknowledged = RefCell::new(Vec::new());
            let write = async {
                for n in 0..u64::MAX {
                    if let Ok(written) = keyspace.put(format!("k{n}"), "v").await {
                        acknowledged.borrow_mut().push((written.version.0, Instant::now()));
                    }
                    sleep(PAUSE).await;
                }
            };
            let kill_and_watch = async {
                sleep(Duration::from_secs(3)).await;
                let victim = match step {
                    Some(step) => coordinator(cluster, &keyspace, step).await,
                    None => controller(cluster),
                };
                cluster.crash(victim, Down::Power, Loss::All);
                let (died, mut stored) = (Instant::now(), 0);
                while died.elapsed() < 2 * LOSS_MAX {
                    sleep(PAUSE).await;
                    stored = series.newest().await.expect("a healthy bucket").map_or(0, |it| it.to);
                    let lacking = acknowledged.borrow().iter().copied().find(|it| it.0 > stored);
                    let age = lacking.map_or(Duration::ZERO, |(_, at)| at.elapsed());
                    assert!(age <= LOSS_MAX, "{step:?}: the bucket lacks a write of {age:?} ago");
                }
                let goes_on = acknowledged.borrow().iter().any(|it| it.0 <= stored && it.1 > died);
                assert!(goes_on, "{step:?}: the bucket has no write from after the death");
            };
            tokio::select! {
                biased;
                () = kill_and_watch => {}
                () = write => {}
            }
        });
    }
}
