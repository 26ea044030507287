//! Runs a continuous backup to a faulty bucket during a run's faults. Afterwards it must have no
//! gap, and a base with its deltas must equal the ledger at random versions. If transfers run
//! too, their balances must sum to zero there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::catalog::{self, BaseName};
use coracle_backup::data::Records;
use coracle_backup::delta::{Selection, Series};
use coracle_backup::{Bucket, BucketUrl, Buckets, Error, Keys, MemoryBuckets};
use coracle_client::Client;
use coracle_client::admin::{Backup, BackupSettings};
use coracle_jepsen_check::ledger::contents::{self, Contents, Source, Stored};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::trace::Trace;
use coracle_jepsen_check::workload::Workload;
use coracle_jepsen_check::workload::transfer::{Transfers, balance_in};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::load::{self, Finished, KEYSPACE, Load, Shape};
use super::{eventually, text};
use crate::cluster::SimCluster;

const NAME: &str = "main";

/// The folder of the backup, in [`SimCluster::buckets`].
const PARENT_URL: &str = "s3://simulated/backups";

/// Interval between bases in half of the seeds. The others depend on their first base.
const BASE_INTERVAL: Duration = Duration::from_secs(7);

const LOAD: Shape = Shape { clients: 2, pause_ms_max: 100, keys: Some(24) };

/// The bucket's last outage. It outlasts the minute for which a base pins its version, and the holds
/// that the deltas' polls leave, so that only the backup's own hold keeps the changes.
const LONG_OUTAGE: Duration = Duration::from_secs(80);

/// Number of random versions that are restored.
const MOMENTS: usize = 20;

/// A continuous backup, with the clients and the bucket's faults that run beside it.
pub(crate) struct ContinuousBackup {
    client: Client,
    url: String,
    writers: Load,
    faults: JoinSet<()>,
    rng: SeededRng,
}

impl ContinuousBackup {
    /// Creates the backup, awaits its first base, and starts the load and the bucket's faults.
    pub(crate) async fn start(
        cluster: &SimCluster,
        seed: u64,
        trace: &Trace,
    ) -> Result<ContinuousBackup, String> {
        let client = cluster.client("backups").connect_lazy().map_err(text)?;
        load::set_up(&client).await?;
        // They begin first, so that the base has keys.
        let writers = Load::start(cluster, seed, LOAD)?;
        sleep(Duration::from_secs(1)).await;
        let mut rng = rng::of(seed, "backup");
        let mut settings = BackupSettings::new(NAME, PARENT_URL);
        settings.continuous = true;
        settings.every = rng.one_in(2).then_some(BASE_INTERVAL);
        let backups = client.admin().backups();
        let create = async || backups.create(&settings).await.map_err(text);
        let url = eventually("a backup can be created", create).await?.url();
        await_cursor(&client, 1).await?;
        let mut faults = JoinSet::new();
        faults.spawn(break_bucket(cluster.buckets.clone(), rng::of(seed, "bucket"), trace.clone()));
        Ok(ContinuousBackup { client, url, writers, faults, rng })
    }

    /// Adds a long outage, ends the load and the backup, and checks what the bucket holds.
    pub(crate) async fn check(self, cluster: &SimCluster, trace: &Trace) -> Result<(), String> {
        let ContinuousBackup { client, url, writers, mut faults, mut rng } = self;
        faults.shutdown().await;
        cluster.buckets.deny_writes(true);
        trace.event(format_args!("the bucket denies writes for {LONG_OUTAGE:?}"));
        sleep(LONG_OUTAGE).await;
        heal(&cluster.buckets);
        let writes = writers.finish().await;
        let end = writes.acknowledged.iter().map(|(_, version)| *version).max();
        let end = end.ok_or("the ledger has writes: none was acknowledged")?;
        await_cursor(&client, end).await?;
        let backups = client.admin().backups();
        eventually("a backup can be ended", async || backups.end(NAME).await.map_err(text)).await?;
        client.close().await;
        let url = BucketUrl::parse(&url).map_err(text)?;
        let bucket = cluster.buckets.open(&url).map_err(text)?;
        check_moments(&bucket, &writes, end, &mut rng).await?;
        trace.event(format_args!("the backup equals the ledger of {} writes", writes.count()));
        Ok(())
    }
}

/// Waits until the backup has a base, and deltas up to `version`.
pub(super) async fn await_cursor(client: &Client, version: u64) -> Result<(), String> {
    let has_reached = |backup: &Backup| {
        let cursor = backup.deltas.as_ref().and_then(|deltas| deltas.cursor);
        backup.complete.is_some() && cursor >= Some(version)
    };
    let backups = client.admin().backups();
    eventually("the backup catches up", async || {
        let all = backups.list().await.map_err(text)?;
        if all.iter().any(has_reached) { Ok(()) } else { Err(format!("{version}, {all:?}")) }
    })
    .await
}

/// Injects one fault after another.
async fn break_bucket(buckets: Arc<MemoryBuckets>, mut rng: SeededRng, trace: Trace) {
    let (mut kind, mut lasts_ms) = (0, 1_000 + rng.below(4_000));
    loop {
        sleep(Duration::from_millis(rng.below(2_000))).await;
        let what = match kind {
            0 => {
                buckets.deny_writes(true);
                "denies writes"
            }
            1 => {
                buckets.set_unavailable_after(rng.below(3));
                "is away"
            }
            2 => {
                buckets.lose_put_answers(1 + rng.below(3));
                "loses answers"
            }
            _ => {
                buckets.set_delay(Duration::from_millis(100 + rng.below(2_000)));
                "is slow"
            }
        };
        trace.event(format_args!("the bucket {what} for {lasts_ms} ms"));
        sleep(Duration::from_millis(lasts_ms)).await;
        heal(&buckets);
        (kind, lasts_ms) = (rng.below(4), 1_000 + rng.below(4_000));
    }
}

fn heal(buckets: &MemoryBuckets) {
    buckets.deny_writes(false);
    buckets.set_unavailable(false);
    buckets.lose_put_answers(0);
    buckets.set_delay(Duration::ZERO);
}

/// Checks that no keyspace has a gap, and restores `end` and random versions before it.
async fn check_moments(
    bucket: &Arc<dyn Bucket>,
    writes: &Finished,
    end: u64,
    rng: &mut SeededRng,
) -> Result<(), String> {
    let unreadable = |error: Error| format!("every moment can be restored: {error}");
    let mut bases = catalog::list(&**bucket).await.map_err(unreadable)?;
    bases.retain(|base| base.complete);
    bases.sort_by_key(|base| base.version);
    let first = bases.first().ok_or("every moment can be restored: there is no base")?;
    let series = Series::new(bucket.clone(), &first.series, Keys::default());
    let timeline = series.timeline(&bases).await.map_err(unreadable)?;
    let is_whole = timeline.spans.iter().any(|span| span.from == first.version && span.to >= end);
    if !is_whole || !timeline.gaps.is_empty() || timeline.unread.is_some() {
        return Err(format!("the backup has no gap: {timeline:?}"));
    }
    let versions: Vec<u64> = writes.acknowledged.iter().map(|(_, version)| *version).collect();
    // The whole chain, and then the moments of writes and those just before them.
    let mut moments = vec![(first, end.max(first.version))];
    for _ in 0..MOMENTS {
        let version = versions[rng.below(versions.len() as u64) as usize];
        let at = version.saturating_sub(rng.below(2)).max(first.version);
        let usable = bases.partition_point(|base| base.version <= at);
        moments.push((&bases[rng.below(usable as u64) as usize], at));
    }
    for (base, at) in moments {
        let found = restore(bucket, &series, base, KEYSPACE, at).await.map_err(unreadable)?;
        let stored = |(key, (version, value)): (Bytes, (u64, Bytes))| {
            (contents::text(&key), Stored { value, version, expires_at_ms: None })
        };
        let found: Contents = found.into_iter().map(stored).collect();
        if let Some(why) = contents::differences(&writes.record, at, Source::Backup, &found).first()
        {
            return Err(format!(
                "the backup equals the ledger: at {at}, {why}, from {}",
                base.folder
            ));
        }
        let accounts =
            restore(bucket, &series, base, Transfers::NAME, at).await.map_err(unreadable)?;
        if accounts.values().map(|(_, value)| balance_in(value)).sum::<i64>() != 0 {
            return Err(format!(
                "restored balances sum to zero: {accounts:?} at {at}, from {}",
                base.folder
            ));
        }
    }
    Ok(())
}

/// Returns each key's version and value at the version `at`, from a base and the deltas after it.
/// The keyspace is empty if the base lacks it.
async fn restore(
    bucket: &Arc<dyn Bucket>,
    series: &Series,
    name: &BaseName,
    keyspace: &str,
    at: u64,
) -> Result<BTreeMap<Bytes, (u64, Bytes)>, Error> {
    let base = Base::open(bucket.clone(), &name.folder, Keys::default()).await?;
    let keyspace = base.manifest().keyspaces.iter().find(|it| it.name == keyspace);
    let Some(id) = keyspace.map(|it| it.id) else { return Ok(BTreeMap::new()) };
    let mut contents = BTreeMap::new();
    for arc in &base.manifest().arcs {
        for file in base.files(arc).await? {
            // `Base::read` may use another thread, which would make the run depend on the machine.
            let stored = bucket.get(&file.object.name, file.object.size).await?;
            for record in Records::open(stored, &file, &Keys::default())? {
                let record = record?;
                if record.keyspace == id {
                    contents.insert(record.key, (record.version, record.value));
                }
            }
        }
    }
    let chain = series.chain(name.version, at).await?;
    if chain.end < at {
        let ends = Error::Invalid(format!("the deltas end at {}, before {at}", chain.end));
        return Err(chain.hole.unwrap_or(ends));
    }
    let selection = Selection { keyspaces: [id].into(), base: name.version };
    let (mut batches, mut changes) = (series.changes(&chain, Some(selection)), Vec::new());
    while let Some(batch) = batches.next().await? {
        changes.extend(batch.changes);
    }
    changes.sort_by_key(|change| change.version);
    for change in changes {
        match change.value {
            Some(value) => contents.insert(change.key, (change.version, value)),
            None => contents.remove(&change.key),
        };
    }
    Ok(contents)
}
