//! Defines what the benchmarks with alternating rounds share: their options, data set, order of
//! turns and output.

use std::fs;
use std::path::PathBuf;

use clap::Args;

use crate::failure::Failure;
use crate::section::{self, Section};
use crate::workload::{Distribution, Mix, Workload};

/// Number of keys. They fit the caches, so that no disk read hides the cost of a check.
pub const KEYS: u64 = 50_000;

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
    /// Also write the results into the performance pages in this directory
    #[arg(long, value_name = "D")]
    docs: Option<PathBuf>,
}

impl RoundsOptions {
    /// Returns the number of rounds, given the defaults with and without `--quick`.
    pub fn rounds(&self, quick: usize, full: usize) -> usize {
        self.rounds.map_or(if self.quick { quick } else { full }, usize::from)
    }

    /// Prints the results, and saves them under `title` in `section` if `--docs` is given.
    pub fn publish(&self, section: Section, title: &str, text: &str) -> Result<(), Failure> {
        print!("{text}");
        self.docs.as_ref().map_or(Ok(()), |docs| section.save(docs, title, text))
    }

    /// Prints aims, and saves them under `title` if `--docs` is given.
    pub fn publish_aims(&self, title: &str, text: &str) -> Result<(), Failure> {
        print!("{text}");
        self.docs.as_ref().map_or(Ok(()), |docs| section::save_aims(docs, title, text))
    }

    /// Prints a page, and saves it as `performance/{name}` if `--docs` is given.
    pub fn publish_page(&self, name: &str, text: &str) -> Result<(), Failure> {
        print!("{text}");
        let Some(docs) = &self.docs else { return Ok(()) };
        let title = text.lines().next().unwrap_or_default().trim_start_matches("# ");
        let text = section::move_aims(docs, title, text)?;
        let dir = docs.join("performance");
        let written = fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join(name), text));
        written.map_err(Failure::of(format!("write {name} in {}", dir.display())))
    }
}

/// Returns a uniform workload on the data set, whose values have the size of a report's.
pub fn workload(mix: Mix) -> Result<Workload, Failure> {
    Workload::new(mix, Distribution::Uniform, KEYS, 256, 1)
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

/// Formats a ratio to the variant compared with as a signed percentage, without the unit.
pub fn change(ratio: f64) -> String {
    format!("{:+.1}", (ratio - 1.0) * 100.0)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn every_round_has_each_variant_once_in_a_changing_order() {
        let order = |round| order(&['a', 'b', 'c'], round).into_iter().collect::<String>();
        assert_eq!([0, 1, 2, 3, 4, 5].map(order), ["abc", "bac", "cab", "acb", "bca", "cba"]);
        assert_eq!([change(1.052), change(0.9)], ["+5.2", "-10.0"]);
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
