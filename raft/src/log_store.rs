//! Implements openraft's log traits on the node's shared log.
//!
//! Encodes log ids, votes and payloads, and maps completions to openraft's callbacks.
//! `storage::log` provides durability.

mod read_ahead;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use coracle_storage::log::{Done, Log, LogEntry};
use coracle_storage::{Error, ReplicaId};
use coracle_storage_env::Failpoint;
use coracle_storage_env::exec::Exec;
use futures_util::{Stream, StreamExt, stream};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::campaigns::Campaigns;
use crate::entry::{decode_payload, encode_payload, get_log_id, get_vote, put_log_id, put_vote};
use crate::job::blocking;
use crate::lease_reads::LeaseReads;
use crate::observer::{EntryWork, Observer};
use crate::types::{Entry, LogId, TypeConfig, Vote, id_bytes, id_from_bytes};
use crate::wire::{Malformed, Reader};
use read_ahead::ReadAhead;

/// Entry bytes per append message or apply step: enough to amortize a sync and a round trip, yet
/// leaving bandwidth to the follower for other groups. A larger entry is read alone.
pub(crate) const READ_BYTES_MAX: usize = 1 << 20;

/// Poll interval of an append while the log's queue is full. Draining such a backlog takes longer
/// than this.
const SPACE_POLL: Duration = Duration::from_millis(2);

/// One replica's part of the shared log.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Log,
    replica: ReplicaId,
    exec: Arc<dyn Exec>,
    /// Whether to report the saved commit index.
    reports_committed: bool,
    /// The last vote that this store has synced.
    synced_vote: Option<Vote>,
    campaigns: Option<Arc<Campaigns>>,
    lease_reads: Arc<LeaseReads>,
    observer: Option<Arc<dyn Observer>>,
    read_ahead: Arc<ReadAhead>,
}

impl LogStore {
    pub(crate) fn new(log: Log, replica: ReplicaId, exec: Arc<dyn Exec>) -> Self {
        let (campaigns, observer, read_ahead) = (None, None, Arc::default());
        Self {
            log,
            replica,
            exec,
            reports_committed: true,
            synced_vote: None,
            campaigns,
            lease_reads: Arc::default(),
            observer,
            read_ahead,
        }
    }

    /// Reports when entries are synced.
    pub(crate) fn observed_by(self, observer: Arc<dyn Observer>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// Reports how long votes take to sync, and the terms and commits that restrict reads.
    pub(crate) fn reporting_to(
        self,
        campaigns: Arc<Campaigns>,
        lease_reads: Arc<LeaseReads>,
    ) -> Self {
        Self { campaigns: Some(campaigns), lease_reads, ..self }
    }

    /// Hides the saved commit index, which is only a hint to openraft.
    pub(crate) fn without_commit_hint(self) -> Self {
        Self { reports_committed: false, ..self }
    }

    async fn failpoint(&self, failpoint: Failpoint) {
        self.exec.failpoint(failpoint, self.replica.0).await;
    }

    /// Reads entries. Cache misses go to a blocking thread, because the async threads must stay
    /// free to detect a hung disk.
    async fn read(&self, range: std::ops::Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let (first, replica) = (range.start, self.replica);
        let cached = self.log.read_cached(replica, range.clone(), bytes_max);
        let entries = match cached.map_err(io::Error::other)? {
            Some(entries) => entries,
            None => {
                let log = self.log.clone();
                let read = blocking(&*self.exec, move || log.read(replica, range, bytes_max));
                read.await.map_err(io::Error::other)?.map_err(io::Error::other)?
            }
        };
        // The range was purged concurrently. openraft would mistake the first returned entry for
        // the requested one.
        if let Some(entry) = entries.first().filter(|entry| entry.index != first) {
            let why = format!("the log begins at {}, but {first} was requested", entry.index);
            return Err(io::Error::other(why));
        }
        entries.into_iter().map(entry_from_log).collect()
    }

    /// Clamps a range to the indexes in the log.
    fn bounds(&self, range: &impl RangeBounds<u64>) -> io::Result<std::ops::Range<u64>> {
        let state = self.log.state(self.replica).map_err(io::Error::other)?;
        let end_of_log = state.last.map_or(0, |(index, _)| index + 1);
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start + 1,
            Bound::Unbounded => state.first_index,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => end_of_log,
        };
        Ok(start.max(state.first_index)..end.min(end_of_log))
    }
}

fn entry_from_log(entry: LogEntry) -> io::Result<Entry> {
    decode_payload(id_from_bytes(&entry.id), entry.payload).map_err(malformed)
}

fn malformed(error: Malformed) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Returns a completion callback and a receiver for its result.
fn completion() -> (Done, oneshot::Receiver<Result<(), Arc<Error>>>) {
    let (sender, receiver) = oneshot::channel();
    let done: Done = Box::new(move |result| {
        // The caller's group may have stopped.
        let _ = sender.send(result);
    });
    (done, receiver)
}

async fn wait_durable(receiver: oneshot::Receiver<Result<(), Arc<Error>>>) -> io::Result<()> {
    match receiver.await {
        Ok(result) => result.map_err(io::Error::other),
        Err(_) => Err(io::Error::other("the log's writer has stopped")),
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + openraft::OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + openraft::OptionalSend,
    {
        // openraft calls this for the entries to apply. See `read_ahead`.
        let store = self.clone();
        // Report a stopped log as an error: an empty stream would count as fully applied.
        let (start, failed) = match self.bounds(&range) {
            Ok(range) => (Some(range), None),
            Err(error) => (None, Some(Err(error))),
        };
        let entries = stream::unfold(start, move |range| {
            let store = store.clone();
            async move {
                let range = range.filter(|range| !range.is_empty())?;
                match store.read(range.clone(), READ_BYTES_MAX).await {
                    Ok(entries) => {
                        assert!(!entries.is_empty(), "a non-empty range yields at least one entry");
                        let next = range.start + entries.len() as u64;
                        let hold = |entry| Ok(store.read_ahead.hold(entry));
                        let items = entries.into_iter().map(hold).collect::<Vec<_>>();
                        Some((items, Some(next..range.end)))
                    }
                    Err(error) => Some((vec![Err(error)], None)),
                }
            }
        })
        .flat_map(stream::iter);
        stream::iter(failed).chain(entries).fuse().boxed()
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + openraft::OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        // openraft calls this only at startup. See `read_ahead`.
        self.read_for_replay(self.bounds(&range)?).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let range = self.bounds(&(start..end))?;
        if range.start != start || range.is_empty() {
            // The range was purged or truncated: this replica has lost leadership, and openraft
            // will notice shortly. Send nothing until then.
            return Ok(Vec::new());
        }
        self.read(range, READ_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let state = self.log.state(self.replica).map_err(io::Error::other)?;
        let Some(bytes) = state.vote else {
            return Ok(None);
        };
        let mut reader = Reader::new(bytes);
        let vote = get_vote(&mut reader).map_err(malformed)?;
        reader.end().map_err(malformed)?;
        Ok(Some(vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state(self.replica).map_err(io::Error::other)?;
        let last_purged_log_id = state.purged.map(|(_, id)| id_from_bytes(&id));
        let last_log_id = state.last.map(|(_, id)| id_from_bytes(&id)).or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.lease_reads.note_term(vote.leader_id.term);
        let mut bytes = BytesMut::new();
        put_vote(&mut bytes, vote);
        self.failpoint(Failpoint::VoteSave).await;
        let (done, receiver) = completion();
        self.log.save_vote(self.replica, bytes.freeze(), done);
        // The record that a candidate has won promises nothing new, and precedes its entries in the
        // log. Waiting for it would hold up the first heartbeats for a sync.
        if self.synced_vote.is_some_and(|synced| synced.leader_id == vote.leader_id) {
            return Ok(());
        }
        let started = Instant::now();
        wait_durable(receiver).await?;
        self.synced_vote = Some(*vote);
        if let Some(campaigns) = &self.campaigns {
            campaigns.vote_synced(started.elapsed());
        }
        self.failpoint(Failpoint::VoteSaved).await;
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.lease_reads.note_commit(committed);
        let mut bytes = BytesMut::new();
        put_log_id(&mut bytes, &committed);
        self.log.save_committed(self.replica, bytes.freeze());
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let state = self.log.state(self.replica).map_err(io::Error::other)?;
        let Some(bytes) = state.committed.filter(|_| self.reports_committed) else {
            return Ok(None);
        };
        let mut reader = Reader::new(bytes);
        let committed = get_log_id(&mut reader).map_err(malformed)?;
        reader.end().map_err(malformed)?;
        Ok(committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + openraft::OptionalSend,
        I::IntoIter: openraft::OptionalSend,
    {
        // Refusing an append would stop the group permanently. Waiting blocks only this group,
        // which needs its log anyway.
        while !self.log.has_queue_space() {
            tokio::time::sleep(SPACE_POLL).await;
        }
        let entries = entries.into_iter().map(|entry| LogEntry {
            index: entry.index(),
            id: id_bytes(&entry.log_id),
            payload: encode_payload(&entry),
        });
        let entries: Vec<LogEntry> = entries.collect();
        let timed = self.observer.as_ref().filter(|it| it.times_entries()).and_then(|observer| {
            let indexes = entries.first()?.index..=entries.last()?.index;
            Some((observer.clone(), indexes, Instant::now()))
        });
        let (exec, replica) = (self.exec.clone(), self.replica);
        let done: Done = Box::new(move |result| {
            if let Some((observer, indexes, began)) = timed {
                observer.entries(replica, EntryWork::Sync, indexes, began);
            }
            // If the failpoint kills the node, the append is not acknowledged.
            if exec.sync_failpoint(Failpoint::EntriesFlushed, replica.0).is_ok() {
                callback.io_completed(result.map_err(io::Error::other));
            }
        });
        self.log.append(self.replica, entries, done);
        self.failpoint(Failpoint::EntriesQueued).await;
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.failpoint(Failpoint::Truncate).await;
        let (done, receiver) = completion();
        self.log.truncate_after(self.replica, last.map(|id| id.index()), done);
        wait_durable(receiver).await?;
        self.failpoint(Failpoint::Truncated).await;
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.failpoint(Failpoint::Purge).await;
        // Not awaited, which would block the Raft core for a sync. The record need only be durable
        // before space is freed, and the log cleaner ensures that.
        let done: Done = Box::new(|result| {
            if let Err(error) = result {
                tracing::error!(%error, "failed to record a purge");
            }
        });
        self.log.purge(self.replica, upto.index(), id_bytes(&upto), done);
        Ok(())
    }
}
