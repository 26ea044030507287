//! Runs the rules, orders their findings, and presents them as a response or as alerts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::once;

use coracle_proto::v1::{self, Severity};

use super::finding::{Draft, Findings, Group};
use super::problem::Problem;
use super::snapshot::Snapshot;
use super::view::View;
use super::{capacity, encryption, operations, reach, replicas, reported, settings, vitals, zones};

/// Causes per response. Nobody reads more, and it bounds the response's size.
const FINDINGS_MAX: usize = 100;

/// The problems of a cluster, as far as one snapshot shows them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Diagnosis {
    /// The response, with all findings.
    response: v1::DiagnoseResponse,
    alerts: BTreeMap<(Problem, String), u64>,
}

/// Finds the problems in a snapshot. The time is nearly linear in the snapshot's size.
pub fn diagnose(snapshot: &Snapshot) -> Diagnosis {
    let view = View::new(snapshot);
    let mut groups = find(&view).into_groups();
    for group in &mut groups {
        group.consequences.sort_by_key(|draft| (Reverse(draft.finding.severity), draft.problem));
    }
    // A cause with critical consequences is as urgent as a critical problem.
    groups.sort_by_key(|group| {
        let severity = members(group).map(|draft| draft.finding.severity).max();
        let cause = &group.cause;
        (Reverse(severity), cause.is_quiet, cause.problem.is_none(), cause.problem)
    });
    let mut alerts: BTreeMap<(Problem, String), u64> = BTreeMap::new();
    for (problem, finding) in groups.iter().filter_map(alert) {
        let value = alerts.entry((problem, finding.subject.clone())).or_default();
        *value += finding.shards.len().max(1) as u64;
    }
    let cluster_ids = snapshot.map.iter().map(|map| &map.cluster_id);
    let mut cluster_ids = cluster_ids.chain(snapshot.nodes.values().map(|it| &it.cluster_id));
    let nodes_heard = view.reports().count();
    let response = v1::DiagnoseResponse {
        findings: groups.into_iter().map(nest).collect(),
        omitted: 0,
        node: snapshot.observer.unwrap_or(0),
        cluster_id: cluster_ids.next().cloned().unwrap_or_default(),
        nodes: view.members.len().max(nodes_heard) as u32,
        nodes_heard: nodes_heard as u32,
        shards: view.shards.keys().filter(|shard| **shard != 0).count() as u32,
    };
    Diagnosis { response, alerts }
}

fn find(view: &View<'_>) -> Findings {
    let mut findings = Findings::default();
    if let Some(draft) = reach::blind_observer(view) {
        for draft in once(draft).chain(replicas::beyond_reach(view)) {
            findings.add(draft);
        }
        return findings;
    }
    // Later rules look up what earlier ones found.
    reach::find(view, &mut findings);
    reported::find(view, &mut findings);
    reach::slow_links(view, &mut findings);
    vitals::find(view, &mut findings);
    replicas::find_by_node(view, &mut findings);
    replicas::find_by_shard(view, &mut findings);
    replicas::find_retired(view, &mut findings);
    capacity::find(view, &mut findings);
    zones::find(view, &mut findings);
    super::region_problems::find(view, &mut findings);
    super::ring_problems::find(view, &mut findings);
    settings::find(view, &mut findings);
    encryption::find(view, &mut findings);
    operations::find(view, &mut findings);
    super::indexes::find(view, &mut findings);
    findings
}

fn members(group: &Group) -> impl Iterator<Item = &Draft> {
    once(&group.cause).chain(&group.consequences)
}

/// Returns the finding of a group that raises an alert: the most severe, and the cause on a tie.
/// An expected cause excuses all but critical consequences.
fn alert(group: &Group) -> Option<(Problem, &v1::Finding)> {
    let is_excused = |draft: &Draft| {
        draft.is_quiet || group.cause.excuses && draft.finding.severity() < Severity::Critical
    };
    let known = members(group)
        .filter(|draft| !is_excused(draft))
        .filter_map(|draft| Some((draft.problem?, &draft.finding)));
    known
        .filter(|(problem, finding)| finding.severity() >= problem.finding_severity())
        .min_by_key(|(_, finding)| Reverse(finding.severity))
}

fn nest(group: Group) -> v1::Finding {
    let consequences = group.consequences.into_iter().map(|draft| draft.finding).collect();
    v1::Finding { consequences, ..group.cause.finding }
}

impl Diagnosis {
    /// Returns all causes, the most urgent first, each with its consequences. A cause of severity
    /// `Info` has none.
    pub fn findings(&self) -> &[v1::Finding] {
        &self.response.findings
    }

    /// Returns the answer to `Diagnose`, with the 100 most urgent causes.
    pub fn to_response(&self) -> v1::DiagnoseResponse {
        let mut response = self.response.clone();
        response.omitted = response.findings.len().saturating_sub(FINDINGS_MAX) as u32;
        response.findings.truncate(FINDINGS_MAX);
        response
    }

    /// Returns the series of `coracle_problem`: the problem, its node or an empty subject, and the
    /// number of affected shards, at least 1. What a planned restart explains is left out.
    pub fn alerts(&self) -> Vec<(Problem, String, u64)> {
        let alerts = self.alerts.iter();
        alerts.map(|((problem, subject), value)| (*problem, subject.clone(), *value)).collect()
    }
}
