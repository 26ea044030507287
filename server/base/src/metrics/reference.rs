//! Generates `docs/metrics.md` from the metric table.

use std::fmt::Write;

use super::{Kind, LABELS, TABLE};

/// Renders the page.
pub fn page() -> String {
    let mut out = String::from(
        "# Metrics\n\nEvery node serves these metrics at `GET /metrics` on its HTTP listener \
         (`listen.http`), in the OpenMetrics text format. Values use base units;\ndurations \
         are histograms in seconds. `./x fix` generates this page from \
         `server/base/src/metrics.rs`.\n",
    );
    for (area, specs) in TABLE {
        let _ =
            write!(out, "\n## {area}\n\n| metric | kind | labels | meaning |\n|---|---|---|---|\n");
        for spec in *specs {
            let kind = match spec.kind {
                Kind::Counter => "counter",
                Kind::Gauge => "gauge",
                Kind::Histogram => "histogram",
            };
            let labels: Vec<String> =
                spec.labels.iter().map(|label| format!("`{label}`")).collect();
            let _ = writeln!(
                out,
                "| `{}` | {kind} | {} | {} |",
                spec.name,
                labels.join(", "),
                spec.help
            );
        }
    }
    out.push_str("\n## Labels\n\n| label | values |\n|---|---|\n");
    for (label, values) in LABELS {
        let _ = writeln!(out, "| `{label}` | {values} |");
    }
    out
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_conventional_and_unique() {
        let mut names = BTreeSet::new();
        for spec in TABLE.iter().flat_map(|(_, specs)| *specs) {
            let name = spec.name;
            assert!(names.insert(name), "{name} is declared twice");
            // Process metrics use the standard Prometheus names.
            assert!(name.starts_with("coracle_") || name.starts_with("process_"), "{name}");
            assert_eq!(name.ends_with("_total"), spec.kind == Kind::Counter, "{name}");
            if spec.kind == Kind::Histogram {
                assert!(name.ends_with("_seconds"), "{name}: the buckets are seconds");
            }
            assert!(!spec.help.ends_with('.'), "{name}: the encoder adds the full stop");
        }
    }

    #[test]
    fn every_label_is_explained_and_used() {
        let used: BTreeSet<&str> = TABLE
            .iter()
            .flat_map(|(_, specs)| *specs)
            .flat_map(|spec| spec.labels)
            .copied()
            .collect();
        let explained: BTreeSet<&str> = LABELS.iter().map(|(label, _)| *label).collect();
        assert_eq!(used, explained);
    }
}
