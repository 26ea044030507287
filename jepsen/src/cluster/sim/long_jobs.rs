//! Runs long background jobs on threads that suspend around checkpoints and compactions, so that
//! other work interleaves. Only one thread runs at a time, which keeps runs deterministic.

use std::cell::RefCell;
use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use coracle_storage::exec::Job;
use tokio::runtime::Handle;
use tracing::Span;

thread_local! {
    /// On a job's thread: the channels to the task that resumes it.
    static LINK: RefCell<Option<Link>> = const { RefCell::new(None) };
}

struct Link {
    stands_still: Sender<()>,
    goes_on: Receiver<()>,
}

/// Suspends this thread's job until it is resumed; a job dropped meanwhile unwinds here. The caller
/// must hold no contended lock. Does nothing on other threads.
pub(super) fn stand_still() {
    LINK.with_borrow(|link| {
        let Some(link) = link.as_ref().filter(|_| !thread::panicking()) else { return };
        let goes_on = link.stands_still.send(()).is_ok() && link.goes_on.recv().is_ok();
        if !goes_on {
            // Unwinds without calling the panic hook.
            resume_unwind(Box::new("the job was dropped"));
        }
    });
}

/// A job on its own thread. Dropping it aborts the job where it is suspended.
pub(super) struct LongJob {
    go_on: Option<Sender<()>>,
    stood_still: Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl LongJob {
    /// Creates a job without starting it. Must be called inside the run's runtime.
    pub(super) fn new(job: Job) -> LongJob {
        let (go_on, goes_on) = channel();
        let (stands_still, stood_still) = channel();
        let (runtime, span) = (Handle::current(), Span::current());
        let thread = thread::spawn(move || {
            let _entered = runtime.enter();
            if goes_on.recv().is_ok() {
                LINK.set(Some(Link { stands_still, goes_on }));
                span.in_scope(job);
            }
        });
        LongJob { go_on: Some(go_on), stood_still, thread: Some(thread) }
    }

    /// Runs the job until it suspends; returns false if it has finished.
    pub(super) fn go_on(&mut self) -> bool {
        let told = self.go_on.as_ref().is_some_and(|go_on| go_on.send(()).is_ok());
        if told && self.stood_still.recv().is_ok() {
            return true;
        }
        if let Some(Err(panic)) = self.thread.take().map(JoinHandle::join) {
            resume_unwind(panic);
        }
        false
    }
}

impl Drop for LongJob {
    fn drop(&mut self) {
        self.go_on = None;
        // Join, so that the job's resources are released on return.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn others_go_on_while_a_job_stands_still_and_one_that_is_dropped_ends_there() {
        let steps = Arc::new(Mutex::new(Vec::new()));
        let job = |steps: Arc<Mutex<Vec<u32>>>| {
            LongJob::new(Box::new(move || {
                steps.lock().push(1);
                stand_still();
                steps.lock().push(3);
            }))
        };
        let mut long = job(steps.clone());
        assert_eq!(*steps.lock(), [0; 0], "the job has not started");
        assert!(long.go_on());
        steps.lock().push(2);
        assert!(!long.go_on());
        assert_eq!(*steps.lock(), [1, 2, 3]);
        let mut dropped = job(steps.clone());
        assert!(dropped.go_on());
        drop((dropped, job(steps.clone())));
        assert_eq!(*steps.lock(), [1, 2, 3, 1]);
        assert_eq!(Arc::strong_count(&steps), 1, "the jobs released their references");
        stand_still();
    }
}
