//! Tests the search checker against brute force on small random histories, and on long histories
//! that are valid by construction. Also checks that counterexamples are small.

use std::collections::BTreeSet;

use coracle_jepsen_check::checker::{search, shrink};
use coracle_jepsen_check::history::{
    Action, History, Operation, Outcome, Position, Response, SeenValue,
};
use coracle_jepsen_check::timeline;
use coracle_storage_env::fs::faulty::SeededRng;

const KEY: &str = "k";

fn seen(value: u64) -> Option<SeenValue> {
    (value > 0).then(|| SeenValue { value: value.to_string(), version: value })
}

fn read(value: u64) -> Outcome {
    Outcome::Ok(Response::Read { seen: seen(value), at: Position::default(), age_ms: None })
}

fn refused(value: u64) -> Outcome {
    Outcome::Ok(Response::Mismatch { seen: seen(value), at: Position::default() })
}

/// Uses the value as the version, because versions serve only as names.
fn written(value: u64) -> Outcome {
    Outcome::Ok(Response::Written { version: value, at: Position::default() })
}

fn operation(
    call: u64,
    action: Action,
    (begin, end): (usize, usize),
    outcome: Outcome,
) -> Operation {
    let client = call as u32;
    let end = if matches!(outcome, Outcome::Unknown) { usize::MAX } else { end };
    let (begin_us, end_us) = (begin as u64, end as u64);
    Operation { call, client, key: KEY.to_owned(), action, begin, end, begin_us, end_us, outcome }
}

/// Applies an operation to an independent register model; returns the new value if the response
/// matches.
fn perform(one: &Operation, value: u64) -> Option<u64> {
    let own = one.action.value().and_then(|value| value.parse().ok());
    let holds = match one.action {
        Action::PutIfAbsent { .. } => value == 0,
        Action::PutIfVersion { version, .. } => value == version,
        _ => true,
    };
    let after = match (own, one.action.is_delete()) {
        (Some(own), _) if holds => own,
        (_, true) => 0,
        _ => value,
    };
    let fits = match &one.outcome {
        Outcome::Ok(Response::Read { seen: reported, .. }) => *reported == seen(value),
        Outcome::Ok(Response::Mismatch { seen: reported, .. }) => {
            !holds && *reported == seen(value)
        }
        Outcome::Ok(Response::Written { .. }) => holds,
        Outcome::Unknown => true,
        Outcome::Fail => false,
    };
    fits.then_some(after)
}

/// Decides linearizability by trying every order.
fn is_linearizable(left: &[&Operation], value: u64) -> bool {
    let open = |one: &&Operation| one.outcome == Outcome::Unknown;
    if left.iter().all(open) {
        return true;
    }
    (0..left.len()).any(|at| {
        let one = left[at];
        let others: Vec<&Operation> = left
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != at)
            .map(|(_, one)| *one)
            .collect();
        // No operation may precede one that ended before it started.
        let may_be_next = others.iter().all(|other| other.end > one.begin);
        may_be_next && perform(one, value).is_some_and(|value| is_linearizable(&others, value))
    })
}

fn draw(rng: &mut SeededRng) -> Vec<Operation> {
    let count = 2 + rng.below(5) as usize;
    // Shuffle the starts and ends.
    let mut places: Vec<usize> = (0..2 * count).collect();
    for at in (1..places.len()).rev() {
        places.swap(at, rng.below(at as u64 + 1) as usize);
    }
    let mut all = Vec::new();
    for call in 0..count {
        let (first, second) = (places[2 * call], places[2 * call + 1]);
        let own = call as u64 + 1;
        let other = rng.below(count as u64 + 1);
        let put = || own.to_string();
        let (action, mut outcome) = match rng.below(8) {
            0..=2 => (Action::Get, read(other)),
            3 => (Action::Put { value: put() }, written(own)),
            4 => (Action::PutIfAbsent { value: put() }, written(own)),
            5 => (Action::PutIfVersion { value: put(), version: other.max(1) }, written(own)),
            6 => (Action::Delete, written(own + 100)),
            _ => (Action::PutIfAbsent { value: put() }, refused(other)),
        };
        if rng.below(4) == 0 {
            outcome = Outcome::Unknown;
        } else if rng.below(12) == 0 {
            outcome = Outcome::Fail;
        }
        all.push(operation(call as u64, action, (first.min(second), first.max(second)), outcome));
    }
    all.sort_by_key(|one| one.begin);
    all
}

/// Returns whether all conditions use reported versions. For other versions the checker knows less
/// than the model.
fn uses_reported_versions(all: &[Operation]) -> bool {
    let reported: BTreeSet<u64> = all
        .iter()
        .flat_map(|one| match &one.outcome {
            Outcome::Ok(Response::Written { version, .. }) => Some(*version),
            Outcome::Ok(Response::Read { seen, .. } | Response::Mismatch { seen, .. }) => {
                seen.as_ref().map(|seen| seen.version)
            }
            _ => None,
        })
        .collect();
    all.iter().all(|one| match one.action {
        Action::PutIfVersion { version, .. } => reported.contains(&version),
        _ => true,
    })
}

#[test]
fn search_agrees_with_brute_force() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..60_000 {
        let all = draw(&mut SeededRng::new(seed));
        if !uses_reported_versions(&all) {
            continue;
        }
        let left: Vec<&Operation> = all.iter().filter(|one| one.outcome != Outcome::Fail).collect();
        let expected = is_linearizable(&left, 0);
        let found = search::check_key(KEY.to_owned(), &all);
        assert_eq!(found.is_none(), expected, "seed {seed}: {found:?} in {all:#?}");
        if expected {
            good += 1;
        } else {
            bad += 1;
        }
    }
    assert!(good > 1_000 && bad > 1_000, "{good} good, {bad} bad");
}

/// Generates a valid history: each client has one operation in flight, which takes effect between
/// its start and end. Some outcomes are unknown.
fn valid_history(seed: u64, count: u64, clients: usize) -> Vec<Operation> {
    let mut rng = SeededRng::new(seed);
    let (mut value, mut place) = (0, 0);
    let mut all: Vec<Operation> = Vec::new();
    // By client: its pending operation, and whether that took effect.
    let mut open: Vec<Option<(Operation, bool)>> = vec![None; clients];
    while all.len() < count as usize {
        let client = rng.below(clients as u64) as usize;
        place += 1;
        match open[client].take() {
            None => {
                let call = place as u64;
                let put = call.to_string();
                let action = match rng.below(6) {
                    0 | 1 => Action::Get,
                    2 => Action::Put { value: put },
                    3 => Action::PutIfAbsent { value: put },
                    4 => Action::PutIfVersion { value: put, version: value.max(1) },
                    _ => Action::Delete,
                };
                let mut one = operation(call, action, (place, usize::MAX), Outcome::Unknown);
                one.client = client as u32;
                open[client] = Some((one, false));
            }
            Some((mut one, false)) => {
                let holds = match one.action {
                    Action::PutIfAbsent { .. } => value == 0,
                    Action::PutIfVersion { version, .. } => value == version,
                    _ => true,
                };
                one.outcome = match one.action {
                    Action::Get => read(value),
                    _ if holds => written(one.call),
                    _ => refused(value),
                };
                value = perform(&one, value).expect("the response matches the model");
                open[client] = Some((one, true));
            }
            Some((mut one, true)) => {
                one.end = place;
                if rng.below(50) == 0 {
                    (one.outcome, one.end) = (Outcome::Unknown, usize::MAX);
                }
                all.push(one);
            }
        }
    }
    // Pending operations may have taken effect.
    for (mut one, _) in open.into_iter().flatten() {
        one.outcome = Outcome::Unknown;
        all.push(one);
    }
    all.sort_by_key(|one| one.begin);
    all
}

#[test]
fn valid_history_passes_and_stale_read_is_minimized() {
    let mut found = 0;
    for seed in 0..40 {
        let all = valid_history(seed, 400, 5);
        assert_eq!(search::check_key(KEY.to_owned(), &all), None, "seed {seed}");
        // Make one read return a long-overwritten value.
        let mut rng = SeededRng::new(seed + 1_000);
        let mut wrong = all.clone();
        let reads: Vec<usize> = (200..wrong.len())
            .filter(|at| {
                matches!(wrong[*at].outcome, Outcome::Ok(Response::Read { seen: Some(_), .. }))
            })
            .collect();
        let at = reads[rng.below(reads.len() as u64) as usize];
        let old = wrong[..100].iter().find_map(|one| match &one.outcome {
            Outcome::Ok(Response::Written { version, .. }) if one.action.value().is_some() => {
                Some(*version)
            }
            _ => None,
        });
        wrong[at].outcome = read(old.expect("an early write exists"));
        let Some(unexplained) = search::check_key(KEY.to_owned(), &wrong) else { continue };
        found += 1;
        let small = shrink::shrink(&wrong);
        let again = search::check_key(KEY.to_owned(), &small).expect("still a counterexample");
        assert!(small.len() <= 4, "seed {seed}: {} of {}", small.len(), wrong.len());
        assert!(unexplained.call.is_some() && again.call.is_some());
        let page = timeline::page("k", "why", &small, again.call);
        assert_eq!(page.matches("class=culprit").count(), 1, "{page}");
        assert_eq!(page.matches("<rect").count(), small.len());
    }
    assert_eq!(found, 40, "every stale read is detected");
}

/// Checks a history the size of a long run. The time depends on the machine, so it is only printed.
#[test]
fn long_history_is_checked_in_one_pass() {
    let began = std::time::Instant::now();
    let (mut operations, mut keys) = (0, 0);
    while operations < 100_000 {
        let all = valid_history(10_000 + keys, 10_000, 5);
        assert_eq!(search::check_key(KEY.to_owned(), &all), None, "seed {keys}");
        (operations, keys) = (operations + all.len(), keys + 1);
    }
    println!("{operations} operations on {keys} keys: {:?}, including generation", began.elapsed());
}

#[test]
fn too_many_concurrent_operations_fail_the_check() {
    let mut all: Vec<Operation> = (0..70)
        .map(|call| {
            operation(
                call,
                Action::Put { value: call.to_string() },
                (call as usize, 1_000),
                written(call),
            )
        })
        .collect();
    all.push(operation(99, Action::Get, (2_000, 2_001), read(5)));
    let found = search::check_key(KEY.to_owned(), &all).expect("the check fails");
    assert_eq!(found.call, None);
    assert_eq!(search::check(&History::default()), []);
}
