//! Reads the changes of a chain in bounded memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::change::ChangeReader;
use super::{Chain, Change, ChangeFile, Delta, DeltaName, Series, State};
use crate::catalog::{CALLS_MAX, time_of};
use crate::error::Error;
use crate::manifest::ObjectRef;
use crate::object::{Kind, damaged};

/// The keyspaces whose changes must be complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Their ids.
    pub keyspaces: BTreeSet<u32>,
    /// The version of the base to which the changes will be applied.
    pub base: u64,
}

impl Selection {
    /// Refuses a delta that lacks changes of a selected keyspace. Every delta is checked, because
    /// two controllers may have disagreed about a gap.
    fn check(&self, state: &State, name: DeltaName) -> Result<(), Error> {
        for keyspace in state.keyspaces.iter().filter(|it| self.keyspaces.contains(&it.id)) {
            let why = match state.since(keyspace.id) {
                Some(since) if since <= self.base => continue,
                Some(since) => format!("has a gap until the first base from {} on", time_of(since)),
                None => "has no change log, so it is only in bases".to_owned(),
            };
            let (keyspace, time) = (&keyspace.name, time_of(name.from));
            return Err(Error::Invalid(format!("after {time}, keyspace {keyspace:?} {why}")));
        }
        Ok(())
    }
}

/// The size of whole deltas, with all their keyspaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Number of deltas.
    pub deltas: u64,
    /// Number of changes.
    pub changes: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
}

impl Size {
    pub(super) fn add(&mut self, delta: &Delta) {
        self.deltas += 1;
        let inline = delta.inline.iter().map(|change| (1, change.bytes()));
        for (changes, bytes) in inline.chain(delta.files.iter().map(|it| (it.changes, it.bytes))) {
            self.changes = self.changes.saturating_add(changes);
            self.bytes = self.bytes.saturating_add(bytes);
        }
    }
}

/// Some changes of one delta: a block of a file, or those that the delta holds itself.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The changes, possibly none. All are newer than those of earlier deltas.
    pub changes: Vec<Change>,
    /// Every change up to this version is in this batch or an earlier one. It rises with the last
    /// batch of each delta, and no change so far is then above it.
    pub complete_to: u64,
    /// The state of their delta.
    pub state: Arc<State>,
}

/// The changes of a chain, delta by delta. It holds one file and a few deltas in memory, and
/// decodes on the caller's thread. Do not use it after an error or a cancelled call.
pub struct Changes {
    deltas: Deltas,
    complete_to: u64,
    end: u64,
    current: Option<(Delta, Arc<State>)>,
    /// The unread files of the current delta.
    files: std::vec::IntoIter<ChangeFile>,
    file: Option<ChangeReader>,
}

/// The deltas of a chain with their states, checked against a selection. It reads no change file.
pub struct Deltas {
    series: Series,
    selection: Option<Selection>,
    opened: BoxStream<'static, Result<Delta, Error>>,
    state: Option<(ObjectRef, Arc<State>)>,
}

impl Series {
    /// Reads the changes above `chain.after` and up to `chain.end`, and skips overlaps. With a
    /// selection it returns only those keyspaces, and a gap in one is [`Error::Invalid`].
    pub fn changes(&self, chain: &Chain, selection: Option<Selection>) -> Changes {
        Changes {
            deltas: Deltas::new(self, chain, selection),
            complete_to: chain.after,
            end: chain.end,
            current: None,
            files: Vec::new().into_iter(),
            file: None,
        }
    }

    /// Opens the deltas of a chain one by one. They may overlap, and reach beyond the chain. With a
    /// selection, a gap in one of its keyspaces is [`Error::Invalid`].
    pub fn deltas(&self, chain: &Chain, selection: Option<Selection>) -> Deltas {
        Deltas::new(self, chain, selection)
    }

    /// Finds what would stop [`Series::changes`], except damage within a file: it reads the deltas
    /// and their states, and checks that each file exists with its size.
    pub async fn check(&self, chain: &Chain, selection: Option<Selection>) -> Result<Size, Error> {
        let (mut deltas, mut size) = (Deltas::new(self, chain, selection), Size::default());
        while let Some((delta, _)) = deltas.next().await? {
            for ChangeFile { object, .. } in &delta.files {
                let url = self.url(&object.name);
                match self.bucket.size(&object.name).await? {
                    None => return Err(Error::Missing { object: url }),
                    Some(found) if found != object.size => {
                        let why = format!("it has {found} bytes, not {}", object.size);
                        return Err(damaged(&url, why));
                    }
                    Some(_) => {}
                }
            }
            size.add(&delta);
        }
        Ok(size)
    }

    /// Opens deltas in order, a few ahead of the caller.
    pub(super) fn open_all(
        &self,
        names: Vec<DeltaName>,
    ) -> BoxStream<'static, Result<Delta, Error>> {
        let series = self.clone();
        let opened = stream::iter(names).map(move |name| {
            let series = series.clone();
            // A task goes on while the caller is busy, whose pause would otherwise count against
            // the deadline of the call.
            let url = series.url(&series.folder);
            let task = tokio::spawn(async move { series.open(name).await });
            async move {
                match task.await {
                    Ok(delta) => delta,
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_) => {
                        let why = "the program is stopping".to_owned();
                        Err(Error::Unavailable { object: url, why })
                    }
                }
            }
        });
        opened.buffered(CALLS_MAX).boxed()
    }

    pub(super) async fn open_file(
        &self,
        file: &ChangeFile,
        name: DeltaName,
    ) -> Result<ChangeReader, Error> {
        Ok(ChangeReader::new(self.fetch(&file.object, Kind::Changes).await?, file, name))
    }
}

impl Deltas {
    fn new(series: &Series, chain: &Chain, selection: Option<Selection>) -> Deltas {
        let mut links = chain.links.clone();
        links.retain(|name| name.to > chain.after && name.from < chain.end);
        Deltas { series: series.clone(), selection, opened: series.open_all(links), state: None }
    }

    /// Returns the next delta and its state, or `None` after the last.
    pub async fn next(&mut self) -> Result<Option<(Delta, Arc<State>)>, Error> {
        let Some(delta) = self.opened.try_next().await? else { return Ok(None) };
        if let Some((object, state)) = &self.state
            && *object == delta.state
        {
            return Ok(Some((delta, Arc::clone(state))));
        }
        let state = Arc::new(self.series.state(&delta).await?);
        if let Some(selection) = &self.selection {
            selection.check(&state, delta.name)?;
        }
        self.state = Some((delta.state.clone(), Arc::clone(&state)));
        Ok(Some((delta, state)))
    }
}

impl Changes {
    /// Returns the next batch, or `None` after the chain's end.
    pub async fn next(&mut self) -> Result<Option<Batch>, Error> {
        let (delta, state) = match self.current.take() {
            Some(current) => current,
            None => {
                let Some((mut delta, state)) = self.deltas.next().await? else { return Ok(None) };
                self.files = std::mem::take(&mut delta.files).into_iter();
                (delta, state)
            }
        };
        let after = self.complete_to;
        let mut changes = match self.next_block(delta.name).await? {
            Some(changes) => {
                self.current = Some((delta, Arc::clone(&state)));
                changes
            }
            None => {
                self.complete_to = delta.name.to.min(self.end);
                delta.inline
            }
        };
        let (end, selection) = (self.end, self.deltas.selection.as_ref());
        changes.retain(|change| {
            change.version > after
                && change.version <= end
                && selection.is_none_or(|it| it.keyspaces.contains(&change.keyspace))
        });
        Ok(Some(Batch { changes, complete_to: self.complete_to, state }))
    }

    /// Returns the next block of the current delta's files.
    async fn next_block(&mut self, name: DeltaName) -> Result<Option<Vec<Change>>, Error> {
        loop {
            if let Some(file) = &mut self.file
                && let Some(changes) = file.next_block()?
            {
                return Ok(Some(changes));
            }
            self.file = None;
            let Some(file) = self.files.next() else { return Ok(None) };
            self.file = Some(self.deltas.series.open_file(&file, name).await?);
        }
    }
}
