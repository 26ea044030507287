//! Shows that tests of this crate detect the mutants whose races the simulation rarely reaches.

use std::process::Command;

use coracle_storage_env::Mutant;

use crate::service_harness::MUTANT;

#[test]
fn each_mutant_fails_its_test() {
    let cases = [
        (Mutant::ReportsUnstoredAbort, "a_lock_that_lasts_refuses_batches"),
        (Mutant::GetsIgnoreLocks, "gets_wait_for_a_lock_unless"),
        (Mutant::GetsIgnoreLocks, "a_poll_does_not_confirm_a_locked_shard"),
        (Mutant::ListsPastLocks, "a_short_scan_waits_for_a_batch"),
        (Mutant::ListsExpiredKeys, "a_short_scan_omits_what_has_expired"),
        (Mutant::ListsPartOfRing, "a_short_scan_of_a_ring_misses_no_key"),
        (Mutant::ServesOtherRing, "a_route_into_another_ring_is_stale"),
        (Mutant::ServesOtherRing, "a_replica_of_another_ring_is_no_newer_owner"),
        (Mutant::AdmitsCrossRing, "a_batch_over_two_rings_changes_nothing"),
    ];
    // Release builds have no mutants.
    for (mutant, test) in cases.into_iter().filter(|_| cfg!(debug_assertions)) {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let output = command.arg(test).env(MUTANT, mutant.name()).output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("test result: FAILED"), "{test} misses {mutant:?}:\n{report}");
    }
}
