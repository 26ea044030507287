//! Lets variants take turns under one load, and tabulates their figures.

use std::time::Duration;

use super::variant::{CORACLE, ETCD, VALKEY, Variant};
use super::work::{Calls, Done, Target, Work};
use crate::backup::commands::Site;
use crate::failure::Failure;
use crate::page::{self, NONE};
use crate::report::{self, Row};
use crate::results::Results;
use crate::rounds::{announced, turns};

/// The metric that counts the Raft entries with writes.
const ENTRIES: &str = "coracle_stage_duration_seconds_count{stage=\"propose\"}";

/// Names of a turn's figures, which are also their headings. Times in µs are CPU time per
/// operation.
pub(super) const RATE: &str = "per s";
pub(super) const SERVERS: &str = "servers' µs";
pub(super) const CLIENT: &str = "client's µs";
pub(super) const P50: &str = "p50, ms";
pub(super) const P99: &str = "p99, ms";
pub(super) const PER_ENTRY: &str = "puts per entry";
pub(super) const SHARDS_AT_END: &str = "shards";

/// Variants under one load. Ratios are relative to the first. Each turn has a new cluster, so that
/// none pays for another's heartbeats or compactions.
#[derive(Clone, Debug)]
pub(super) struct Comparison {
    /// Name of the load in tables.
    pub(super) name: String,
    pub(super) work: Work,
    pub(super) variants: Vec<Variant>,
    /// Time before each measurement.
    pub(super) warmup: Duration,
    /// That time for Coracle without a number of shards, if it needs longer to split.
    pub(super) split_time: Duration,
    /// Measurement time of a variant in a round.
    pub(super) window: Duration,
}

/// A column of a table, with the name of its figure.
#[derive(Clone, Copy, Debug)]
pub(super) enum Column {
    /// The median of the rounds.
    Median(&'static str),
    /// The median of the rounds' ratios to the first variant, and its quartiles.
    Ratio(&'static str),
    /// The ratio of the median rate to the first variant's.
    RatioOfMedians,
    /// The ratio of the rate to etcd's, in each round.
    AgainstEtcd,
}

/// The arrangement of a table.
#[derive(Clone, Debug)]
pub(super) enum Layout {
    /// A row for each variant of each load.
    Stacked(Vec<Column>),
    /// A row for each load, with each column once per variant. All loads have the same variants.
    SideBySide(Vec<Column>),
    /// A row for each load, with Coracle beside etcd and Valkey. A load may lack either.
    Peers,
}

impl Column {
    fn title(self) -> &'static str {
        match self {
            Column::Median(figure) => figure,
            Column::Ratio(_) | Column::RatioOfMedians => "ratio",
            Column::AgainstEtcd => "× etcd, by round",
        }
    }
}

impl Comparison {
    /// Returns a comparison with short turns, so that those of a round meet the same background
    /// load.
    pub(super) fn new(name: impl Into<String>, work: Work, variants: Vec<Variant>) -> Comparison {
        // A transfer or a vote takes far longer than a put.
        let seconds =
            if matches!(work, Work::Transfers { .. } | Work::Votes { .. }) { 10 } else { 2 };
        let (warmup, window) = (Duration::from_secs(1), Duration::from_secs(seconds));
        Comparison { name: name.into(), work, variants, warmup, split_time: Duration::ZERO, window }
    }

    /// Runs the rounds, and records the figures of each variant.
    pub(super) async fn run(
        &self,
        rounds: usize,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let first = &self.variants[0];
        let site = Site::create(&first.nodes.dir, progress)?;
        self.work.make_input(&site, first).await?;
        let work = self.paced_work(&site).await?;
        for (_, variant) in turns(&self.variants, announced(rounds, progress)) {
            let failed = || Failure::of::<Failure>(self.cell(&variant.name));
            let target = Target::start(&site, variant, work).await.map_err(failed())?;
            let (done, more) = self.turn(&site, variant, &target).await.map_err(failed())?;
            target.stop().await.map_err(failed())?;
            progress(&self.record(variant, &done, more, results));
        }
        Ok(())
    }

    /// Returns the load. If its rate is half of the peak, a turn of the first variant finds that.
    async fn paced_work(&self, site: &Site<'_>) -> Result<Work, Failure> {
        let Work::Calls(calls @ Calls { is_half_peak: true, .. }) = self.work else {
            return Ok(self.work);
        };
        let target = Target::start(site, &self.variants[0], self.work).await?;
        let (peak, _) = self.turn(site, &self.variants[0], &target).await?;
        target.stop().await?;
        let rate = (peak.answered as f64 / peak.took.as_secs_f64() / 2.0).max(1.0) as u64;
        Ok(Work::Calls(Calls { rate, ..calls }))
    }

    /// Runs one turn. Also returns the figures that only some loads have.
    async fn turn(
        &self,
        site: &Site<'_>,
        variant: &Variant,
        target: &Target,
    ) -> Result<(Done, Vec<(&'static str, f64)>), Failure> {
        let warmup =
            if variant.is_default() { self.warmup.max(self.split_time) } else { self.warmup };
        if !warmup.is_zero() && !self.work.runs_once() {
            // A run of its own, so that the CPU time covers only the counted operations.
            target.run(site, warmup, &mut Done::default()).await?;
        }
        let (before, mut done) = (entries(target).await, Done::default());
        target.run(site, self.window, &mut done).await?;
        let proposed = entries(target).await.zip(before).map(|(after, before)| after - before);
        let mut more = Vec::new();
        if let Some(proposed) = proposed.filter(|_| done.puts.ok > 0) {
            more.push((PER_ENTRY, done.puts.ok as f64 / proposed));
        }
        if variant.is_default() {
            more.extend(target.running.shards().await.map(|count| (SHARDS_AT_END, count as f64)));
        }
        Ok((done, more))
    }

    fn cell(&self, variant: &str) -> String {
        format!("{}/{variant}", self.name)
    }

    /// Records the errors and figures of a variant's round, and returns a line of progress.
    fn record(
        &self,
        variant: &Variant,
        done: &Done,
        mut figures: Vec<(&'static str, f64)>,
        results: &mut Results,
    ) -> String {
        let rate = done.answered as f64 / done.took.as_secs_f64();
        let [servers, client] =
            [done.servers, done.client].map(|time| time.as_secs_f64() * 1e6 / done.all.ok as f64);
        figures.extend([(RATE, rate), (SERVERS, servers), (CLIENT, client)]);
        if done.all.operations() > 0 {
            for (name, quantile) in [(P50, 0.5), (P99, 0.99)] {
                figures.push((name, done.all.quantile(quantile).as_secs_f64() * 1e3));
            }
        }
        let cell = self.cell(&variant.name);
        for (name, figure) in figures {
            results.record_figure(&format!("{cell}/{name}"), figure);
        }
        results.record(&cell, Row::new(cell.as_str(), &done.all, done.took));
        format!("{cell}: {rate:.0}/s, {servers:.1} µs")
    }

    /// Formats one cell of a variant's row.
    fn show(&self, variant: &str, column: Column, results: &Results) -> String {
        let cell = |variant: &str, figure: &str| format!("{}/{figure}", self.cell(variant));
        let first = self.variants[0].name.as_str();
        let ratio = |figure: &str| {
            let ratio = results.ratio_spread(&cell(variant, figure), &cell(first, figure));
            ratio.filter(|_| variant != first)
        };
        let shown = match column {
            Column::Median(SHARDS_AT_END) => {
                results.rate(&cell(variant, SHARDS_AT_END)).map(|count| count.to_string())
            }
            Column::Median(figure) => results.rate(&cell(variant, figure)).map(report::rate),
            Column::Ratio(figure) => ratio(figure).map(|ratio| ratio.format(report::rate)),
            Column::RatioOfMedians => results
                .ratio(&cell(variant, RATE), &cell(first, RATE))
                .filter(|_| variant != first)
                .map(report::rate),
            Column::AgainstEtcd => {
                let [own, etcd] = [variant, ETCD].map(|name| results.of(&cell(name, RATE)));
                let ratio = |(own, etcd): (&Row, &Row)| own.per_second / etcd.per_second;
                let rounds: Vec<_> = own.iter().zip(etcd).map(ratio).map(report::rate).collect();
                (variant != ETCD && !rounds.is_empty()).then(|| rounds.join(", "))
            }
        };
        shown.unwrap_or_else(|| NONE.to_owned())
    }
}

/// Returns the Raft entries with writes that the nodes have proposed; `None` without their metrics.
async fn entries(target: &Target) -> Option<f64> {
    Some(target.running.cluster().ok()?.metrics().await.ok()?.sum(ENTRIES))
}

/// Renders the table, followed by the calls that failed.
pub(super) fn table(comparisons: &[Comparison], layout: &Layout, results: &Results) -> String {
    let table = match layout {
        Layout::Stacked(columns) => stacked(comparisons, columns, results),
        Layout::SideBySide(columns) => side_by_side(comparisons, columns, results),
        Layout::Peers => peers(comparisons, results),
    };
    table + &results.failures_text()
}

/// Renders [`Layout::Stacked`]. It names the variants only if they differ.
fn stacked(comparisons: &[Comparison], columns: &[Column], results: &Results) -> String {
    let mut variants = comparisons.iter().flat_map(|comparison| &comparison.variants);
    let differ = variants.any(|variant| variant.name != comparisons[0].variants[0].name);
    let mut heading = if differ { vec!["load", "variant"] } else { vec!["load"] };
    let (labels, mut rows) = (heading.len(), Vec::new());
    heading.extend(columns.iter().map(|column| column.title()));
    for comparison in comparisons {
        for variant in &comparison.variants {
            let mut row = vec![comparison.name.clone()];
            row.extend(differ.then(|| variant.name.clone()));
            row.extend(columns.iter().map(|it| comparison.show(&variant.name, *it, results)));
            rows.push(row);
        }
    }
    page::table(&heading, labels, &rows)
}

/// Renders [`Layout::SideBySide`]. It omits empty columns, such as the first variant's ratio.
fn side_by_side(comparisons: &[Comparison], columns: &[Column], results: &Results) -> String {
    let mut heading = vec!["load".to_owned()];
    let mut rows: Vec<Vec<String>> = comparisons.iter().map(|it| vec![it.name.clone()]).collect();
    for &column in columns {
        for Variant { name, .. } in &comparisons[0].variants {
            let cells = Vec::from_iter(comparisons.iter().map(|it| it.show(name, column, results)));
            if cells.iter().any(|cell| cell != NONE) {
                heading.push(format!("{name} {}", column.title()));
                rows.iter_mut().zip(cells).for_each(|(row, cell)| row.push(cell));
            }
        }
    }
    page::table(&heading.iter().map(String::as_str).collect::<Vec<_>>(), 1, &rows)
}

/// Renders [`Layout::Peers`]. The ratio to etcd is the range of the rounds' ratios.
fn peers(comparisons: &[Comparison], results: &Results) -> String {
    let row = |comparison: &Comparison| {
        let median = |variant, figure| comparison.show(variant, Column::Median(figure), results);
        let [ours, etcd] = [CORACLE, ETCD].map(|name| format!("{}/{RATE}", comparison.cell(name)));
        let range = results.ratio_range(&ours, &etcd);
        let range = range.map(|(low, high)| [low, high].map(report::rate).join("–"));
        vec![
            comparison.name.clone(),
            median(CORACLE, RATE),
            median(CORACLE, P99),
            median(ETCD, RATE),
            range.unwrap_or_else(|| NONE.to_owned()),
            median(VALKEY, RATE),
        ]
    };
    let rows: Vec<Vec<String>> = comparisons.iter().map(row).collect();
    page::table(&["per second", CORACLE, P99, ETCD, "× etcd", VALKEY], 1, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterOptions;

    #[test]
    fn ratios_are_formed_within_a_round() {
        let variants = ["a", "b", ETCD].map(|name| Variant::new(name, ClusterOptions::default()));
        let comparison = Comparison::new("puts", Work::Calls(Calls::reads(0)), variants.into());
        let mut results = Results::default();
        // The ratios of b to a are 0.5, 0.6 and 1.0; the ratio of their medians would be 1.0.
        for round in [[100, 50, 25], [400, 240, 80], [200, 200, 50]] {
            for (variant, answered) in comparison.variants.iter().zip(round) {
                let second = Duration::from_secs(1);
                let mut done = Done { answered, took: second, servers: second, ..Done::default() };
                done.all.ok = answered;
                done.all.errors.insert("TimedOut".to_owned(), 1);
                comparison.record(variant, &done, Vec::new(), &mut results);
            }
        }
        let show = |variant, column| comparison.show(variant, column, &results);
        assert_eq!(show("b", Column::Median(RATE)), "200");
        assert_eq!(show("b", Column::Median(SERVERS)), "5000");
        assert_eq!(show("b", Column::Ratio(RATE)), "0.60 [0.55, 0.80]");
        assert_eq!(show("b", Column::AgainstEtcd), "2.00, 3.00, 4.00");
        assert_eq!([show("a", Column::Ratio(RATE)), show("b", Column::Median(P99))], [NONE; 2]);
        let layout = Layout::SideBySide(vec![Column::Median(RATE), Column::RatioOfMedians]);
        let text = table(std::slice::from_ref(&comparison), &layout, &results);
        assert!(text.replace(' ', "").contains("|puts|200|200|50.0|1.00|0.25|"), "{text}");
        assert!(text.contains("- puts/b: `TimedOut` (3)"), "{text}");
    }

    #[test]
    fn the_peers_have_a_range_of_ratios_and_may_be_missing() {
        let mut results = Results::default();
        for (variant, rate) in [(CORACLE, 600.0), (ETCD, 100.0), (CORACLE, 400.0), (ETCD, 200.0)] {
            results.record_figure(&format!("puts/{variant}/{RATE}"), rate);
        }
        let variants = vec![Variant::new(CORACLE, ClusterOptions::default())];
        let comparison = Comparison::new("puts", Work::Calls(Calls::reads(0)), variants);
        let text = table(&[comparison], &Layout::Peers, &results).replace(' ', "");
        assert!(text.ends_with("|puts|500|–|150|2.00–6.00|–|\n"), "{text}");
    }
}
