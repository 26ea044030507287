//! Stores one row per cell and round, logs the rows as NDJSON, and computes medians and ratios over
//! the rounds. A cell is one workload on one system.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::failure::Failure;
use crate::load::NOT_STARTED;
use crate::page::NONE;
use crate::report::{self, Row};

/// A latency quantile of a row.
#[derive(Clone, Copy, Debug)]
pub enum Quantile {
    /// The median.
    P50,
    /// The 99th percentile.
    P99,
}

/// All rows, by cell (`get/etcd`), in the order of the rounds.
#[derive(Default)]
pub struct Results {
    rows: BTreeMap<String, Vec<Row>>,
    lines: Option<File>,
}

/// Returns the median; for an even count, the mean of the two middle values.
pub fn median(values: Vec<f64>) -> Option<f64> {
    Spread::of(values).map(|spread| spread.median)
}

/// The median of the rounds, and the range of their middle half.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The first quartile.
    pub low: f64,
    /// The median.
    pub median: f64,
    /// The third quartile.
    pub high: f64,
}

impl Spread {
    /// Interpolates the quartiles of the finite values; `None` if there are none.
    pub fn of(mut values: Vec<f64>) -> Option<Spread> {
        values.retain(|value| value.is_finite());
        values.sort_by(f64::total_cmp);
        let last = values.len().checked_sub(1)? as f64;
        let [low, median, high] = [0.25, 0.5, 0.75].map(|quantile| {
            let at = last * quantile;
            values[at.floor() as usize] * (1.0 - at.fract())
                + values[at.ceil() as usize] * at.fract()
        });
        Some(Spread { low, median, high })
    }

    /// Formats the median, followed by the quartiles in brackets.
    pub fn format(self, show: impl Fn(f64) -> String) -> String {
        format!("{} [{}, {}]", show(self.median), show(self.low), show(self.high))
    }
}

impl Results {
    /// Creates empty results that also log every row to `path`.
    pub fn to_file(path: &Path) -> Result<Results, Failure> {
        let lines = File::create(path).map_err(Failure::of(format!("write {}", path.display())))?;
        Ok(Results { lines: Some(lines), ..Results::default() })
    }

    /// Forgets all rows, so that the next table lists only its own failures. The log keeps them.
    pub fn clear(&mut self) {
        self.rows.clear();
    }

    /// Adds a row of a cell.
    pub fn record(&mut self, cell: &str, row: Row) {
        let mut line = row.json();
        line["cell"] = json!(cell);
        self.write(line);
        self.rows.entry(cell.to_owned()).or_default().push(row);
    }

    /// Adds a plain figure.
    pub fn record_figure(&mut self, cell: &str, figure: f64) {
        self.record(cell, Row::figure(cell, figure));
    }

    fn write(&mut self, mut line: Value) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        line["at_ms"] = json!(now.as_millis() as u64);
        if let Some(lines) = &mut self.lines {
            // A full disk must not abort the run: the figures are still printed.
            let _ = writeln!(lines, "{line}");
        }
    }

    /// Returns the rows of a cell, one per round.
    pub fn of(&self, cell: &str) -> &[Row] {
        self.rows.get(cell).map_or(&[], Vec::as_slice)
    }

    /// Returns the median rate or figure of a cell.
    pub fn rate(&self, cell: &str) -> Option<f64> {
        median(self.of(cell).iter().map(|row| row.per_second).collect())
    }

    /// Returns the median of a latency quantile over the rounds.
    pub fn latency(&self, cell: &str, quantile: Quantile) -> Option<Duration> {
        let of = |row: &Row| row.latencies[quantile as usize].as_secs_f64();
        let median = median(self.of(cell).iter().map(of).collect());
        median.map(Duration::from_secs_f64)
    }

    /// Returns the ratio of two cells' median rates, which a reader can compute from a table.
    pub fn ratio(&self, cell: &str, by: &str) -> Option<f64> {
        Some(self.rate(cell)? / self.rate(by)?).filter(|ratio| ratio.is_finite())
    }

    /// Returns the least and the greatest of the per-round ratios between two cells' rates.
    pub fn ratio_range(&self, cell: &str, by: &str) -> Option<(f64, f64)> {
        let ratios = self.ratios(cell, by).filter(|ratio| ratio.is_finite());
        ratios.map(|ratio| (ratio, ratio)).reduce(|all, one| (all.0.min(one.0), all.1.max(one.1)))
    }

    /// Returns the median and the quartiles of those ratios.
    pub fn ratio_spread(&self, cell: &str, by: &str) -> Option<Spread> {
        Spread::of(self.ratios(cell, by).collect())
    }

    fn ratios(&self, cell: &str, by: &str) -> impl Iterator<Item = f64> {
        self.of(cell).iter().zip(self.of(by)).map(|(row, by)| row.per_second / by.per_second)
    }

    /// Formats the median rate or figure of a cell for a table.
    pub fn shown(&self, cell: &str) -> String {
        self.rate(cell).map_or(NONE.to_owned(), report::rate)
    }

    /// Formats the median of a latency quantile in milliseconds. A plain figure has no latencies.
    pub fn shown_latency(&self, cell: &str, quantile: Quantile) -> String {
        let latency = self.latency(cell, quantile).filter(|latency| !latency.is_zero());
        latency.map_or(NONE.to_owned(), |latency| report::rate(latency.as_secs_f64() * 1e3))
    }

    /// Returns the number of a cell's failed operations in all rounds.
    pub fn failed(&self, cell: &str) -> u64 {
        self.of(cell).iter().flat_map(|row| row.errors.values()).sum()
    }

    /// Lists the failed operations of all rounds by cell and error, as a paragraph of Markdown.
    /// It is empty if none failed. One that was never sent lowers the rate, but has not failed.
    pub fn failures_text(&self) -> String {
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for (cell, rows) in &self.rows {
            let errors = rows.iter().flat_map(|row| &row.errors);
            for (error, count) in errors.filter(|(error, _)| *error != NOT_STARTED) {
                *counts.entry(format!("{cell}: `{error}`")).or_default() += count;
            }
        }
        let lines: Vec<String> =
            counts.iter().map(|(what, count)| format!("- {what} ({count})\n")).collect();
        match lines.is_empty() {
            true => String::new(),
            false => format!("\nThese calls failed:\n\n{}", lines.concat()),
        }
    }

    /// Fails if any response was wrong. Slow responses do not fail a run.
    pub fn check_responses(&self) -> Result<(), Failure> {
        match self.wrong() {
            wrong if wrong.is_empty() => Ok(()),
            wrong => Err(Failure::new(format!("wrong responses:\n{}", wrong.join("\n")))),
        }
    }

    /// Lists the wrong responses with their cells.
    pub fn wrong(&self) -> Vec<String> {
        let rows =
            self.rows.iter().flat_map(|(cell, rows)| rows.iter().map(move |row| (cell, row)));
        let errors = rows.flat_map(|(cell, row)| row.errors.iter().map(move |error| (cell, error)));
        let wrong = errors.filter(|(_, (error, _))| error.starts_with("wrong"));
        wrong.map(|(cell, (error, count))| format!("{cell}: {error} ({count} times)")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_and_ratios_span_the_rounds() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![4.0, f64::NAN, 2.0]), Some(3.0));
        let spread = Spread { low: 1.75, median: 2.5, high: 27.25 };
        assert_eq!(Spread::of(vec![100.0, 1.0, 3.0, 2.0]), Some(spread));
        let mut results = Results::default();
        for (ours, theirs) in [(10.0, 1.0), (100.0, 50.0), (40.0, 10.0)] {
            results.record_figure("get/ours", ours);
            results.record_figure("get/theirs", theirs);
        }
        assert_eq!(results.rate("get/ours"), Some(40.0));
        assert_eq!(results.ratio("get/ours", "get/theirs"), Some(4.0));
        assert_eq!(results.ratio_range("get/ours", "get/theirs"), Some((2.0, 10.0)));
        assert_eq!(results.ratio("get/ours", "none"), None);
    }

    #[test]
    fn rows_are_logged_and_wrong_responses_listed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows");
        let mut results = Results::to_file(&path).unwrap();
        let mut row = Row::figure("x", 1.0);
        row.errors.insert("wrong: a key is gone".to_owned(), 3);
        row.errors.insert("TimedOut".to_owned(), 1);
        row.errors.insert(NOT_STARTED.to_owned(), 5);
        results.record("get/ours", row);
        let failures = "- get/ours: `TimedOut` (1)\n- get/ours: `wrong: a key is gone` (3)\n";
        assert_eq!(results.failures_text(), format!("\nThese calls failed:\n\n{failures}"));
        assert_eq!(results.wrong(), ["get/ours: wrong: a key is gone (3 times)"]);
        drop(results);
        let line: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
        assert_eq!((&line["cell"], &line["errors"]["TimedOut"]), (&json!("get/ours"), &json!(1)));
    }
}
