//! Decides a replica's next step as a pure function of its record and its group's membership, so
//! that every controller decides alike.

/// State of a replica in the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recorded {
    /// In the map, not yet readable.
    Joining,
    /// In the map.
    Present,
    /// In the map as a voter to remove without replacement.
    Going,
    /// Out of the map, awaiting destruction.
    Leaving,
    /// Not recorded.
    Unknown,
}

/// State of a replica in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Membership {
    /// The membership could not be read.
    NotAsked,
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
pub(super) enum Home {
    /// Reachable, or within its grace period.
    Hoped,
    /// Unreachable for longer than a joining replica waits.
    Silent,
    /// Permanently gone.
    Gone,
}

/// All inputs of the decision about one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Seen {
    /// State in the records.
    pub(super) recorded: Recorded,
    /// State in its group.
    pub(super) member: Membership,
    /// Liveness of its node.
    pub(super) home: Home,
    /// Its node acknowledged the creation to this controller.
    pub(super) made: bool,
    /// Its node reports it as damaged or absent.
    pub(super) lost: bool,
    /// It has been joining for too long.
    pub(super) stuck: bool,
    /// It is recorded for promotion.
    pub(super) becomes_voter: bool,
}

/// Next step for a replica. All steps are idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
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
pub(super) fn next(seen: Seen) -> Step {
    use Membership::{Absent, Learner, NotAsked, Voter};
    match (seen.recorded, seen.member) {
        (Recorded::Joining | Recorded::Present, Voter) => Step::Wait,
        (Recorded::Joining, _) if seen.home != Home::Hoped || seen.stuck => Step::Withdraw,
        (Recorded::Present, Learner { .. } | Absent) if seen.home == Home::Gone => Step::Withdraw,
        (_, NotAsked) => Step::Wait,
        (Recorded::Joining | Recorded::Present, Learner { .. }) if seen.lost => Step::Withdraw,
        (Recorded::Joining, Absent) if !seen.made => Step::Make,
        (Recorded::Joining | Recorded::Present, Absent) => Step::Add,
        (Recorded::Joining, Learner { caught_up: true }) if seen.becomes_voter => Step::Promote,
        (Recorded::Joining, Learner { caught_up: true }) => Step::Settle,
        (Recorded::Going, Voter) => Step::Retire,
        (Recorded::Leaving, Learner { .. }) => Step::Remove,
        (Recorded::Leaving, Absent) if seen.home == Home::Gone => Step::Forget,
        (Recorded::Leaving, Absent) => Step::Destroy,
        // A delayed command added an unrecorded learner.
        (Recorded::Unknown, Learner { .. }) => Step::Withdraw,
        (Recorded::Unknown, Absent) => Step::Wait,
        (Recorded::Joining | Recorded::Present, Learner { .. }) => Step::Wait,
        // The map copies the voters from the group.
        (Recorded::Going, _) | (_, Voter) => Step::Wait,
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

    fn seen(world: World, made: bool, home: Home) -> Seen {
        let member = match world.member {
            true => Membership::Learner { caught_up: world.on_node },
            false => Membership::Absent,
        };
        let recorded = RECORDED[world.recorded as usize];
        Seen { recorded, member, home, made, lost: false, stuck: false, becomes_voter: false }
    }

    fn done(mut world: World, step: Step) -> World {
        match step {
            Step::Wait => {}
            Step::Make => world.on_node |= !world.was_destroyed,
            Step::Add => world.member = true,
            Step::Settle => world.recorded = 1,
            Step::Withdraw => world.recorded = 2,
            Step::Remove => world.member = false,
            Step::Destroy => (world.on_node, world.was_destroyed) = (false, true),
            Step::Forget => world.recorded = 3,
            Step::Promote | Step::Retire => unreachable!("a read replica never votes"),
        }
        world
    }

    fn run(mut world: World, forget_made_at: usize) -> (World, BTreeSet<Step>) {
        let mut made = false;
        let mut taken = BTreeSet::new();
        for round in 0..20 {
            // A new controller does not know which replicas were created.
            made &= round != forget_made_at;
            let step = next(seen(world, made, Home::Hoped));
            taken.insert(step);
            made |= step == Step::Make;
            world = done(world, step);
            if step == Step::Destroy {
                world = done(world, Step::Forget);
            }
        }
        (world, taken)
    }

    #[test]
    fn a_joining_replica_settles_whenever_the_controller_changes() {
        for forget_made_at in 0..8 {
            for (member, on_node) in [(false, false), (false, true), (true, true)] {
                let world = World { recorded: 0, member, on_node, was_destroyed: false };
                let (end, _) = run(world, forget_made_at);
                let settled = World { recorded: 1, member: true, on_node: true, ..world };
                assert_eq!(end, settled, "from {world:?}");
            }
        }
    }

    #[test]
    fn what_leaves_is_gone_everywhere_in_the_end() {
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
    fn a_node_that_does_not_come_back_is_given_up_by_those_who_wait_for_it() {
        let world = World { recorded: 0, member: true, on_node: false, was_destroyed: false };
        assert_eq!(next(seen(world, false, Home::Hoped)), Step::Wait);
        assert_eq!(next(seen(world, false, Home::Silent)), Step::Withdraw);
        let present = World { recorded: 1, on_node: true, ..world };
        assert_eq!(next(seen(present, false, Home::Silent)), Step::Wait, "the node may return");
        assert_eq!(next(seen(present, false, Home::Gone)), Step::Withdraw);
        let leaving = World { recorded: 2, member: false, ..world };
        assert_eq!(
            next(seen(leaving, false, Home::Silent)),
            Step::Destroy,
            "retried until the node responds"
        );
        assert_eq!(next(seen(leaving, false, Home::Gone)), Step::Forget);
    }

    #[test]
    fn what_its_node_has_lost_goes_and_so_does_what_never_comes() {
        let member = |caught_up| Membership::Learner { caught_up };
        let seen = |recorded, member, lost, stuck| {
            let (home, becomes_voter) = (Home::Hoped, false);
            next(Seen { recorded, member, home, made: true, lost, stuck, becomes_voter })
        };
        for recorded in [Recorded::Joining, Recorded::Present] {
            assert_eq!(seen(recorded, member(false), true, false), Step::Withdraw);
            assert_eq!(seen(recorded, Membership::Voter, true, true), Step::Wait);
            assert_eq!(seen(recorded, Membership::NotAsked, true, false), Step::Wait);
        }
        for membership in [member(false), Membership::Absent, Membership::NotAsked] {
            assert_eq!(seen(Recorded::Joining, membership, false, true), Step::Withdraw);
        }
        assert_eq!(seen(Recorded::Present, member(false), false, true), Step::Wait);
        assert_eq!(seen(Recorded::Leaving, member(false), true, true), Step::Remove);
        assert_eq!(seen(Recorded::Leaving, Membership::Absent, true, true), Step::Destroy);
    }

    #[test]
    fn one_that_shall_vote_is_promoted_when_it_has_caught_up_and_one_that_goes_is_retired() {
        let seen = |recorded, member, becomes_voter| {
            let (home, made, lost, stuck) = (Home::Hoped, true, false, false);
            next(Seen { recorded, member, home, made, lost, stuck, becomes_voter })
        };
        let learner = |caught_up| Membership::Learner { caught_up };
        assert_eq!(seen(Recorded::Joining, Membership::Absent, true), Step::Add);
        assert_eq!(seen(Recorded::Joining, learner(false), true), Step::Wait);
        assert_eq!(seen(Recorded::Joining, learner(true), true), Step::Promote);
        assert_eq!(seen(Recorded::Joining, learner(true), false), Step::Settle);
        for recorded in RECORDED {
            assert_eq!(seen(recorded, Membership::Voter, true), Step::Wait, "{recorded:?}");
        }
        assert_eq!(seen(Recorded::Going, Membership::Voter, false), Step::Retire);
        assert_eq!(seen(Recorded::Going, Membership::NotAsked, false), Step::Wait);
        assert_eq!(
            seen(Recorded::Going, Membership::Absent, false),
            Step::Wait,
            "the map catches up first"
        );
    }

    #[test]
    fn nothing_is_made_or_destroyed_while_the_group_knows_it_or_cannot_be_asked() {
        for recorded in RECORDED {
            for member in [
                Membership::NotAsked,
                Membership::Voter,
                Membership::Learner { caught_up: false },
                Membership::Learner { caught_up: true },
            ] {
                for home in [Home::Hoped, Home::Silent, Home::Gone] {
                    for made in [false, true] {
                        let (lost, stuck) = (false, false);
                        let becomes_voter = false;
                        let step =
                            next(Seen { recorded, member, home, made, lost, stuck, becomes_voter });
                        let touches = [Step::Make, Step::Destroy, Step::Forget, Step::Add];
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
        taken.insert(next(seen(gone, false, Home::Gone)));
        let all = [
            Step::Wait,
            Step::Make,
            Step::Add,
            Step::Settle,
            Step::Withdraw,
            Step::Remove,
            Step::Destroy,
            Step::Forget,
        ];
        assert_eq!(taken, all.into_iter().collect());
    }
}
