//! Provides a caller with a mailbox, and short forms of calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_bridge::{
    Action, Answer, Call, Engine, Entry, Failure, Handle, Kind, Mailbox, MemoryCluster, Operation,
    ReadOptions, Reply, Settings, WriteResult,
};

/// Wait for something that must happen, long enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);

/// A handle with one mailbox.
pub(crate) struct Caller {
    pub(crate) handle: Handle,
    pub(crate) owner: Owner,
    next_id: AtomicU64,
}

/// The owner of a mailbox.
pub(crate) struct Owner {
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) wake_ups: Receiver<()>,
}

pub(crate) fn start(settings: Settings) -> (Engine, MemoryCluster, Caller) {
    let engine = Engine::new();
    let cluster = MemoryCluster::new(&engine);
    let caller = Caller::new(cluster.client(settings).expect("valid settings"));
    (engine, cluster, caller)
}

impl Caller {
    pub(crate) fn new(handle: Handle) -> Caller {
        let (wake, wake_ups) = channel();
        let mailbox = Arc::new(Mailbox::new(move || {
            let _ = wake.send(());
        }));
        Caller { handle, owner: Owner { mailbox, wake_ups }, next_id: AtomicU64::new(0) }
    }

    pub(crate) fn submit(&self, call: Call) -> Result<u64, Failure> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.handle.submit(id, call, &self.owner.mailbox).map(|()| id)
    }

    pub(crate) fn send(&self, kind: Kind) -> u64 {
        self.submit(Call::new(kind)).expect("an accepted call")
    }

    pub(crate) fn try_call(&self, call: Call) -> Result<Answer, Failure> {
        let id = self.submit(call)?;
        let (answered, result) = self.owner.wait(1).remove(0);
        assert_eq!(answered, id);
        result
    }

    pub(crate) fn call(&self, kind: Kind) -> Answer {
        self.try_call(Call::new(kind)).expect("an answer")
    }

    pub(crate) fn write(&self, operation: Operation) -> WriteResult {
        match self.call(Kind::Write(operation)) {
            Answer::Write(result) => result,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn read(&self, key: &str, options: ReadOptions) -> Option<Entry> {
        match self.call(Kind::Get(bytes(key), options)) {
            Answer::Read(read) => read.entry,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn value(&self, key: &str) -> Option<Bytes> {
        self.read(key, ReadOptions::default()).map(|entry| entry.value)
    }
}

impl Owner {
    /// Returns exactly `count` answers, by call number. Looks for them only after a wake-up.
    pub(crate) fn wait(&self, count: usize) -> Vec<Reply> {
        let mut replies = Vec::new();
        while replies.len() < count {
            self.wake_ups.recv_timeout(PATIENCE).expect("a wake-up");
            replies.extend(self.mailbox.take());
        }
        assert_eq!(replies.len(), count, "{replies:?}");
        replies.sort_by_key(|(id, _)| *id);
        replies
    }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn operation(key: &str, action: Action) -> Operation {
    Operation { keyspace: None, key: bytes(key), action, condition: None, expires_at_ms: None }
}

pub(crate) fn put(key: &str, value: &str) -> Operation {
    operation(key, Action::Put { value: bytes(value), ttl: None })
}

pub(crate) fn increment(key: &str) -> Operation {
    operation(key, Action::Increment { by: 1, ttl: None, keep_ttl: true, bounds: [None; 2] })
}

pub(crate) fn get(key: &str) -> Kind {
    Kind::Get(bytes(key), ReadOptions::default())
}

/// Returns the kind and the outcome of a call that must have failed.
pub(crate) fn failure_of<T: std::fmt::Debug>(result: &Result<T, Failure>) -> (&str, &str) {
    let failure = result.as_ref().expect_err("a failure");
    (&failure.kind, failure.outcome)
}

pub(crate) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < PATIENCE, "{what}");
        std::thread::park_timeout(Duration::from_millis(1));
    }
}
