//! Holds new results and their age index records in one queue per client, for `deferred`.
//!
//! A client's results are added and deleted in nearly the order of their sequences, so most
//! operations touch an end of its queue. Records are sorted by key only when a view or RocksDB
//! needs them, and most are deleted before that.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::state::batch::{BatchOp, ResultOp};
use crate::state::changes::CHANGE_OVERHEAD_BYTES;
use crate::state::key::{self, Key, RESULT_KEY_BYTES};

/// Memory counted per request besides its values: that of its two records once they are sorted, so
/// that sorting never raises the count. It covers [`CAPACITY_FACTOR_MAX`] places in a queue.
const REQUEST_BYTES: usize = 2 * (RESULT_KEY_BYTES + CHANGE_OVERHEAD_BYTES);
/// Memory counted per client: a share of a tree node, and the rest of the smallest queue.
const CLIENT_BYTES: usize = 128;
/// Ratio of a queue's capacity to its length above which it shrinks. Growth alone leaves two.
const CAPACITY_FACTOR_MAX: usize = 3;
/// Capacity of a new queue, below which it does not shrink.
const CAPACITY_MIN: usize = 4;
/// Requests per queue: twice the writes that our client has in flight to a node. An operation in
/// the middle moves up to half of them, 80 KB. Further records are sorted at once.
const REQUESTS_MAX: usize = 2_048;

/// Indexes into [`Request::records`].
const RESULT: usize = 0;
const AGE: usize = 1;

/// Result and age index records that are not in the store.
///
/// Invariant: no queue is empty, and every request has a record.
#[derive(Default)]
pub(crate) struct ResultQueues {
    /// By client; each sorted by `Request::id`.
    queues: BTreeMap<u64, VecDeque<Request>>,
    /// Memory of all requests and their values.
    bytes: usize,
}

/// The records of one request id.
struct Request {
    /// Sequence and creation time.
    id: (u64, u64),
    records: [Option<Bytes>; 2],
}

/// The place of a record in the queues.
#[derive(Clone, Copy)]
struct Place {
    client: u64,
    id: (u64, u64),
    record: usize,
}

impl Place {
    /// Returns the place for a physical key; `None` for other kinds of records.
    fn of(physical: &[u8]) -> Option<Place> {
        match Key::decode(physical)? {
            Key::Result { client, sequence, created } => {
                Some(Place { client, id: (sequence, created), record: RESULT })
            }
            Key::ResultAge { created, client, sequence } => {
                Some(Place { client, id: (sequence, created), record: AGE })
            }
            _ => None,
        }
    }
}

impl ResultQueues {
    /// Applies a single-key operation. Returns it if the caller must still record it, in which case
    /// its key is not queued.
    pub(crate) fn add(&mut self, op: BatchOp) -> Option<BatchOp> {
        match op {
            BatchOp::PutNew(physical, value) => {
                let rest = match Place::of(&physical) {
                    Some(place) => self.insert(place, value),
                    None => Some(value),
                };
                rest.map(|value| BatchOp::PutNew(physical, value))
            }
            BatchOp::Put(physical, value) => {
                self.remove(&physical);
                Some(BatchOp::Put(physical, value))
            }
            BatchOp::Delete(physical) => match self.remove(&physical) {
                Some(_) => None,
                None => Some(BatchOp::Delete(physical)),
            },
            BatchOp::DeleteRange(..) | BatchOp::Result(_) => unreachable!("it has several keys"),
        }
    }

    /// Adds or removes both records of a request in one step. Returns the operation, with nothing
    /// changed, if the caller must [`add`](ResultQueues::add) its two parts instead.
    pub(crate) fn add_both(&mut self, op: ResultOp) -> Option<ResultOp> {
        let (client, id) = (op.client, (op.sequence, op.created));
        let Some(queue) = self.queues.get_mut(&client) else { return Some(op) };
        match (search(queue, id), op.values) {
            (Err(at), Some(values)) if queue.len() < REQUESTS_MAX => {
                let request = Request { id, records: values.map(Some) };
                self.bytes += request.memory_bytes();
                queue.insert(at, request);
            }
            (Ok(at), None) if queue[at].records.iter().all(Option::is_some) => {
                self.remove_request(client, at);
            }
            (_, values) => return Some(ResultOp { values, ..op }),
        }
        None
    }

    /// Queues a record. Returns its value if the client's queue is full.
    fn insert(&mut self, Place { client, id, record }: Place, value: Bytes) -> Option<Bytes> {
        let queue =
            self.queues.entry(client).or_insert_with(|| VecDeque::with_capacity(CAPACITY_MIN));
        let at = match search(queue, id) {
            Ok(at) => at,
            Err(_) if queue.len() >= REQUESTS_MAX => return Some(value),
            Err(at) => {
                queue.insert(at, Request { id, records: [None, None] });
                self.bytes += REQUEST_BYTES;
                at
            }
        };
        self.bytes += value.len();
        self.bytes -= queue[at].records[record].replace(value).map_or(0, |old| old.len());
        None
    }

    /// Removes a record and returns its value, if it is queued.
    fn remove(&mut self, physical: &[u8]) -> Option<Bytes> {
        let Place { client, id, record } = Place::of(physical)?;
        let queue = self.queues.get_mut(&client)?;
        let at = search(queue, id).ok()?;
        let value = queue[at].records[record].take()?;
        self.bytes -= value.len();
        if queue[at].records.iter().all(Option::is_none) {
            self.remove_request(client, at);
        }
        Some(value)
    }

    /// Removes the request at an index of a client's queue.
    fn remove_request(&mut self, client: u64, at: usize) {
        let queue = self.queues.get_mut(&client).expect("the request was found in it");
        self.bytes -= queue.remove(at).expect("the request was found there").memory_bytes();
        if queue.is_empty() {
            self.queues.remove(&client);
        } else if queue.capacity() > CAPACITY_MIN.max(CAPACITY_FACTOR_MAX * queue.len()) {
            queue.shrink_to(CAPACITY_MIN.max(queue.len() * 3 / 2));
        }
    }

    /// Returns the value of a queued record.
    pub(crate) fn get(&self, physical: &[u8]) -> Option<&Bytes> {
        let Place { client, id, record } = Place::of(physical)?;
        let queue = self.queues.get(&client)?;
        queue[search(queue, id).ok()?].records[record].as_ref()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns an upper bound of the memory used, now and once the records are sorted.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes + self.queues.len() * CLIENT_BYTES
    }

    /// Converts the records to puts of new keys.
    pub(crate) fn into_ops(self) -> impl Iterator<Item = BatchOp> {
        self.queues.into_iter().flat_map(|(client, queue)| {
            queue.into_iter().flat_map(move |request| request.into_ops(client))
        })
    }
}

impl Request {
    fn memory_bytes(&self) -> usize {
        REQUEST_BYTES + self.records.iter().flatten().map(Bytes::len).sum::<usize>()
    }

    fn into_ops(self, client: u64) -> impl Iterator<Item = BatchOp> {
        let Request { id: (sequence, created), records: [result, age] } = self;
        let result = result.map(|it| BatchOp::PutNew(key::result(client, sequence, created), it));
        let age = age.map(|it| BatchOp::PutNew(key::result_age(created, client, sequence), it));
        result.into_iter().chain(age)
    }
}

/// Returns a request's index or insertion point. Tries the ends first.
fn search(queue: &VecDeque<Request>, id: (u64, u64)) -> Result<usize, usize> {
    match (queue.front(), queue.back()) {
        (Some(first), _) if id == first.id => Ok(0),
        (Some(first), _) if id < first.id => Err(0),
        (_, Some(last)) if id == last.id => Ok(queue.len() - 1),
        (_, Some(last)) if id > last.id => Err(queue.len()),
        _ => queue.binary_search_by_key(&id, |request| request.id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counted_memory_covers_the_queue_as_it_grows_and_shrinks() {
        let mut queues = ResultQueues::default();
        let puts =
            (0..1_000).map(|sequence| BatchOp::PutNew(key::result(1, sequence, 5), "".into()));
        let deletes = (0..1_000).map(|sequence| BatchOp::Delete(key::result(1, sequence, 5)));
        for op in puts.chain(deletes) {
            assert_eq!(queues.add(op), None);
            let places: usize = queues.queues.values().map(VecDeque::capacity).sum();
            assert!(places * size_of::<Request>() <= queues.memory_bytes(), "{places} places");
        }
        assert!(queues.is_empty());
        assert_eq!(queues.memory_bytes(), 0);
    }

    #[test]
    fn both_records_count_like_each_alone() {
        let (mut both, mut each) = (ResultQueues::default(), ResultQueues::default());
        let op = |sequence, values| ResultOp { client: 1, sequence, created: 5, values };
        let puts = (0..100).map(|sequence| op(sequence, Some(["result".into(), "age".into()])));
        let mut returned = 0;
        for op in puts.chain((0..100).map(|sequence| op(sequence, None))) {
            assert_eq!(op.clone().into_ops().map(|part| each.add(part)), [None, None]);
            if let Some(op) = both.add_both(op) {
                assert_eq!(op.into_ops().map(|part| both.add(part)), [None, None]);
                returned += 1;
            }
            assert_eq!(both.memory_bytes(), each.memory_bytes());
        }
        assert_eq!((returned, both.memory_bytes()), (1, 0), "the first request creates the queue");
    }

    #[test]
    fn full_queue_returns_further_requests() {
        let (mut queues, max) = (ResultQueues::default(), REQUESTS_MAX as u64);
        let put = |physical| BatchOp::PutNew(physical, Bytes::new());
        for sequence in 0..max {
            assert_eq!(queues.add(put(key::result(1, 2 * sequence, 5))), None);
        }
        let middle = key::result(1, max + 1, 5);
        for op in [put(middle.clone()), BatchOp::Delete(middle)] {
            assert_eq!(queues.add(op.clone()), Some(op));
        }
        let values = Some([Bytes::new(), Bytes::new()]);
        let both = ResultOp { client: 1, sequence: max + 1, created: 5, values };
        assert_eq!(queues.add_both(both.clone()), Some(both));
        assert_eq!(queues.add(put(key::result_age(5, 1, max))), None, "its request is queued");
        assert_eq!(queues.add(put(key::result(2, 1, 5))), None, "another client");
    }
}
