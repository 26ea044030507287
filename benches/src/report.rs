//! Formats results as text tables and JSON, and describes the machine they were measured on.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::failure::Failure;
use crate::tally::Tally;

/// Results for one operation type under one load.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// Row label.
    pub name: String,
    /// Successful operations per second.
    pub per_second: f64,
    /// Latencies: p50, p99, p99.9 and maximum.
    pub latencies: [Duration; 4],
    /// Mean latency.
    pub mean: Duration,
    /// Failed operations by error label.
    pub errors: BTreeMap<String, u64>,
}

const LATENCY_NAMES: [&str; 4] = ["p50", "p99", "p99.9", "max"];

impl Row {
    /// Summarises statistics collected over `window`.
    pub fn new(name: impl Into<String>, tally: &Tally, window: Duration) -> Row {
        let at = |quantile| tally.quantile(quantile);
        Row {
            name: name.into(),
            per_second: tally.ok as f64 / window.as_secs_f64(),
            latencies: [at(0.5), at(0.99), at(0.999), tally.max()],
            mean: tally.mean(),
            errors: tally.errors.clone(),
        }
    }

    /// Creates a row with one figure and no latencies.
    pub fn figure(name: impl Into<String>, per_second: f64) -> Row {
        Row { per_second, ..Row::new(name, &Tally::default(), Duration::from_secs(1)) }
    }

    /// Headings of [`Row::cells`].
    pub fn heading() -> Vec<&'static str> {
        let mut heading = vec!["", "ops/s"];
        heading.extend(LATENCY_NAMES);
        heading.push("errors");
        heading
    }

    /// Formats a table row.
    pub fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.name.clone(), rate(self.per_second)];
        cells.extend(self.latencies.map(duration));
        cells.push(self.errors.values().sum::<u64>().to_string());
        cells
    }

    /// Converts the row to JSON, with latencies in microseconds.
    pub fn json(&self) -> Value {
        let micros = self.latencies.map(|latency| latency.as_micros() as u64);
        let ([p50, p99, p999, max], mean) = (micros, self.mean.as_micros() as u64);
        json!({
            "name": self.name,
            "per_second": self.per_second,
            "latency_us": { "p50": p50, "p99": p99, "p99.9": p999, "max": max, "mean": mean },
            "errors": self.errors,
        })
    }
}

/// Formats rows as a titled table, followed by the error counts.
pub fn text(title: &str, rows: &[Row]) -> String {
    let cells: Vec<Vec<String>> = rows.iter().map(Row::cells).collect();
    let mut text = format!("{title}\n{}\n{}", machine(), table(&Row::heading(), &cells));
    for row in rows {
        for (error, count) in &row.errors {
            text.push_str(&format!("{}: {error}: {count}\n", row.name));
        }
    }
    text
}

/// Formats rows as JSON.
pub fn json(title: &str, rows: &[Row]) -> Value {
    let rows: Vec<Value> = rows.iter().map(Row::json).collect();
    json!({ "title": title, "machine": machine(), "command": command(), "rows": rows })
}

/// Writes the output of [`json()`] to a file.
pub fn write_json(path: &Path, value: &Value) -> Result<(), Failure> {
    fs::write(path, format!("{value:#}\n"))
        .map_err(Failure::of(format!("write {}", path.display())))
}

/// Describes the machine and the build. Includes the load average, because scheduling dominates
/// latency on a busy machine.
pub fn machine() -> String {
    let memory = coracle_server_base::config::machine_memory_bytes().unwrap_or(0) >> 30;
    let profile = if is_release() { "release build" } else { "not a release build" };
    let loads = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = loads.split_whitespace().next().unwrap_or("unknown");
    format!("{} cores, load average {load}, {memory} GiB, {profile}", cores())
}

/// Names the command, the release and the machine of a table.
pub fn origin() -> String {
    let (command, release) = (without_paths(std::env::args().skip(1)), env!("CARGO_PKG_VERSION"));
    let profile = if is_release() { "" } else { ", not a release build" };
    format!("`{command}`: {release} on {}, {} cores{profile}.", cpu_model(), cores())
}

/// Returns the number of cores on this machine.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

fn is_release() -> bool {
    // Only its folder distinguishes the profile `experiment` from `release`.
    let program = std::env::current_exe().unwrap_or_default();
    let is_experiment = program.parent().is_some_and(|folder| folder.ends_with("experiment"));
    !cfg!(debug_assertions) && !is_experiment
}

fn cpu_model() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = cpus.lines().find_map(|line| line.strip_prefix("model name"));
    name.and_then(|name| name.split_once(": ")).map_or("unknown", |(_, name)| name).to_owned()
}

/// Returns the command line that repeats this run.
pub fn command() -> String {
    let args = std::env::args().skip(1);
    std::iter::once("./x bench".to_owned()).chain(args).collect::<Vec<_>>().join(" ")
}

/// Omits the options that only place files, and shortens programs to their file names.
fn without_paths(mut args: impl Iterator<Item = String>) -> String {
    let mut words = vec!["./x bench".to_owned()];
    while let Some(arg) = args.next() {
        let option = arg.split('=').next().unwrap_or_default();
        if !matches!(option, "--program" | "--dir" | "--docs" | "--rows") {
            words.push(arg);
            continue;
        }
        let path = match arg.split_once('=') {
            Some((_, path)) => path.to_owned(),
            None => args.next().unwrap_or_default(),
        };
        if option == "--program" {
            let name = Path::new(&path).file_name().unwrap_or_default();
            words.push(format!("{option} {}", name.to_string_lossy()));
        }
    }
    words.join(" ")
}

/// Formats a table with the first column left-aligned and the others right-aligned.
pub fn table(heading: &[&str], rows: &[Vec<String>]) -> String {
    let cells =
        |row: &[String], column: usize| row.get(column).map_or(0, |cell| cell.chars().count());
    let heading: Vec<String> = heading.iter().map(|cell| (*cell).to_owned()).collect();
    let widths: Vec<usize> = (0..heading.len())
        .map(|column| {
            let all = rows.iter().map(|row| cells(row, column));
            all.max().unwrap_or(0).max(cells(&heading, column))
        })
        .collect();
    let mut text = String::new();
    for row in std::iter::once(&heading).chain(rows) {
        let mut line = String::new();
        for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
            line.push_str(&match column {
                0 => format!("{cell:<width$}"),
                _ => format!("  {cell:>width$}"),
            });
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats a rate with three digits, or as an integer from 100 up.
pub fn rate(per_second: f64) -> String {
    match per_second {
        small if small < 10.0 => format!("{small:.2}"),
        small if small < 100.0 => format!("{small:.1}"),
        large => format!("{large:.0}"),
    }
}

/// Formats a latency in a suitable unit.
pub fn duration(latency: Duration) -> String {
    match latency.as_micros() {
        us @ 0..1_000 => format!("{us} µs"),
        us @ 1_000..1_000_000 => format!("{:.2} ms", us as f64 / 1e3),
        us => format!("{:.2} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_figures_of_its_tally() {
        let mut tally = Tally::default();
        for ms in 1..=100 {
            tally.record(Duration::from_millis(ms), None);
        }
        tally.record(Duration::from_secs(5), Some("TimedOut".to_owned()));
        let row = Row::new("put", &tally, Duration::from_secs(4));
        // Failed operations count in the latencies but not in the rate.
        assert_eq!((row.per_second, row.errors["TimedOut"]), (25.0, 1));
        assert_eq!(row.cells()[..2], ["put", "25.0"]);
        assert_eq!(row.cells()[6], "1");
        assert!(row.cells()[5].starts_with("5."), "{row:?}");
        let json = json("t", std::slice::from_ref(&row));
        assert_eq!(json["rows"][0]["errors"]["TimedOut"], 1);
        assert_eq!(json["rows"][0]["per_second"], 25.0);
        let p50 = json["rows"][0]["latency_us"]["p50"].as_u64().unwrap();
        assert!(p50.abs_diff(51_000) <= 51, "{p50}");
        assert!(text("t", &[row]).ends_with("put: TimedOut: 1\n"));
    }

    #[test]
    fn the_command_on_a_page_has_no_paths() {
        let line = "report --dir /d --docs=/e --keys=9 --program=/b=c/new --rows /r --quick";
        let shown = without_paths(line.split(' ').map(str::to_owned));
        assert_eq!(shown, "./x bench report --keys=9 --program new --quick");
    }

    #[test]
    fn columns_line_up() {
        let row = |name: &str, figure: &str| vec![name.to_owned(), figure.to_owned()];
        let text = table(&["", "µs"], &[row("a", "1"), row("long", "1000")]);
        assert_eq!(text, "        µs\na        1\nlong  1000\n");
        assert_eq!([rate(0.5), rate(12.34), rate(1234.5)], ["0.50", "12.3", "1234"]);
        let shown = [999, 1_000, 1_500_000].map(|us| duration(Duration::from_micros(us)));
        assert_eq!(shown, ["999 µs", "1.00 ms", "1.50 s"]);
    }
}
