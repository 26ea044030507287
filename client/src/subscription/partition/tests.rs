//! Checks a partition's order of delivery, and what a successor makes of its record.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::answer::Version;

/// The longest default backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

fn partition() -> Partition {
    let cursors = vec![arc_of(0, 1)];
    let record = v1::PartitionRecord { owner: "a".to_owned(), cursors, ..Default::default() };
    let cursors = Cursors::from_wire(0, &record.cursors).unwrap();
    Partition::new(Stored { number: 0, record, cursors, lease: Version(1) }, 0, Retries::OF_CHANGES)
}

fn change(entity: u64, key: u64, version: u64) -> v1::Change {
    let key = Bytes::from(format!("{entity:02}/{key}"));
    v1::Change { key, version, position: entity, ..Default::default() }
}

fn save(partition: &mut Partition) {
    if let Some(stored) = partition.unsaved(false) {
        partition.saved(stored);
    }
}

fn offer(partition: &mut Partition, now: Instant) -> Option<(v1::Change, u32)> {
    match partition.offer(now, (0, now + BACKOFF_MAX), true)? {
        Offer::Change { change, attempt } => Some((change, attempt)),
        gap => panic!("{gap:?}"),
    }
}

fn id(change: &v1::Change) -> ChangeId {
    (change.version, change.key.clone())
}

/// Returns a partition that has started from the record, and received all changes.
fn successor(of: &Partition, changes: &[v1::Change]) -> Partition {
    let mut next = Partition::new(of.stored.clone(), 0, Retries::OF_CHANGES);
    changes.iter().for_each(|change| next.receive(change.clone()));
    next.resolve(1_000, &[]);
    next
}

#[test]
fn a_successor_gets_exactly_the_changes_that_are_not_acknowledged() {
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut changes = Vec::new();
        for version in 2..50 {
            let (entity, keys) = (rng.next_u64() % 24, 1 + rng.next_u64() % 5 / 3 * 2);
            changes.extend((0..keys).map(|key| change(entity, key, version)));
        }
        let (mut partition, mut now) = (successor(&partition(), &changes), Instant::now());
        let (mut open, mut out) = (changes.clone(), Vec::new());
        while !open.is_empty() {
            now += BACKOFF_MAX;
            if rng.next_u64() % 4 > 0 {
                if let Some((change, _)) = offer(&mut partition, now) {
                    let first = open.iter().find(|it| it.position == change.position);
                    assert_eq!(first, Some(&change), "seed {seed}: out of order");
                    assert!(!out.contains(&change), "seed {seed}: out twice");
                    out.push(change);
                }
            } else if !out.is_empty() {
                let change = out.swap_remove(rng.next_u64() as usize % out.len());
                let is_ack = rng.next_u64() % 10 > 0;
                partition.settle(&id(&change), 0, is_ack, now);
                open.retain(|it| !is_ack || *it != change);
            }
            save(&mut partition);
            let repeated: Vec<ChangeId> =
                successor(&partition, &changes).open.into_keys().collect();
            assert_eq!(repeated, open.iter().map(id).collect::<Vec<_>>(), "seed {seed}");
        }
    }
}

#[test]
fn what_a_pause_drops_comes_again_once_and_in_order() {
    for seed in 0..60 {
        let (mut rng, mut stored) = (StdRng::seed_from_u64(seed), partition().stored);
        let is_load = seed % 2 == 0;
        let mut changes: Vec<_> = match is_load {
            true => (0..90).map(|number| change(number / 3, number % 3, 1)).collect(),
            false => (4..94).map(|number| change(number * 7 % 5, number, number / 2)).collect(),
        };
        changes.sort_by_key(id);
        stored.record.existing = is_load.then(v1::ExistingKeys::default);
        let mut partition = Partition::new(stored, 0, Retries::OF_CHANGES);
        let (mut open, mut out, mut now) = (changes.clone(), Vec::new(), Instant::now());
        for _ in 0..3_000 {
            now += BACKOFF_MAX;
            match rng.next_u64() % 8 {
                0 => partition.pause(rng.next_u64() as usize % 3_000),
                // A successor must keep what its predecessor has acknowledged.
                1 if out.is_empty() && !is_load => partition = successor(&partition, &changes),
                2 | 3 if !out.is_empty() => {
                    let change = out.swap_remove(rng.next_u64() as usize % out.len());
                    let is_ack = rng.next_u64() % 10 > 0;
                    partition.settle(&id(&change), 0, is_ack, now);
                    open.retain(|it| !is_ack || *it != change);
                }
                _ => {
                    if let Some((change, _)) = offer(&mut partition, now) {
                        let first = open.iter().find(|it| it.position == change.position);
                        assert!(first == Some(&change) && !out.contains(&change), "seed {seed}");
                        out.push(change);
                    }
                }
            }
            partition.resume();
            if partition.scans_from().is_some() {
                changes.iter().for_each(|change| partition.receive_existing(change.clone()));
                partition.scanned(1, None);
            } else if partition.is_watched() {
                changes.iter().for_each(|change| partition.receive(change.clone()));
                partition.resolve(1_000, &[]);
            }
            save(&mut partition);
        }
        assert_eq!((open, partition.bytes()), (vec![], 0), "seed {seed}");
    }
}

#[test]
fn a_change_that_a_new_stream_repeats_is_delivered_once() {
    let (mut partition, now, change) = (partition(), Instant::now(), change(1, 0, 5));
    partition.receive(change.clone());
    assert_eq!(offer(&mut partition, now), Some((change.clone(), 1)));
    partition.settle(&id(&change), 0, true, now);
    partition.receive(change);
    assert_eq!(offer(&mut partition, now), None);
    assert!(partition.unsaved(false).is_none() && !partition.is_settled());
    partition.resolve(5, &[]);
    assert!(partition.is_settled());
}

#[test]
fn a_second_attempt_waits_for_a_resolved_version_and_for_its_count() {
    let (mut partition, now, change) = (partition(), Instant::now(), change(1, 0, 5));
    partition.receive(change.clone());
    assert!(offer(&mut partition, now).is_some());
    partition.expire(now + BACKOFF_MAX);
    let later = now + 2 * BACKOFF_MAX;
    assert!(offer(&mut partition, later).is_none() && !partition.wants_count());
    partition.resolve(5, &[]);
    assert!(offer(&mut partition, later).is_none() && partition.wants_count());
    save(&mut partition);
    assert_eq!(partition.stored.record.attempts.as_ref().map(|it| it.count), Some(2));
    assert_eq!(offer(&mut partition, later), Some((change, 2)));
}

#[test]
fn cursors_pass_a_gap_only_once_it_is_acknowledged() {
    let (mut partition, now) = (partition(), Instant::now());
    partition.skip_to(9);
    assert!(partition.unsaved(false).is_none());
    assert_eq!(partition.offer(now, (0, now), true), Some(Offer::Gap { after: 1, oldest: 9 }));
    assert!(partition.unsaved(false).is_none());
    partition.skip_to(12);
    partition.acknowledge_gap(1, 9);
    assert_eq!(partition.unsaved(false).unwrap().record.cursors, [arc_of(0, 9)]);
    assert_eq!(partition.offer(now, (0, now), true), Some(Offer::Gap { after: 9, oldest: 12 }));
}

#[test]
fn existing_keys_are_given_up_only_once_their_gap_is_acknowledged() {
    let (mut stored, now) = (partition().stored, Instant::now());
    stored.record.existing = Some(v1::ExistingKeys::default());
    let mut partition = Partition::new(stored, 0, Retries::OF_CHANGES);
    partition.skip_to(9);
    assert!(partition.unsaved(true).unwrap().record.existing.is_some());
    assert_eq!(partition.offer(now, (0, now), true), Some(Offer::Gap { after: 1, oldest: 9 }));
    partition.acknowledge_gap(1, 9);
    assert_eq!(partition.unsaved(true).unwrap().record.existing, None);
}

/// Acknowledges all changes, and returns how many of them waited for a stored attempt.
fn drain(partition: &mut Partition, now: Instant) -> usize {
    let mut counted = 0;
    while !partition.open.is_empty() {
        match offer(partition, now) {
            Some((change, _)) => assert!(partition.settle(&id(&change), 0, true, now)),
            None => {
                assert!(partition.wants_count());
                save(partition);
                counted += 1;
            }
        }
    }
    counted
}

#[test]
fn a_death_makes_only_the_start_of_a_backlog_suspect() {
    let mut partition = Partition::new(partition().stored, 1_000, Retries::OF_CHANGES);
    (2..900).for_each(|version| partition.receive(change(version % 24, 0, version)));
    partition.resolve(1_000, &[]);
    assert_eq!(drain(&mut partition, Instant::now()), SUSPECTS_MAX);
}

#[test]
fn a_failed_existing_key_keeps_its_attempts_and_slows_no_later_one() {
    let scan = |stored: Stored| {
        let mut partition = Partition::new(stored, 0, Retries::OF_CHANGES);
        (0..9).for_each(|entity| partition.receive_existing(change(entity, 0, 1)));
        partition.scanned(1, None);
        partition
    };
    let (mut stored, now) = (partition().stored, Instant::now());
    stored.record.existing = Some(v1::ExistingKeys::default());
    let mut first = scan(stored);
    for is_ack in [true, false] {
        let (change, _) = offer(&mut first, now).unwrap();
        first.settle(&id(&change), 0, is_ack, now);
    }
    save(&mut first);
    let mut second = scan(first.stored.clone());
    assert_eq!((second.open.len(), second.first().unwrap().attempts), (8, 1));
    assert!(!second.finish_existing() && !second.is_watched());
    assert_eq!(drain(&mut second, now), 1);
    assert!(second.finish_existing() && second.is_watched());
    assert_eq!(second.unsaved(false).unwrap().record, partition().stored.record);
}
