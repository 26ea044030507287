//! Defines what the benchmarks with alternating rounds share: their options, data set and order
//! of turns.

use std::path::PathBuf;
use std::slice;
use std::sync::Arc;

use clap::Args;
use coracle_client::Client;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{ClusterOptions, program};
use crate::failure::Failure;
use crate::load;
use crate::page::PageOptions;
use crate::workload::{Distribution, Mix, Workload};

/// The keyspace of all loads.
pub const KEYSPACE: &str = "default";

/// Number of keys. They fit the caches, so that no disk read hides the cost of a check.
pub const KEYS: u64 = 50_000;

/// Number of keys beside etcd and Valkey, and under overload.
pub const MANY_KEYS: u64 = 1_000_000;

/// Rounds of a preset or a report, without `--quick`.
pub const ROUNDS: usize = 3;

/// Shards of a cluster that must be alike on any machine and release, or whose load is about
/// several shards. Each of three nodes then leads one.
pub const SHARDS: u32 = 3;

/// Connections for unary calls, to Coracle and to etcd.
pub const CONNECTIONS: usize = 64;

/// Callers of most loads.
pub const CALLERS: usize = 256;

/// Options of a benchmark that compares variants in alternating rounds.
#[derive(Debug, Args)]
pub struct RoundsOptions {
    /// A shorter run with fewer rounds
    #[arg(long)]
    pub quick: bool,
    /// Number of rounds, instead of the default
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    pub dir: PathBuf,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Where the tables go
    #[command(flatten)]
    pub page: PageOptions,
}

impl RoundsOptions {
    /// Returns the number of rounds, given the defaults with and without `--quick`.
    pub fn rounds(&self, quick: usize, full: usize) -> usize {
        self.rounds.map_or(if self.quick { quick } else { full }, usize::from)
    }

    /// Describes a cluster of the chosen program on the chosen disk; 0 `shards` are the default.
    pub fn cluster(&self, nodes: usize, shards: u32) -> Result<ClusterOptions, Failure> {
        let (program, dir) = (program(self.program.clone())?, self.dir.clone());
        Ok(ClusterOptions { program, nodes, shards, dir, ..ClusterOptions::default() })
    }
}

/// Returns a uniform workload on the data set, whose values have the size of a report's.
pub fn workload(mix: Mix) -> Result<Workload, Failure> {
    Workload::new(mix, Distribution::Uniform, KEYS, 256, 1)
}

/// Writes the data set through a client, reads it once, and returns the callers of that client.
pub async fn preloaded(client: &Client) -> Result<System, Failure> {
    let checker = Arc::new(AnswerChecker::new(KEYS));
    let system = System::from_clients(slice::from_ref(client), KEYSPACE, checker);
    let workload = workload(Mix::reads(0))?;
    load::fill(&system, &workload).await?;
    load::read_all(&system, &workload).await?;
    Ok(system)
}

/// Returns the turns of some rounds, each with the number of its round.
pub fn turns<T>(
    variants: &[T],
    rounds: impl Iterator<Item = usize>,
) -> impl Iterator<Item = (usize, &T)> {
    rounds.flat_map(move |round| order(variants, round).into_iter().map(move |it| (round, it)))
}

/// Returns the numbers of `count` rounds, from 0, and reports each round when it begins.
pub fn announced(count: usize, progress: &dyn Fn(&str)) -> impl Iterator<Item = usize> {
    (0..count).inspect(move |round| progress(&format!("round {} of {count}", round + 1)))
}

/// Returns the variants in their order for a round. The first one changes with each round and the
/// direction alternates, so that no variant always follows the same other one.
pub fn order<T>(variants: &[T], round: usize) -> Vec<&T> {
    let mut turns: Vec<&T> = variants.iter().cycle().skip(round).take(variants.len()).collect();
    if round % 2 == 1
        && let Some((_, rest)) = turns.split_first_mut()
    {
        rest.reverse();
    }
    turns
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn every_round_has_each_variant_once_in_a_changing_order() {
        let order = |round| order(&['a', 'b', 'c'], round).into_iter().collect::<String>();
        assert_eq!([0, 1, 2, 3, 4, 5].map(order), ["abc", "bac", "cab", "acb", "bca", "cba"]);
    }

    #[test]
    fn a_round_is_announced_just_before_its_turns() {
        let lines = RefCell::new(Vec::new());
        let note = |line: &str| lines.borrow_mut().push(line.to_owned());
        for (round, variant) in turns(&['a', 'b'], announced(2, &note)) {
            note(&format!("{variant}{round}"));
        }
        assert_eq!(*lines.borrow(), ["round 1 of 2", "a0", "b0", "round 2 of 2", "b1", "a1"]);
    }
}
