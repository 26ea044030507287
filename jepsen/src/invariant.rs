//! Samples the running nodes and checks the invariants that must hold in every run, in addition to
//! the history checkers. Each invariant has its own file and keeps its own state.

mod a_replica_stays;
mod applied_only_forward;
pub mod arcs_tile;
mod committed_is_final;
mod committed_is_on_a_majority;
mod epochs_only_forward;
mod leaders_hold_what_is_committed;
mod learners_never_vote;
mod log_is_bounded;
mod maps_agree;
mod members_are_known_once;
mod nothing_stops_by_itself;
mod one_arc_per_epoch;
mod one_leader_is_known_per_term;
mod one_leader_per_term;
mod only_forward;
mod progress_is_in_order;
pub mod replicas_agree;
mod restarted_give_no_vote;
mod terms_rise_with_the_log;
mod the_deposed_read_nothing;

use coracle_raft::descriptor::Descriptor;
use coracle_raft::leadership::{GroupStatus, Standing};
use tokio::time::Instant;

use crate::cluster::sim::Cluster;
use a_replica_stays::AReplicaStays;
use applied_only_forward::AppliedOnlyForward;
use committed_is_final::CommittedIsFinal;
use epochs_only_forward::EpochsOnlyForward;
use leaders_hold_what_is_committed::LeadersHoldWhatIsCommitted;
use learners_never_vote::LearnersNeverVote;
use maps_agree::MapsAgree;
use members_are_known_once::MembersAreKnownOnce;
use nothing_stops_by_itself::NothingStopsByItself;
use one_arc_per_epoch::OneArcPerEpoch;
use one_leader_is_known_per_term::OneLeaderIsKnownPerTerm;
use one_leader_per_term::OneLeaderPerTerm;
use only_forward::OnlyForward;
use progress_is_in_order::ProgressIsInOrder;
use restarted_give_no_vote::RestartedGiveNoVote;
use terms_rise_with_the_log::TermsRiseWithTheLog;
use the_deposed_read_nothing::TheDeposedReadNothing;

/// A sample of one replica's state.
#[derive(Clone, Debug)]
pub struct Look {
    /// The index of its machine.
    pub node: usize,
    /// Its shard.
    pub shard: u64,
    /// The replica id.
    pub replica: u64,
    /// The machine's boot count; with the replica id it identifies the process.
    pub boot: u64,
    /// The time of the sample.
    pub now: Instant,
    /// When the replica last passed a leadership check.
    pub checked: Option<Instant>,
    /// The Raft status.
    pub status: GroupStatus,
    /// The applied descriptor.
    pub descriptor: Option<Descriptor>,
    /// The applied group clock.
    pub clock: u64,
    /// Whether its node has a reason to stop.
    pub node_stops: bool,
    /// Whether the replica is under the vote embargo.
    pub is_under_embargo: bool,
    /// Whether its disk was rolled back and no candidate can get its vote.
    pub is_old_and_mute: bool,
}

/// A property that must always hold.
pub trait Invariant {
    /// Returns the invariant as a sentence.
    fn sentence(&self) -> &'static str;

    /// Checks a sample and returns a description of any violation.
    fn look(&mut self, look: &Look) -> Option<String>;
}

/// The monitor of all invariants during one run.
pub struct Watch {
    invariants: Vec<Box<dyn Invariant>>,
    broken: Vec<String>,
    elections: OneLeaderPerTerm,
    maps: MapsAgree,
}

impl Default for Watch {
    fn default() -> Watch {
        Watch {
            invariants: vec![
                Box::<CommittedIsFinal>::default(),
                Box::<OnlyForward>::default(),
                Box::<LearnersNeverVote>::default(),
                Box::<AReplicaStays>::default(),
                Box::<AppliedOnlyForward>::default(),
                Box::<EpochsOnlyForward>::default(),
                Box::<LeadersHoldWhatIsCommitted>::default(),
                Box::<MembersAreKnownOnce>::default(),
                Box::<NothingStopsByItself>::default(),
                Box::<OneArcPerEpoch>::default(),
                Box::<OneLeaderIsKnownPerTerm>::default(),
                Box::<ProgressIsInOrder>::default(),
                Box::<RestartedGiveNoVote>::default(),
                Box::<TermsRiseWithTheLog>::default(),
                Box::<TheDeposedReadNothing>::default(),
            ],
            broken: Vec::new(),
            elections: OneLeaderPerTerm::default(),
            maps: MapsAgree::default(),
        }
    }
}

impl Watch {
    /// Samples and checks every replica of every running node.
    pub fn look(&mut self, cluster: &Cluster) {
        let mut looks = Vec::new();
        for node in 0..cluster.len() {
            let Some(running) = cluster.node(node) else { continue };
            let boot = cluster.boots(node);
            // A node may not have noticed its dead disk yet, and a node whose disk was full has
            // lost replicas.
            let node_stops = cluster.why_stopped(node).is_some()
                || cluster.files(node).crashed()
                || cluster.points.was_refused(node);
            if let Some(map) = running.map() {
                self.broken.extend(self.maps.look(node, boot, &map));
            }
            let Some(host) = running.host() else { continue };
            let is_old = cluster.has_older_disk(node);
            // Only peers that accepted this node request its votes, and their handshake has
            // reported the rollback.
            let is_let_in = || running.status().peers.iter().any(|peer| peer.connected);
            let is_alone = is_old && !is_let_in();
            self.broken.extend(log_is_bounded::check(node, &host.log_stats()));
            for group in host.groups() {
                let (shard, status) = (group.shard().0, group.status());
                let is_under_embargo = group.is_under_embargo();
                if status.state == Standing::Leader {
                    let sightings = &cluster.points.sightings;
                    sightings.leads(shard, status.term, group.replica().0);
                }
                looks.push(Look {
                    node,
                    shard,
                    replica: group.replica().0,
                    boot,
                    now: Instant::now(),
                    checked: cluster.points.sightings.last_check(group.replica().0),
                    status,
                    descriptor: group.descriptor(),
                    clock: group.clock(),
                    node_stops,
                    is_under_embargo,
                    is_old_and_mute: is_alone || (is_old && is_under_embargo),
                });
            }
        }
        looks.iter().for_each(|look| self.look_at(look));
        self.broken.extend(committed_is_on_a_majority::check(&looks));
    }

    fn look_at(&mut self, look: &Look) {
        let invariants = self.invariants.iter_mut().map(|invariant| &mut **invariant as _);
        let all: Vec<&mut dyn Invariant> = invariants.chain([&mut self.elections as _]).collect();
        for invariant in all {
            if let Some(why) = invariant.look(look) {
                let sentence = invariant.sentence();
                let broken = format!("{sentence}: shard {}: {why}", look.shard);
                // Most violations persist and appear in every sample.
                if !self.broken.contains(&broken) {
                    self.broken.push(broken);
                }
            }
        }
    }

    /// Returns the violations found.
    pub fn broken(&self) -> &[String] {
        &self.broken
    }

    /// Returns the number of elections won so far, over all shards.
    pub fn elections(&self) -> u64 {
        self.elections.leaders()
    }

    /// Returns the machine that led a shard in the latest sample.
    pub fn leader(&self, shard: u64) -> Option<usize> {
        self.elections.leader(shard)
    }
}

#[cfg(test)]
mod tests {
    use coracle_raft::leadership::Member;
    use std::sync::LazyLock;
    use std::time::Duration;

    use coracle_raft::types::{NodeId, Position, Role};

    use super::*;

    static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);

    fn at(term: u64, index: u64) -> Option<Position> {
        Some(Position { term, index })
    }

    /// Returns a healthy leader, the first of three replicas.
    fn good() -> Look {
        let member = |node| {
            let node = NodeId(node);
            Member { node, role: Role::Voter, matched: None, heard: None }
        };
        Look {
            node: 0,
            shard: 1,
            replica: 11,
            boot: 1,
            now: *NOW,
            checked: None,
            status: GroupStatus {
                state: Standing::Leader,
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
            descriptor: Some(Descriptor { shard: 1, arc: Some((0, 0)), epoch: 4 }),
            clock: 100,
            node_stops: false,
            is_under_embargo: false,
            is_old_and_mute: false,
        }
    }

    fn sentences(looks: &[Look]) -> Vec<String> {
        let mut watch = Watch::default();
        looks.iter().for_each(|look| watch.look_at(look));
        watch.broken
    }

    #[test]
    fn each_invariant_can_be_broken() {
        let change = |change: &dyn Fn(&mut Look)| {
            let mut look = good();
            change(&mut look);
            look
        };
        let cases: Vec<(&str, Look)> = vec![
            ("a committed entry never changes", change(&|look| look.status.committed = at(2, 11))),
            ("a replica's leader term never decreases", change(&|look| look.status.term = 2)),
            (
                "a read replica never campaigns or leads",
                change(&|look| look.status.members.get_mut(&11).expect("it").role = Role::Learner),
            ),
            ("a group has one leader per term", change(&|look| look.replica = 12)),
            ("a replica id is never reused", change(&|look| look.node = 2)),
            (
                "applied index and clock never decrease",
                change(&|look| look.status.applied = at(3, 9)),
            ),
            ("applied index and clock never decrease", change(&|look| look.clock = 99)),
            (
                "a running replica's epoch never decreases",
                change(&|look| look.descriptor.as_mut().expect("it").epoch = 3),
            ),
            (
                "a leader has all entries committed",
                change(&|look| (look.status.term, look.status.last_index) = (4, Some(10))),
            ),
            (
                "no two of them on one node",
                change(&|look| look.status.members.get_mut(&12).expect("it").node = NodeId(1)),
            ),
            (
                "no replica stops by itself",
                change(&|look| look.status.failed = Some("no".to_owned())),
            ),
            (
                "a shard has one arc per epoch",
                change(&|look| look.descriptor.as_mut().expect("it").arc = Some((0, 5))),
            ),
            (
                "replicas agree on the leader of a term",
                change(&|look| look.status.leader_replica = Some(12)),
            ),
            ("purged <= applied", change(&|look| look.status.purged = at(3, 11))),
            (
                "terms never decrease along the log",
                change(&|look| look.status.committed = at(2, 12)),
            ),
        ];
        assert_eq!(sentences(&[good(), good()]), [""; 0]);
        for (sentence, bad) in cases {
            let found = sentences(&[good(), bad]);
            assert!(found.iter().any(|one| one.contains(sentence)), "{sentence}: {found:?}");
        }
    }

    #[test]
    fn whoever_is_deposed_may_ask_but_passes_no_check() {
        let at = |replica, term, now_ms, checked_ms: Option<u64>| {
            let mut look = good();
            (look.replica, look.status.term, look.status.leader_replica) =
                (replica, term, Some(replica));
            look.now = *NOW + Duration::from_millis(now_ms);
            look.checked = checked_ms.map(|ms| *NOW + Duration::from_millis(ms));
            look
        };
        let checked = |ms| {
            let looks = [at(11, 3, 0, Some(0)), at(12, 4, 50, None), at(11, 3, 100, Some(ms))];
            sentences(&looks).iter().any(|one| one.contains("a deposed leader"))
        };
        assert!(!checked(40), "before the other was elected");
        assert!(checked(60));
    }

    #[test]
    fn whoever_has_just_restarted_may_follow_and_elects_nobody() {
        let at = |term, leader_replica, is_under_embargo| {
            let mut look = Look { replica: 12, is_under_embargo, ..good() };
            look.status.state = Standing::Follower;
            (look.status.term, look.status.leader_replica) = (term, leader_replica);
            look
        };
        assert_eq!(sentences(&[at(3, None, true), at(4, Some(13), true)]), [""; 0]);
        assert_eq!(
            sentences(&[at(3, None, true), at(4, None, false)]),
            [""; 0],
            "the embargo has ended"
        );
        let voted = sentences(&[at(3, None, true), at(4, None, true)]);
        assert!(voted.len() == 1 && voted[0].contains("grants no vote"), "{voted:?}");
    }

    #[test]
    fn what_a_minority_has_is_not_committed() {
        let follower = |replica, last_index| {
            let mut look = good();
            look.replica = replica;
            (look.status.state, look.status.last_index) = (Standing::Follower, Some(last_index));
            look
        };
        let check = committed_is_on_a_majority::check;
        assert_eq!(check(&[good(), follower(12, 11), follower(13, 2)]), [""; 0]);
        assert_eq!(check(&[good(), follower(13, 2)]), [""; 0], "one voter was not sampled");
        assert_eq!(check(&[good(), follower(12, 10), follower(13, 2)]).len(), 1);
        let old = Look { is_old_and_mute: true, ..follower(12, 10) };
        assert_eq!(check(&[good(), old, follower(13, 2)]), [""; 0], "the replica cannot vote");
    }
}
