//! Decides whether a sweep whose seeds have all passed proves enough: it must have met the faults
//! of its mode under load, and its failovers must have been quick.

use coracle_jepsen_check::situation::Situation;
use coracle_storage_env::Failpoint;

use crate::disaster::{Disaster, composed};
use crate::nemesis::{COMMIT_FAILPOINTS, OF_RETRIED_BATCHES};
use crate::simulation::{
    CIRCUMSTANCES, CLAIMS, EPISODES, FAILOVER, INTERRUPTED_WORK, LATE_FAILOVER, RARE_RING_EVENTS,
    REGION_LOST, RING_EVENTS, Report, RunParams, Scaling,
};
use crate::sweep::Summary;

/// Sweep size from which a mode must reach everything that it can.
const LARGE_SEEDS: u64 = 1_000;

/// The same for composed disasters, claims, rings and retried batches, which have fewer events.
const LARGE_STORY_SEEDS: u64 = 200;

/// Sweep size from which a mode must reach its main events: one turn of the regions' episodes.
const SMALL_SEEDS: u64 = 8;

/// Minimum acknowledged writes of the median seed in a large ordinary sweep.
const ACKNOWLEDGED_MIN: u64 = 200;

/// Minimum successful calls of the median seed in the other modes, whose load is light.
const SUCCESSES_MIN: u64 = 25;

/// The situations in which a lock or a transaction record could get lost.
const OF_TRANSACTIONS: [Situation; 5] = [
    Situation::MajorityLosesPower,
    Situation::EntriesCutOff,
    Situation::CutOffLeaderIsReplaced,
    Situation::DiesInASplit,
    Situation::DiesInAMerge,
];

/// The situations of the workload `index`, which no other reaches.
const OF_INDEXES: [Situation; 4] = [
    Situation::QueryChecked,
    Situation::QueryRefused,
    Situation::IndexFilled,
    Situation::AppendsFollowed,
];

/// Minimum queries that the median seed of that workload checks in each second of its faults. It
/// sends about ten, of which faults fail many, and some find no key.
const QUERIES_PER_SECOND_MIN: u64 = 1;

/// What a sweep must reach.
#[derive(Default)]
struct Required {
    /// Names in the reports' counts of faults.
    events: Vec<&'static str>,
    situations: Vec<Situation>,
    reached: Vec<Failpoint>,
    triggered: Vec<Failpoint>,
    acknowledged: u64,
    successes: u64,
    queries: u64,
}

impl Required {
    fn of(params: &RunParams, is_large: bool) -> Required {
        let mut all = Required::default();
        if params.transactions.is_some() {
            all.successes = SUCCESSES_MIN;
            all.reached =
                if is_large { COMMIT_FAILPOINTS.into() } else { vec![Failpoint::BatchResolved] };
        }
        if params.regions && params.mixed_timeouts {
            all.events.extend(EPISODES.last());
        } else if params.regions {
            all.successes = SUCCESSES_MIN;
            all.events.extend(EPISODES.into_iter().chain([REGION_LOST]));
            all.events.extend(INTERRUPTED_WORK.into_iter().chain([FAILOVER]).filter(|_| is_large));
        } else if let Some(kind) = params.scaling {
            all.successes = SUCCESSES_MIN;
            all.events = vec!["controller crash", "node crash"];
            let rare = ["volume deleted", "region named", "region renamed"];
            all.events.extend(rare.into_iter().filter(|_| is_large && kind == Scaling::Nodes));
        } else if params.claims {
            all.events = vec![CLAIMS[0]];
            all.events.extend(CLAIMS[1..].iter().chain(&CIRCUMSTANCES).filter(|_| is_large));
        } else if params.rings {
            all.successes = SUCCESSES_MIN;
            all.events = RING_EVENTS.into();
            all.events.extend(RARE_RING_EVENTS.into_iter().filter(|_| is_large));
        } else if params.disaster == Some(Disaster::Composed) {
            all.events = composed::MAIN_EVENTS.into();
            all.events.extend(composed::RARE_EVENTS.into_iter().filter(|_| is_large));
        } else if is_large && params.transactions.is_some() {
            all.events =
                vec!["coordinator overtaken", "coordinator deposed", "step of all batches held"];
            (all.situations, all.triggered) = (OF_TRANSACTIONS.into(), COMMIT_FAILPOINTS.into());
        } else if is_large {
            let others = Failpoint::ALL.iter().filter(|it| !COMMIT_FAILPOINTS.contains(it));
            let situations = Situation::ALL.iter().filter(|it| !OF_RETRIED_BATCHES.contains(it));
            all.situations = situations.filter(|it| !OF_INDEXES.contains(it)).copied().collect();
            all.reached = others.copied().collect();
            all.acknowledged = ACKNOWLEDGED_MIN;
        }
        if params.has_indexes() {
            all.situations.extend(OF_INDEXES);
            all.queries = QUERIES_PER_SECOND_MIN * params.seconds;
        }
        all
    }
}

/// Returns why the sweep proves too little. With `as_large`, its size does not matter.
pub(super) fn gaps(summary: &Summary, params: &RunParams, as_large: bool) -> Vec<String> {
    let (seeds, faults) = (summary.reports.len() as u64, summary.faults());
    let mut gaps = Vec::new();
    let [all, late] = [FAILOVER, LATE_FAILOVER].map(|it| faults.get(it).copied().unwrap_or(0));
    if late * 100 > all {
        gaps.push(format!("99 of 100 failovers take at most five leases: {late} of {all} did not"));
    }
    if seeds < SMALL_SEEDS && !as_large {
        return gaps;
    }
    let is_composed = params.disaster == Some(Disaster::Composed);
    let large =
        if is_composed || params.claims || params.rings { LARGE_STORY_SEEDS } else { LARGE_SEEDS };
    // Most situations need faults, which slow runs lack.
    let mut required = Required::of(params, as_large || seeds >= large && params.slow.is_none());
    let times_retries = params.transactions.is_some() && !params.regions && params.slow.is_none();
    if times_retries && !is_composed && (as_large || seeds >= LARGE_STORY_SEEDS) {
        required.situations.extend(OF_RETRIED_BATCHES);
    }
    let events = required.events.into_iter().filter(|it| !faults.contains_key(it));
    let situations = required.situations.into_iter().filter(|it| summary.reached(*it).0 == 0);
    let names = events.chain(situations.map(Situation::name));
    gaps.extend(names.map(|name| format!("never reached: {name}")));
    for (failpoints, at, how) in
        [(required.reached, 0, "reached"), (required.triggered, 1, "triggered")]
    {
        let missed = failpoints.into_iter().filter(|it| summary.hit_counts(*it)[at] == 0);
        gaps.extend(missed.map(|it| format!("never {how}: {}", it.name())));
    }
    for (median, least, what) in [
        (summary.median(|it| it.acknowledged), required.acknowledged, "acknowledged writes"),
        (summary.median(|it| it.ok), required.successes, "successful calls"),
        (summary.median(checked_queries), required.queries, "checked queries"),
    ] {
        if median < least {
            gaps.push(format!("the median seed has {median} {what}, fewer than {least}"));
        }
    }
    gaps
}

fn checked_queries(report: &Report) -> u64 {
    report.situations.get(Situation::QueryChecked.name()).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::TransactionWorkload;

    /// Returns the gaps of eight seeds with `ok` successes each, which have these counts in all.
    fn gaps_of(params: &RunParams, ok: u64, counts: &[(&str, u64)]) -> Vec<String> {
        let report = |seed| {
            let counts = counts.iter().filter(|_| seed == 0);
            let faults = counts.map(|(name, times)| ((*name).to_owned(), *times)).collect();
            (seed, Report { seed, ok, faults, ..Report::default() })
        };
        let summary = Summary { reports: (0..8).map(report).collect(), ..Summary::default() };
        gaps(&summary, params, false)
    }

    #[test]
    fn regions_need_a_loss_load_and_quick_failovers() {
        let params = RunParams { regions: true, ..RunParams::seconds(1) };
        let with = |ok, more: &[(&'static str, u64)]| {
            gaps_of(&params, ok, &[&EPISODES.map(|it| (it, 1))[..], more].concat())
        };
        assert_eq!(with(100, &[]), ["never reached: region lost"]);
        assert_eq!(with(100, &[(REGION_LOST, 100), (FAILOVER, 100), (LATE_FAILOVER, 1)]), [""; 0]);
        let late = with(100, &[(REGION_LOST, 200), (FAILOVER, 99), (LATE_FAILOVER, 1)]);
        assert_eq!(late, ["99 of 100 failovers take at most five leases: 1 of 99 did not"]);
        let idle = with(3, &[(REGION_LOST, 1)]);
        assert_eq!(idle, ["the median seed has 3 successful calls, fewer than 25"]);
    }

    #[test]
    fn only_transactions_need_reshapes_between_attempts() {
        let demands = |params: &RunParams, seeds: u64| {
            let reports = (0..seeds).map(|seed| (seed, Report::default())).collect();
            let gaps = gaps(&Summary { reports, ..Summary::default() }, params, false);
            OF_RETRIED_BATCHES.map(|it| gaps.contains(&format!("never reached: {}", it.name())))
        };
        let params = RunParams { transactions: Some(None), ..RunParams::seconds(1) };
        assert_eq!(demands(&params, LARGE_STORY_SEEDS), [true; 7]);
        assert_eq!(demands(&params, LARGE_STORY_SEEDS - 1), [false; 7]);
        assert_eq!(demands(&RunParams { regions: true, ..params }, LARGE_SEEDS), [false; 7]);
        assert_eq!(demands(&RunParams::seconds(1), LARGE_SEEDS), [false; 7]);
    }

    #[test]
    fn indexes_need_checked_queries() {
        let transactions = Some(Some(TransactionWorkload::Index));
        let gaps = gaps_of(&RunParams { transactions, ..RunParams::seconds(20) }, 100, &[]);
        assert!(gaps.contains(&"never reached: index-filled".to_owned()), "{gaps:?}");
        assert_eq!(gaps.last().unwrap(), "the median seed has 0 checked queries, fewer than 20");
    }

    #[test]
    fn transactions_need_a_commit_and_scaling_needs_crashes() {
        let params = RunParams { transactions: Some(None), ..RunParams::seconds(1) };
        let expected = format!("never reached: {}", Failpoint::BatchResolved.name());
        assert_eq!(gaps_of(&params, 100, &[]), [expected]);
        let params = RunParams { scaling: Some(Scaling::Voters), ..RunParams::seconds(1) };
        let found = gaps_of(&params, 100, &[("node crash", 1)]);
        assert_eq!(found, ["never reached: controller crash"]);
    }
}
