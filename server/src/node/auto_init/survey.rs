//! Decides from the answers of the other nodes whether this node may create a cluster.
//!
//! Counting empty nodes is not enough: they may be replacements, while the nodes with the data are
//! down or cut off. So every seed must answer that it has no cluster, and silence means waiting.

use std::collections::BTreeMap;

use coracle_proto::peer::KnownNode;
use coracle_server_base::config::Address;

use crate::transport::Introduction;

/// The answers of one round of inquiries.
pub(super) struct Survey {
    /// `cluster.bootstrap_expect`.
    pub(super) expected: usize,
    pub(super) local: KnownNode,
    /// The seeds in their configured order, with the answers from their addresses.
    pub(super) seeds: Vec<(Address, Vec<Introduction>)>,
    /// The discovered nodes without a cluster, with the answers from their advertised addresses.
    pub(super) others: Vec<(KnownNode, Vec<Introduction>)>,
    /// Members of any cluster that this node has met recently.
    pub(super) members: Vec<KnownNode>,
}

/// The conclusion from a survey.
#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    /// The node at this address belongs to a cluster.
    ClusterExists(String),
    /// A new cluster is not known to be safe, for this reason.
    Wait(String),
    /// These nodes, in address order, may form a cluster.
    Init(Vec<KnownNode>),
}

impl Survey {
    pub(super) fn verdict(&self) -> Verdict {
        let of_seeds = self.seeds.iter().flat_map(|(_, answers)| answers);
        let answers = of_seeds.chain(self.others.iter().flat_map(|(_, answers)| answers));
        let in_cluster = answers.filter(|it| !it.cluster_id.is_empty()).map(|it| &it.node);
        if let Some(member) = in_cluster.chain(&self.members).next() {
            return Verdict::ClusterExists(member.peer_address.clone());
        }
        match self.check_seeds().and_then(|seeds| self.founders(&seeds)) {
            Ok(nodes) => Verdict::Init(nodes),
            Err(why) => Verdict::Wait(why),
        }
    }

    /// Checks that this node is the first seed, and that each seed is one node of its own. Returns
    /// those nodes. A node without seeds counts as the first.
    pub(super) fn check_seeds(&self) -> Result<Vec<&KnownNode>, String> {
        let mut nodes: Vec<&KnownNode> = Vec::new();
        for (seed, answers) in &self.seeds {
            // Not every address must answer: a name may have IPv6 addresses that nobody listens on.
            let Some(Introduction { node, .. }) = answers.first() else {
                return Err(format!("the seed {seed} does not answer, and may have data"));
            };
            if answers.iter().any(|other| other.node.incarnation != node.incarnation) {
                return Err(format!("the seed {seed} names several nodes: list each by itself"));
            }
            // The incarnation identifies this process whatever it listens on and advertises.
            if nodes.is_empty() && node.incarnation != self.local.incarnation {
                return Err(format!("the first seed, {seed}, runs it"));
            }
            let is_repeated = nodes.iter().any(|other| other.incarnation == node.incarnation);
            if is_repeated || has_another_name(node, seed) {
                let other = &node.peer_address;
                return Err(format!("the seed {seed} leads to another node, {other}"));
            }
            nodes.push(node);
        }
        Ok(nodes)
    }

    /// Returns the nodes of the new cluster: all that answer, if they are enough and include the
    /// seeds.
    fn founders(&self, seeds: &[&KnownNode]) -> Result<Vec<KnownNode>, String> {
        let answering = self.others.iter().filter(|(node, answers)| {
            answers.iter().any(|answer| answer.node.incarnation == node.incarnation)
        });
        let nodes = answering.map(|(node, _)| node).chain([&self.local]);
        let nodes: BTreeMap<&String, &KnownNode> =
            nodes.map(|node| (&node.peer_address, node)).collect();
        for seed in seeds {
            if !nodes.values().any(|node| node.incarnation == seed.incarnation) {
                let address = &seed.peer_address;
                return Err(format!("a seed is not connected at its advertised address {address}"));
            }
        }
        if nodes.len() < self.expected {
            return Err(format!("{} of {} nodes are there", nodes.len(), self.expected));
        }
        Ok(nodes.into_values().cloned().collect())
    }
}

/// Returns whether a node advertises another host name than `seed`, whose DNS record may then be
/// stale: a new node can have the IP address of a seed that is down. Domains are ignored.
fn has_another_name(node: &KnownNode, seed: &Address) -> bool {
    let name = |address: &Address| {
        let label = address.host().split('.').next().filter(|_| address.ip().is_none());
        label.map(str::to_ascii_lowercase)
    };
    let advertised = Address::parse(&node.peer_address).ok().and_then(|address| name(&address));
    advertised.zip(name(seed)).is_some_and(|(advertised, seed)| advertised != seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(number: u64) -> KnownNode {
        let peer_address = format!("pod-{number}.service.test:7500");
        KnownNode { peer_address, incarnation: 100 + number, ..Default::default() }
    }

    fn empty(number: u64) -> Vec<Introduction> {
        vec![Introduction { node: pod(number), ..Default::default() }]
    }

    /// Builds the survey of pod 0 while it and the pods `up` are empty. Pods 0 to 2 are the seeds.
    fn survey(up: &[u64]) -> Survey {
        let seed = |number: u64| {
            let answers = if number == 0 || up.contains(&number) { empty(number) } else { vec![] };
            (Address::parse(&format!("pod-{number}.service:7500")).unwrap(), answers)
        };
        Survey {
            expected: 3,
            local: pod(0),
            seeds: (0..3).map(seed).collect(),
            others: up.iter().map(|number| (pod(*number), empty(*number))).collect(),
            members: Vec::new(),
        }
    }

    #[track_caller]
    fn assert_waits(survey: &Survey, reason: &str) {
        let verdict = survey.verdict();
        assert!(matches!(&verdict, Verdict::Wait(why) if why.contains(reason)), "{verdict:?}");
    }

    #[test]
    fn first_seed_includes_every_node_that_answers() {
        let mut survey = survey(&[4, 2, 1, 3]);
        survey.others[0].1.clear();
        assert_eq!(survey.verdict(), Verdict::Init((0..4).map(pod).collect()));
        survey.expected = 5;
        assert_waits(&survey, "4 of 5 nodes");
    }

    #[test]
    fn other_nodes_leave_it_to_the_first_seed() {
        assert_waits(&Survey { local: pod(1), ..survey(&[1, 2]) }, "the first seed");
    }

    #[test]
    fn empty_nodes_do_not_stand_in_for_a_silent_seed() {
        assert_waits(&survey(&[3, 4]), "pod-1.service:7500 does not answer");
        assert_waits(&survey(&[1, 3, 4]), "pod-2.service:7500 does not answer");
        let mut stale_dns = survey(&[1, 3, 4]);
        stale_dns.seeds[2].1 = empty(3);
        assert_waits(&stale_dns, "leads to another node");
    }

    #[test]
    fn any_member_prevents_a_second_cluster() {
        let exists = |number| Verdict::ClusterExists(pod(number).peer_address);
        let mut seed_has_data = survey(&[2, 3, 4]);
        seed_has_data.seeds[2].1[0].cluster_id = "c".to_owned();
        assert_eq!(seed_has_data.verdict(), exists(2));
        let mut just_adopted = survey(&[1, 2, 3]);
        just_adopted.others[2].1[0].cluster_id = "c".to_owned();
        assert_eq!(just_adopted.verdict(), exists(3));
        assert_eq!(Survey { members: vec![pod(7)], ..survey(&[1, 2]) }.verdict(), exists(7));
    }

    #[test]
    fn each_seed_is_one_connected_node() {
        let mut shared_name = survey(&[1, 2]);
        shared_name.seeds[0].1.extend(empty(1));
        assert_waits(&shared_name, "names several nodes");
        let mut repeated = survey(&[1, 3]);
        repeated.seeds[2] = (Address::parse("127.0.0.1:7500").unwrap(), empty(1));
        assert_waits(&repeated, "leads to another node");
        let mut unreachable = survey(&[1, 2, 3]);
        unreachable.others[0].1.clear();
        assert_waits(&unreachable, "advertised address pod-1");
    }

    #[test]
    fn single_node_needs_no_seed() {
        let alone = Survey { expected: 1, seeds: Vec::new(), ..survey(&[]) };
        assert_eq!(alone.verdict(), Verdict::Init(vec![pod(0)]));
    }
}
