//! Keeps the node's start history in `STARTS`. Comparing it with the peers' records shows whether
//! the node runs on its latest data directory, or on an older or duplicate one.
//!
//! # Why
//!
//! A node that forgets acknowledged entries can vote for a leader that lacks them. The start count
//! alone cannot reveal this, because a copy continues counting like the original. Two mechanisms
//! can:
//!
//! - *Peers record* each start's incarnation and last durable log batch. Every message carries that
//!   batch, so the receiver of an acknowledgement knows a batch that covers it. A directory with
//!   different starts or a shorter log was rolled back. This detects any copy, including a disk
//!   snapshot, as long as a peer with the record is reachable.
//! - *File creation time* cannot be set by copy tools. That of IDENTITY reveals, without any peer,
//!   a copy of a running or killed node. Such a copy stays inactive until all peers confirm that it
//!   is complete. A copy made after a clean shutdown is equivalent to the original.

use std::path::{Path, PathBuf};

use coracle_raft::types::NodeId;
use coracle_storage::fs::{read_file, write_file_atomic};
use coracle_storage::{Fs, Mutant, ReplicaId};

use super::error::Error;
use super::file::{FieldReader, FieldWriter, exists};

const STARTS: &str = "STARTS";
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
    fn is_another(self, other: Fingerprint) -> bool {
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
    pub newest: u64,
}

/// Start history and rollback state of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartHistory {
    /// The start that wrote this file. Only the next start knows where its log ended.
    pub own: Start,
    /// Earlier starts, oldest first.
    pub ended: Vec<Start>,
    /// Fingerprint of IDENTITY as written by that start.
    pub origin: Option<Fingerprint>,
    /// Whether that start shut down cleanly, acknowledging nothing after this file was written.
    pub stopped: bool,
    /// Whether the directory is a copy that is not yet verified as complete.
    pub is_unverified: bool,
    /// Peers' records of starts below this count are ignored: their state is already known to be
    /// lost.
    pub lost_before: u64,
    /// Replicas that must not run any more.
    pub lost: Vec<ReplicaId>,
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
        starts.own = parse(line).ok_or_else(|| damaged(&reader, line))?;
        while let Some(line) = reader.next_if("ended") {
            starts.ended.push(parse(line).ok_or_else(|| damaged(&reader, line))?);
        }
        if let Some(line) = reader.next_if("origin") {
            let [created_ns, inode, changed_ns] =
                numbers(line).ok_or_else(|| damaged(&reader, line))?;
            starts.origin = Some(Fingerprint { created_ns, inode, changed_ns });
        }
        starts.stopped = reader.take_number("stopped")? == 1;
        starts.is_unverified = reader.take_number("doubtful")? == 1;
        starts.lost_before = reader.take_number("lost_before")?;
        while let Some(line) = reader.next_if("lost") {
            starts.lost.push(ReplicaId(line.parse().map_err(|_| damaged(&reader, line))?));
        }
        starts.lost_epoch = reader.take_number("lost_epoch")?;
        reader.end()?;
        Ok(starts)
    }

    /// Writes the file atomically. Durable when it returns.
    pub fn save(&self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        let mut fields = FieldWriter::new(
            "The starts of this node, by which a copy of the directory is known. Written by the node.",
        );
        let line = |start: &Start| {
            format!("{} {} {}", start.start_count, start.incarnation, start.log_end)
        };
        fields.put("own", line(&self.own));
        self.ended.iter().for_each(|start| fields.put("ended", line(start)));
        if let Some(Fingerprint { created_ns, inode, changed_ns }) = self.origin {
            fields.put("origin", format_args!("{created_ns} {inode} {changed_ns}"));
        }
        fields.put("stopped", u8::from(self.stopped));
        fields.put("doubtful", u8::from(self.is_unverified));
        fields.put("lost_before", self.lost_before);
        self.lost.iter().for_each(|replica| fields.put("lost", replica.0));
        fields.put("lost_epoch", self.lost_epoch);
        let path = dir.join(STARTS);
        write_file_atomic(fs, &path, &fields.finish()).map_err(|error| Error::io(&path, error))
    }

    /// Returns whether the directory is a copy of a running or killed node. `start_count` and
    /// `origin` come from IDENTITY. If an older release has rewritten that file, a copy cannot be
    /// detected.
    pub fn is_copy(&self, start_count: u64, origin: Option<Fingerprint>) -> bool {
        let noted = self.own.start_count == start_count && !self.stopped;
        noted && self.origin.zip(origin).is_some_and(|(noted, is)| noted.is_another(is))
    }

    /// Records a new start. The opened log ends at `log_end`, which is where the previous start
    /// ended.
    pub fn begin(&mut self, start_count: u64, incarnation: u64, log_end: u64) {
        if self.own.start_count == 0 {
            // This is the first start, or an operator removed the file to accept the data on disk.
            self.lost_before = start_count;
        } else {
            self.ended.push(Start { log_end, ..self.own });
            let over = self.ended.len().saturating_sub(STARTS_MAX);
            self.ended.drain(..over);
        }
        self.own = Start { start_count, incarnation, log_end: 0 };
        self.stopped = false;
    }

    /// Records a rollback: the node continues as start `start_count`, and `replicas` never run
    /// again.
    pub(super) fn record_rollback(&mut self, start_count: u64, replicas: &[ReplicaId]) {
        self.own.start_count = start_count;
        self.lost_before = start_count;
        self.is_unverified = false;
        let new = replicas.iter().filter(|replica| !self.lost.contains(replica));
        let new: Vec<ReplicaId> = new.copied().collect();
        self.lost.extend(new);
    }

    /// Checks for a rollback against a peer's record of this node's starts.
    pub fn detect_rollback(&self, remembered: &[Start]) -> Option<RolledBack> {
        if self.own.start_count == 0 || Mutant::TrustsOldDisks.enabled() {
            return None;
        }
        let counts = |start: &&Start| start.start_count >= self.lost_before;
        let why = remembered.iter().filter(counts).find_map(|start| self.lacks(start))?;
        let others = remembered.iter().filter(|start| start.incarnation != self.own.incarnation);
        let newest = others.map(|start| start.start_count).max().unwrap_or(0);
        Some(RolledBack { why, newest })
    }

    fn lacks(&self, remembered: &Start) -> Option<String> {
        let number = remembered.start_count;
        let is_another = |here: &Start| {
            let known = here.incarnation != 0 && remembered.incarnation != 0;
            here.start_count == number && known && here.incarnation != remembered.incarnation
        };
        if number > self.own.start_count || is_another(&self.own) {
            return Some(format!("its start {number} ran on another directory"));
        }
        if number == self.own.start_count {
            return None;
        }
        // A durable batch is still durable at the end of every later start. A start missing from
        // the history did nothing or ran an older release; the last recorded one ended where the
        // current one began.
        let later = self.ended.iter().find(|here| here.start_count >= number);
        let here = later.or(self.ended.last())?;
        if is_another(here) {
            return Some(format!("its start {number} ran on another directory"));
        }
        (here.log_end < remembered.log_end).then(|| {
            let (has, had) = (here.log_end, remembered.log_end);
            format!(
                "its log ended at batch {has} after start {number}, but had reached batch {had}"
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
            let mut seen = Vec::new();
            while let Some(line) = reader.next_if("start") {
                let [node, start_count, incarnation, log_end] =
                    numbers(line).ok_or_else(|| reader.damaged(format!("{line:?} is invalid")))?;
                seen.push((NodeId(node), Start { start_count, incarnation, log_end }));
            }
            reader.end().map(|()| PeerStarts(seen))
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
        let mut fields = FieldWriter::new("The starts of other nodes, as this one heard of them.");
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
            self.start_count = self.start_count.max(self.starts.own.start_count) + 1;
            self.starts.begin(self.start_count, rng.random_range(1..u64::MAX), self.log_end);
            self.log_end += rng.random_range(1..3);
        }

        fn reported(&self) -> Start {
            Start { log_end: self.log_end, ..self.starts.own }
        }
    }

    /// Updates a peer's record the way the transport does.
    fn note(memory: &mut Vec<Start>, reported: Start) {
        memory.retain(|start| start.start_count != reported.start_count);
        memory.push(reported);
        let over = memory.len().saturating_sub(4);
        memory.drain(..over);
    }

    #[test]
    fn rollback_is_detected_exactly_when_reported_state_is_missing() {
        let mut found = [0; 2];
        for seed in 0..2_000 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let (mut node, mut memory) = (Directory::default(), Vec::new());
            let mut copy = None;
            for _ in 0..rng.random_range(2..30) {
                match rng.random_range(0..10) {
                    0..2 => node.start(rng),
                    2 if node.start_count > 0 => copy = Some(node.clone()),
                    _ if node.start_count == 0 => node.start(rng),
                    _ => {
                        node.log_end += rng.random_range(0..2);
                        note(&mut memory, node.reported());
                    }
                }
                assert_eq!(
                    node.starts.detect_rollback(&memory),
                    None,
                    "seed {seed}: no rollback yet"
                );
            }
            let Some(mut copy) = copy else { continue };
            let more = |reported: &Start| {
                reported.start_count > copy.start_count || reported.log_end > copy.log_end
            };
            let lacks = memory.iter().any(more);
            // The copy may restart several times and grow its log before it meets a peer.
            for _ in 0..rng.random_range(1..9) {
                copy.start(rng);
                copy.log_end += rng.random_range(0..9);
            }
            let judged = copy.starts.detect_rollback(&memory);
            assert_eq!(judged.is_some(), lacks, "seed {seed}: {memory:?}, {:?}", copy.starts);
            found[usize::from(lacks)] += 1;
            // A recorded rollback is not reported again.
            if let Some(RolledBack { newest, .. }) = judged {
                copy.start_count = copy.start_count.max(newest + 1);
                copy.starts.record_rollback(copy.start_count, &[ReplicaId(7)]);
                for _ in 0..3 {
                    note(&mut memory, copy.reported());
                    assert_eq!(copy.starts.detect_rollback(&memory), None, "seed {seed}");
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
            own: start(6, 60, 0),
            ended: vec![start(5, 50, 10)],
            ..StartHistory::default()
        };
        let newest =
            |remembered: &[Start]| starts.detect_rollback(remembered).map(|lacks| lacks.newest);
        // After a handshake the peer knows the current start too.
        assert_eq!(newest(&[start(5, 50, 20), start(6, 60, 20)]), Some(5));
        assert_eq!(newest(&[start(5, 50, 10), start(6, 61, 0)]), Some(6));
        assert_eq!(newest(&[start(5, 50, 10), start(6, 60, 90)]), None);
    }

    #[test]
    fn starts_before_the_history_are_ignored_across_restarts() {
        let start = |start_count, incarnation, log_end| Start { start_count, incarnation, log_end };
        let mut starts = StartHistory::default();
        let before = start(5, 50, 1_000);
        for (start_count, log_end) in [(6, 900), (7, 950), (8, 960)] {
            starts.begin(start_count, 10 * start_count, log_end);
            assert_eq!(starts.detect_rollback(&[before]), None, "start {start_count}");
        }
        assert!(starts.detect_rollback(&[before, start(7, 70, 970)]).is_some());
        assert!(starts.detect_rollback(&[before, start(9, 90, 0)]).is_some());
    }

    #[test]
    fn copy_is_detected_by_creation_time_or_by_inode_and_ctime() {
        let noted = Fingerprint { created_ns: 5, inode: 6, changed_ns: 7 };
        let start = Start { start_count: 3, ..Start::default() };
        let starts = StartHistory { own: start, origin: Some(noted), ..StartHistory::default() };
        let no_btime =
            StartHistory { origin: Some(Fingerprint { created_ns: 0, ..noted }), ..starts.clone() };
        for (starts, start_count, is, copied) in [
            (&starts, 3, noted, false),
            // After a `chown` or a remount.
            (&starts, 3, Fingerprint { changed_ns: 9, inode: 9, ..noted }, false),
            (&starts, 3, Fingerprint { created_ns: 9, ..noted }, true),
            (&no_btime, 3, Fingerprint { changed_ns: 9, ..noted }, false),
            (&no_btime, 3, Fingerprint { inode: 9, ..noted }, false),
            (&no_btime, 3, Fingerprint { changed_ns: 9, inode: 9, ..noted }, true),
            // An older release has run since.
            (&starts, 4, Fingerprint { created_ns: 9, ..noted }, false),
            (
                &StartHistory { stopped: true, ..starts.clone() },
                3,
                Fingerprint { created_ns: 9, ..noted },
                false,
            ),
        ] {
            assert_eq!(starts.is_copy(start_count, Some(is)), copied, "{start_count}, {is:?}");
        }
    }
}
