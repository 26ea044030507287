//! Decides a replica's next step as a pure function of its record and its group's membership, so
//! that every controller decides alike.

/// State of a replica in the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recorded {
    /// In the map, not yet readable.
    Joining,
    /// In the map.
    Present,
    /// In the map as a voter to remove without replacement.
    Retiring,
    /// Out of the map, awaiting destruction.
    Leaving,
    /// Not recorded.
    Unknown,
}

/// State of a replica in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// The membership could not be read.
    NotRead,
    /// Not a member.
    Absent,
    /// A non-voting member.
    Learner {
        /// Whether it has nearly all of the leader's log.
        caught_up: bool,
    },
    /// A voting member.
    Voter,
}

/// Liveness of a replica's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeLiveness {
    /// Reachable, or within its grace period.
    Live,
    /// Unreachable for longer than a joining replica waits.
    Unreachable,
    /// Permanently gone.
    Gone,
}

/// All inputs of the decision about one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaFacts {
    /// State in the records.
    pub recorded: Recorded,
    /// State in its group.
    pub member: MemberState,
    /// Liveness of its node.
    pub liveness: NodeLiveness,
    /// Its node acknowledged the creation to this controller.
    pub created: bool,
    /// Its node reports it as damaged or absent.
    pub lost: bool,
    /// It has been joining for too long.
    pub stuck: bool,
    /// It is recorded for promotion.
    pub becomes_voter: bool,
}

/// Next step for a replica. All steps are idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaStep {
    /// Do nothing: the replica is reconciled, or blocked.
    Wait,
    /// Create it on its node, without a membership.
    Make,
    /// Add it to its group as a learner.
    Add,
    /// Mark it readable in the map.
    Settle,
    /// Promote it in place of the voter that it replaces.
    Promote,
    /// Remove the voter from its group without replacement.
    Retire,
    /// Move it from the map to the `leaving` record.
    Withdraw,
    /// Remove the learner from its group.
    Remove,
    /// Delete it permanently from its node.
    Destroy,
    /// Drop it from the `leaving` record.
    Forget,
}

/// Returns the next step. A replica is created only while it is not a member: a member that lost
/// its data must not come back empty under the same id. It is destroyed only after its group
/// removed it, and forgotten only after that. A lost replica is withdrawn, and the unmet setting
/// then adds one under a fresh id.
pub fn next(facts: ReplicaFacts) -> ReplicaStep {
    use MemberState::{Absent, Learner, NotRead, Voter};
    match (facts.recorded, facts.member) {
        (Recorded::Joining | Recorded::Present, Voter) => ReplicaStep::Wait,
        (Recorded::Joining, _) if facts.liveness != NodeLiveness::Live || facts.stuck => {
            ReplicaStep::Withdraw
        }
        (Recorded::Present, Learner { .. } | Absent) if facts.liveness == NodeLiveness::Gone => {
            ReplicaStep::Withdraw
        }
        (_, NotRead) => ReplicaStep::Wait,
        (Recorded::Joining | Recorded::Present, Learner { .. }) if facts.lost => {
            ReplicaStep::Withdraw
        }
        (Recorded::Joining, Absent) if !facts.created => ReplicaStep::Make,
        (Recorded::Joining | Recorded::Present, Absent) => ReplicaStep::Add,
        (Recorded::Joining, Learner { caught_up: true }) if facts.becomes_voter => {
            ReplicaStep::Promote
        }
        (Recorded::Joining, Learner { caught_up: true }) => ReplicaStep::Settle,
        (Recorded::Retiring, Voter) => ReplicaStep::Retire,
        (Recorded::Leaving, Learner { .. }) => ReplicaStep::Remove,
        (Recorded::Leaving, Absent) if facts.liveness == NodeLiveness::Gone => ReplicaStep::Forget,
        (Recorded::Leaving, Absent) => ReplicaStep::Destroy,
        // A delayed command added an unrecorded learner.
        (Recorded::Unknown, Learner { .. }) => ReplicaStep::Withdraw,
        (Recorded::Unknown, Absent) => ReplicaStep::Wait,
        (Recorded::Joining | Recorded::Present, Learner { .. }) => ReplicaStep::Wait,
        // The map copies the voters from the group.
        (Recorded::Retiring, _) | (_, Voter) => ReplicaStep::Wait,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Model of a replica's record, group and node.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    struct World {
        recorded: u8,
        member: bool,
        on_node: bool,
        was_destroyed: bool,
    }

    const RECORDED: [Recorded; 4] =
        [Recorded::Joining, Recorded::Present, Recorded::Leaving, Recorded::Unknown];

    fn facts_of(world: World, created: bool, liveness: NodeLiveness) -> ReplicaFacts {
        let member = match world.member {
            true => MemberState::Learner { caught_up: world.on_node },
            false => MemberState::Absent,
        };
        let recorded = RECORDED[world.recorded as usize];
        ReplicaFacts {
            recorded,
            member,
            liveness,
            created,
            lost: false,
            stuck: false,
            becomes_voter: false,
        }
    }

    fn apply_step(mut world: World, step: ReplicaStep) -> World {
        match step {
            ReplicaStep::Wait => {}
            ReplicaStep::Make => world.on_node |= !world.was_destroyed,
            ReplicaStep::Add => world.member = true,
            ReplicaStep::Settle => world.recorded = 1,
            ReplicaStep::Withdraw => world.recorded = 2,
            ReplicaStep::Remove => world.member = false,
            ReplicaStep::Destroy => (world.on_node, world.was_destroyed) = (false, true),
            ReplicaStep::Forget => world.recorded = 3,
            ReplicaStep::Promote | ReplicaStep::Retire => {
                unreachable!("a read replica never votes")
            }
        }
        world
    }

    fn run(mut world: World, failover_at: usize) -> (World, BTreeSet<ReplicaStep>) {
        let mut created = false;
        let mut taken = BTreeSet::new();
        for round in 0..20 {
            // A new controller does not know which replicas were created.
            created &= round != failover_at;
            let step = next(facts_of(world, created, NodeLiveness::Live));
            taken.insert(step);
            created |= step == ReplicaStep::Make;
            world = apply_step(world, step);
            if step == ReplicaStep::Destroy {
                world = apply_step(world, ReplicaStep::Forget);
            }
        }
        (world, taken)
    }

    #[test]
    fn a_joining_replica_settles_whenever_the_controller_changes() {
        for failover_at in 0..8 {
            for (member, on_node) in [(false, false), (false, true), (true, true)] {
                let world = World { recorded: 0, member, on_node, was_destroyed: false };
                let (end, _) = run(world, failover_at);
                let settled = World { recorded: 1, member: true, on_node: true, ..world };
                assert_eq!(end, settled, "from {world:?}");
            }
        }
    }

    #[test]
    fn leaving_replica_is_eventually_destroyed() {
        for (recorded, member, on_node) in [
            (2, true, true),
            (2, false, true),
            (2, false, false),
            (3, true, true),
            (3, true, false),
        ] {
            let world = World { recorded, member, on_node, was_destroyed: false };
            let (end, _) = run(world, 2);
            let gone = World { recorded: 3, member: false, on_node: false, was_destroyed: true };
            assert_eq!(end, gone, "from {world:?}");
        }
    }

    #[test]
    fn replicas_on_a_dead_node_are_abandoned() {
        let world = World { recorded: 0, member: true, on_node: false, was_destroyed: false };
        assert_eq!(next(facts_of(world, false, NodeLiveness::Live)), ReplicaStep::Wait);
        assert_eq!(next(facts_of(world, false, NodeLiveness::Unreachable)), ReplicaStep::Withdraw);
        let present = World { recorded: 1, on_node: true, ..world };
        assert_eq!(
            next(facts_of(present, false, NodeLiveness::Unreachable)),
            ReplicaStep::Wait,
            "the node may return"
        );
        assert_eq!(next(facts_of(present, false, NodeLiveness::Gone)), ReplicaStep::Withdraw);
        let leaving = World { recorded: 2, member: false, ..world };
        assert_eq!(
            next(facts_of(leaving, false, NodeLiveness::Unreachable)),
            ReplicaStep::Destroy,
            "retried until the node responds"
        );
        assert_eq!(next(facts_of(leaving, false, NodeLiveness::Gone)), ReplicaStep::Forget);
    }

    #[test]
    fn lost_and_stuck_replicas_are_withdrawn() {
        let member = |caught_up| MemberState::Learner { caught_up };
        let decide = |recorded, member, lost, stuck| {
            let (liveness, becomes_voter) = (NodeLiveness::Live, false);
            next(ReplicaFacts {
                recorded,
                member,
                liveness,
                created: true,
                lost,
                stuck,
                becomes_voter,
            })
        };
        for recorded in [Recorded::Joining, Recorded::Present] {
            assert_eq!(decide(recorded, member(false), true, false), ReplicaStep::Withdraw);
            assert_eq!(decide(recorded, MemberState::Voter, true, true), ReplicaStep::Wait);
            assert_eq!(decide(recorded, MemberState::NotRead, true, false), ReplicaStep::Wait);
        }
        for membership in [member(false), MemberState::Absent, MemberState::NotRead] {
            assert_eq!(decide(Recorded::Joining, membership, false, true), ReplicaStep::Withdraw);
        }
        assert_eq!(decide(Recorded::Present, member(false), false, true), ReplicaStep::Wait);
        assert_eq!(decide(Recorded::Leaving, member(false), true, true), ReplicaStep::Remove);
        assert_eq!(
            decide(Recorded::Leaving, MemberState::Absent, true, true),
            ReplicaStep::Destroy
        );
    }

    #[test]
    fn voters_are_promoted_and_retired() {
        let decide = |recorded, member, becomes_voter| {
            let (liveness, created, lost, stuck) = (NodeLiveness::Live, true, false, false);
            next(ReplicaFacts { recorded, member, liveness, created, lost, stuck, becomes_voter })
        };
        let learner = |caught_up| MemberState::Learner { caught_up };
        assert_eq!(decide(Recorded::Joining, MemberState::Absent, true), ReplicaStep::Add);
        assert_eq!(decide(Recorded::Joining, learner(false), true), ReplicaStep::Wait);
        assert_eq!(decide(Recorded::Joining, learner(true), true), ReplicaStep::Promote);
        assert_eq!(decide(Recorded::Joining, learner(true), false), ReplicaStep::Settle);
        for recorded in RECORDED {
            assert_eq!(
                decide(recorded, MemberState::Voter, true),
                ReplicaStep::Wait,
                "{recorded:?}"
            );
        }
        assert_eq!(decide(Recorded::Retiring, MemberState::Voter, false), ReplicaStep::Retire);
        assert_eq!(decide(Recorded::Retiring, MemberState::NotRead, false), ReplicaStep::Wait);
        assert_eq!(
            decide(Recorded::Retiring, MemberState::Absent, false),
            ReplicaStep::Wait,
            "the map catches up first"
        );
    }

    #[test]
    fn possible_member_is_never_created_or_destroyed() {
        for recorded in RECORDED {
            for member in [
                MemberState::NotRead,
                MemberState::Voter,
                MemberState::Learner { caught_up: false },
                MemberState::Learner { caught_up: true },
            ] {
                for liveness in [NodeLiveness::Live, NodeLiveness::Unreachable, NodeLiveness::Gone]
                {
                    for created in [false, true] {
                        let (lost, stuck) = (false, false);
                        let becomes_voter = false;
                        let step = next(ReplicaFacts {
                            recorded,
                            member,
                            liveness,
                            created,
                            lost,
                            stuck,
                            becomes_voter,
                        });
                        let touches = [
                            ReplicaStep::Make,
                            ReplicaStep::Destroy,
                            ReplicaStep::Forget,
                            ReplicaStep::Add,
                        ];
                        assert!(!touches.contains(&step), "{step:?}: {recorded:?}, {member:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn every_step_is_taken_by_some_replica() {
        let mut taken = BTreeSet::new();
        for (recorded, member) in [(0, false), (2, true), (3, true)] {
            let world = World { recorded, member, on_node: false, was_destroyed: false };
            taken.append(&mut run(world, 99).1);
        }
        // `Forget` is part of `Destroy`, and a separate step only if the node is gone.
        let gone = World { recorded: 2, member: false, on_node: false, was_destroyed: false };
        taken.insert(next(facts_of(gone, false, NodeLiveness::Gone)));
        let all = [
            ReplicaStep::Wait,
            ReplicaStep::Make,
            ReplicaStep::Add,
            ReplicaStep::Settle,
            ReplicaStep::Withdraw,
            ReplicaStep::Remove,
            ReplicaStep::Destroy,
            ReplicaStep::Forget,
        ];
        assert_eq!(taken, all.into_iter().collect());
    }
}
