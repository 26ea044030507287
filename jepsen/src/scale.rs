//! Checks the distribution of the shard map in clusters too large to simulate whole, and counts
//! what it and the controller cost.
//!
//! The records, the marks, the deltas, the observed state and the planner are the real ones. The
//! groups and the network are models, and time is virtual.

mod records;
mod copies;
mod rest;

use copies::Copies;

/// Nodes and shards of the clusters. The quick form omits the last.
const SIZES: [(u64, u64); 3] = [(10, 64), (100, 4_096), (500, 4_096)];
/// Clients for each node, for the totals.
const CLIENTS_PER_NODE: u64 = 100;
/// Most bytes to a client for a changed shard or leader.
const CHANGE_BYTES_MAX: usize = 300;
/// Most percent of a core for the controller at rest, with up to [`REST_NODES_MAX`] nodes.
const REST_PERCENT_MAX: f64 = 5.0;
const REST_NODES_MAX: u64 = 100;

/// Options of the test.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Stop at 100 nodes, and make fewer changes
    #[arg(long)]
    pub quick: bool,
    /// The seed of the changes and losses
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Inject a deliberate bug; the command must then fail
    #[arg(long, value_name = "NAME")]
    pub mutant: Option<Defect>,
}

/// A deliberate bug of the node that sends a delta.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Defect {
    /// Omits a changed shard.
    UnmarkedEntry,
    /// Sends only the last change, also to a copy that lacks earlier ones.
    OverAGap,
}

/// Runs the test and prints its figures. Returns whether all checks pass.
pub fn run(options: &Options) -> Result<bool, String> {
    let (sizes, changes) = if options.quick { (&SIZES[..2], 60) } else { (&SIZES[..], 300) };
    let mut passed = true;
    for &(nodes, shards) in sizes {
        println!("{nodes} nodes, {shards} shards");
        let records = records::balanced(nodes, shards);
        let mut copies = Copies::new(records.clone(), options.seed, options.mutant)?;
        if let Err(why) = copies.run(changes) {
            println!("  FAILED with seed {}: {why}", options.seed);
            return Ok(false);
        }
        let counts = copies.counts;
        println!(
            "  {changes} changes: all copies equal the records, after {} deltas and {} whole maps \
             of {} bytes",
            counts.deltas, counts.whole_maps, counts.whole_bytes
        );
        let receivers = nodes * (CLIENTS_PER_NODE + 1);
        for (what, bytes) in [("shard", counts.shard_bytes), ("leader", counts.leader_bytes)] {
            let (is_met, in_all) = (bytes <= CHANGE_BYTES_MAX, bytes as u64 * receivers / 1_000);
            println!(
                "  a {what} changes: up to {bytes} bytes (aim: {CHANGE_BYTES_MAX}{}); {in_all} kB \
                 in {receivers} messages to all nodes and clients",
                if is_met { "" } else { ", MISSED" }
            );
            passed &= is_met;
        }
        let cost = rest::measure(&records)?;
        // Only optimized code says what the product takes.
        let is_judged = nodes <= REST_NODES_MAX && !cfg!(debug_assertions);
        let is_met = !is_judged || cost.percent <= REST_PERCENT_MAX;
        println!(
            "  at rest: {nodes} reports with {} kB a second; they and the decisions take {:.1} % \
             of a core{}; a plan takes {:.0?}",
            cost.report_bytes / 1_000,
            cost.percent,
            if is_met { "" } else { " (MISSED)" },
            cost.plan
        );
        passed &= is_met;
    }
    Ok(passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_equal_the_records_unless_a_delta_is_defective() {
        let run = |defect| Copies::new(records::balanced(10, 32), 1, defect).unwrap().run(60);
        assert_eq!(run(None), Ok(()));
        assert!(run(Some(Defect::UnmarkedEntry)).is_err());
        assert!(run(Some(Defect::OverAGap)).is_err());
    }
}
