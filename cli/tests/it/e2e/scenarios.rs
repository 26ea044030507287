//! Runs scenarios of the fault harness at their smallest sizes, at which no verdict depends on the
//! machine's speed.

use clap::{Args, Command};
use coracle_jepsen_live::scenario::{failover, reads};

use super::CLUSTER_LOCK;

/// Runs a scenario with the flags of its command, and asserts that it passes.
fn assert_passes<T: Args>(run: fn(&T) -> Result<bool, String>, flags: &str) {
    let words = flags.split(' ').chain(["--program", env!("CARGO_BIN_EXE_coracle")]);
    let command = T::augment_args(Command::new("scenario").no_binary_name(true));
    let options = T::from_arg_matches(&command.try_get_matches_from(words).unwrap()).unwrap();
    let _alone = CLUSTER_LOCK.blocking_lock();
    assert_eq!(run(&options), Ok(true));
}

#[test]
fn killed_leader_fails_over() {
    assert_passes(failover::run, "--nodes 3 --kills 1 --coarse --how kill");
}

#[test]
fn isolated_leader_fails_over() {
    assert_passes(failover::run, "--nodes 3 --kills 1 --coarse --how cut");
}

#[test]
fn followers_serve_every_consistency_level() {
    assert_passes(reads::run, "--checks 0 --bounded 0");
}
