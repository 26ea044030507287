//! Measures the aims of disaster recovery, each as a ratio within one run: what a continuous backup
//! costs, whether a standby keeps up, and how long restores take.

mod primary;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use super::data::DataSet;
use super::growth::{self, FACTOR, Stored};
use super::harness::{Bucket, Site};
use super::options::parse_size;
use super::status::mib;
use crate::failure::Failure;
use crate::rounds::{self, RoundsOptions, announced, turns};
use crate::section::Section;
use crate::workload::Mix;
use primary::Primary;

/// Aim: processor time per operation with a continuous backup, over that without.
const CPU_RATIO_MAX: f64 = 1.15;

/// Aim: memory while the folder is away, over that without a backup. The margin is for memtables,
/// which two clusters flush at different times.
const MEMORY_RATIO_MAX: f64 = 1.25;

/// Aim: time of a restore over that of the older program. Each is measured once, so a tenth is
/// noise.
const OLD_RATIO_MAX: f64 = 1.1;

/// The nodes' `backup.rate`, which is the default.
const RATE: u64 = 64 << 20;

/// The `backup.rate` of bases that are only made to be restored.
const UNPACED_RATE: u64 = 1 << 30;

/// Size of the restored values.
const VALUE_BYTES: usize = 4_096;

/// Options of `standby`.
#[derive(Debug, Args)]
pub struct StandbyOptions {
    /// Run only this part [default: all]
    #[arg(long, value_enum, value_name = "PART")]
    only: Option<Part>,
    /// Share of gets in the load; the rest are puts
    #[arg(long, default_value_t = 0, value_name = "PERCENT")]
    #[arg(value_parser = value_parser!(u32).range(..100))]
    reads: u32,
    /// Cost: seconds of a turn [default: 20, quick: 6]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    turn: Option<u64>,
    /// Cost: seconds for which the folder is away [default: 180, quick: 20]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    away: Option<u64>,
    /// Follow: seconds of peak load [default: 60, quick: 15]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    peak: Option<u64>,
    /// Restore: the larger size, such as 20GiB [default: 2GiB, quick: 200MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    size: Option<u64>,
    /// Restore: also compare a tenth of the size with this older server binary
    #[arg(long, value_name = "FILE")]
    old: Option<PathBuf>,
    #[command(flatten)]
    run: RoundsOptions,
}

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Part {
    /// Processor time of a continuous backup at half load, and memory while its folder is away
    Cost,
    /// The time that a standby needs for the writes of the primary's peak
    Follow,
    /// Restores of a tenth of the data, and of the whole
    Restore,
}

/// One measure beside the one that it is compared with.
struct Ratio {
    what: String,
    measured: f64,
    compared: f64,
    max: f64,
}

/// Runs the benchmark. Fails if an aim is missed, or a response or a restored record is wrong.
pub async fn run(opts: StandbyOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let runs = |part| opts.only.is_none_or(|only| only == part);
    let site = Site { program: opts.run.program.clone(), dir: opts.run.dir.clone(), rate: RATE };
    // Refuse before the first part has taken minutes.
    if runs(Part::Restore) {
        opts.data_sets()[1].check_disk(&site.dir, 1, "--size")?;
    }
    let mut ratios = Vec::new();
    for &part in Part::value_variants().iter().filter(|part| runs(**part)) {
        let (title, found) = match part {
            Part::Cost => {
                ("Cost of a continuous backup", cost(&opts, &site, progress).await?.into())
            }
            Part::Follow => ("Speed of a standby", vec![follow(&opts, &site, progress).await?]),
            Part::Restore => ("Time of a restore", restore(&opts, &site, progress).await?),
        };
        opts.run.publish(Section::Backups, title, &table(&found))?;
        ratios.extend(found);
    }
    match ratios.iter().find(|ratio| !ratio.is_met()) {
        Some(missed) => Err(Failure::new(format!("the aim is missed for {}", missed.what))),
        None => Ok(()),
    }
}

impl StandbyOptions {
    fn time(&self, given: Option<u64>, quick: u64, full: u64) -> Duration {
        Duration::from_secs(given.unwrap_or(if self.run.quick { quick } else { full }))
    }

    /// Returns the tenth and the whole.
    fn data_sets(&self) -> [DataSet; 2] {
        let bytes = self.size.unwrap_or(if self.run.quick { 200 << 20 } else { 2 << 30 });
        let tenth = DataSet::of_size(bytes / FACTOR, VALUE_BYTES);
        [tenth, DataSet { keys: tenth.keys * FACTOR, ..tenth }]
    }
}

/// Gives two clusters the same load in turn, of which one has a continuous backup.
async fn cost(
    opts: &StandbyOptions,
    site: &Site,
    progress: &dyn Fn(&str),
) -> Result<[Ratio; 2], Failure> {
    let (bucket, workload) =
        (Bucket::create(&site.dir)?, rounds::workload(Mix::reads(opts.reads))?);
    let plain = Primary::start(site, &bucket, &workload, progress).await?;
    let backed_up = Primary::start(site, &bucket, &workload, progress).await?;
    let (turn, away) = (opts.time(opts.turn, 6, 20), opts.time(opts.away, 20, 180));
    // Both run at their peak, so that their stores begin alike.
    let both = plain.turn(0, turn).await?.done + backed_up.turn(0, turn).await?.done;
    let rate = (both / 2 / turn.as_secs() / 2).max(1);
    backed_up.back_up().await?;

    let (clusters, mut sums) = ([&backed_up, &plain], [(0.0, 0.0); 2]);
    for (_, &at) in turns(&[0_usize, 1], announced(opts.run.rounds(2, 7), progress)) {
        let used = clusters[at].turn(rate, turn).await?;
        sums[at] = (sums[at].0 + used.cpu.as_secs_f64(), sums[at].1 + used.done as f64);
    }
    let [measured, compared] = sums.map(|(seconds, done)| seconds * 1e6 / done);
    let what = format!("CPU µs per operation at {rate}/s, with a continuous backup and without");
    let cpu = Ratio { what, measured, compared, max: CPU_RATIO_MAX };

    progress("the folder is away");
    backed_up.take_folder_away()?;
    let measured = mib(backed_up.turn(rate, away).await?.memory_bytes);
    backed_up.wipe().await;
    let compared = mib(plain.turn(rate, away).await?.memory_bytes);
    plain.wipe().await;
    let what = format!("peak MiB in {away:?} with the folder away, and without a backup");
    Ok([cpu, Ratio { what, measured, compared, max: MEMORY_RATIO_MAX }])
}

/// Lets the primary write at its peak, and then the standby import that. They take turns, because
/// an equal standby has processors of its own.
async fn follow(
    opts: &StandbyOptions,
    site: &Site,
    progress: &dyn Fn(&str),
) -> Result<Ratio, Failure> {
    let (bucket, workload) =
        (Bucket::create(&site.dir)?, rounds::workload(Mix::reads(opts.reads))?);
    let primary = Primary::start(site, &bucket, &workload, progress).await?;
    primary.back_up().await?;
    let standby = primary.start_standby(site).await?;
    primary.catch_up(&standby, primary.mark().await?).await?;
    let peak = opts.time(opts.peak, 15, 60);
    let (rate, version) = primary.write_at_peak(peak).await?;
    let measured = primary.catch_up(&standby, version).await?.as_secs_f64();
    standby.wipe().await;
    primary.wipe().await;
    let what = format!("seconds to import a peak of {rate} operations/s, and to write it");
    Ok(Ratio { what, measured, compared: peak.as_secs_f64(), max: 1.0 })
}

/// Restores both sizes into one node. The older program restores the tenth, from a base that it has
/// made itself. All bases come first, so that only the second half needs a quiet machine.
async fn restore(
    opts: &StandbyOptions,
    site: &Site,
    progress: &dyn Fn(&str),
) -> Result<Vec<Ratio>, Failure> {
    let ([tenth, whole], site) = (opts.data_sets(), Site { rate: UNPACED_RATE, ..site.clone() });
    let mut old_base = None;
    if opts.old.is_some() {
        let old = Site { program: opts.old.clone(), ..site.clone() };
        old_base = Some(Stored::create(&old, 1, tenth, progress).await?);
    }
    let small_base = Stored::create(&site, 1, tenth, progress).await?;
    let large_base = Stored::create(&site, 1, whole, progress).await?;

    progress("all bases are made: the measurement begins");
    let restoring = |data: DataSet| format!("seconds to restore {:.0} MiB", mib(data.bytes()));
    let (small, mut ratios) = (small_base.restore(progress).await?.seconds, Vec::new());
    if let Some(base) = old_base {
        let what = format!("{}, and with the baseline", restoring(tenth));
        let compared = base.restore(progress).await?.seconds;
        ratios.push(Ratio { what, measured: small, compared, max: OLD_RATIO_MAX });
    }
    let what = format!("{}, and a tenth of it", restoring(whole));
    let measured = large_base.restore(progress).await?.seconds;
    ratios.push(Ratio { what, measured, compared: small, max: growth::RATIO_MAX });
    Ok(ratios)
}

impl Ratio {
    fn is_met(&self) -> bool {
        self.measured / self.compared <= self.max
    }
}

/// Renders the ratios as Markdown.
fn table(ratios: &[Ratio]) -> String {
    let mut text = "| measure | figures | ratio | aim | met |\n|---|---|---|---|---|\n".to_owned();
    for ratio in ratios {
        let Ratio { what, measured, compared, max } = ratio;
        let (times, met) = (measured / compared, if ratio.is_met() { "✓" } else { "falls short" });
        let figures = format!("{measured:.1} / {compared:.1}");
        let _ = writeln!(text, "| {what} | {figures} | {times:.2} | ≤ {max:.2} | {met} |");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_high_or_undefined_ratio_misses_the_aim() {
        let ratio = |measured, compared| Ratio { what: "t".into(), measured, compared, max: 1.15 };
        let text = table(&[ratio(11.0, 10.0)]);
        assert!(text.ends_with("| t | 11.0 / 10.0 | 1.10 | ≤ 1.15 | ✓ |\n"), "{text}");
        assert!(!ratio(12.0, 10.0).is_met() && !ratio(0.0, 0.0).is_met());
    }
}
