//! Compares the settings that must be the same on all nodes.

use std::collections::BTreeMap;

use coracle_proto::v1::Severity;

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::regions::region_of;
use super::text::node_list;
use super::view::View;

/// Time after a restart in which a rolling change may still go on. `coracle doctor` is the gate
/// between its restarts, so it must pass meanwhile.
const ROLLOUT_MS: u64 = 30 * 60_000;

/// Settings that need to agree only within a region, if there are several rings.
const REGIONAL: [&str; 2] = ["raft.voter_round_trip", "backup.allow"];

/// The nodes that have each value of a setting.
type Values<'a> = BTreeMap<&'a str, Vec<u64>>;

/// Adds `settings_differ`. Nodes up to release 0.2 report no settings, and are not compared.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let mut settings: BTreeMap<(&str, &str), Values<'_>> = BTreeMap::new();
    for (node, status) in view.reports() {
        for setting in status.vitals.iter().flat_map(|vitals| &vitals.shared_settings) {
            let is_regional = view.has_rings() && REGIONAL.contains(&setting.name.as_str());
            let scope = if is_regional { region_of(view, node) } else { "" };
            let values = settings.entry((&setting.name, scope)).or_default();
            values.entry(&setting.value).or_default().push(node);
        }
    }
    let describe = |((name, _), values): (&(&str, &str), &Values<'_>)| {
        let values = values.iter().map(|(value, nodes)| format!("{value} on {}", node_list(nodes)));
        format!("{name} is {}", values.collect::<Vec<_>>().join(" and "))
    };
    let differing = settings.iter().filter(|(_, values)| values.len() > 1);
    let differing: Vec<String> = differing.map(describe).collect();
    if differing.is_empty() {
        return;
    }
    let draft = Draft::new(Problem::SettingsDiffer, CLUSTER, differing.join("; "))
        .advice("give all nodes the same values, and restart them one at a time");
    let is_rolling = view.reports().any(|(_, it)| it.start_count > 1 && it.uptime_ms < ROLLOUT_MS);
    findings.add(if is_rolling { draft.severity(Severity::Info) } else { draft });
}
