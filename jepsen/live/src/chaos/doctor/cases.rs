//! Lists the cases, and the problems that have none.

mod nodes;
mod network;
mod disks;
mod resources;
mod operations;
mod security;
mod backups;
mod standby;
mod subscriptions;
mod indexes;
mod rings;

use coracle_server_diagnosis::Problem;

use super::steps::Steps;
use crate::case::Case;

/// Problems that no case provokes, with the reason.
pub(super) const UNPROVOKED: &[(Problem, &str)] = &[
    (
        Problem::NoLeader,
        "voters that reach each other elect a leader within a second, unless Raft has a defect",
    ),
    (Problem::ReplicaStalled, "./x jepsen slow provokes it, in the case hung-store"),
    (Problem::AddressUnreachable, "the tests of the transport provoke its evidence"),
    (Problem::RoundFailing, "a round fails by itself only through a defect"),
    (Problem::KeysLocked, "it needs a quorum that is lost between two steps of a batch"),
    (Problem::ResultsUnreleased, "the simulation provokes it, with 100,000 writes"),
    (Problem::ReplicasDiffer, "the simulation provokes it, by editing a store"),
    (Problem::WaitingForSpace, "the simulation provokes it, with a node that returns"),
    (Problem::ZoneToleranceLost, "it follows the remedy of the case disk-full"),
    (Problem::LayoutUnmet, "it accompanies the case replica-abroad"),
    (Problem::LeadersAway, "no ring of the testbed has several regions"),
    (Problem::RoundTripTooLong, "the testbed has no distances"),
    (Problem::ScaleStalled, "it takes ten minutes to appear"),
    (Problem::NodeUnused, "its only remedy is to stop the node"),
    (Problem::CpuStarved, "./x jepsen slow provokes it, in the case starved"),
    (Problem::SettingsDiffer, "./x jepsen slow provokes it, in the case mixed-timeouts"),
    (Problem::RestartBlocked, "the end-to-end test of encryption at rest provokes it"),
    (Problem::NotEncrypted, "the end-to-end test of encryption at rest provokes it"),
    (Problem::KeyBesideData, "the end-to-end test of encryption at rest provokes it"),
    (Problem::IssuerUnreachable, "the testbed has no JWT issuer"),
];

/// Returns all cases.
pub(super) fn all() -> impl Iterator<Item = &'static Case<Steps>> {
    let lists = [
        nodes::CASES,
        network::CASES,
        disks::CASES,
        resources::CASES,
        operations::CASES,
        security::CASES,
        backups::CASES,
        standby::CASES,
        subscriptions::CASES,
        indexes::CASES,
        rings::CASES,
    ];
    lists.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::runbook::Runbook;
    use super::*;

    #[test]
    fn every_problem_has_a_case_or_a_reason() {
        for problem in Problem::ALL {
            let shows = |case: &Case<Steps>| {
                let expected = case.steps.expected;
                [expected.cause.0, expected.alert.0].contains(&problem)
                    || expected.consequences.contains(&problem)
            };
            let has_reason = UNPROVOKED.iter().any(|(excused, _)| *excused == problem);
            assert_ne!(
                all().any(shows),
                has_reason,
                "{problem}: add a case, or list it in UNPROVOKED"
            );
        }
    }

    #[test]
    fn every_runbook_is_drilled() {
        let drilled: BTreeSet<&str> =
            all().flat_map(|case| case.steps.expected.runbooks()).collect();
        let sections: BTreeSet<&str> = Runbook::names().collect();
        assert_eq!(drilled, sections, "list it in a case's `related`");
        for name in drilled {
            let is_cause = all().any(|case| case.steps.expected.cause.0.name() == name);
            let fixes = Runbook::of(name).unwrap().fixes;
            assert!(is_cause || fixes.is_empty(), "no case runs {fixes:?} of {name}");
        }
    }

    #[test]
    fn names_select_one_case_each() {
        let names: BTreeSet<&str> = all().map(|case| case.name).collect();
        assert_eq!(names.len(), all().count());
    }
}
