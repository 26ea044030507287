//! Minimizes a failing seed: reduces duration, nodes, shards, clients, keys and fault kinds while
//! the same rule is still violated. Each attempt is a separate run.

use std::time::Instant;

use crate::nemesis::Fault;
use crate::simulation::{Asked, Report};

/// The smallest run that was found.
#[derive(Clone, Debug)]
pub struct Smaller {
    /// The run's parameters.
    pub asked: Asked,
    /// Number of runs tried.
    pub tries: u32,
}

/// Minimizes a failed run, stopping at `until`. `run` reruns the same seed.
pub fn make(
    asked: &Asked,
    failed: &Report,
    until: Instant,
    run: impl Fn(&Asked) -> Report,
) -> Smaller {
    let mut smallest = Smaller { asked: asked.clone(), tries: 0 };
    let Some(wanted) = failed.violations.first().map(|violation| sentence(violation)) else {
        return smallest;
    };
    loop {
        let before = smallest.asked.clone();
        for change in changes(&before, &failed.mix) {
            let candidate = change(smallest.asked.clone());
            if candidate == smallest.asked {
                continue;
            }
            if Instant::now() >= until {
                return smallest;
            }
            smallest.tries += 1;
            let report = run(&candidate);
            if report.violations.iter().any(|violation| sentence(violation) == wanted) {
                smallest.asked = candidate;
            }
        }
        if smallest.asked == before {
            return smallest;
        }
    }
}

type Change = Box<dyn Fn(Asked) -> Asked>;

/// Returns the candidate reductions, largest saving first.
fn changes(asked: &Asked, mix: &[String]) -> Vec<Change> {
    let mut changes: Vec<Change> = Vec::new();
    for part in [4, 2] {
        changes
            .push(Box::new(move |asked| Asked { seconds: (asked.seconds / part).max(1), ..asked }));
    }
    let faults = mix.iter().filter_map(|name| clap::ValueEnum::from_str(name, false).ok());
    for fault in faults.filter(|fault: &Fault| !asked.without.contains(fault)) {
        changes.push(Box::new(move |mut asked| {
            asked.without.push(fault);
            asked
        }));
    }
    changes.push(Box::new(|asked| Asked { nodes: Some(3), ..asked }));
    changes.push(Box::new(|asked| Asked { shards: Some(1), ..asked }));
    for clients in [2, 1] {
        changes.push(Box::new(move |asked| Asked { clients: Some(clients), ..asked }));
    }
    for keys in [3, 1] {
        changes.push(Box::new(move |asked| Asked { keys: Some(keys), ..asked }));
    }
    changes
}

/// Returns a violation's rule without the details, which differ between runs. For a panic, returns
/// its location.
pub fn sentence(violation: &str) -> &str {
    match violation.strip_prefix("panic: ") {
        Some(panic) => panic.lines().next().unwrap_or(panic),
        None => violation.split(": ").next().unwrap_or(violation),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn what_a_failure_does_not_need_is_left_out_and_the_rest_is_not() {
        let mix: Vec<String> = ["crashes", "clocks", "moves"].map(str::to_owned).into();
        let fails = |violation: &str| Report {
            violations: vec![violation.to_owned()],
            mix: mix.clone(),
            ..Report::default()
        };
        // The failure needs crashes, four seconds and two clients; with moves another rule fails.
        let run = |asked: &Asked| {
            let is_there = |fault| !asked.without.contains(&fault);
            match is_there(Fault::Crashes) && asked.seconds >= 4 && asked.clients != Some(1) {
                true => fails("a write is kept: k1 is gone"),
                false if is_there(Fault::Moves) => fails("something else: k1"),
                false => Report::default(),
            }
        };
        let until = Instant::now() + Duration::from_secs(60);
        let failed = fails("a write is kept: k7 is gone");
        let smaller = make(&Asked::seconds(20), &failed, until, run);
        let args = smaller.asked.args().join(" ");
        let wanted = "--seconds 5 --nodes 3 --shards 1 --clients 2 --keys 1 --without clocks,moves";
        assert_eq!(args, wanted, "{} tries", smaller.tries);
    }

    #[test]
    fn a_panic_is_known_by_its_place() {
        let panic = "panic: panicked at raft/src/a.rs:7:9:\nassertion failed: 1 < 0";
        assert_eq!(sentence(panic), "panicked at raft/src/a.rs:7:9:");
        assert_eq!(sentence("one leads: shard 1: two do"), "one leads");
    }
}
