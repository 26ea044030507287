//! Models a machine's processor, which can be paused or granted only part of the time. Work takes
//! no virtual time, so a starved node is late but never has a backlog.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use coracle_raft::gate::Gate;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::sleep;

/// A machine's processor. Clones share it, and it survives node restarts.
#[derive(Clone, Default)]
pub struct SimCpu(Arc<Mutex<CpuState>>);

#[derive(Default)]
struct CpuState {
    is_withheld: bool,
    /// The tasks that were woken while it was withheld, in that order.
    waiting: Vec<Waker>,
    /// The task that withholds and grants it in turns.
    cycle: Option<AbortHandle>,
}

impl SimCpu {
    /// Stops all tasks until [`SimCpu::resume`], like SIGSTOP. Time goes on.
    pub fn pause(&self) {
        self.end_cycle();
        self.withhold();
    }

    /// Stops all tasks for `waits` and runs them for `runs`, in turns, until [`SimCpu::resume`].
    pub fn starve(&self, runs: Duration, waits: Duration) {
        self.end_cycle();
        let cpu = self.clone();
        let cycle = tokio::spawn(async move {
            loop {
                cpu.withhold();
                sleep(waits).await;
                cpu.grant();
                sleep(runs).await;
            }
        });
        self.0.lock().cycle = Some(cycle.abort_handle());
    }

    /// Lets all tasks run again.
    pub fn resume(&self) {
        self.end_cycle();
        self.grant();
    }

    /// Returns the gate for the machine's tasks.
    pub(super) fn gate(&self) -> Gate {
        let cpu = self.clone();
        Arc::new(move |context: &mut Context<'_>| {
            let mut state = cpu.0.lock();
            if !state.is_withheld {
                return Poll::Ready(());
            }
            state.waiting.push(context.waker().clone());
            Poll::Pending
        })
    }

    fn withhold(&self) {
        self.0.lock().is_withheld = true;
    }

    fn grant(&self) {
        let mut state = self.0.lock();
        state.is_withheld = false;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(Waker::wake);
    }

    fn end_cycle(&self) {
        let cycle = self.0.lock().cycle.take();
        cycle.iter().for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod tests {
    use coracle_raft::gate::behind;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_of_a_starved_machine_are_late() {
        let (cpu, ms) = (SimCpu::default(), Duration::from_millis);
        let (gate, began) = (cpu.gate(), Instant::now());
        let task = tokio::spawn(behind(gate, sleep(ms(20))));
        cpu.starve(ms(10), ms(90));
        task.await.expect("the task ends");
        assert!((ms(90)..ms(100)).contains(&began.elapsed()), "{:?}", began.elapsed());
        cpu.pause();
        let task = tokio::spawn(behind(cpu.gate(), async {}));
        sleep(ms(1_000)).await;
        assert!(!task.is_finished());
        cpu.resume();
        task.await.expect("the task ends");
    }
}
