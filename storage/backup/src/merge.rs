//! Yields the records of a moment: those of its base that no delta changes, and the last change of
//! each other key. Every key appears at most once, so a reader sees no state between the two.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::data::{Record, Records};
use crate::delta::{Change, Selection, State};
use crate::error::Error;
use crate::last_changes::{Collector, Entry, LastChanges};
use crate::moment::Moment;

/// A part of a moment's records. Iterating decodes and reads a temporary file.
pub enum Merged {
    /// The unchanged records of a base's file.
    Base(Box<Records>, Option<Arc<LastChanges>>),
    /// The records that changes wrote.
    Changed {
        /// The last change of each key.
        changes: Arc<LastChanges>,
        /// The pages of their index that are still unread.
        pages: Range<usize>,
        /// The rest of the current page.
        entries: std::vec::IntoIter<Entry>,
    },
}

/// A failure to collect the last changes.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// A delta cannot be read.
    #[error("{error}")]
    Deltas {
        /// The cause.
        error: Error,
        /// The version up to which the deltas were read.
        reached: u64,
    },
    /// The temporary file cannot be written.
    #[error(transparent)]
    Scratch(#[from] io::Error),
}

impl Merged {
    /// Yields those of `records` whose keys have no change.
    pub fn base(records: Records, changes: Option<Arc<LastChanges>>) -> Merged {
        Merged::Base(Box::new(records), changes)
    }

    /// Yields the records that the changes on some pages of the index wrote.
    pub fn changed(changes: Arc<LastChanges>, pages: Range<usize>) -> Merged {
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
/// Returns `None` for the moment of a base. Leaves out the keyspaces in [`Moment::unlogged`].
///
/// `progress` receives the number of changes so far, and the version up to which they are complete.
pub async fn last_changes(
    moment: &Moment,
    mut keyspaces: BTreeSet<u32>,
    prefix: &[u8],
    mut progress: impl FnMut(u64, u64),
) -> Result<Option<Arc<LastChanges>>, MergeError> {
    if moment.is_base() {
        return Ok(None);
    }
    keyspaces.retain(|id| !moment.unlogged.contains(id));
    let selection = Selection { keyspaces, base: moment.chain.after };
    let mut collector = Collector::new(moment.is_encrypted)?;
    let mut roster = Roster::new(moment);
    let (mut reached, mut count) = (moment.chain.after, 0);
    let mut batches = moment.series.changes(&moment.chain, Some(selection));
    while let Some(batch) =
        batches.next().await.map_err(|error| MergeError::Deltas { error, reached })?
    {
        roster.follow(&batch.state, reached);
        for change in batch.changes.into_iter().filter(|it| it.key.starts_with(prefix)) {
            let Change { keyspace, key, value, version, expires_at_ms } = change;
            let (is_deletion, value) = (value.is_none(), value.unwrap_or_default());
            let record = Record { keyspace, key, value, version, expires_at_ms };
            collector.push(&record, is_deletion)?;
            count += 1;
        }
        reached = reached.max(batch.complete_to);
        progress(count, reached);
    }
    let mut changes = collector.finish()?;
    changes.deleted = roster.deleted(moment);
    Ok(Some(Arc::new(changes)))
}

/// Follows the keyspaces from a base through its deltas. A delta lists those that existed when it
/// was written, so one that it lacks may still have existed at a moment within it.
pub struct Roster {
    state: Option<Arc<State>>,
    /// The names of the keyspaces in `state`, or in the base, by their ids.
    present: BTreeMap<u32, String>,
    /// The name and the last moment of each keyspace that a delta lacked.
    ended: BTreeMap<u32, (String, u64)>,
}

impl Roster {
    /// Starts with the keyspaces of a moment's base.
    pub fn new(moment: &Moment) -> Roster {
        let base = moment.base.manifest();
        let held = base.keyspaces.iter().filter(|it| !base.without.contains(&it.name));
        let present = held.map(|it| (it.id, it.name.clone())).collect();
        Roster { state: None, present, ended: BTreeMap::new() }
    }

    /// Takes the state of the delta that follows the version `reached`.
    pub fn follow(&mut self, state: &Arc<State>, reached: u64) {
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

    /// Returns the keyspaces that the moment neither has nor names as left out: the name and
    /// the last version of each.
    pub fn deleted(self, moment: &Moment) -> Vec<(String, u64)> {
        let Roster { present, mut ended, .. } = self;
        let without = &moment.manifest().without;
        ended.retain(|id, (name, _)| !present.contains_key(id) && !without.contains(&*name));
        ended.into_values().collect()
    }
}

fn unreadable(error: io::Error) -> Error {
    let directory = std::env::temp_dir();
    Error::Invalid(format!("a temporary file in {} is unreadable: {error}", directory.display()))
}
