//! Finds the remaining nodes and asks each for its replicas. Needs no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_cli_base::args::Global;
use coracle_cli_base::context::Target;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::quote::printable;
use coracle_cli_base::survey::{Miss, ask_each, is_refusal, within};
use coracle_client::{Admin, Error};
use coracle_proto::layout::DEFAULT_RING;
use coracle_proto::{rings, v1};

use super::names;

/// Timeout of a node's answer, unless `--timeout` replaces it. Lost machines often send nothing at
/// all, so each survey waits this long.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The answers of all remaining nodes.
#[derive(Debug)]
pub(super) struct Survey {
    /// The newest shard map.
    pub(super) map: v1::ShardMap,
    /// By node id.
    pub(super) nodes: BTreeMap<u64, Remaining>,
    /// The replicas that a comparison has found to differ from two others.
    pub(super) differing: BTreeSet<u64>,
}

/// A member that is not lost, or a gone node that has returned with its replicas.
#[derive(Debug)]
pub(super) struct Remaining {
    /// The address at which it answered.
    pub(super) address: String,
    pub(super) report: v1::SurveyNodeResponse,
}

/// What the seeds and the nodes of their shard maps have answered, by address.
#[derive(Default)]
pub(super) struct Answers {
    pub(super) reports: BTreeMap<String, v1::SurveyNodeResponse>,
    pub(super) errors: BTreeMap<String, Error>,
    /// The newest map of the cluster that answered first. A lost node's address may now belong to
    /// another cluster.
    pub(super) map: Option<v1::ShardMap>,
}

impl Survey {
    /// Fails unless all remaining nodes answer, and no lost one does.
    pub(super) async fn take(
        admin: &Admin,
        target: &Target,
        lost: &BTreeSet<u64>,
        global: &Global,
    ) -> Result<Survey, Failure> {
        let (timeout, ids) = (global.timeout.unwrap_or(TIMEOUT), Vec::from_iter(lost.clone()));
        let (mut answers, mut asked) = (Answers::default(), BTreeSet::new());
        let mut found = target.endpoints.clone();
        loop {
            found.retain(|address| asked.insert(address.clone()));
            if found.is_empty() {
                break;
            }
            // In the order of the seeds, so that no race decides which cluster is meant.
            let results = ask_each(&found, |it| within(timeout, admin.survey_node(it, &ids)));
            for (address, result) in results.await {
                match result {
                    Ok(report) => answers.add(address.clone(), report),
                    Err(Miss::Failed(error)) => drop(answers.errors.insert(address.clone(), error)),
                    Err(Miss::Late(_)) => {}
                }
            }
            let nodes = answers.map.iter().flat_map(|map| &map.nodes);
            let wanted = nodes.filter(|node| {
                is_member(node)
                    || lost.contains(&node.id)
                    || answers.map.as_ref().is_some_and(|map| may_hold_data(map, node))
            });
            found = wanted.map(|node| node.address.clone()).collect();
        }
        let Some(map) = answers.map.take() else { return Err(answers.no_cluster(target)) };
        let mut survey = answers.into_survey(map, lost)?;
        survey.differing = survey.find_differing(admin, timeout).await;
        Ok(survey)
    }

    /// Lists the URLs of the backups that any replica of the meta group knows, some repeatedly:
    /// those of the named ring, or of all.
    pub(super) fn backups(&self, ring: Option<&str>) -> Vec<String> {
        let mut urls = Vec::new();
        for Remaining { report, .. } in self.nodes.values() {
            for (at, url) in report.backups.iter().enumerate() {
                let own = report.backup_rings.get(at).map_or("", String::as_str);
                if ring.is_none_or(|ring| is_ring(own, ring)) {
                    urls.push(url.clone());
                }
            }
        }
        urls
    }

    /// A node that gives no status is skipped, because the marks only guide the choice.
    async fn find_differing(&self, admin: &Admin, timeout: Duration) -> BTreeSet<u64> {
        let (admin, nodes) = (admin.diagnosis(), Vec::from_iter(self.nodes.values()));
        let answers = ask_each(&nodes, |it| within(timeout, admin.wire_status(&it.address))).await;
        let statuses = answers.into_iter().filter_map(|(_, status)| status.ok());
        let groups = statuses.flat_map(|status| status.groups);
        groups.filter(|group| group.differs).map(|group| group.replica).collect()
    }
}

impl Answers {
    pub(super) fn add(&mut self, address: String, report: v1::SurveyNodeResponse) {
        let Some(map) = report.map.as_ref().filter(|map| !map.cluster_id.is_empty()) else {
            return;
        };
        if self.map.as_ref().is_some_and(|known| known.cluster_id != map.cluster_id) {
            return;
        }
        if self.map.as_ref().is_none_or(|known| known.epoch < map.epoch) {
            self.map = Some(map.clone());
        }
        self.reports.insert(address, report);
    }

    pub(super) fn into_survey(
        self,
        map: v1::ShardMap,
        lost: &BTreeSet<u64>,
    ) -> Result<Survey, Failure> {
        // Once a recovery has recorded its map, the controller may drop the lost nodes from it.
        let plans = || self.reports.values().filter_map(|report| report.unfinished.as_ref());
        // Rings are recovered one after the other, with the same list.
        let earlier = map.losses.as_ref().filter(|_| rings::has_several(&map));
        let is_known = |id: u64| {
            map.nodes.iter().any(|node| node.id == id)
                || plans().any(|it| it.lost.contains(&id))
                || earlier.is_some_and(|it| it.nodes.contains(&id))
        };
        if let Some(id) = lost.iter().find(|id| !is_known(**id)) {
            return Err(
                Failure::usage(format!("node n{id} does not exist")).next("coracle node ls")
            );
        }
        if let Some((address, report)) = self.reports.iter().find(|it| lost.contains(&it.1.node)) {
            let what = format!("nothing was done: n{} still runs at {address}", report.node);
            return Err(Failure::new(Exit::Precondition, printable(&what)).next(
                "leave it out of --lost, since it may hold the newest writes; to finish a \
                 recovery that has begun, stop it",
            ));
        }
        let (mut nodes, mut silent) = (BTreeMap::new(), Vec::new());
        let may_remain = |node: &&v1::Node| is_member(node) || may_hold_data(&map, node);
        for node in map.nodes.iter().filter(may_remain).filter(|node| !lost.contains(&node.id)) {
            // A seed may be a load balancer, which would lead later calls to another node. It is
            // the only way to a node whose address has changed since the map was written.
            let own = self.reports.iter().filter(|(_, report)| report.node == node.id);
            match own.max_by_key(|(address, _)| **address == node.address) {
                Some((address, report)) => {
                    let (address, report) = (address.clone(), report.clone());
                    nodes.insert(node.id, Remaining { address, report });
                }
                None if is_member(node) => silent.push(node),
                None => {}
            }
        }
        match silent.first() {
            None => Ok(Survey { map, nodes, differing: BTreeSet::new() }),
            Some(first) => {
                let all = lost.iter().chain(silent.iter().map(|node| &node.id));
                let all: BTreeSet<u64> = all.copied().collect();
                let mut failure = self.no_answer(first, &names(&all));
                for ring in silent_rings(&map, &all) {
                    let note =
                        format!("; if the link is only cut, ring {ring} probably still serves");
                    failure.what.push_str(&printable(&note));
                }
                Err(failure)
            }
        }
    }

    /// Explains a remaining node's silence. `all` names the lost nodes and the silent ones.
    fn no_answer(&self, node: &v1::Node, all: &str) -> Failure {
        let error = self.errors.get(&node.address);
        if let Some(failure) = error.and_then(|error| refusal(&format!("n{}", node.id), error)) {
            return failure;
        }
        let why = error.map(|error| format!(": {error}")).unwrap_or_default();
        let what =
            format!("nothing was done: n{} does not answer at {}{why}", node.id, node.address);
        Failure::new(Exit::Unreachable, printable(&what)).next(format!(
            "start it, or add its new address to --endpoints; only if its data is lost too, pass \
             --lost {all}"
        ))
    }

    fn no_cluster(&self, target: &Target) -> Failure {
        let refused = self.errors.iter().find_map(|(address, error)| refusal(address, error));
        refused.unwrap_or_else(|| {
            let what = format!("no node of a cluster answers at {}", target.describe());
            Failure::new(Exit::Unreachable, what).next(
                "pass a remaining node in --endpoints; if none remains, restore a backup: see \
                 docs/disaster.md",
            )
        })
    }
}

/// Returns whether a backup's setting, which is empty for `default`, names a ring.
pub(super) fn is_ring(setting: &str, ring: &str) -> bool {
    setting == ring || (setting.is_empty() && ring == DEFAULT_RING)
}

/// Names the rings, if there are several, whose voters are all `silent` and not yet gone. A cut
/// link looks the same as their loss.
pub(super) fn silent_rings(map: &v1::ShardMap, silent: &BTreeSet<u64>) -> Vec<String> {
    let members: BTreeSet<u64> =
        map.nodes.iter().filter(|it| is_member(it)).map(|it| it.id).collect();
    let is_silent = |ring: &u64| {
        let replicas = rings::shards(map, *ring).flat_map(|shard| &shard.replicas);
        let voters = replicas.filter(|it| it.role() == v1::ReplicaRole::Voter).map(|it| it.node);
        let voters: BTreeSet<u64> = voters.filter(|node| members.contains(node)).collect();
        rings::has_several(map) && !voters.is_empty() && voters.is_subset(silent)
    };
    rings::ids(map).filter(is_silent).map(|ring| rings::name(map, ring).to_owned()).collect()
}

fn is_member(node: &v1::Node) -> bool {
    !matches!(node.state(), v1::NodeState::Gone | v1::NodeState::Decommissioned)
}

/// Returns whether a node still has replicas, and no recovery has shut it out. Even one that was
/// declared gone may then return with the newest copy.
fn may_hold_data(map: &v1::ShardMap, node: &v1::Node) -> bool {
    map.shards.iter().flat_map(|shard| &shard.replicas).any(|replica| replica.node == node.id)
        && map.losses.as_ref().is_none_or(|losses| !losses.nodes.contains(&node.id))
}

/// Returns a failure if the error is from a node that runs.
fn refusal(node: &str, error: &Error) -> Option<Failure> {
    is_refusal(error).then(|| Failure::call(format!("survey {node}"), error))
}
