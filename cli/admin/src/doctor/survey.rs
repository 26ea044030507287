//! Finds a cluster's nodes, asks each for its status and its diagnosis, and selects the diagnosis
//! to show. Needs neither a quorum nor a shard map.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_cli_base::args::Global;
use coracle_cli_base::survey::{Miss, STATUS_TIMEOUT, ask_all, within};
use coracle_cli_base::world::now_ms;
use coracle_client::Client;
use coracle_client::admin::{Diagnosis, DiagnosisAdmin, Finding, Severity};
use coracle_proto::{rings, v1};
use coracle_server_diagnosis::{Problem, Snapshot, diagnose};

/// Timeout of a diagnosis, for which the node waits for its slowest peer.
const DIAGNOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The advice when nodes on both sides of a cut between rings answer this program.
const LINK_IS_CUT: &str = "repair the network between the regions, and recover nothing: nodes on \
                           both sides answer this program";

/// The answers of one node.
pub(super) struct Report {
    pub(super) status: v1::NodeStatusResponse,
    diagnosis: Result<Diagnosis, Miss>,
}

/// What the seeds and the nodes of their shard maps have answered.
#[derive(Default)]
pub(super) struct Survey {
    /// The newest shard map.
    pub(super) map: Option<v1::ShardMap>,
    /// The nodes that answered, by address. A node may have two: as a seed, and in the map.
    pub(super) reports: BTreeMap<String, Report>,
    /// The other addresses.
    pub(super) misses: BTreeMap<String, Miss>,
}

#[derive(Clone, Eq, Ord, PartialEq, PartialOrd)]
enum Question {
    Map(String),
    Report(String),
}

enum Answer {
    Map(Option<Box<v1::ShardMap>>),
    Report(String, Box<Result<Report, Miss>>),
}

impl Survey {
    /// Asks the seeds and their cluster. If they are empty, that is the cluster which claims them.
    pub(super) async fn take(client: &Client, seeds: &[String], global: &Global) -> Survey {
        let mut survey = Survey::default();
        survey.ask_from(client, seeds, global).await;
        let claim = survey.reports.values().find_map(|report| report.status.claim.clone());
        if let Some(claim) = claim.filter(|_| survey.map.is_none()) {
            survey.ask_from(client, &[claim.member_address], global).await;
        }
        survey
    }

    /// Asks each node as soon as its address is known, so that a silent seed delays no other.
    async fn ask_from(&mut self, client: &Client, seeds: &[String], global: &Global) {
        let admin = client.admin().diagnosis();
        let both = |at: &String| [Question::Map(at.clone()), Question::Report(at.clone())];
        let first = seeds.iter().flat_map(both).collect();
        let receive = |answer| {
            match answer {
                Answer::Map(None) => {}
                Answer::Map(Some(map)) => {
                    self.learn(*map);
                    return self.members().flat_map(|node| both(&node.address)).collect();
                }
                Answer::Report(address, report) => match *report {
                    Ok(report) => drop(self.reports.insert(address, report)),
                    Err(miss) => drop(self.misses.insert(address, miss)),
                },
            }
            Vec::new()
        };
        ask_all(first, |question| ask(&admin, question, global.timeout), receive).await;
    }

    fn learn(&mut self, map: v1::ShardMap) {
        let is_older =
            |old: &v1::ShardMap| old.cluster_id == map.cluster_id && old.epoch < map.epoch;
        if self.map.as_ref().is_none_or(is_older) {
            self.map = Some(map);
        }
    }

    fn members(&self) -> impl Iterator<Item = &v1::Node> {
        let left = [v1::NodeState::Gone, v1::NodeState::Decommissioned];
        self.map.iter().flat_map(|map| &map.nodes).filter(move |node| !left.contains(&node.state()))
    }

    /// Returns whether every member answered, has run for `time` and is not stopping.
    pub(super) fn all_ran_for(&self, time: Duration) -> bool {
        let statuses = self.reports.values().map(|report| &report.status);
        let steady =
            statuses.filter(|it| !it.draining && Duration::from_millis(it.uptime_ms) >= time);
        let steady: BTreeSet<u64> = steady.filter_map(|it| Some(it.node.as_ref()?.id)).collect();
        self.members().all(|node| steady.contains(&node.id))
    }

    /// Returns the diagnosis of the node that heard most, or `None` if no node answered. If none has
    /// made one, this program does.
    pub(super) async fn diagnosis(&self, client: &Client, global: &Global) -> Option<Diagnosis> {
        let address = self.reports.keys().next()?;
        let answers = self.reports.values().map(|report| &report.diagnosis);
        let mut candidates: Vec<Diagnosis> = answers.flatten().cloned().collect();
        if candidates.is_empty() {
            let (admin, timeout) = (client.admin().diagnosis(), global.timeout);
            // Without the meta group this fails, and the operations stay unknown.
            let list = within(timeout.unwrap_or(STATUS_TIMEOUT), admin.wire_operations(address));
            let snapshot = self.snapshot(list.await.unwrap_or_default());
            candidates.push(Diagnosis::from_wire(diagnose(&snapshot).to_response()));
        }
        let best = self.choose(&candidates)?;
        Some(self.with_claimed_nodes(unless_blind(best, address)))
    }

    /// Returns the best diagnosis. If this program reaches both sides of a cut between rings, it
    /// joins their diagnoses: each side knows only its own problems, and takes the other for down.
    fn choose(&self, candidates: &[Diagnosis]) -> Option<Diagnosis> {
        let mut best = candidates.iter().max_by_key(|diagnosis| self.rank(diagnosis))?.clone();
        let Some(map) = self.map.as_ref().filter(|map| rings::has_several(map)) else {
            return Some(best);
        };
        let is = |finding: &Finding, problem: Problem| finding.problem == problem.name();
        let misses_region =
            |it: &Diagnosis| it.findings.iter().any(|it| is(it, Problem::RegionDown));
        let hears = |side: &Diagnosis, node: u64| {
            let mut all = side.findings.iter().flat_map(|it| it.consequences.iter().chain([it]));
            !all.any(|it| is(it, Problem::NodeDown) && it.subject == format!("n{node}"))
        };
        let mut sides: Vec<&Diagnosis> = candidates.iter().filter(|it| misses_region(it)).collect();
        sides.retain(|side| side.cluster_id == map.cluster_id);
        sides.sort_by_key(|side| std::cmp::Reverse(self.rank(side)));
        let mut joined = vec![&best];
        for side in sides {
            if side.node.is_some_and(|node| joined.iter().all(|it| !hears(it, node.0))) {
                joined.push(side);
            }
        }
        if joined.len() == 1 || !misses_region(&best) {
            return Some(best);
        }
        let mut findings: Vec<Finding> = Vec::new();
        for finding in joined.into_iter().flat_map(|side| &side.findings) {
            if !findings.contains(finding) {
                findings.push(finding.clone());
            }
        }
        // A recovery would discard a ring that serves.
        let is_cut =
            |it: &Finding| is(it, Problem::RegionDown) || is(it, Problem::ControllerUnreachable);
        findings
            .iter_mut()
            .filter(|it| is_cut(it))
            .for_each(|it| it.advice = LINK_IS_CUT.to_owned());
        best.findings = findings;
        Some(best)
    }

    /// Adds the findings of the empty nodes that a cluster claims, which its members do not ask.
    fn with_claimed_nodes(&self, mut diagnosis: Diagnosis) -> Diagnosis {
        let claimed = self.reports.values().filter(|report| report.status.claim.is_some());
        for finding in claimed.flat_map(|report| &report.diagnosis).flat_map(|it| &it.findings) {
            if diagnosis.findings.iter().all(|listed| listed.evidence != finding.evidence) {
                diagnosis.findings.push(finding.clone());
            }
        }
        diagnosis
    }

    /// Orders diagnoses by how much they know. Among equals the worse one wins: the other may be
    /// from just before a fault, or lack what only the controller knows.
    fn rank(&self, diagnosis: &Diagnosis) -> (bool, u32, Option<Severity>, usize) {
        let is_member = |id: u64| self.members().any(|node| node.id == id);
        let belongs = match &self.map {
            Some(map) => {
                diagnosis.cluster_id == map.cluster_id
                    && diagnosis.node.is_none_or(|node| is_member(node.0))
            }
            None => !diagnosis.cluster_id.is_empty(),
        };
        (belongs, diagnosis.nodes_heard, diagnosis.severity(), diagnosis.findings.len())
    }

    fn snapshot(&self, list: v1::ListOperationsResponse) -> Snapshot {
        let statuses = self.reports.values().map(|report| &report.status);
        // A wiped node, or one of another cluster, may have a member's address.
        let nodes: BTreeMap<u64, v1::NodeStatusResponse> = statuses
            .filter(|it| self.map.as_ref().is_none_or(|map| map.cluster_id == it.cluster_id))
            .map(|status| (status.node.as_ref().map_or(0, |node| node.id), status.clone()))
            .collect();
        let has_answered = |node: &v1::Node| {
            let refusal = self.misses.get(&node.address).and_then(Miss::refusal);
            nodes.contains_key(&node.id) || refusal.is_some()
        };
        let unanswered = self.members().filter(|it| !has_answered(it)).map(|it| it.id).collect();
        Snapshot {
            map: self.map.clone(),
            nodes,
            unanswered,
            operations: list.operations,
            balancing: list.balancing,
            repairs: list.repairs,
            now_ms: now_ms(),
            ..Snapshot::default()
        }
    }
}

/// Adds a finding to a diagnosis that is healthy only because it was made without a shard map, as
/// when the only seed is starting.
fn unless_blind(mut diagnosis: Diagnosis, address: &str) -> Diagnosis {
    if diagnosis.shards == 0 && diagnosis.is_healthy() {
        let findings = vec![v1::Finding {
            problem: Problem::ReplicaLagging.name().to_owned(),
            severity: v1::Severity::Warning.into(),
            evidence: format!("{address} has sent no shard map, so the cluster's state is unknown"),
            advice: "wait if the node is starting, or pass other nodes in --endpoints".to_owned(),
            ..Default::default()
        }];
        let added = Diagnosis::from_wire(v1::DiagnoseResponse { findings, ..Default::default() });
        diagnosis.findings.splice(..0, added.findings);
    }
    diagnosis
}

/// Sends a question. `--timeout` replaces the short default timeouts, for slow links.
async fn ask(admin: &DiagnosisAdmin, question: Question, timeout: Option<Duration>) -> Answer {
    let (short, long) = (timeout.unwrap_or(STATUS_TIMEOUT), timeout.unwrap_or(DIAGNOSE_TIMEOUT));
    match question {
        Question::Map(address) => {
            Answer::Map(within(short, admin.wire_map(&address)).await.ok().flatten().map(Box::new))
        }
        Question::Report(address) => {
            let report = match within(short, admin.wire_status(&address)).await {
                Ok(status) => {
                    Ok(Report { status, diagnosis: within(long, admin.diagnose(&address)).await })
                }
                Err(miss) => Err(miss),
            };
            Answer::Report(address, Box::new(report))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a survey of cluster `c`, whose members are n1 to n3 at `x:1` to `x:3`. n4 is gone.
    fn survey() -> Survey {
        let node = |id: u64| {
            let state = if id == 4 { v1::NodeState::Gone } else { v1::NodeState::Active };
            v1::Node { id, address: format!("x:{id}"), state: state.into(), ..Default::default() }
        };
        let (cluster_id, nodes) = ("c".to_owned(), (1..=4).map(node).collect());
        let map = v1::ShardMap { cluster_id, nodes, epoch: 5, ..Default::default() };
        Survey { map: Some(map), ..Survey::default() }
    }

    fn diagnosis(cluster: &str, node: u64, nodes_heard: u32, findings: usize) -> Diagnosis {
        Diagnosis::from_wire(v1::DiagnoseResponse {
            cluster_id: cluster.to_owned(),
            node,
            nodes_heard,
            findings: vec![v1::Finding::default(); findings],
            ..Default::default()
        })
    }

    #[test]
    fn the_member_that_heard_most_wins_and_then_the_worse_answer() {
        let ascending = [
            diagnosis("", 0, 3, 1),
            diagnosis("other", 1, 4, 0),
            diagnosis("c", 4, 5, 0),
            diagnosis("c", 1, 1, 5),
            diagnosis("c", 2, 2, 0),
            diagnosis("c", 3, 2, 1),
            diagnosis("c", 0, 3, 0),
        ];
        let ranks = ascending.map(|diagnosis| survey().rank(&diagnosis));
        assert!(ranks.is_sorted_by(|lower, higher| lower < higher), "{ranks:?}");
    }

    #[test]
    fn both_sides_of_a_cut_between_rings_are_shown_without_a_recovery() {
        let finding = |problem: &str, subject: &str| v1::Finding {
            problem: problem.to_owned(),
            subject: subject.to_owned(),
            advice: "coracle recover".to_owned(),
            ..Default::default()
        };
        let side = |node, nodes_heard, silent: &[&str], own: v1::Finding| {
            let consequences = silent.iter().map(|it| finding("node_down", it)).collect();
            let findings = vec![v1::Finding { consequences, ..finding("region_down", "") }, own];
            let cluster_id = "c".to_owned();
            let response = v1::DiagnoseResponse {
                cluster_id,
                node,
                nodes_heard,
                findings,
                ..Default::default()
            };
            Diagnosis::from_wire(response)
        };
        let sides = [
            side(1, 2, &["n3"], finding("disk_full", "n2")),
            side(2, 2, &["n3"], finding("disk_full", "n2")),
            side(3, 1, &["n1", "n2"], finding("controller_unreachable", "")),
        ];
        let mut survey = survey();
        assert_eq!(survey.choose(&sides).as_ref(), Some(&sides[1]), "one ring");
        survey.map.as_mut().unwrap().rings.push(v1::Ring { id: 9, ..Default::default() });
        assert_eq!(survey.choose(&sides[..2]).as_ref(), Some(&sides[1]), "one side");
        let findings = survey.choose(&sides).unwrap().findings;
        let shown: Vec<(&str, bool)> =
            findings.iter().map(|it| (it.problem.as_str(), it.advice == LINK_IS_CUT)).collect();
        let (down, cut) = (("region_down", true), ("controller_unreachable", true));
        assert_eq!(shown, [down, ("disk_full", false), down, cut]);
    }

    #[test]
    fn a_claimed_node_adds_its_finding_once_to_that_of_the_members() {
        let mut survey = survey();
        for address in ["seed:1", "x:1"] {
            let claim = Some(v1::Claim::default());
            let status = v1::NodeStatusResponse { claim, ..Default::default() };
            let report = Report { status, diagnosis: Ok(diagnosis("", 0, 1, 1)) };
            survey.reports.insert(address.to_owned(), report);
        }
        assert_eq!(survey.with_claimed_nodes(diagnosis("c", 2, 2, 0)).findings.len(), 1);
    }

    #[test]
    fn a_diagnosis_without_a_shard_map_is_not_healthy() {
        let mut healthy = diagnosis("c", 1, 1, 0);
        assert!(!unless_blind(healthy.clone(), "x:1").is_healthy());
        healthy.shards = 1;
        assert!(unless_blind(healthy, "x:1").is_healthy());
    }

    #[test]
    fn only_a_newer_map_of_the_same_cluster_replaces_the_map() {
        let mut survey = survey();
        for (cluster, epoch, expected) in [("c", 4, 5), ("other", 9, 5), ("c", 6, 6)] {
            survey.learn(v1::ShardMap { cluster_id: cluster.into(), epoch, ..Default::default() });
            assert_eq!(survey.map.as_ref().unwrap().epoch, expected);
        }
    }

    #[test]
    fn a_stranger_at_a_members_address_is_no_answer() {
        let mut survey = survey();
        for (address, cluster, id) in [("seed:1", "c", 1), ("x:1", "c", 1), ("x:2", "other", 2)] {
            let (cluster_id, node) = (cluster.into(), Some(v1::Node { id, ..Default::default() }));
            let status = v1::NodeStatusResponse { cluster_id, node, ..Default::default() };
            let diagnosis = Err(Miss::Late(Duration::ZERO));
            survey.reports.insert(address.to_owned(), Report { status, diagnosis });
        }
        let snapshot = survey.snapshot(v1::ListOperationsResponse::default());
        assert_eq!(snapshot.nodes.into_keys().collect::<Vec<_>>(), [1]);
        assert_eq!(snapshot.unanswered, BTreeSet::from([2, 3]));
    }

    #[test]
    fn a_silent_stopping_or_just_started_member_is_noticed() {
        let all_ran = |third: Option<(u64, bool)>| {
            let mut survey = survey();
            let states = [(9_000, false); 2].into_iter().chain(third);
            for (id, (uptime_ms, draining)) in (1..).zip(states) {
                let node = Some(v1::Node { id, ..Default::default() });
                let status =
                    v1::NodeStatusResponse { node, uptime_ms, draining, ..Default::default() };
                let diagnosis = Err(Miss::Late(Duration::ZERO));
                survey.reports.insert(format!("x:{id}"), Report { status, diagnosis });
            }
            survey.all_ran_for(Duration::from_secs(2))
        };
        let thirds = [Some((2_000, false)), Some((1_999, false)), Some((9_000, true)), None];
        assert_eq!(thirds.map(all_ran), [true, false, false, false]);
    }

    /// The fake, like version 0.1, has no diagnosis service.
    #[tokio::test]
    async fn old_nodes_are_found_from_one_seed_and_diagnosed_here() {
        let cluster = coracle_client::testing::FakeCluster::shape().start();
        let client = cluster.client_builder().connect_lazy().unwrap();
        let map = client.admin().map().await.unwrap();
        let global = Global { timeout: Some(Duration::from_secs(30)), ..Global::default() };
        let survey = Survey::take(&client, &[map.nodes[0].address.clone()], &global).await;
        assert_eq!((survey.reports.len(), survey.misses.len()), (map.nodes.len(), 0));
        let diagnosis = survey.diagnosis(&client, &global).await.unwrap();
        assert_eq!((diagnosis.node, diagnosis.nodes_heard as usize), (None, map.nodes.len()));
    }
}
