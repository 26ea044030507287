//! Draws the faults of a run from its seed. Each round has every chosen fault once, in a new order.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use coracle_jepsen_check::rng;

/// A kind of fault.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, clap::ValueEnum)]
pub enum Fault {
    /// Kills a leader with SIGKILL, and starts it again
    Kill,
    /// Freezes a leader with SIGSTOP, and lets it continue
    Pause,
    /// Stops a leader with SIGTERM, and starts it again
    Restart,
    /// Applies writes, but loses their answers
    LostAnswers,
    /// Delivers half of the writes twice, as a proxy that retries would
    DoubledWrites,
    /// Delays all that clients send
    SlowLinks,
    /// Splits a shard
    Split,
    /// Moves a replica to another node
    Move,
}

/// One fault of a run. Each kind uses only some of the fields.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Step {
    pub(super) fault: Fault,
    /// The time without a fault before it.
    pub(super) calm: Duration,
    /// Longer than a failover or a client's attempt, and shorter than a call's default timeout.
    pub(super) lasts: Duration,
    /// The index of the node.
    pub(super) node: usize,
    /// The delay of slow links.
    pub(super) delay: Duration,
    /// The index of the shard, modulo their number.
    pub(super) shard: usize,
}

/// Returns steps without end, or none if there are no faults.
pub(super) fn schedule(
    seed: u64,
    faults: &BTreeSet<Fault>,
    nodes: usize,
) -> impl Iterator<Item = Step> {
    let mut rng = rng::of(seed, "faults");
    let mut round: Vec<Fault> = Vec::new();
    std::iter::from_fn(move || {
        if round.is_empty() {
            round.extend(faults.iter().copied());
        }
        let left = round.len().checked_sub(1)?;
        let mut between = |least: u64, most: u64| least + rng.below(most - least + 1);
        Some(Step {
            fault: round.remove(between(0, left as u64) as usize),
            calm: Duration::from_millis(between(500, 1_500)),
            lasts: Duration::from_millis(between(1_500, 3_000)),
            node: between(0, nodes as u64 - 1) as usize,
            delay: Duration::from_millis(between(100, 500)),
            shard: between(0, u64::from(u16::MAX)) as usize,
        })
    })
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, seconds) = (self.node + 1, self.lasts.as_secs_f64());
        match self.fault {
            Fault::Kill => write!(f, "kill n{node} for {seconds:.1} s"),
            Fault::Pause => write!(f, "pause n{node} for {seconds:.1} s"),
            Fault::Restart => write!(f, "restart n{node}"),
            Fault::LostAnswers => write!(f, "lose the answers to writes for {seconds:.1} s"),
            Fault::DoubledWrites => write!(f, "double writes for {seconds:.1} s"),
            Fault::SlowLinks => {
                write!(f, "delay requests by {} ms for {seconds:.1} s", self.delay.as_millis())
            }
            Fault::Split => f.write_str("split a shard"),
            Fault::Move => f.write_str("move a replica"),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn a_seed_repeats_its_rounds_and_each_has_every_fault() {
        let all: BTreeSet<Fault> = Fault::value_variants().iter().copied().collect();
        let steps = |seed| schedule(seed, &all, 4).take(3 * all.len()).collect::<Vec<_>>();
        assert_eq!(steps(1), steps(1));
        assert_ne!(steps(1), steps(2));
        for round in steps(1).chunks(all.len()) {
            assert_eq!(round.iter().map(|step| step.fault).collect::<BTreeSet<_>>(), all);
        }
    }

    #[test]
    fn only_chosen_faults_are_drawn() {
        let only = BTreeSet::from([Fault::Pause]);
        assert!(schedule(1, &only, 4).take(5).map(|step| step.fault).eq([Fault::Pause; 5]));
        assert_eq!(schedule(1, &BTreeSet::new(), 4).next(), None);
    }
}
