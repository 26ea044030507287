//! Limits the memory of committed entries that wait to be applied.
//!
//! openraft reads up to 1,024 entries ahead of apply, whatever their size, and reads a longer range
//! whole. After a long outage that is the whole log. At startup it reads 64 at a time, to replay
//! them or to look for memberships. So beyond a limit it gets entries with an empty command, which
//! no real entry has, and the state machine reads those again when their turn comes.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use openraft::EntryPayload;
use parking_lot::Mutex;

use super::{LogStore, READ_BYTES_MAX};
use crate::types::{EncodedCommand, Entry};

/// The entries of one replica that openraft has read and not yet passed to the state machine.
#[derive(Default)]
pub(super) struct ReadAhead(Mutex<Held>);

#[derive(Default)]
struct Held {
    /// Bytes of their commands: at most [`READ_BYTES_MAX`] and one more entry.
    bytes: usize,
    /// The index after the last one. All before it are committed while any waits to be applied.
    end: u64,
}

impl ReadAhead {
    /// Returns the entry for openraft to hold, without its command if it holds enough.
    pub(super) fn hold(&self, entry: Entry) -> Entry {
        self.0.lock().hold(entry)
    }
}

impl Held {
    fn hold(&mut self, mut entry: Entry) -> Entry {
        self.end = entry.log_id.index() + 1;
        match &mut entry.payload {
            EntryPayload::Normal(command) if self.bytes >= READ_BYTES_MAX => {
                *command = EncodedCommand(Bytes::new());
            }
            EntryPayload::Normal(command) => self.bytes += command.0.len(),
            _ => {}
        }
        entry
    }
}

impl LogStore {
    /// Returns all entries of a range, but only the first ones with their commands.
    pub(super) async fn read_for_replay(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        // Counted apart, because openraft may drop these entries without applying them.
        let (mut held, mut entries) = (Held { bytes: 0, end: range.start }, Vec::new());
        while held.end < range.end {
            let read = self.read(held.end..range.end, READ_BYTES_MAX).await?;
            if read.is_empty() {
                break;
            }
            entries.extend(read.into_iter().map(|entry| held.hold(entry)));
        }
        self.read_ahead.0.lock().end = held.end;
        Ok(entries)
    }

    /// Returns an entry that openraft has held, with its command. `following` keeps the entries
    /// that were read along with an earlier one.
    pub(crate) async fn restore(
        &self,
        entry: Entry,
        following: &mut VecDeque<Entry>,
    ) -> io::Result<Entry> {
        let EntryPayload::Normal(command) = &entry.payload else { return Ok(entry) };
        if !command.0.is_empty() {
            let mut held = self.read_ahead.0.lock();
            // The entries that are replayed at startup were not counted.
            held.bytes = held.bytes.saturating_sub(command.0.len());
            return Ok(entry);
        }
        while let Some(next) = following.pop_front() {
            if next.log_id == entry.log_id {
                return Ok(next);
            }
        }
        let range = entry.log_id.index()..self.read_ahead.0.lock().end;
        *following = self.read(range, READ_BYTES_MAX).await?.into();
        let first = following.pop_front().filter(|first| first.log_id == entry.log_id);
        first.ok_or_else(|| io::Error::other(format!("the log lacks entry {}", entry.log_id)))
    }
}
