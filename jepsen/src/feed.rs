//! Defines and dispatches the tests of the change feed that measure more than its workloads check.

pub mod slow_reader;

/// A test of the change feed.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Test {
    /// Readers stop during writes: memory stays bounded, and each learns what it missed
    SlowReader(slow_reader::Options),
}

/// Runs a test, prints the results, and returns whether it passed.
pub fn run(test: &Test) -> Result<bool, String> {
    match test {
        Test::SlowReader(options) => slow_reader::run(options),
    }
}
