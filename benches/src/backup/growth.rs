//! Backs up and restores a tenth of the data and then the whole, and compares time and memory.

use std::fmt::Write as _;

use super::data::DataSet;
use super::harness::{Bucket, Harness, Site};
use super::options::BackupOptions;
use super::status::mib;
use super::usage::{Consumption, UploadLimits, Usage};
use crate::failure::Failure;
use crate::section::Section;

/// Size of the whole, with and without `--quick`.
const BYTES_QUICK: u64 = 256 << 20;
const BYTES_FULL: u64 = 1 << 30;

/// Ratio of the whole to the smaller data set.
pub(super) const FACTOR: u64 = 10;

/// Aim: the highest ratio of time or memory. It is that of the data, plus a fifth for noise,
/// because each figure is measured once.
pub(super) const RATIO_MAX: f64 = FACTOR as f64 * 1.2;

/// Name of the backup.
const NAME: &str = "main";

const DIRECTIONS: [&str; 2] = ["backup", "restore"];

/// The figures of one data set.
struct RoundTrip {
    data: DataSet,
    /// Size of the base in the bucket.
    stored_bytes: u64,
    /// In the order of `DIRECTIONS`.
    usages: [Usage; 2],
}

/// A base whose cluster is deleted.
pub(super) struct Stored {
    site: Site,
    nodes: usize,
    data: DataSet,
    bucket: Bucket,
    stored_bytes: u64,
    backup: Usage,
}

/// Fails if the disk cannot hold the whole.
pub(super) fn check_disk(opts: &BackupOptions) -> Result<(), Failure> {
    let option = if opts.keys.is_some() { "--keys" } else { "--growth" };
    data_sets(opts)[1].check_disk(&opts.run.dir, opts.nodes, option)
}

/// Runs the part and publishes its results. Returns whether the aim is met.
pub(super) async fn run(opts: &BackupOptions, progress: &dyn Fn(&str)) -> Result<bool, Failure> {
    let [tenth, whole] = data_sets(opts);
    let tenth = round_trip(&opts.site(), opts.nodes, tenth, progress).await?;
    let whole = round_trip(&opts.site(), opts.nodes, whole, progress).await?;
    let paced_seconds = whole.data.bytes() as f64 / opts.rate as f64 / opts.nodes as f64;
    let upload = UploadLimits { paced_seconds, nodes: opts.nodes };
    let (method, table) = (method(opts, &whole), table(&tenth, &whole));
    let text = format!("{method}\n\n{table}\n{}", verdicts(&tenth, &whole, upload));
    opts.run.publish(Section::Backups, "Throughput and growth", &text)?;
    Ok(tenth.usages.iter().zip(&whole.usages).all(|(tenth, whole)| is_met(ratios(tenth, whole))))
}

/// Returns the tenth and the whole.
fn data_sets(opts: &BackupOptions) -> [DataSet; 2] {
    let bytes = opts.growth.unwrap_or(if opts.run.quick { BYTES_QUICK } else { BYTES_FULL });
    let tenth = opts.keys.unwrap_or(DataSet::of_size(bytes, opts.value).keys).div_ceil(FACTOR);
    [tenth, tenth * FACTOR].map(|keys| DataSet { keys, value_bytes: opts.value })
}

/// Loads a cluster, backs it up, deletes it, and restores the base into a new one.
async fn round_trip(
    site: &Site,
    nodes: usize,
    data: DataSet,
    progress: &dyn Fn(&str),
) -> Result<RoundTrip, Failure> {
    let stored = Stored::create(site, nodes, data, progress).await?;
    let usages = [stored.backup, stored.restore(progress).await?];
    Ok(RoundTrip { data, stored_bytes: stored.stored_bytes, usages })
}

impl Stored {
    /// Loads a cluster, backs it up, and deletes it.
    pub(super) async fn create(
        site: &Site,
        nodes: usize,
        data: DataSet,
        progress: &dyn Fn(&str),
    ) -> Result<Stored, Failure> {
        let bucket = Bucket::create(&site.dir)?;
        let source = Harness::start(site, nodes, 0, &bucket, progress).await?;
        data.load(&source.keyspace(), progress).await?;
        source.settle().await;
        progress("backing up");
        let backup = source.back_up(NAME, &[]).await?;
        let stored_bytes = source.newest_job().await?.stored_bytes;
        progress(&format!("backed up in {backup}"));
        source.wipe().await;
        Ok(Stored { site: site.clone(), nodes, data, bucket, stored_bytes, backup })
    }

    /// Restores the base into a new cluster, and checks the data.
    pub(super) async fn restore(&self, progress: &dyn Fn(&str)) -> Result<Usage, Failure> {
        let target = Harness::start(&self.site, self.nodes, 0, &self.bucket, progress).await?;
        target.settle().await;
        progress("restoring");
        let url = self.bucket.folder(NAME).display().to_string();
        let restore = target.run(&["restore", &url, "--all"]).await?;
        progress(&format!("restored in {restore}"));
        self.data.check(&target.keyspace(), progress).await?;
        target.wipe().await;
        Ok(restore)
    }
}

/// Returns by how much the time, the servers' memory and the command's memory grew.
fn ratios(tenth: &Usage, whole: &Usage) -> [f64; 3] {
    let memory = |tenth: Consumption, whole: Consumption| {
        whole.memory_bytes as f64 / tenth.memory_bytes as f64
    };
    let time = whole.seconds / tenth.seconds;
    [time, memory(tenth.servers, whole.servers), memory(tenth.command, whole.command)]
}

fn is_met(ratios: [f64; 3]) -> bool {
    ratios.into_iter().all(|ratio| ratio <= RATIO_MAX)
}

/// Describes the data and the table.
fn method(opts: &BackupOptions, whole: &RoundTrip) -> String {
    let (DataSet { keys, value_bytes }, nodes, rate) = (whole.data, opts.nodes, opts.rate >> 20);
    format!(
        "{keys} keys with {value_bytes}-byte values, and a tenth of them. Nodes: {nodes}, with \
         `backup.rate={rate}MiB`. Pairs are servers/command."
    )
}

/// Renders the figures as Markdown.
fn table(tenth: &RoundTrip, whole: &RoundTrip) -> String {
    let mut text = "| run | MiB (stored) | s | GB/h | CPU s | peak MiB | written MiB |\n\
                    |---|---|---|---|---|---|---|\n"
        .to_owned();
    for (at, direction) in DIRECTIONS.into_iter().enumerate() {
        for trip in [tenth, whole] {
            let Usage { seconds, servers, command, .. } = trip.usages[at];
            let pair = |of: fn(Consumption) -> f64, digits: usize| {
                format!("{:.digits$}/{:.digits$}", of(servers), of(command))
            };
            let _ = writeln!(
                text,
                "| {direction} | {:.0} ({:.0}) | {seconds:.1} | {:.0} | {} | {} | {} |",
                mib(trip.data.bytes()),
                mib(trip.stored_bytes),
                trip.data.bytes() as f64 / 1e9 / seconds * 3_600.0,
                pair(|used| used.cpu_seconds, 1),
                pair(|used| mib(used.memory_bytes), 0),
                pair(|used| mib(used.written_bytes), 0),
            );
        }
    }
    text
}

/// Renders each direction's growth, and what bounds the whole.
fn verdicts(tenth: &RoundTrip, whole: &RoundTrip, upload: UploadLimits) -> String {
    let mut text = format!(
        "| whole/tenth | time | memory | aim: {RATIO_MAX:.0} | bound by |\n|---|---|---|---|---|\n"
    );
    for (at, upload) in [Some(upload), None].into_iter().enumerate() {
        let ratios = ratios(&tenth.usages[at], &whole.usages[at]);
        let ([time, servers, command], bound) = (ratios, whole.usages[at].bound(upload));
        let (direction, aim) = (DIRECTIONS[at], if is_met(ratios) { "✓" } else { "falls short" });
        let _ = writeln!(
            text,
            "| {direction} | {time:.1} | {servers:.1}/{command:.1} | {aim} | {bound} |"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a round trip of `keys` thousand bytes, given the seconds and the command's MiB.
    fn trip(keys: u64, figures: [(f64, u64); 2]) -> RoundTrip {
        let used = |memory_mib: u64| Consumption {
            cpu_seconds: 1.0,
            memory_bytes: memory_mib << 20,
            written_bytes: 0,
        };
        let usages = figures.map(|(seconds, memory_mib)| {
            let (servers, command) = (used(100), used(memory_mib));
            Usage { seconds, servers, command, cores: 2.0, ..Usage::default() }
        });
        RoundTrip { data: DataSet { keys, value_bytes: 984 }, stored_bytes: 1 << 20, usages }
    }

    #[test]
    fn time_or_memory_that_outgrows_the_data_misses_the_aim() {
        let tenth = trip(100_000, [(1.0, 10), (2.0, 10)]);
        let upload = UploadLimits { paced_seconds: 9.0, nodes: 1 };
        let whole = trip(1_000_000, [(10.0, 10), (25.0, 10)]);
        let text = table(&tenth, &whole) + &verdicts(&tenth, &whole, upload);
        for row in [
            "| backup | 954 (1) | 10.0 | 360 | 1.0/1.0 | 100/10 | 0/0 |",
            "| backup | 10.0 | 1.0/1.0 | ✓ | `backup.rate` (rate 90%",
            "| restore | 12.5 | 1.0/1.0 | falls short | waits",
        ] {
            assert!(text.contains(row), "{text}");
        }
        let leaking = trip(1_000_000, [(10.0, 130), (20.0, 10)]);
        assert!(!is_met(ratios(&tenth.usages[0], &leaking.usages[0])));
    }
}
