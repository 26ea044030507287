//! Samples the running nodes and checks the invariants that must hold in every run, in addition to
//! the history checkers. Each invariant has its own file and keeps its own state.
//! The rules that samples would miss are in `observer`.

mod unique_replica_ids;
mod monotonic_applied;
pub mod arcs_tile;
mod committed_is_final;
mod committed_is_on_a_majority;
mod monotonic_epochs;
mod leader_completeness;
mod learners_never_vote;
mod log_is_bounded;
mod log_is_intact;
mod maps_agree;
mod distinct_voters;
mod no_replica_fails;
mod one_arc_per_epoch;
mod leader_agreement;
mod one_leader_per_term;
mod monotonic_terms;
mod progress_is_in_order;
pub mod replicas_agree;
pub mod indexes_are_filled;
mod vote_embargo;
mod terms_rise_with_the_log;
pub mod reads;
pub mod stores_keep_to_their_ring;

use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::raft_status::{GroupStatus, RaftRole};

use crate::cluster::SimCluster;
use committed_is_final::CommittedIsFinal;
use distinct_voters::DistinctVoters;
use leader_agreement::LeaderAgreement;
use leader_completeness::LeaderCompleteness;
use learners_never_vote::LearnersNeverVote;
use log_is_intact::LogIsIntact;
use maps_agree::MapsAgree;
use monotonic_applied::MonotonicApplied;
use monotonic_epochs::MonotonicEpochs;
use monotonic_terms::MonotonicTerms;
use no_replica_fails::NoReplicaFails;
use one_arc_per_epoch::OneArcPerEpoch;
use one_leader_per_term::OneLeaderPerTerm;
use progress_is_in_order::ProgressIsInOrder;
use terms_rise_with_the_log::TermsRiseWithTheLog;
use unique_replica_ids::UniqueReplicaIds;
use vote_embargo::VoteEmbargo;

/// A sample of one replica's state.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The index of its machine.
    pub node: usize,
    /// Its shard.
    pub shard: u64,
    /// The replica id.
    pub replica: u64,
    /// The machine's boot count; with the replica id it identifies the process.
    pub boot: u64,
    /// The Raft status.
    pub status: GroupStatus,
    /// The applied descriptor.
    pub descriptor: Option<Descriptor>,
    /// The applied group clock.
    pub clock: u64,
    /// Whether its node has a reason to stop.
    pub node_may_stop: bool,
    /// Whether the replica reports a vote embargo.
    pub is_under_embargo: bool,
    /// Whether its node started less than one lease ago.
    pub is_in_first_lease: bool,
    /// The first boot of the machine on its current disk.
    pub disk_since_boot: u64,
    /// Whether its disk was rolled back and no candidate can get its vote.
    pub cannot_vote: bool,
}

/// A property that must always hold.
pub trait Invariant {
    /// Returns the invariant as a sentence.
    fn rule(&self) -> &'static str;

    /// Checks a sample and returns a description of any violation.
    fn sample(&mut self, sample: &Sample) -> Option<String>;
}

/// The monitor of all invariants during one run.
pub struct Monitor {
    invariants: Vec<Box<dyn Invariant>>,
    violations: Vec<String>,
    elections: OneLeaderPerTerm,
    maps: MapsAgree,
    logs: LogIsIntact,
}

impl Default for Monitor {
    fn default() -> Monitor {
        Monitor {
            invariants: vec![
                Box::<CommittedIsFinal>::default(),
                Box::<MonotonicTerms>::default(),
                Box::<LearnersNeverVote>::default(),
                Box::<UniqueReplicaIds>::default(),
                Box::<MonotonicApplied>::default(),
                Box::<MonotonicEpochs>::default(),
                Box::<LeaderCompleteness>::default(),
                Box::<DistinctVoters>::default(),
                Box::<NoReplicaFails>::default(),
                Box::<OneArcPerEpoch>::default(),
                Box::<LeaderAgreement>::default(),
                Box::<ProgressIsInOrder>::default(),
                Box::<VoteEmbargo>::default(),
                Box::<TermsRiseWithTheLog>::default(),
            ],
            violations: Vec::new(),
            elections: OneLeaderPerTerm::default(),
            maps: MapsAgree::default(),
            logs: LogIsIntact::default(),
        }
    }
}

impl Monitor {
    /// Samples and checks every replica of every running node.
    pub fn sample(&mut self, cluster: &SimCluster) {
        let mut samples = Vec::new();
        for node in 0..cluster.len() {
            let Some(running) = cluster.node(node) else { continue };
            let boot = cluster.boots(node);
            // A node may not have noticed its dead disk yet, and a node whose disk was full has
            // lost replicas.
            let node_may_stop = cluster.stop_reason(node).is_some()
                || cluster.files(node).crashed()
                || cluster.failpoints.had_injected_error(node);
            if let Some(map) = running.map() {
                self.violations.extend(self.maps.sample(node, boot, &map));
            }
            let Some(host) = running.host() else { continue };
            let is_rolled_back = cluster.has_replaced_disk(node);
            // Only peers that accepted this node request its votes, and their handshake has
            // reported the rollback.
            let is_accepted = || running.status().peers.iter().any(|peer| peer.connected);
            let is_isolated = is_rolled_back && !is_accepted();
            self.violations.extend(log_is_bounded::check(node, &host.log_stats()));
            self.violations.extend(self.logs.sample(node, boot, &running));
            for group in host.groups() {
                let (shard, status) = (group.shard().0, group.status());
                let is_under_embargo = group.is_under_embargo();
                if status.state == RaftRole::Leader {
                    let coverage = &cluster.failpoints.coverage;
                    coverage.record_leader(shard, status.term, group.replica().0);
                }
                samples.push(Sample {
                    node,
                    shard,
                    replica: group.replica().0,
                    boot,
                    status,
                    descriptor: group.descriptor(),
                    clock: group.clock(),
                    node_may_stop,
                    is_under_embargo,
                    is_in_first_lease: cluster.is_in_first_lease(node),
                    disk_since_boot: cluster.disk_since_boot(node),
                    cannot_vote: is_isolated || (is_rolled_back && is_under_embargo),
                });
            }
        }
        samples.iter().for_each(|sample| self.check_sample(sample));
        self.violations.extend(committed_is_on_a_majority::check(&samples));
    }

    fn check_sample(&mut self, sample: &Sample) {
        let invariants = self.invariants.iter_mut().map(|invariant| &mut **invariant as _);
        let all: Vec<&mut dyn Invariant> = invariants.chain([&mut self.elections as _]).collect();
        for invariant in all {
            if let Some(why) = invariant.sample(sample) {
                let rule = invariant.rule();
                let violation = format!("{rule}: shard {}: {why}", sample.shard);
                // Most violations persist and appear in every sample.
                if !self.violations.contains(&violation) {
                    self.violations.push(violation);
                }
            }
        }
    }

    /// Returns the violations found.
    pub fn violations(&self) -> &[String] {
        &self.violations
    }

    /// Returns the number of elections won so far, over all shards.
    pub fn elections(&self) -> u64 {
        self.elections.leaders()
    }

    /// Returns the machine of a shard's leader in the highest term sampled so far.
    pub fn leader(&self, shard: u64) -> Option<usize> {
        self.elections.leader(shard)
    }
}

#[cfg(test)]
mod tests {
    use coracle_raft::raft_status::Member;
    use coracle_raft::types::{NodeId, Position, Role};

    use super::*;

    fn at(term: u64, index: u64) -> Option<Position> {
        Some(Position { term, index })
    }

    /// Returns a healthy leader, the first of three replicas.
    fn good() -> Sample {
        let member = |node| {
            let node = NodeId(node);
            Member { node, role: Role::Voter, matched: None, last_contact: None }
        };
        Sample {
            node: 0,
            shard: 1,
            replica: 11,
            boot: 1,
            status: GroupStatus {
                state: RaftRole::Leader,
                term: 3,
                leader_replica: Some(11),
                leader: Some(NodeId(1)),
                last_index: Some(12),
                committed: at(3, 11),
                applied: at(3, 10),
                purged: at(2, 5),
                members: [(11, member(1)), (12, member(2)), (13, member(3))].into(),
                joint: false,
                failed: None,
            },
            descriptor: Some(Descriptor { shard: 1, ring: 0, arc: Some((0, 0)), epoch: 4 }),
            clock: 100,
            node_may_stop: false,
            is_under_embargo: false,
            is_in_first_lease: false,
            disk_since_boot: 0,
            cannot_vote: false,
        }
    }

    fn violations(samples: &[Sample]) -> Vec<String> {
        let mut monitor = Monitor::default();
        samples.iter().for_each(|sample| monitor.check_sample(sample));
        monitor.violations
    }

    #[test]
    fn each_invariant_can_be_broken() {
        let change = |change: &dyn Fn(&mut Sample)| {
            let mut sample = good();
            change(&mut sample);
            sample
        };
        let cases: Vec<(&str, Sample)> = vec![
            (
                "a committed entry never changes",
                change(&|sample| sample.status.committed = at(2, 11)),
            ),
            ("a replica's leader term never decreases", change(&|sample| sample.status.term = 2)),
            (
                "a read replica never campaigns or leads",
                change(&|sample| {
                    sample.status.members.get_mut(&11).expect("it").role = Role::Learner
                }),
            ),
            ("a group has one leader per term", change(&|sample| sample.replica = 12)),
            ("a replica id is never reused", change(&|sample| sample.node = 2)),
            (
                "applied index and clock never decrease",
                change(&|sample| sample.status.applied = at(3, 9)),
            ),
            ("applied index and clock never decrease", change(&|sample| sample.clock = 99)),
            (
                "a running replica's epoch never decreases",
                change(&|sample| sample.descriptor.as_mut().expect("it").epoch = 3),
            ),
            (
                "a leader has all entries committed",
                change(&|sample| (sample.status.term, sample.status.last_index) = (4, Some(10))),
            ),
            (
                "no two of them on one node",
                change(&|sample| sample.status.members.get_mut(&12).expect("it").node = NodeId(1)),
            ),
            (
                "no replica stops by itself",
                change(&|sample| sample.status.failed = Some("no".to_owned())),
            ),
            (
                "a shard has one arc per epoch",
                change(&|sample| sample.descriptor.as_mut().expect("it").arc = Some((0, 5))),
            ),
            (
                "replicas agree on the leader of a term",
                change(&|sample| sample.status.leader_replica = Some(12)),
            ),
            ("purged <= applied", change(&|sample| sample.status.purged = at(3, 11))),
            (
                "terms never decrease along the log",
                change(&|sample| sample.status.committed = at(2, 12)),
            ),
        ];
        assert_eq!(violations(&[good(), good()]), [""; 0]);
        for (rule, bad) in cases {
            let found = violations(&[good(), bad]);
            assert!(found.iter().any(|one| one.contains(rule)), "{rule}: {found:?}");
        }
    }

    #[test]
    fn restarted_replica_may_follow_but_not_vote() {
        let at = |term, leader_replica, is_under_embargo| {
            let mut sample = Sample { replica: 12, is_under_embargo, ..good() };
            sample.status.state = RaftRole::Follower;
            (sample.status.term, sample.status.leader_replica) = (term, leader_replica);
            sample
        };
        assert_eq!(violations(&[at(3, None, true), at(4, Some(13), true)]), [""; 0]);
        assert_eq!(
            violations(&[at(3, None, true), at(4, None, false)]),
            [""; 0],
            "the embargo has ended"
        );
        let voted = violations(&[at(3, None, true), at(4, None, true)]);
        assert!(voted.len() == 1 && voted[0].contains("grants no vote"), "{voted:?}");
    }

    #[test]
    fn restarted_replica_must_not_lead_even_if_it_reports_no_embargo() {
        let leads_in_first_lease = |boot, disk_since_boot| {
            let restarted = Sample { boot, disk_since_boot, is_in_first_lease: true, ..good() };
            let mut elected = restarted.clone();
            elected.status.term += 1;
            violations(&[good(), restarted, elected]).iter().any(|one| one.contains("no vote"))
        };
        assert!(leads_in_first_lease(2, 0));
        assert!(!leads_in_first_lease(1, 0), "the replica is new");
        assert!(!leads_in_first_lease(2, 2), "the replica may be new on this disk");
    }

    #[test]
    fn minority_commit_is_found() {
        let follower = |replica, last_index| {
            let mut sample = good();
            sample.replica = replica;
            (sample.status.state, sample.status.last_index) =
                (RaftRole::Follower, Some(last_index));
            sample
        };
        let check = committed_is_on_a_majority::check;
        assert_eq!(check(&[good(), follower(12, 11), follower(13, 2)]), [""; 0]);
        assert_eq!(check(&[good(), follower(13, 2)]), [""; 0], "one voter was not sampled");
        assert_eq!(check(&[good(), follower(12, 10), follower(13, 2)]).len(), 1);
        let old = Sample { cannot_vote: true, ..follower(12, 10) };
        assert_eq!(check(&[good(), old, follower(13, 2)]), [""; 0], "the replica cannot vote");
    }
}
