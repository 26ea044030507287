//! Stores the figures of a run as a checked-in baseline and compares later runs with it. Timings
//! are not comparable across machines, so a baseline holds ratios, and names the machine of its
//! timings.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::failure::Failure;
use crate::report;

/// Relative change that counts as run-to-run noise on a shared machine.
const NOISE: f64 = 0.15;
/// Noise threshold for instruction counts, which other processes do not affect.
const NOISE_INSTRUCTIONS: f64 = 0.05;

/// Named figures and the machine they were measured on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Baseline {
    /// CPU model.
    pub machine: String,
    /// Ratios; higher is better.
    pub ratios: BTreeMap<String, f64>,
    /// Nanoseconds; lower is better.
    pub nanos: BTreeMap<String, f64>,
    /// Instruction counts; lower is better.
    pub instructions: BTreeMap<String, f64>,
}

impl Baseline {
    /// Reads a baseline from a JSON file.
    pub fn read(path: &Path) -> Result<Baseline, Failure> {
        let what = format!("read {}", path.display());
        let text = fs::read_to_string(path).map_err(Failure::of(&what))?;
        let value: Value = serde_json::from_str(&text).map_err(Failure::of(&what))?;
        let figures = |name: &str| {
            let figures = value[name].as_object().into_iter().flatten();
            figures.filter_map(|(name, figure)| Some((name.clone(), figure.as_f64()?))).collect()
        };
        let machine = value["machine"].as_str().unwrap_or_default().to_owned();
        let [ratios, nanos, instructions] = ["ratios", "nanos", "instructions"].map(figures);
        Ok(Baseline { machine, ratios, nanos, instructions })
    }

    /// Writes the baseline as JSON.
    pub fn write(&self, path: &Path) -> Result<(), Failure> {
        let round = |figures: &BTreeMap<String, f64>| -> BTreeMap<String, f64> {
            let round = |figure: f64| format!("{figure:.4}").parse().unwrap_or(figure);
            figures.iter().map(|(name, figure)| (name.clone(), round(*figure))).collect()
        };
        let value = json!({
            "machine": self.machine,
            "ratios": round(&self.ratios),
            "nanos": round(&self.nanos),
            "instructions": round(&self.instructions),
        });
        report::write_json(path, &value)
    }

    /// Returns a table of changes since `earlier` and the number of regressions beyond noise.
    pub fn since(&self, earlier: &Baseline) -> (String, usize) {
        let (mut rows, mut worse) = (Vec::new(), 0);
        let kinds = [
            ("", &self.ratios, &earlier.ratios, NOISE),
            (", ns", &self.nanos, &earlier.nanos, NOISE),
            (", instructions", &self.instructions, &earlier.instructions, NOISE_INSTRUCTIONS),
        ];
        for (unit, now, before, noise) in kinds {
            for (name, now) in now {
                let shown = format!("{name}{unit}");
                let Some(before) = before.get(name) else {
                    rows.push(vec![shown, "–".to_owned(), report::rate(*now), "new".to_owned()]);
                    continue;
                };
                let change = now / before - 1.0;
                let gain = if unit.is_empty() { change } else { before / now - 1.0 };
                let verdict = match gain {
                    gain if gain < -noise => {
                        worse += 1;
                        "worse"
                    }
                    gain if gain > noise => "better",
                    _ => "",
                };
                rows.push(vec![
                    shown,
                    report::rate(*before),
                    report::rate(*now),
                    format!("{:+.0} %", change * 100.0),
                    verdict.to_owned(),
                ]);
            }
        }
        let mut text = report::table(&["", "baseline", "now", "change", ""], &rows);
        if self.machine != earlier.machine {
            text.push_str(&format!(
                "the baseline is from another machine ({}): only ratios are comparable\n",
                earlier.machine
            ));
        }
        (text, worse)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regressions_are_reported() {
        let figures = |figures: &[(&str, f64)]| -> BTreeMap<String, f64> {
            figures.iter().map(|(name, figure)| ((*name).to_owned(), *figure)).collect()
        };
        let before = Baseline {
            machine: "this one".to_owned(),
            ratios: figures(&[("get × etcd", 10.0), ("put × etcd", 4.0)]),
            nanos: figures(&[("ring", 100.0), ("scan", 100.0)]),
            instructions: figures(&[("ring", 100.0), ("scan", 100.0)]),
        };
        let dir = tempfile::tempdir().unwrap();
        before.write(&dir.path().join("b.json")).unwrap();
        assert_eq!(Baseline::read(&dir.path().join("b.json")).unwrap(), before);
        let mut now = Baseline {
            ratios: figures(&[("get × etcd", 12.0), ("put × etcd", 3.0), ("new", 1.0)]),
            nanos: figures(&[("ring", 130.0), ("scan", 105.0)]),
            instructions: figures(&[("ring", 94.0), ("scan", 106.0)]),
            ..before.clone()
        };
        let (text, worse) = now.since(&before);
        assert_eq!(worse, 3, "{text}");
        let line = |name: &str| text.lines().find(|line| line.starts_with(name)).unwrap();
        assert!(line("get × etcd").ends_with("better") && line("put × etcd").ends_with("worse"));
        assert!(
            line("ring, ns").ends_with("worse") && line("scan, ns").ends_with("+5 %"),
            "{text}"
        );
        assert!(line("ring, instr").ends_with("better") && line("scan, instr").ends_with("worse"));
        now.machine = "another".to_owned();
        assert!(now.since(&before).0.contains("another machine"));
    }
}
