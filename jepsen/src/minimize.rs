//! Minimizes a failing seed: reduces duration, nodes, shards, clients, keys and fault kinds while
//! the same rule is still violated. Each attempt is a separate run.

use std::time::Instant;

use crate::nemesis::Fault;
use crate::simulation::{Report, RunParams};

/// The smallest run that was found.
#[derive(Clone, Debug)]
pub struct Minimized {
    /// The run's parameters.
    pub params: RunParams,
    /// Number of runs tried.
    pub tries: u32,
}

/// Minimizes a failed run, stopping at `deadline`. `run` reruns the same seed.
pub fn minimize(
    params: &RunParams,
    failed: &Report,
    deadline: Instant,
    run: impl Fn(&RunParams) -> Report,
) -> Minimized {
    let mut smallest = Minimized { params: params.clone(), tries: 0 };
    let Some(rule) = failed.violations.first().map(|violation| rule_of(violation)) else {
        return smallest;
    };
    loop {
        let before = smallest.params.clone();
        for reduce in reductions(&before, &failed.mix) {
            let candidate = reduce(smallest.params.clone());
            if candidate == smallest.params {
                continue;
            }
            if Instant::now() >= deadline {
                return smallest;
            }
            smallest.tries += 1;
            let report = run(&candidate);
            if report.violations.iter().any(|violation| rule_of(violation) == rule) {
                smallest.params = candidate;
            }
        }
        if smallest.params == before {
            return smallest;
        }
    }
}

type Reduction = Box<dyn Fn(RunParams) -> RunParams>;

/// Returns the candidate reductions, largest saving first.
fn reductions(params: &RunParams, mix: &[String]) -> Vec<Reduction> {
    let mut reductions: Vec<Reduction> = Vec::new();
    for divisor in [4, 2] {
        reductions.push(Box::new(move |params| RunParams {
            seconds: (params.seconds / divisor).max(1),
            ..params
        }));
    }
    let faults = mix.iter().filter_map(|name| clap::ValueEnum::from_str(name, false).ok());
    for fault in faults.filter(|fault: &Fault| !params.without.contains(fault)) {
        reductions.push(Box::new(move |mut params| {
            params.without.push(fault);
            params
        }));
    }
    reductions.push(Box::new(|params| RunParams { nodes: Some(3), ..params }));
    reductions.push(Box::new(|params| RunParams { shards: Some(1), ..params }));
    for clients in [2, 1] {
        reductions.push(Box::new(move |params| RunParams { clients: Some(clients), ..params }));
    }
    for keys in [3, 1] {
        reductions.push(Box::new(move |params| RunParams { keys: Some(keys), ..params }));
    }
    reductions
}

/// Returns a violation's rule without the details, which differ between runs. For a panic, returns
/// its location.
pub fn rule_of(violation: &str) -> &str {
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
    fn minimizing_keeps_only_necessary_parameters() {
        let mix: Vec<String> = ["crashes", "clocks", "moves"].map(str::to_owned).into();
        let fails = |violation: &str| Report {
            violations: vec![violation.to_owned()],
            mix: mix.clone(),
            ..Report::default()
        };
        // The failure needs crashes, four seconds and two clients; with moves another rule fails.
        let run = |params: &RunParams| {
            let is_enabled = |fault| !params.without.contains(&fault);
            match is_enabled(Fault::Crashes) && params.seconds >= 4 && params.clients != Some(1) {
                true => fails("a write is kept: k1 is gone"),
                false if is_enabled(Fault::Moves) => fails("something else: k1"),
                false => Report::default(),
            }
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        let failed = fails("a write is kept: k7 is gone");
        let minimized = minimize(&RunParams::seconds(20), &failed, deadline, run);
        let args = minimized.params.args().join(" ");
        let wanted = "--seconds 5 --nodes 3 --shards 1 --clients 2 --keys 1 --without clocks,moves";
        assert_eq!(args, wanted, "{} tries", minimized.tries);
    }

    #[test]
    fn panic_is_identified_by_location() {
        let panic = "panic: panicked at raft/src/a.rs:7:9:\nassertion failed: 1 < 0";
        assert_eq!(rule_of(panic), "panicked at raft/src/a.rs:7:9:");
        assert_eq!(rule_of("one leads: shard 1: two do"), "one leads");
    }
}
