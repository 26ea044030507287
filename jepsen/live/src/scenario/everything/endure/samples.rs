//! Reduces the readings of each round to one sample per series, and writes and judges them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use super::super::extras::{Extras, NODES, REQUEST_TIMEOUT};
use super::trend::{self, SAMPLES_MIN, Trend};
use crate::testbed::disk_usage::bytes_under;
use crate::testbed::{Quantiles, Testbed, memory, until};

const MIB: f64 = 1_048_576.0;

/// Each measure's name and unit, and the share and slack of [`trend::of`].
const MEASURES: [(&str, &str, f64, f64); 8] = [
    ("memory", "MiB", 0.05, 4.0),
    ("descriptors", "open", 0.0, 4.0),
    ("threads", "alive", 0.0, 2.0),
    ("disk", "MiB", 0.1, 1.0),
    ("log", "MiB", 0.1, 1.0),
    ("backup", "MiB", 0.1, 1.0),
    (FASTEST, "ms", 1.0, 2.0),
    // Quantiles follow the machine's other work, so they are only recorded.
    ("latency", "ms", 0.0, f64::INFINITY),
];
/// The measure whose sample is the least reading instead of the mean. Other work delays some
/// requests of a round, whereas wear delays them all.
const FASTEST: &str = "fastest";

/// Values by measure and source, such as `memory` and `n1`.
type Series = BTreeMap<(&'static str, String), Vec<f64>>;

/// The readings of this round, and the samples of the earlier ones.
pub(super) struct Samples {
    readings: Series,
    samples: Series,
    file: File,
}

impl Samples {
    /// Creates `samples.csv` in `dir`.
    pub(super) fn create(dir: &Path) -> Result<Samples, String> {
        let mut file = File::create(dir.join("samples.csv")).map_err(unwritten)?;
        writeln!(file, "round,measure,source,value").map_err(unwritten)?;
        Ok(Samples { readings: Series::new(), samples: Series::new(), file })
    }

    /// Reads what the nodes and the backup use.
    pub(super) async fn read_cluster(&mut self, testbed: &Testbed<Extras>) -> Result<(), String> {
        let mib_under = |dir: &Path| match bytes_under(dir) {
            Ok(bytes) => Ok(bytes as f64 / MIB),
            Err(error) => Err(format!("{}: {error}", dir.display())),
        };
        for at in 0..NODES {
            let node = format!("n{}", at + 1);
            let gone = || format!("{node} does not run");
            let pid = testbed.cluster.pid(at).ok_or_else(gone)?;
            self.add("memory", &node, memory::resident(pid).ok_or_else(gone)? as f64 / MIB);
            for (measure, folder) in [("descriptors", "fd"), ("threads", "task")] {
                let entries = fs::read_dir(format!("/proc/{pid}/{folder}")).map_err(|_| gone())?;
                self.add(measure, &node, entries.count() as f64);
            }
            self.add("disk", &node, mib_under(testbed.cluster.dir(at))?);
            let status =
                until("a node reports", REQUEST_TIMEOUT, async || testbed.cluster.status(at).await);
            self.add("log", &node, status.await?.log_bytes as f64 / MIB);
        }
        self.add("backup", "main", mib_under(Path::new(&testbed.extras.bucket))?);
        Ok(())
    }

    /// Adds the durations of one write and one scan.
    pub(super) fn add_latencies(&mut self, write: Duration, scan: Duration) {
        self.add(FASTEST, "write", write.as_secs_f64() * 1e3);
        self.add(FASTEST, "scan", scan.as_secs_f64() * 1e3);
    }

    /// Writes the round's samples, and returns them as a line.
    pub(super) fn end_round(&mut self, latency: Quantiles) -> Result<String, String> {
        self.add("latency", "p50", latency.p50.as_secs_f64() * 1e3);
        self.add("latency", "p99", latency.p99.as_secs_f64() * 1e3);
        for ((measure, source), readings) in std::mem::take(&mut self.readings) {
            let sample = match measure {
                FASTEST => readings.iter().copied().fold(f64::MAX, f64::min),
                _ => readings.iter().sum::<f64>() / readings.len() as f64,
            };
            let series = self.samples.entry((measure, source.clone())).or_default();
            series.push(sample);
            let round = series.len();
            writeln!(self.file, "{round},{measure},{source},{sample:.3}").map_err(unwritten)?;
        }
        let parts = MEASURES.map(|(measure, unit, ..)| {
            let last = self.of(measure).filter_map(|(_, series)| series.last());
            let last: Vec<String> = last.map(|sample| format!("{sample:.1}")).collect();
            format!("{measure} {} {unit}", last.join("/"))
        });
        Ok(parts.join(", "))
    }

    /// Records the series that grow as a violation. Fails if the run is too short.
    pub(super) fn judge(&self, testbed: &mut Testbed<Extras>) -> Result<(), String> {
        let too_short = format!("too short to judge: a trend needs {SAMPLES_MIN} minutes");
        if self.samples.is_empty() {
            return Err(too_short);
        }
        let mut growing = Vec::new();
        for (measure, unit, share, slack) in MEASURES {
            for (source, series) in self.of(measure) {
                match trend::of(series, share, slack) {
                    Trend::TooShort => return Err(too_short),
                    Trend::Level => {}
                    Trend::Grows { from, to } => {
                        growing.push(format!("{measure}, {source}: {from:.1} to {to:.1} {unit}"));
                    }
                }
            }
        }
        testbed.check("every series levels off", &growing);
        Ok(())
    }

    fn add(&mut self, measure: &'static str, source: &str, reading: f64) {
        self.readings.entry((measure, source.to_owned())).or_default().push(reading);
    }

    fn of(&self, measure: &'static str) -> impl Iterator<Item = (&String, &Vec<f64>)> {
        let all = self.samples.iter().filter(move |(key, _)| key.0 == measure);
        all.map(|(key, series)| (&key.1, series))
    }
}

fn unwritten(error: io::Error) -> String {
    format!("write samples.csv: {error}")
}
