//! Runs read closures, inline as cached reads or batched on blocking threads.
//!
//! Callers must already have waited for their read index. Every closure sees a state taken after
//! its submission.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use coracle_storage::exec::Exec;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::GroupError;
use crate::state_machine::{ReadState, SharedState};

/// Reads per job. Splitting a long queue lets several threads share it and keeps early reads from
/// waiting for late ones.
const LOOKS_PER_JOB: usize = 64;

/// Time for which cached reads may occupy the async thread. The remaining reads go to a blocking
/// thread.
const AT_HAND_MAX: Duration = Duration::from_millis(1);
/// Keys per batch that cached reads may seek in the block cache. A handoff to a blocking thread
/// costs about as much.
const SEEKS_MAX: u32 = 8;
/// Batches that skip cached reads after a miss, because most reads miss after a restart.
const SKIPS: u32 = 8;

/// A read closure, called with the state or with an error.
pub(crate) type Look = Box<dyn FnMut(Result<&ReadState, GroupError>) -> Looked + Send>;

/// The result of calling a read closure. It must be called again until it is done.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum Looked {
    Done,
    /// The cached read missed.
    Lacked,
    /// The closure requires a full view.
    NeedsView,
}

type Answer<T> = oneshot::Sender<Result<T, GroupError>>;

/// Creates a read closure that requires a full view.
pub(crate) fn look<T: Send + 'static>(
    answer: Answer<T>,
    look: impl FnOnce(&ReadState) -> T + Send + 'static,
) -> Look {
    let mut waiting = Some((answer, look));
    Box::new(move |state| {
        if state.as_ref().is_ok_and(|state| state.reader.may_lack()) {
            return Looked::NeedsView;
        }
        let (answer, look) = waiting.take().expect("a finished read is not called again");
        if !answer.is_closed() {
            // The caller may have timed out, here and below.
            let _ = answer.send(state.map(look));
        }
        Looked::Done
    })
}

/// Creates a read closure that tries a cached read first.
pub(crate) fn look_at_keys<T: Send + 'static>(
    answer: Answer<T>,
    look: impl Fn(&ReadState) -> T + Send + 'static,
) -> Look {
    let mut waiting = Some(answer);
    Box::new(move |state| {
        if waiting.as_ref().is_none_or(oneshot::Sender::is_closed) {
            return Looked::Done;
        }
        let found = state.map(|state| (look(state), state.reader.lacked()));
        if let Ok((_, true)) = found {
            return Looked::Lacked;
        }
        let answer = waiting.take().expect("a finished read is not called again");
        let _ = answer.send(found.map(|(found, _)| found));
        Looked::Done
    })
}

/// Reads that no job has taken yet. Bounded elsewhere: linearizable reads by `reader`, all reads by
/// the node's admission control.
#[derive(Default)]
struct Queue {
    waiting: Vec<Look>,
    /// Whether a job is scheduled and will take the queued reads.
    coming: bool,
}

/// The handle for submitting read closures.
#[derive(Clone)]
pub(crate) struct Looks {
    queue: Arc<Mutex<Queue>>,
    state: SharedState,
    exec: Arc<dyn Exec>,
    /// Remaining batches that skip cached reads. Races are harmless: it affects no result.
    skips: Arc<AtomicU32>,
}

impl Looks {
    pub(crate) fn new(state: SharedState, exec: Arc<dyn Exec>) -> Self {
        Self { queue: Arc::default(), state, exec, skips: Arc::default() }
    }

    /// Serves reads from the cache if possible and queues the rest.
    pub(crate) fn at_hand_or_push(&self, mut looks: Vec<Look>) {
        let skips = self.skips.load(Ordering::Relaxed);
        if skips > 0 {
            self.skips.store(skips - 1, Ordering::Relaxed);
        } else if let Some(state) = self.state.at_hand(SEEKS_MAX) {
            let until = Instant::now() + AT_HAND_MAX;
            looks.retain_mut(|look| {
                let looked = (Instant::now() < until).then(|| look(Ok(&state)));
                if looked == Some(Looked::Lacked) {
                    self.skips.store(SKIPS, Ordering::Relaxed);
                }
                looked != Some(Looked::Done)
            });
        }
        self.push(looks);
    }

    /// Queues reads to run in order on a blocking thread. Reads that arrive before the job starts
    /// join it, so an idle group responds immediately and a busy one amortizes the handoff.
    pub(crate) fn push(&self, looks: impl IntoIterator<Item = Look>) {
        let mut queue = self.queue.lock();
        queue.waiting.extend(looks);
        if queue.waiting.is_empty() || std::mem::replace(&mut queue.coming, true) {
            return;
        }
        drop(queue);
        self.send_a_job();
    }

    fn send_a_job(&self) {
        let mut job = Job { looks: self.clone(), began: false };
        self.exec.blocking(Box::new(move || job.run()));
    }
}

/// A batch of reads for a blocking thread.
struct Job {
    looks: Looks,
    began: bool,
}

impl Job {
    fn run(&mut self) {
        self.began = true;
        let (mine, more) = {
            let mut queue = self.looks.queue.lock();
            let count = queue.waiting.len().min(LOOKS_PER_JOB);
            let rest = queue.waiting.split_off(count);
            queue.coming = !rest.is_empty();
            (std::mem::replace(&mut queue.waiting, rest), queue.coming)
        };
        if more {
            self.looks.send_a_job();
        }
        let state = self.looks.state.read();
        for mut look in mine {
            let looked = look(state.as_ref().map_err(Clone::clone));
            assert!(looked == Looked::Done, "a read on a full view always completes");
        }
    }
}

impl Drop for Job {
    /// Drops the queued reads if the job never ran, as at shutdown, which wakes their callers.
    fn drop(&mut self) {
        if !self.began {
            let mut queue = self.looks.queue.lock();
            queue.coming = false;
            let dropped = std::mem::take(&mut queue.waiting);
            drop(queue);
            drop(dropped);
        }
    }
}
