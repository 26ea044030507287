//! Tests the plan of a retention with examples and properties.

use proptest::prelude::*;

use super::*;

const DAY_MS: u64 = 86_400_000;

/// 2026-01-01T00:00:00Z, which is day 0.
const START_MS: u64 = 1_767_225_600_000;

fn ms(day: u64) -> u64 {
    START_MS + day * DAY_MS
}

fn base(cluster_id: &str, day: u64, complete: bool) -> BaseName {
    let (series, version) = (layout::series(START_MS, cluster_id), ms(day) << 16);
    let folder = layout::base(&series, version);
    BaseName { series, cluster_id: cluster_id.to_owned(), folder, version, complete }
}

fn complete(days: impl IntoIterator<Item = u64>) -> Vec<BaseName> {
    days.into_iter().map(|day| base("a", day, true)).collect()
}

fn keep(days: u64, keep_monthly: u32) -> Retention {
    Retention { keep_ms: days * DAY_MS, keep_monthly }
}

fn kept(bases: &[BaseName], retention: Retention, today: u64) -> Vec<BaseName> {
    let expired = plan(bases, retention, ms(today));
    bases.iter().filter(|base| !expired.contains(base)).cloned().collect()
}

#[test]
fn the_period_and_the_last_base_before_it_stay() {
    assert_eq!(kept(&complete(0..=10), keep(3, 0), 10), complete(6..=10));
    assert_eq!(kept(&complete(0..=10), keep(0, 0), 10), complete(9..=10));
    let forever = Retention { keep_ms: u64::MAX, keep_monthly: u32::MAX };
    assert_eq!(kept(&complete(0..=10), forever, 10), complete(0..=10));
}

#[test]
fn the_first_base_of_each_month_stays() {
    // February 1, March 1, April 1; then December 1 and January 1.
    assert_eq!(kept(&complete(0..=100), keep(0, 3), 100), complete([31, 59, 90, 99, 100]));
    assert_eq!(kept(&complete(300..=370), keep(0, 2), 370), complete([334, 365, 369, 370]));
}

#[test]
fn a_running_base_stays_and_an_abandoned_one_goes() {
    let bases = [base("a", 1, false), base("a", 2, true), base("a", 3, false), base("b", 0, false)];
    assert_eq!(plan(&bases, keep(30, 0), ms(3)), [base("a", 1, false)]);
}

#[test]
fn an_old_series_lasts_for_the_period_and_a_stray_base_displaces_nothing() {
    let recovered = |day| {
        let (base, series) = (base("a", day, true), layout::series(ms(3), "a"));
        BaseName { folder: layout::base(&series, base.version), series, ..base }
    };
    // Lost nodes have written the bases from day 4 on.
    let mut bases = complete([1, 2, 4, 5, 20]);
    bases.push(recovered(3));
    assert_eq!(plan(&bases, keep(0, 0), ms(20)), complete([1]));
    let newest = |choice| catalog::choose(&bases, choice).unwrap().base;
    assert_eq!(newest(catalog::Choice::Newest), recovered(3));
    assert_eq!(newest(catalog::Choice::AtOrBefore(ms(4))), recovered(3));
    assert_eq!(newest(catalog::Choice::AtOrBefore(ms(3) - 1)), bases[1]);
    assert_eq!(newest(catalog::Choice::Version(bases[2].version)), bases[2]);

    bases.extend([6, 9].map(recovered));
    assert_eq!(plan(&bases, keep(6, 0), ms(20)), complete([1]));
    let expired = [complete([1, 2]), vec![recovered(3)], complete([4, 5])].concat();
    assert_eq!(plan(&bases, keep(2, 0), ms(20)), expired);
}

fn histories() -> impl Strategy<Value = Vec<BaseName>> {
    let names = (prop::sample::select(vec!["a", "b"]), 0..200_u64);
    prop::collection::btree_map(names, prop::bool::weighted(0.8), 0..40)
        .prop_map(|all| {
            all.into_iter().map(|((id, day), is)| base(id, day, is)).collect::<Vec<_>>()
        })
        .prop_shuffle()
}

fn retentions() -> impl Strategy<Value = Retention> {
    (0..90_u64, 0..8_u32).prop_map(|(days, months)| keep(days, months))
}

/// States the rules for one base, without the sorting and indexes of the plan.
fn must_stay(base: &BaseName, all: &[BaseName], retention: Retention, now_ms: u64) -> bool {
    let counts = |other: &&BaseName| other.complete && other.cluster_id == base.cluster_id;
    let times = all.iter().filter(counts).map(BaseName::time_ms).filter(|ms| *ms <= now_ms);
    let time = base.time_ms();
    let (newer, older): (Vec<u64>, Vec<u64>) =
        times.filter(|ms| *ms != time).partition(|ms| *ms > time);
    let Some(newest) = newer.iter().copied().max() else { return true };
    let is_monthly = older.iter().all(|ms| month(*ms) != month(time))
        && month(newest) - month(time) < u64::from(retention.keep_monthly);
    let is_needed = newer.iter().all(|ms| ms + retention.keep_ms >= newest);
    base.complete && (newer.len() < 2 || is_needed || is_monthly)
}

proptest! {
    #[test]
    fn the_plan_follows_the_rules(bases in histories(), keep in retentions(), today in 0..250_u64) {
        let expired = plan(&bases, keep, ms(today));
        for base in &bases {
            prop_assert_eq!(!expired.contains(base), must_stay(base, &bases, keep, ms(today)));
        }
    }

    #[test]
    fn an_interrupted_run_changes_no_decision(
        bases in histories(),
        keep in retentions(),
        done in 0..40_usize,
    ) {
        let mut expired = plan(&bases, keep, ms(200));
        let rest = expired.split_off(done.min(expired.len()));
        let left: Vec<_> = bases.iter().filter(|base| !expired.contains(base)).cloned().collect();
        prop_assert_eq!(plan(&left, keep, ms(200)), rest);
    }

    #[test]
    fn wrong_clocks_cost_no_base(bases in histories(), keep in retentions()) {
        let expired = plan(&bases, keep, ms(200));
        prop_assert_eq!(&plan(&bases, keep, u64::MAX), &expired);
        let with_future = [bases, complete([201, 9000])].concat();
        prop_assert_eq!(&plan(&with_future, keep, ms(200)), &expired);
        prop_assert!(plan(&with_future, keep, 0).is_empty());
    }
}
