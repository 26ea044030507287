//! Tests crash consistency with random histories, and that the check can fail. Corruption tests are
//! in `log_damage`.

use coracle_storage::log::testing::{HistoryReport, run_history};
use coracle_storage_env::Mutant;

const HISTORIES_DEFAULT: u64 = 100;

fn number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {value:?}")))
}

/// `CORACLE_LOG_HISTORIES` sets the number of histories; `CORACLE_SEED` runs a single one.
#[test]
fn crash_leaves_a_prefix_with_all_acknowledged_operations() {
    if let Some(seed) = number("CORACLE_SEED") {
        let report = run_history(seed, None).unwrap_or_else(|why| panic!("{why}"));
        println!("{report:?}");
        return;
    }
    let mut sum = HistoryReport::default();
    let histories = number("CORACLE_LOG_HISTORIES").unwrap_or(HISTORIES_DEFAULT);
    for seed in 0..histories {
        let report = run_history(seed, None)
            .unwrap_or_else(|why| panic!("{why}\nCORACLE_SEED={seed} runs this history alone"));
        sum.submitted += report.submitted;
        sum.acknowledged += report.acknowledged;
        sum.crashes += report.crashes;
        sum.crashes_in_open += report.crashes_in_open;
        sum.freed += report.freed;
        sum.kept_unacknowledged += report.kept_unacknowledged;
        sum.torn_bytes += report.torn_bytes;
        sum.full += report.full;
        sum.waited += report.waited;
        sum.opened_full += report.opened_full;
    }
    println!("{sum:?}");
    // Without this coverage the histories would pass vacuously.
    assert!(sum.acknowledged > histories * 10, "{sum:?}");
    assert!(sum.crashes > histories, "{sum:?}");
    assert!(sum.crashes_in_open > histories / 50, "{sum:?}");
    assert!(sum.freed > histories, "{sum:?}");
    assert!(sum.kept_unacknowledged > histories / 20, "{sum:?}");
    assert!(sum.torn_bytes > histories, "{sum:?}");
    assert!(sum.full > histories / 10, "{sum:?}");
    assert!(sum.waited > histories / 50, "{sum:?}");
    assert!(sum.opened_full > histories / 50, "{sum:?}");
}

#[test]
fn each_sabotage_is_caught_within_500_histories() {
    for sabotage in
        [Mutant::AcknowledgesBeforeSync, Mutant::ForgetsVotes, Mutant::ForgetsTruncations]
    {
        let caught = (0..500).find_map(|seed| run_history(seed, Some(sabotage)).err());
        println!("{sabotage:?}: {caught:?}");
        assert!(caught.is_some(), "{sabotage:?} was not caught");
    }
}
