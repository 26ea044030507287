//! Compares the cycle checker with Porcupine, which others wrote and which searches all orders, on
//! short random histories. Most of them are damaged.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, Write};
use std::process::{Command, Stdio};

use coracle_storage_env::fs::faulty::SeededRng;

use crate::checker::cycles::{self, Step, Transaction};
use crate::history::calls::{Call, CallEnd};
use crate::rng;

/// The program that asks Porcupine. It reads a history from each line, and prints its verdict.
const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../porcupine/Cargo.toml");
/// Lists of a history.
const KEYS: u64 = 3;

/// Builds that program and compares the verdicts on `count` histories, which it writes to `scratch`.
/// Returns whether they agree, and at least a tenth are good and a tenth bad.
pub fn run(count: u64, mut scratch: File) -> Result<bool, String> {
    let histories: Vec<Vec<Transaction>> = (0..count).map(history).collect();
    let json = |history: &Vec<Transaction>| serde_json::to_string(history).expect("plain data");
    let lines: Vec<String> = histories.iter().map(json).collect();
    let written = scratch.write_all(lines.join("\n").as_bytes()).and_then(|()| scratch.rewind());
    written.map_err(|error| format!("write the histories: {error}"))?;
    let mut cargo = Command::new("cargo");
    cargo.args(["run", "--locked", "--quiet", "--manifest-path", MANIFEST]);
    cargo.stdin(scratch).stderr(Stdio::inherit());
    let output = cargo.output().map_err(|error| format!("{cargo:?}: {error}"))?;
    let verdicts = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() || verdicts.lines().count() != lines.len() {
        return Err(format!("{cargo:?} did not judge every history: {}", output.status));
    }
    let (mut good, mut differing) = (0, 0);
    for (seed, theirs) in verdicts.lines().enumerate() {
        let ours = cycles::check(&histories[seed]);
        good += u64::from(ours.is_empty());
        if ours.is_empty() != (theirs == "true") {
            differing += 1;
            println!("seed {seed}: Porcupine says {theirs}, and we find {ours:?}: {}", lines[seed]);
        }
    }
    println!("{good} good and {} bad histories; the checkers differ on {differing}", count - good);
    Ok(differing == 0 && good.min(count - good) >= count / 10)
}

fn history(seed: u64) -> Vec<Transaction> {
    let mut rng = rng::of(seed, "history");
    let mut calls = serial(&mut rng);
    for _ in 0..rng.below(5) {
        damage(&mut calls, &mut rng);
    }
    calls
}

/// Runs transactions one after the other, and gives them overlapping times. Calls begin at even
/// times and end at odd ones, so that no checker has to break a tie.
fn serial(rng: &mut SeededRng) -> Vec<Transaction> {
    let (mut lists, mut calls) = (BTreeMap::<u64, Vec<u64>>::new(), Vec::new());
    for at in 0..2 + rng.below(7) {
        let (mut changed, mut act) = (lists.clone(), Vec::new());
        for element in 4 * at..=4 * at + rng.below(4) {
            let key = rng.below(KEYS);
            let list = changed.entry(key).or_default();
            if rng.one_in(2) {
                list.push(element);
                act.push(Step::Append { key, element });
            } else {
                act.push(Step::Read { key, list: list.clone() });
            }
        }
        let end = if rng.one_in(4) { any_end(rng) } else { CallEnd::Ok };
        if end == CallEnd::Ok || (end == CallEnd::Unknown && rng.one_in(2)) {
            lists = changed;
        }
        let (began_us, ended_us) = (2 * (at + 3 - rng.below(4)), 2 * (at + 3 + rng.below(4)) + 1);
        calls.push(Call { client: at as u32, began_us, ended_us, end, act });
    }
    calls
}

fn any_end(rng: &mut SeededRng) -> CallEnd {
    [CallEnd::Ok, CallEnd::Fail, CallEnd::Unknown][rng.below(3) as usize]
}

/// Changes the time, the outcome or a read of one call. The history may still be good.
fn damage(calls: &mut [Transaction], rng: &mut SeededRng) {
    let at = rng.below(calls.len() as u64) as usize;
    let (call, kind) = (&mut calls[at], rng.below(7));
    let list = call.act.iter_mut().rev().find_map(|step| match step {
        Step::Read { list, .. } => Some(list),
        Step::Append { .. } => None,
    });
    match (kind, list) {
        (0 | 1, Some(list)) => list.truncate(list.len().saturating_sub(1)),
        (2, Some(list)) => list.reverse(),
        (3, Some(list)) => list.push(rng.below(16)),
        (4, _) => call.end = any_end(rng),
        _ => {
            call.began_us = 2 * rng.below(14);
            call.ended_us = call.began_us + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_histories_are_good_and_damage_makes_many_bad() {
        for seed in 0..1_000 {
            let calls = serial(&mut SeededRng::new(seed));
            assert_eq!(cycles::check(&calls), [], "{calls:?}");
        }
        let bad = (0..1_000).filter(|seed| !cycles::check(&history(*seed)).is_empty()).count();
        assert!((100..900).contains(&bad), "{bad}");
    }
}
