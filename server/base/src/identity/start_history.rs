//! Keeps the node's start history in `STARTS`. Comparing it with the peers' records shows whether
//! the node runs on its latest data directory, or on an older or duplicate one.
//!
//! # Why
//!
//! A node that forgets acknowledged entries can vote for a leader that lacks them. The start count
//! alone cannot reveal this, because a copy continues counting like the original. Two mechanisms
//! can:
//!
//! - *Peers record* each start's random process id (incarnation) and last durable log batch. Every
//!   message carries that batch, so the receiver of an acknowledgement knows a batch that covers
//!   it. A directory with different starts or a shorter log was rolled back. This detects any copy,
//!   including a disk snapshot, as long as a peer with the record is reachable.
//! - *File creation time* cannot be set by copy tools. IDENTITY's creation time reveals a copy of
//!   a running or killed node without asking peers. Such a copy stays inactive until all peers
//!   confirm that it is complete. A copy made after a clean shutdown is equivalent to the original.

use std::path::{Path, PathBuf};

use coracle_proto::shard_map::NodeId;
use coracle_storage_env::ReplicaId;
use coracle_storage_env::fs::{read_file, write_file_atomic};
use coracle_storage_env::{Fs, Mutant};

use super::error::Error;
use super::file::{FieldReader, FieldWriter, exists};

pub(super) const STARTS: &str = "STARTS";
/// Maximum number of earlier starts kept. Peers keep fewer; an older start is checked against the
/// next one kept here.
const STARTS_MAX: usize = 64;

/// One start of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Start {
    /// Sequence number of the start.
    pub start_count: u64,
    /// Random id of the process; 0 if unknown.
    pub incarnation: u64,
    /// Last durable log batch; 0 if unknown.
    pub log_end: u64,
}

/// File metadata that a copy does not preserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// Creation time in nanoseconds since the Unix epoch; 0 if the file system has none.
    pub created_ns: u64,
    /// Inode number.
    pub inode: u64,
    /// `ctime` in nanoseconds since the Unix epoch.
    pub changed_ns: u64,
}

impl Fingerprint {
    /// Returns whether `other` is a different file. Without creation times, both inode and `ctime`
    /// must differ: some file systems renumber inodes on mount, and `chown` changes `ctime`.
    pub(super) fn differs_from(self, other: Fingerprint) -> bool {
        match (self.created_ns, other.created_ns) {
            (0, _) | (_, 0) => self.inode != other.inode && self.changed_ns != other.changed_ns,
            (one, other) => one != other,
        }
    }
}

/// Evidence that this directory lacks state that a peer has recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolledBack {
    /// Description of the missing state.
    pub why: String,
    /// Highest start count in the peer's record, excluding this process.
    pub highest_start: u64,
}

/// Start history and rollback state of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartHistory {
    /// The start that wrote this file. Only the next start knows where its log ended.
    pub current: Start,
    /// Earlier starts, oldest first.
    pub previous: Vec<Start>,
    /// Fingerprint of IDENTITY as written by that start.
    pub fingerprint: Option<Fingerprint>,
    /// Whether that start shut down cleanly, acknowledging nothing after this file was written.
    pub clean_shutdown: bool,
    /// Whether the directory is a copy that is not yet verified as complete.
    pub is_unverified: bool,
    /// Peers' records of starts below this count are ignored: their state is already known to be
    /// lost.
    pub lost_before: u64,
    /// Replicas that must not run any more.
    pub lost_replicas: Vec<ReplicaId>,
    /// Epoch of the shard map on disk when they were lost. That map may predate the replicas.
    pub lost_epoch: u64,
}

impl StartHistory {
    /// Reads `STARTS`. A missing file means an empty history.
    pub fn load(fs: &dyn Fs, dir: &Path) -> Result<StartHistory, Error> {
        let path = dir.join(STARTS);
        if !exists(fs, &path)? {
            return Ok(StartHistory::default());
        }
        let bytes = read_file(fs, &path).map_err(|error| Error::io(&path, error))?;
        let mut reader = FieldReader::new(&path, &bytes)?;
        let mut starts = StartHistory::default();
        let damaged =
            |reader: &FieldReader<'_>, line: &str| reader.damaged(format!("{line:?} is invalid"));
        let line = reader.take("own")?;
        starts.current = parse(line).ok_or_else(|| damaged(&reader, line))?;
        while let Some(line) = reader.next_if("ended") {
            starts.previous.push(parse(line).ok_or_else(|| damaged(&reader, line))?);
        }
        if let Some(line) = reader.next_if("origin") {
            let [created_ns, inode, changed_ns] =
                numbers(line).ok_or_else(|| damaged(&reader, line))?;
            starts.fingerprint = Some(Fingerprint { created_ns, inode, changed_ns });
        }
        starts.clean_shutdown = reader.take_number("stopped")? == 1;
        starts.is_unverified = reader.take_number("doubtful")? == 1;
        starts.lost_before = reader.take_number("lost_before")?;
        while let Some(line) = reader.next_if("lost") {
            starts.lost_replicas.push(ReplicaId(line.parse().map_err(|_| damaged(&reader, line))?));
        }
        starts.lost_epoch = reader.take_number("lost_epoch")?;
        reader.end()?;
        Ok(starts)
    }

    /// Creates the history of a directory that has none after start `start_count`: it comes from
    /// the first release, or an operator removed the file to accept the data on disk.
    pub(super) fn beginning_after(start_count: u64) -> StartHistory {
        let current = Start { start_count, ..Start::default() };
        StartHistory { current, lost_before: start_count + 1, ..StartHistory::default() }
    }

    /// Writes the file atomically. Durable when it returns.
    pub fn save(&self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        let mut fields = FieldWriter::new(
            "Start history; detects copies of this directory. Written by the node.",
        );
        let line = |start: &Start| {
            format!("{} {} {}", start.start_count, start.incarnation, start.log_end)
        };
        fields.put("own", line(&self.current));
        self.previous.iter().for_each(|start| fields.put("ended", line(start)));
        if let Some(Fingerprint { created_ns, inode, changed_ns }) = self.fingerprint {
            fields.put("origin", format_args!("{created_ns} {inode} {changed_ns}"));
        }
        fields.put("stopped", u8::from(self.clean_shutdown));
        fields.put("doubtful", u8::from(self.is_unverified));
        fields.put("lost_before", self.lost_before);
        self.lost_replicas.iter().for_each(|replica| fields.put("lost", replica.0));
        fields.put("lost_epoch", self.lost_epoch);
        let path = dir.join(STARTS);
        write_file_atomic(fs, &path, &fields.finish()).map_err(|error| Error::io(&path, error))
    }

    /// Returns whether the directory is a copy of a running or killed node. `start_count` and
    /// `fingerprint` come from IDENTITY. If an older release has rewritten that file, a copy cannot be
    /// detected.
    pub fn is_copy(&self, start_count: u64, fingerprint: Option<Fingerprint>) -> bool {
        let recorded = self.current.start_count == start_count && !self.clean_shutdown;
        recorded
            && self
                .fingerprint
                .zip(fingerprint)
                .is_some_and(|(recorded, actual)| recorded.differs_from(actual))
    }

    /// Records a new start. The opened log ends at `log_end`, which is where the previous start
    /// ended.
    pub fn record_start(&mut self, start_count: u64, incarnation: u64, log_end: u64) {
        if self.current.start_count == 0 {
            // This is the first start.
            self.lost_before = start_count;
        } else {
            self.previous.push(Start { log_end, ..self.current });
            let excess = self.previous.len().saturating_sub(STARTS_MAX);
            self.previous.drain(..excess);
        }
        self.current = Start { start_count, incarnation, log_end: 0 };
        self.clean_shutdown = false;
    }

    /// Records a rollback: the node continues as start `start_count`, and `replicas` never run
    /// again.
    pub(super) fn record_rollback(&mut self, start_count: u64, replicas: &[ReplicaId]) {
        self.current.start_count = start_count;
        self.lost_before = start_count;
        self.is_unverified = false;
        let new = replicas.iter().filter(|replica| !self.lost_replicas.contains(replica));
        let new: Vec<ReplicaId> = new.copied().collect();
        self.lost_replicas.extend(new);
    }

    /// Checks for a rollback against a peer's record of this node's starts.
    pub fn detect_rollback(&self, peer_record: &[Start]) -> Option<RolledBack> {
        if self.current.start_count == 0 || Mutant::TrustsOldDisks.enabled() {
            return None;
        }
        let is_relevant = |start: &&Start| start.start_count >= self.lost_before;
        let why =
            peer_record.iter().filter(is_relevant).find_map(|start| self.missing_state(start))?;
        let others =
            peer_record.iter().filter(|start| start.incarnation != self.current.incarnation);
        let highest_start = others.map(|start| start.start_count).max().unwrap_or(0);
        Some(RolledBack { why, highest_start })
    }

    fn missing_state(&self, peer_record: &Start) -> Option<String> {
        let number = peer_record.start_count;
        let conflicts = |local: &Start| {
            let both_known = local.incarnation != 0 && peer_record.incarnation != 0;
            local.start_count == number
                && both_known
                && local.incarnation != peer_record.incarnation
        };
        if number > self.current.start_count || conflicts(&self.current) {
            return Some(format!("its start {number} ran on another directory"));
        }
        if number == self.current.start_count {
            return None;
        }
        // A durable batch is still durable at the end of every later start. A start missing from
        // the history did nothing or ran an older release; the last recorded one ended where the
        // current one began.
        let later = self.previous.iter().find(|local| local.start_count >= number);
        let local = later.or(self.previous.last())?;
        if conflicts(local) {
            return Some(format!("its start {number} ran on another directory"));
        }
        (local.log_end < peer_record.log_end).then(|| {
            let (local_end, reported_end) = (local.log_end, peer_record.log_end);
            format!(
                "its log ended at batch {local_end} after start {number}, but had reached batch {reported_end}"
            )
        })
    }
}

fn numbers<const N: usize>(line: &str) -> Option<[u64; N]> {
    let numbers: Option<Vec<u64>> = line.split(' ').map(|word| word.parse().ok()).collect();
    numbers?.try_into().ok()
}

fn parse(line: &str) -> Option<Start> {
    let [start_count, incarnation, log_end] = numbers(line)?;
    Some(Start { start_count, incarnation, log_end })
}

/// Start histories of the other nodes, persisted in `SEEN` across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStarts(pub Vec<(NodeId, Start)>);

impl PeerStarts {
    const FILE: &str = "SEEN";

    /// Reads the file. Corruption does not prevent startup; the result is then empty.
    pub fn load(fs: &dyn Fs, dir: &Path) -> PeerStarts {
        let path = dir.join(PeerStarts::FILE);
        let read = || {
            let bytes = read_file(fs, &path).map_err(|error| Error::io(&path, error))?;
            let mut reader = FieldReader::new(&path, &bytes)?;
            let mut starts = Vec::new();
            while let Some(line) = reader.next_if("start") {
                let [node, start_count, incarnation, log_end] =
                    numbers(line).ok_or_else(|| reader.damaged(format!("{line:?} is invalid")))?;
                starts.push((NodeId(node), Start { start_count, incarnation, log_end }));
            }
            reader.end().map(|()| PeerStarts(starts))
        };
        if !fs.exists(&path) {
            return PeerStarts::default();
        }
        read().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to load the peers' start histories");
            PeerStarts::default()
        })
    }

    /// Writes the file atomically.
    pub fn save(&self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        let mut fields = FieldWriter::new("Start history of the other nodes.");
        for (node, Start { start_count, incarnation, log_end }) in &self.0 {
            fields.put("start", format_args!("{node} {start_count} {incarnation} {log_end}"));
        }
        let path: PathBuf = dir.join(PeerStarts::FILE);
        write_file_atomic(fs, &path, &fields.finish()).map_err(|error| Error::io(&path, error))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Model of a data directory.
    #[derive(Clone, Default)]
    struct Directory {
        starts: StartHistory,
        start_count: u64,
        log_end: u64,
    }

    impl Directory {
        fn start(&mut self, rng: &mut StdRng) {
            self.start_count = self.start_count.max(self.starts.current.start_count) + 1;
            self.starts.record_start(self.start_count, rng.random_range(1..u64::MAX), self.log_end);
            self.log_end += rng.random_range(1..3);
        }

        fn reported(&self) -> Start {
            Start { log_end: self.log_end, ..self.starts.current }
        }
    }

    /// Updates a peer's record the way the transport does.
    fn record(peer_record: &mut Vec<Start>, reported: Start) {
        peer_record.retain(|start| start.start_count != reported.start_count);
        peer_record.push(reported);
        let excess = peer_record.len().saturating_sub(4);
        peer_record.drain(..excess);
    }

    #[test]
    fn rollback_is_detected_exactly_when_reported_state_is_missing() {
        let mut found = [0; 2];
        for seed in 0..2_000 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let (mut node, mut peer_record) = (Directory::default(), Vec::new());
            let mut copy = None;
            for _ in 0..rng.random_range(2..30) {
                match rng.random_range(0..10) {
                    0..2 => node.start(rng),
                    2 if node.start_count > 0 => copy = Some(node.clone()),
                    _ if node.start_count == 0 => node.start(rng),
                    _ => {
                        node.log_end += rng.random_range(0..2);
                        record(&mut peer_record, node.reported());
                    }
                }
                assert_eq!(
                    node.starts.detect_rollback(&peer_record),
                    None,
                    "seed {seed}: no rollback yet"
                );
            }
            let Some(mut copy) = copy else { continue };
            let more = |reported: &Start| {
                reported.start_count > copy.start_count || reported.log_end > copy.log_end
            };
            let missing = peer_record.iter().any(more);
            // The copy may restart several times and grow its log before it meets a peer.
            for _ in 0..rng.random_range(1..9) {
                copy.start(rng);
                copy.log_end += rng.random_range(0..9);
            }
            let detected = copy.starts.detect_rollback(&peer_record);
            assert_eq!(
                detected.is_some(),
                missing,
                "seed {seed}: {peer_record:?}, {:?}",
                copy.starts
            );
            found[usize::from(missing)] += 1;
            // A recorded rollback is not reported again.
            if let Some(RolledBack { highest_start, .. }) = detected {
                copy.start_count = copy.start_count.max(highest_start + 1);
                copy.starts.record_rollback(copy.start_count, &[ReplicaId(7)]);
                for _ in 0..3 {
                    record(&mut peer_record, copy.reported());
                    assert_eq!(copy.starts.detect_rollback(&peer_record), None, "seed {seed}");
                    copy.start(rng);
                }
            }
        }
        assert!(found.iter().all(|times| *times > 200), "both happen: {found:?}");
    }

    #[test]
    fn rollback_reports_the_newest_start_of_another_process() {
        let start = |start_count, incarnation, log_end| Start { start_count, incarnation, log_end };
        let starts = StartHistory {
            current: start(6, 60, 0),
            previous: vec![start(5, 50, 10)],
            ..StartHistory::default()
        };
        let highest_start = |peer_record: &[Start]| {
            starts.detect_rollback(peer_record).map(|missing| missing.highest_start)
        };
        // After a handshake the peer knows the current start too.
        assert_eq!(highest_start(&[start(5, 50, 20), start(6, 60, 20)]), Some(5));
        assert_eq!(highest_start(&[start(5, 50, 10), start(6, 61, 0)]), Some(6));
        assert_eq!(highest_start(&[start(5, 50, 10), start(6, 60, 90)]), None);
    }

    #[test]
    fn starts_before_the_history_are_ignored_across_restarts() {
        let start = |start_count, incarnation, log_end| Start { start_count, incarnation, log_end };
        let mut starts = StartHistory::default();
        let before = start(5, 50, 1_000);
        for (start_count, log_end) in [(6, 900), (7, 950), (8, 960)] {
            starts.record_start(start_count, 10 * start_count, log_end);
            assert_eq!(starts.detect_rollback(&[before]), None, "start {start_count}");
        }
        assert!(starts.detect_rollback(&[before, start(7, 70, 970)]).is_some());
        assert!(starts.detect_rollback(&[before, start(9, 90, 0)]).is_some());
    }

    #[test]
    fn copy_is_detected_by_creation_time_or_by_inode_and_ctime() {
        let recorded = Fingerprint { created_ns: 5, inode: 6, changed_ns: 7 };
        let start = Start { start_count: 3, ..Start::default() };
        let starts =
            StartHistory { current: start, fingerprint: Some(recorded), ..StartHistory::default() };
        let no_btime = StartHistory {
            fingerprint: Some(Fingerprint { created_ns: 0, ..recorded }),
            ..starts.clone()
        };
        for (starts, start_count, actual, copied) in [
            (&starts, 3, recorded, false),
            // After a `chown` or a remount.
            (&starts, 3, Fingerprint { changed_ns: 9, inode: 9, ..recorded }, false),
            (&starts, 3, Fingerprint { created_ns: 9, ..recorded }, true),
            (&no_btime, 3, Fingerprint { changed_ns: 9, ..recorded }, false),
            (&no_btime, 3, Fingerprint { inode: 9, ..recorded }, false),
            (&no_btime, 3, Fingerprint { changed_ns: 9, inode: 9, ..recorded }, true),
            // An older release has run since.
            (&starts, 4, Fingerprint { created_ns: 9, ..recorded }, false),
            (
                &StartHistory { clean_shutdown: true, ..starts.clone() },
                3,
                Fingerprint { created_ns: 9, ..recorded },
                false,
            ),
        ] {
            assert_eq!(
                starts.is_copy(start_count, Some(actual)),
                copied,
                "{start_count}, {actual:?}"
            );
        }
    }
}
