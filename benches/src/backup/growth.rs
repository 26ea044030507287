//! Backs up and restores a tenth of the data and then the whole, to show how time and memory grow.
//! Each backup is restored twice: its base alone, and with a tenth more keys in its deltas.

use std::time::{Duration, Instant};

use coracle_client::admin::Job;

use super::commands::{Site, newest_job, rate_setting};
use super::data::DataSet;
use super::options::BackupOptions;
use super::status::mib;
use super::usage::{UploadLimits, Usage};
use crate::cluster::{Cluster, ClusterOptions};
use crate::failure::Failure;
use crate::page::{self, NONE};
use crate::results::Results;
use crate::rounds::{KEYSPACE, announced};

/// Size of the whole, with and without `--quick`.
const BYTES_QUICK: u64 = 256 << 20;
const BYTES_FULL: u64 = 1 << 30;

/// Ratio of the whole to the smaller data set.
const FACTOR: u64 = 10;

/// Name of the backup.
const NAME: &str = "main";

/// Longest wait for the deltas after the last write, and the interval between looks at them.
const DELTAS_TIMEOUT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(200);

/// Rounds, without `--quick`.
const ROUNDS: usize = 3;

/// The measured commands, and the figures of each.
const RUNS: [&str; 3] = ["backup", "restore", "restore with deltas"];
const FIGURES: [&str; 4] = ["MiB", "seconds", "peak MiB", "MiB written"];

/// Runs the benchmark. Fails if a restored record is wrong.
pub async fn run(opts: BackupOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let bytes = opts.growth.unwrap_or(if opts.run.quick { BYTES_QUICK } else { BYTES_FULL });
    let tenth = opts.keys.unwrap_or(DataSet::of_size(bytes, opts.value).keys).div_ceil(FACTOR);
    let sets = [tenth, tenth * FACTOR].map(|keys| DataSet { keys, value_bytes: opts.value });
    let option = if opts.keys.is_some() { "--keys" } else { "--growth" };
    with_deltas(sets[1]).check_disk(&opts.run.dir, opts.nodes, option)?;
    let nodes = opts.run.cluster(opts.nodes, 0)?.with_setting(rate_setting(opts.rate));
    let mut results = Results::default();
    for _ in announced(opts.run.rounds(1, ROUNDS), progress) {
        for data in sets {
            measure(&opts, &nodes, data, &mut results, progress).await?;
        }
    }
    let mut rows = Vec::new();
    for data in sets {
        for run in RUNS {
            let figures = FIGURES.map(|figure| match results.rate(&cell(data, run, figure)) {
                Some(median) if figure == "seconds" => format!("{median:.1}"),
                Some(median) => format!("{median:.0}"),
                None => NONE.to_owned(),
            });
            rows.push([run.to_owned()].into_iter().chain(figures).collect());
        }
    }
    let heading: Vec<&str> = ["run"].into_iter().chain(FIGURES).collect();
    opts.run.page.publish("backup", &page::table(&heading, 1, &rows))
}

fn cell(base: DataSet, run: &str, figure: &str) -> String {
    format!("{} keys/{run}/{figure}", base.keys)
}

/// Records one round of [`RUNS`], and reports what bounds each.
async fn measure(
    opts: &BackupOptions,
    nodes: &ClusterOptions,
    data: DataSet,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let site = Site::create(&opts.run.dir, progress)?;
    let (backup, base) = store(&site, nodes, data, true).await?;
    progress(&format!("the base stores {:.0} MiB", mib(base.stored_bytes)));
    let paced_seconds = data.bytes() as f64 / opts.rate as f64 / opts.nodes as f64;
    let mut runs = vec![(data, backup, Some(UploadLimits { paced_seconds, nodes: opts.nodes }))];
    for (data, moment) in
        [(data, format!("--base={}", base.version)), (with_deltas(data), "--at=latest".to_owned())]
    {
        let target = Cluster::start(&site.allow(nodes)).await?;
        runs.push((data, restore(&site, &target, data, &[&moment]).await?, None));
        target.stop().await;
    }
    for (run, (moved, usage, upload)) in RUNS.into_iter().zip(runs) {
        progress(&format!("{run}: bound by {}", usage.bound(upload)));
        let (memory, written) = (usage.servers.memory_bytes, usage.servers.written_bytes);
        let figures = [mib(moved.bytes()), usage.seconds, mib(memory), mib(written)];
        for (name, figure) in FIGURES.into_iter().zip(figures) {
            results.record_figure(&cell(data, run, name), figure);
        }
    }
    Ok(())
}

/// Returns the data of a base together with those of its deltas.
fn with_deltas(data: DataSet) -> DataSet {
    DataSet { keys: data.keys + data.keys / FACTOR, ..data }
}

/// Loads a new cluster, backs it up, and deletes it. Also returns the job of the base.
pub(crate) async fn store(
    site: &Site<'_>,
    nodes: &ClusterOptions,
    data: DataSet,
    has_deltas: bool,
) -> Result<(Usage, Job), Failure> {
    let source = Cluster::start(&site.allow(nodes)).await?;
    data.load(&source.client().keyspace(KEYSPACE), site.progress).await?;
    site.settle(&source).await;
    (site.progress)("backing up");
    let flags: &[&str] = if has_deltas { &["--continuous"] } else { &[] };
    let backup = site.back_up(&source, NAME, flags).await?;
    let base = newest_job(&source).await?;
    (site.progress)(&format!("backed up in {backup}"));
    if has_deltas {
        let keyspace = source.client().keyspace(KEYSPACE);
        with_deltas(data).load_from(data.keys, &keyspace, site.progress).await?;
        await_deltas(&source).await?;
    }
    source.stop().await;
    Ok((backup, base))
}

/// Waits until the deltas hold all writes so far.
async fn await_deltas(source: &Cluster) -> Result<(), Failure> {
    source.client().put("mark", "").await.map_err(Failure::of("write a mark"))?;
    let marked = source.client().delete("mark").await.map_err(Failure::of("delete a mark"))?;
    let (backups, began) = (source.client().admin().backups(), Instant::now());
    while began.elapsed() < DELTAS_TIMEOUT {
        let all = backups.list().await.map_err(Failure::of("list the backups"))?;
        let cursor = all.first().and_then(|backup| backup.deltas.as_ref()?.cursor);
        if cursor >= Some(marked.version.0) {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
    Err(Failure::new("the deltas do not reach the last write"))
}

/// Restores the backup of [`store`] into an empty cluster with further `flags`, and checks the data.
pub(crate) async fn restore(
    site: &Site<'_>,
    target: &Cluster,
    data: DataSet,
    flags: &[&str],
) -> Result<Usage, Failure> {
    site.settle(target).await;
    (site.progress)("restoring");
    let url = site.path(NAME);
    let restore = site.run(target, &[&["restore", url.as_str(), "--all"], flags].concat()).await?;
    (site.progress)(&format!("restored in {restore}"));
    data.check(&target.client().keyspace(KEYSPACE), site.progress).await?;
    Ok(restore)
}
