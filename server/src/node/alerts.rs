//! Exports a node's diagnosis as the series of `coracle_problem`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_server_base::metrics::{Family, GaugeF64};
use coracle_server_diagnosis::Problem;

/// The exporter of one node.
///
/// A series appears once two consecutive rounds have found its problem, and vanishes with the first
/// round that does not. Alerts bridge gaps of minutes, so single rounds that met an election would
/// otherwise add up to an alert during a rolling restart.
pub(super) struct Alerts {
    family: Family<GaugeF64, 3>,
    /// The labels of what the previous round found.
    previous: BTreeSet<[String; 3]>,
}

impl Alerts {
    pub(super) fn new(family: Family<GaugeF64, 3>) -> Alerts {
        Alerts { family, previous: BTreeSet::new() }
    }

    /// Exports one round's problems, each with its subject and value.
    pub(super) fn export(&mut self, cluster_id: &str, found: Vec<(Problem, String, u64)>) {
        let series = |(problem, subject, value): (Problem, String, u64)| {
            ([cluster_id.to_owned(), problem.name().to_owned(), subject], value)
        };
        let found: BTreeMap<[String; 3], u64> = found.into_iter().map(series).collect();
        // A concurrent scrape misses no series that stays.
        self.family.retain(|labels| found.contains_key(labels));
        for (labels, value) in &found {
            if self.previous.contains(labels) {
                self.family.with(labels.each_ref()).set(*value as f64);
            }
        }
        self.previous = found.into_keys().collect();
    }
}

#[cfg(test)]
mod tests {
    use coracle_server_base::metrics::{Build, Metrics};

    use super::*;

    #[test]
    fn a_series_needs_two_rounds_and_ends_with_its_problem() {
        let metrics = Metrics::new(&Build::default());
        let mut alerts = Alerts::new(metrics.problem.clone());
        let problem = Problem::from_name("disk_full").unwrap();
        let mut round = |shards: Option<u64>| -> Vec<String> {
            let found = shards.map(|shards| (problem, "n3".to_owned(), shards));
            alerts.export("c", found.into_iter().collect());
            let text = metrics.render();
            let lines = text.lines().filter(|line| line.starts_with("coracle_problem"));
            lines.map(str::to_owned).collect()
        };
        for shards in [Some(1), None, Some(1)] {
            assert_eq!(round(shards), [""; 0]);
        }
        let series = r#"coracle_problem{cluster_id="c",problem="disk_full",subject="n3"} 4.0"#;
        assert_eq!(round(Some(4)), [series]);
        assert_eq!(round(None), [""; 0]);
    }
}
