//! Defines and dispatches the tests of the change feed that measure more than its workloads check.

pub mod slow_reader;

use coracle_jepsen_live::scenario::near_cache;

/// A test of the change feed.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Test {
    /// Readers stop during writes: memory stays bounded, and each learns what it missed
    SlowReader(slow_reader::Options),
    /// Real processes: hit rate, reads a second and oldest answer, with nodes killed and paused
    NearCache(near_cache::Options),
}

/// Runs a test, prints the results, and returns whether it passed.
pub fn run(test: &Test) -> Result<bool, String> {
    match test {
        Test::SlowReader(options) => slow_reader::run(options),
        Test::NearCache(options) => near_cache::run(options),
    }
}
