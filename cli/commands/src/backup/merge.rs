//! Yields the records of a moment: those of its base that no delta changes, and the last change of
//! each other key. Every key appears at most once, so a reader sees no state between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::Error;
use coracle_backup::data::{Record, Records};
use coracle_backup::delta::{Chain, Change, Selection, State};

use crate::failure::Failure;
use crate::output::{Output, count_of, timestamp};
use crate::quote::printable;

use super::erasures::version_ms;
use super::last_changes::{Collector, Entry, LastChanges};
use super::moment::{Moment, at_words};

/// Pauses before a delta is read again from a bucket that is away. Beyond: the command fails.
const PAUSES_SECONDS: [u64; 7] = [0, 1, 2, 4, 8, 15, 30];

/// A part of a moment's records. Iterating decodes and reads a temporary file.
pub(crate) enum Merged {
    /// The unchanged records of a base's file.
    Base(Box<Records>, Option<Arc<LastChanges>>),
    /// The records that changes wrote.
    Changed { changes: Arc<LastChanges>, pages: Range<usize>, entries: std::vec::IntoIter<Entry> },
}

impl Merged {
    pub(crate) fn base(records: Records, changes: Option<Arc<LastChanges>>) -> Merged {
        Merged::Base(Box::new(records), changes)
    }

    pub(crate) fn changed(changes: Arc<LastChanges>, pages: Range<usize>) -> Merged {
        Merged::Changed { changes, pages, entries: Vec::new().into_iter() }
    }

    fn next_record(&mut self) -> Result<Option<Record>, Error> {
        match self {
            Merged::Base(records, None) => records.next().transpose(),
            Merged::Base(records, Some(changes)) => {
                for record in records.by_ref() {
                    let record = record?;
                    if changes.find(record.keyspace, &record.key).map_err(unreadable)?.is_none() {
                        return Ok(Some(record));
                    }
                }
                Ok(None)
            }
            Merged::Changed { changes, pages, entries } => loop {
                if let Some(entry) = entries.find(|entry| !entry.is_deletion()) {
                    return changes.record(entry).map_err(unreadable);
                }
                let Some(page) = pages.next() else { return Ok(None) };
                *entries = changes.page(page).map_err(unreadable)?.into_iter();
            },
        }
    }
}

impl Iterator for Merged {
    type Item = Result<Record, Error>;

    fn next(&mut self) -> Option<Result<Record, Error>> {
        self.next_record().transpose()
    }
}

/// Reads and checks all deltas of a moment, and keeps the changes of some keyspaces and a prefix.
/// Returns `None` for the moment of a base. Warns of keyspaces that have no change log.
pub(crate) async fn last_changes(
    moment: &Moment,
    mut keyspaces: BTreeSet<u32>,
    prefix: &[u8],
    output: &Output,
) -> Result<Option<Arc<LastChanges>>, Failure> {
    if moment.is_base() {
        return Ok(None);
    }
    for keyspace in &moment.manifest().keyspaces {
        if moment.unlogged.contains(&keyspace.id) && keyspaces.remove(&keyspace.id) {
            output.note(&printable(&format!(
                "warning: keyspace {} has no change log, so it has the keys of {}",
                keyspace.name,
                timestamp(moment.base.manifest().taken_at_ms)
            )));
        }
    }
    let selection = Selection { keyspaces, base: moment.chain.after };
    let read_after = |after: u64| {
        moment.series.changes(&Chain { after, ..moment.chain.clone() }, Some(selection.clone()))
    };
    let mut collector = Collector::new(moment.is_encrypted).map_err(no_room)?;
    let (mut roster, mut progress) = (Roster::new(moment), output.progress());
    let (mut reached, mut count, mut failures) = (moment.chain.after, 0, 0);
    let mut batches = read_after(reached);
    loop {
        let batch = match batches.next().await {
            Ok(Some(batch)) => batch,
            Ok(None) => break,
            Err(Error::Unavailable { .. }) if failures < PAUSES_SECONDS.len() => {
                tokio::time::sleep(Duration::from_secs(PAUSES_SECONDS[failures])).await;
                (batches, failures) = (read_after(reached), failures + 1);
                continue;
            }
            Err(error) => return Err(moment.refusal(&error, reached)),
        };
        roster.follow(&batch.state, reached);
        for change in batch.changes.into_iter().filter(|it| it.key.starts_with(prefix)) {
            let Change { keyspace, key, value, version, expires_at_ms } = change;
            let (is_deletion, value) = (value.is_none(), value.unwrap_or_default());
            let record = Record { keyspace, key, value, version, expires_at_ms };
            collector.push(&record, is_deletion).map_err(no_room)?;
            count += 1;
        }
        if batch.complete_to > reached {
            (reached, failures) = (batch.complete_to, 0);
        }
        progress.update(|| {
            format!("{} read, up to {}", count_of(count, "change"), timestamp(version_ms(reached)))
        });
    }
    let mut changes = collector.finish().map_err(no_room)?;
    changes.deleted = roster.deleted(moment);
    Ok(Some(Arc::new(changes)))
}

/// Follows the keyspaces from a base through its deltas. A delta lists those that existed when it
/// was written, so one that it lacks may still have existed at a moment within it.
struct Roster {
    state: Option<Arc<State>>,
    /// The names of the keyspaces in `state`, or in the base, by their ids.
    present: BTreeMap<u32, String>,
    /// The name and the last moment of each keyspace that a delta lacked.
    ended: BTreeMap<u32, (String, u64)>,
}

impl Roster {
    fn new(moment: &Moment) -> Roster {
        let base = moment.base.manifest();
        let held = base.keyspaces.iter().filter(|it| !base.without.contains(&it.name));
        let present = held.map(|it| (it.id, it.name.clone())).collect();
        Roster { state: None, present, ended: BTreeMap::new() }
    }

    /// Takes the state of the delta that follows the version `reached`.
    fn follow(&mut self, state: &Arc<State>, reached: u64) {
        if self.state.replace(Arc::clone(state)).is_some_and(|last| Arc::ptr_eq(&last, state)) {
            return;
        }
        let present = state.keyspaces.iter().map(|it| (it.id, it.name.clone())).collect();
        for (id, name) in std::mem::replace(&mut self.present, present) {
            if !self.present.contains_key(&id) {
                self.ended.insert(id, (name, reached));
            }
        }
    }

    /// Returns the keyspaces that the moment neither has nor names as left out.
    fn deleted(self, moment: &Moment) -> Vec<(String, u64)> {
        let Roster { present, mut ended, .. } = self;
        let without = &moment.manifest().without;
        ended.retain(|id, (name, _)| !present.contains_key(id) && !without.contains(&*name));
        ended.into_values().collect()
    }
}

/// Warns that a moment lacks a deleted keyspace, although it may have another one of that name.
pub(crate) fn deletion_warning(name: &str, last: u64) -> String {
    printable(&format!(
        "warning: a keyspace {name} was deleted before that moment or shortly after it, so its \
         keys are left out; its last moment in the backup is {}",
        at_words(last)
    ))
}

fn no_room(error: io::Error) -> Failure {
    let failure = Failure::io("keep the backup's changes in", std::env::temp_dir(), &error);
    failure.next("set TMPDIR to a directory with room for them")
}

fn unreadable(error: io::Error) -> Error {
    let directory = std::env::temp_dir();
    Error::Invalid(format!("a temporary file in {} is unreadable: {error}", directory.display()))
}
