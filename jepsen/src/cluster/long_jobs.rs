//! Runs long background jobs on threads that suspend around checkpoints and compactions, so that
//! other work interleaves. Only one thread runs at a time, which keeps runs deterministic.

use std::cell::RefCell;
use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use coracle_storage_env::exec::Job;
use tokio::runtime::Handle;
use tracing::Span;

thread_local! {
    /// On a job's thread: the channels to the task that resumes it.
    static LINK: RefCell<Option<Link>> = const { RefCell::new(None) };
}

struct Link {
    suspended_tx: Sender<()>,
    resumed: Receiver<()>,
}

/// Suspends this thread's job until it is resumed; a job dropped meanwhile unwinds here. The caller
/// must hold no contended lock. Does nothing on other threads.
pub(super) fn suspend() {
    LINK.with_borrow(|link| {
        let Some(link) = link.as_ref().filter(|_| !thread::panicking()) else { return };
        let resumed = link.suspended_tx.send(()).is_ok() && link.resumed.recv().is_ok();
        if !resumed {
            // Unwinds without calling the panic hook.
            resume_unwind(Box::new("the job was dropped"));
        }
    });
}

/// A job on its own thread. Dropping it aborts the job where it is suspended.
pub(super) struct LongJob {
    resume: Option<Sender<()>>,
    suspended_rx: Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl LongJob {
    /// Creates a job without starting it. Must be called inside the run's runtime.
    pub(super) fn new(job: Job) -> LongJob {
        let (resume, resumed) = channel();
        let (suspended_tx, suspended_rx) = channel();
        let (runtime, span) = (Handle::current(), Span::current());
        let thread = thread::spawn(move || {
            let _entered = runtime.enter();
            if resumed.recv().is_ok() {
                LINK.set(Some(Link { suspended_tx, resumed }));
                span.in_scope(job);
            }
        });
        LongJob { resume: Some(resume), suspended_rx, thread: Some(thread) }
    }

    /// Runs the job until it suspends; returns false if it has finished.
    pub(super) fn resume(&mut self) -> bool {
        let sent = self.resume.as_ref().is_some_and(|resume| resume.send(()).is_ok());
        if sent && self.suspended_rx.recv().is_ok() {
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
        self.resume = None;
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
    async fn suspended_job_interleaves_and_aborts_on_drop() {
        let steps = Arc::new(Mutex::new(Vec::new()));
        let job = |steps: Arc<Mutex<Vec<u32>>>| {
            LongJob::new(Box::new(move || {
                steps.lock().push(1);
                suspend();
                steps.lock().push(3);
            }))
        };
        let mut long = job(steps.clone());
        assert_eq!(*steps.lock(), [0; 0], "the job has not started");
        assert!(long.resume());
        steps.lock().push(2);
        assert!(!long.resume());
        assert_eq!(*steps.lock(), [1, 2, 3]);
        let mut dropped = job(steps.clone());
        assert!(dropped.resume());
        drop((dropped, job(steps.clone())));
        assert_eq!(*steps.lock(), [1, 2, 3, 1]);
        assert_eq!(Arc::strong_count(&steps), 1, "the jobs released their references");
        suspend();
    }
}
