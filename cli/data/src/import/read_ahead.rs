//! Passes parsed records from the reader thread to the writes, many at a time.
//!
//! A channel would wake one of the two threads for almost every record, which costs more than
//! parsing it.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::record::Parsed;

/// Size of the waiting records at which the reader pauses.
pub(super) const BYTES_MAX: usize = 6 << 20;

/// One of the two ends of the queue. Dropping either ends the input.
pub(super) struct ReadAhead(Arc<Shared>);

struct Shared {
    queue: Mutex<Queue>,
    has_room: Condvar,
    is_ready: Notify,
}

#[derive(Default)]
struct Queue {
    records: VecDeque<io::Result<Parsed>>,
    /// Number of records at which the reader pauses.
    records_max: usize,
    bytes: usize,
    /// Number of records for which the writes wait.
    wanted: usize,
    has_ended: bool,
}

impl Queue {
    fn is_full(&self) -> bool {
        self.records.len() >= self.records_max || self.bytes >= BYTES_MAX
    }

    fn is_ready(&self) -> bool {
        self.records.len() >= self.wanted || self.is_full() || self.has_ended
    }
}

impl ReadAhead {
    /// Returns both ends of a queue for at most `records_max` records.
    pub(super) fn pair(records_max: usize) -> (ReadAhead, ReadAhead) {
        let queue = Mutex::new(Queue { records_max, ..Queue::default() });
        let shared = Arc::new(Shared { queue, has_room: Condvar::new(), is_ready: Notify::new() });
        (ReadAhead(shared.clone()), ReadAhead(shared))
    }

    /// Queues the records up to the first error. Blocks while the queue is full.
    pub(super) fn fill(self, records: impl Iterator<Item = io::Result<Parsed>>) {
        for parsed in records {
            let (failed, mut queue) = (parsed.is_err(), self.queue());
            queue.bytes += bytes_of(&parsed);
            queue.records.push_back(parsed);
            if queue.is_ready() {
                self.0.is_ready.notify_one();
            }
            let queue = self.0.has_room.wait_while(queue, |it| it.is_full() && !it.has_ended);
            if failed || queue.unwrap_or_else(PoisonError::into_inner).has_ended {
                return;
            }
        }
    }

    /// Waits for `least` records, or as many as can come, and takes up to `most`. Returns none at
    /// the end of the input. Loses none if it is cancelled.
    pub(super) async fn take(&self, least: usize, most: usize) -> Vec<io::Result<Parsed>> {
        loop {
            if let Some(records) = self.try_take(least, most) {
                self.0.has_room.notify_one();
                return records;
            }
            self.0.is_ready.notified().await;
        }
    }

    fn try_take(&self, least: usize, most: usize) -> Option<Vec<io::Result<Parsed>>> {
        let mut queue = self.queue();
        queue.wanted = least;
        if !queue.is_ready() {
            return None;
        }
        let len = queue.records.len().min(most);
        let records: Vec<_> = queue.records.drain(..len).collect();
        queue.bytes -= records.iter().map(bytes_of).sum::<usize>();
        Some(records)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        // No code that can panic leaves the queue half changed.
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        let mut queue = self.queue();
        if std::thread::panicking() {
            queue.records.push_back(Err(io::Error::other("the file reader thread exited")));
        }
        queue.has_ended = true;
        self.0.has_room.notify_one();
        self.0.is_ready.notify_one();
    }
}

fn bytes_of(parsed: &io::Result<Parsed>) -> usize {
    match parsed.as_ref().map(|parsed| &parsed.record) {
        Ok(Ok(record)) => record.key.len() + record.value.len(),
        Ok(Err(why)) => why.len(),
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::record::{Lifetime, Record};
    use coracle_cli_base::export_file::Position;

    #[tokio::test]
    async fn an_endless_reader_pauses_at_either_limit_and_ends_with_the_import() {
        for (value_len, expected) in [(1, 100), (1 << 20, 6)] {
            let (key, value) = ("a".into(), vec![0_u8; value_len].into());
            let record = Ok(Record { key, value, lifetime: Lifetime::Forever });
            let parsed =
                Parsed { line: 1, start: 0, end: Position::default(), record, warning: None };
            let (tx, rx) = ReadAhead::pair(100);
            let reader = std::thread::spawn(move || tx.fill(std::iter::repeat(parsed).map(Ok)));
            for _ in 0..3 {
                assert_eq!(rx.take(1_000, 1_000).await.len(), expected);
            }
            drop(rx);
            reader.join().unwrap();
        }
    }
}
