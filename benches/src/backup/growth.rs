//! Backs up and restores a tenth of the data and then the whole, to show how time and memory grow.

use super::commands::{Site, newest_job, rate_setting};
use super::data::DataSet;
use super::options::BackupOptions;
use super::status::mib;
use super::usage::{UploadLimits, Usage};
use crate::cluster::{Cluster, ClusterOptions};
use crate::failure::Failure;
use crate::page;
use crate::rounds::KEYSPACE;

/// Size of the whole, with and without `--quick`.
const BYTES_QUICK: u64 = 256 << 20;
const BYTES_FULL: u64 = 1 << 30;

/// Ratio of the whole to the smaller data set.
const FACTOR: u64 = 10;

/// Name of the backup.
const NAME: &str = "main";

const HEADING: [&str; 7] =
    ["run", "bound by", "MiB", "stored", "seconds", "peak MiB", "MiB written"];

/// Runs the benchmark. Fails if a restored record is wrong.
pub async fn run(opts: BackupOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let bytes = opts.growth.unwrap_or(if opts.run.quick { BYTES_QUICK } else { BYTES_FULL });
    let tenth = opts.keys.unwrap_or(DataSet::of_size(bytes, opts.value).keys).div_ceil(FACTOR);
    let sets = [tenth, tenth * FACTOR].map(|keys| DataSet { keys, value_bytes: opts.value });
    let option = if opts.keys.is_some() { "--keys" } else { "--growth" };
    sets[1].check_disk(&opts.run.dir, opts.nodes, option)?;
    let nodes = opts.run.cluster(opts.nodes, 0)?.with_setting(rate_setting(opts.rate));
    let mut rows = Vec::new();
    for data in sets {
        let site = Site::create(&opts.run.dir, progress)?;
        let (backup, stored_bytes) = store(&site, &nodes, data).await?;
        let target = Cluster::start(&site.allow(&nodes)).await?;
        let restored = restore(&site, &target, data).await?;
        target.stop().await;
        let paced_seconds = data.bytes() as f64 / opts.rate as f64 / opts.nodes as f64;
        let upload = UploadLimits { paced_seconds, nodes: opts.nodes };
        for (name, usage, upload) in [("backup", backup, Some(upload)), ("restore", restored, None)]
        {
            rows.push(vec![
                name.to_owned(),
                usage.bound(upload),
                format!("{:.0}", mib(data.bytes())),
                format!("{:.0}", mib(stored_bytes)),
                format!("{:.1}", usage.seconds),
                format!("{:.0}", mib(usage.servers.memory_bytes)),
                format!("{:.0}", mib(usage.servers.written_bytes)),
            ]);
        }
    }
    opts.run.page.publish("backup", &page::table(&HEADING, 2, &rows))
}

/// Loads a new cluster, backs it up, and deletes it. Also returns the size of the base.
pub(crate) async fn store(
    site: &Site<'_>,
    nodes: &ClusterOptions,
    data: DataSet,
) -> Result<(Usage, u64), Failure> {
    let source = Cluster::start(&site.allow(nodes)).await?;
    data.load(&source.client().keyspace(KEYSPACE), site.progress).await?;
    site.settle(&source).await;
    (site.progress)("backing up");
    let backup = site.back_up(&source, NAME, &[]).await?;
    let stored_bytes = newest_job(&source).await?.stored_bytes;
    (site.progress)(&format!("backed up in {backup}"));
    source.stop().await;
    Ok((backup, stored_bytes))
}

/// Restores the base of [`store`] into an empty cluster, and checks the data.
pub(crate) async fn restore(
    site: &Site<'_>,
    target: &Cluster,
    data: DataSet,
) -> Result<Usage, Failure> {
    site.settle(target).await;
    (site.progress)("restoring");
    let restore = site.run(target, &["restore", &site.path(NAME), "--all"]).await?;
    (site.progress)(&format!("restored in {restore}"));
    data.check(&target.client().keyspace(KEYSPACE), site.progress).await?;
    Ok(restore)
}
