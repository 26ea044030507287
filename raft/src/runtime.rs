//! Implements openraft's async runtime on tokio, with aligned timers and a seedable RNG.
//!
//! Election timeouts and the phase of the ticks come from the runtime's RNG. Production seeds it
//! from the operating system. Simulation seeds it per thread, so that a seed reproduces a run.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _, OptionalSend, Select2, Select3, Select4};
use openraft_rt_tokio::{TokioInstant, TokioRuntime};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

thread_local! {
    static SEEDED: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// Seeds every RNG that openraft creates on this thread; `None` restores operating system seeding.
/// For simulations, which run on one thread.
pub fn seed_thread(seed: Option<u64>) {
    SEEDED.with_borrow_mut(|slot| *slot = seed.map(SmallRng::seed_from_u64));
}

tokio::task_local! {
    static TICKS: Ticks;
}

/// The tick schedule shared by a node's replicas, so that a hundred idle groups wake the node once
/// and their messages are batched. openraft's deadlines for heartbeats and elections end on a tick.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticks {
    first: TokioInstant,
    interval: Duration,
}

impl Ticks {
    /// Creates a schedule with a random phase, so that nodes do not campaign simultaneously.
    pub(crate) fn new(heartbeat: Duration) -> Ticks {
        // A heartbeat leaves on every second tick, even if the one before left a little late.
        let interval = heartbeat * 3 / 5;
        let phase = Runtime::thread_rng().random_range(Duration::ZERO..interval);
        Ticks { first: TokioInstant::now() + phase, interval }
    }

    /// Runs a future that starts a Raft core, which then uses this schedule.
    pub(crate) async fn scope<F: Future>(self, start: F) -> F::Output {
        TICKS.scope(self, start).await
    }

    /// See [`Host::next_round`](crate::host::Host::next_round).
    pub(crate) fn next_round(self, interval: Duration) -> tokio::time::Sleep {
        let rounds = Ticks { interval, ..self };
        Runtime::sleep_until(rounds.next(TokioInstant::now() + interval / 2))
    }

    /// Returns the first tick at or after `at`.
    fn next(&self, at: TokioInstant) -> TokioInstant {
        let (since, interval) = ((at - self.first).as_nanos(), self.interval.as_nanos());
        at + Duration::from_nanos((since.next_multiple_of(interval) - since) as u64)
    }
}

/// The tokio runtime with aligned ticks and a seedable RNG.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let future = crate::gate::inherit(future);
        match TICKS.try_with(|ticks| *ticks) {
            Ok(ticks) => TokioRuntime::spawn(TICKS.scope(ticks, future)),
            Err(_) => TokioRuntime::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        // Only a core and the tasks that it spawns have the schedule.
        let tick = TICKS.try_with(|ticks| ticks.next(deadline));
        TokioRuntime::timeout_at(tick.unwrap_or(deadline), future)
    }

    fn select2<A, B>(
        a: A,
        b: B,
    ) -> impl Future<Output = Select2<A::Output, B::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
    {
        TokioRuntime::select2(a, b)
    }

    fn select3<A, B, C>(
        a: A,
        b: B,
        c: C,
    ) -> impl Future<Output = Select3<A::Output, B::Output, C::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
    {
        TokioRuntime::select3(a, b, c)
    }

    fn select4<A, B, C, D>(
        a: A,
        b: B,
        c: C,
        d: D,
    ) -> impl Future<Output = Select4<A::Output, B::Output, C::Output, D::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
        D: Future + OptionalSend,
    {
        TokioRuntime::select4(a, b, c, d)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SEEDED.with_borrow_mut(|slot| match slot {
            Some(seeded) => SmallRng::seed_from_u64(seeded.random()),
            None => SmallRng::from_rng(&mut TokioRuntime::thread_rng()),
        })
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(f: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        TokioRuntime::spawn_blocking(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_of_one_node_coincide() {
        let (first, interval) = (TokioInstant::now(), Duration::from_millis(16));
        let ticks = Ticks { first, interval };
        let after = |ms| first + Duration::from_millis(ms);
        for (at, expected) in [(0, 0), (1, 16), (15, 16), (16, 16), (17, 32), (40, 48)] {
            assert!(ticks.next(after(at)) == after(expected), "{at} ms");
        }
    }

    #[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
    #[tokio::test(start_paused = true)]
    async fn deadline_of_a_core_ends_on_a_tick() {
        let (first, interval) = (TokioInstant::now(), Duration::from_millis(60));
        let deadline = first + Duration::from_millis(100);
        let wait = async { Runtime::timeout_at(deadline, std::future::pending::<()>()).await };
        Ticks { first, interval }.scope(wait).await.unwrap_err();
        assert_eq!(first.elapsed(), interval * 2);
    }

    #[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
    #[tokio::test(start_paused = true)]
    async fn round_starts_at_the_nearest_multiple_of_its_interval() {
        let (first, ms) = (TokioInstant::now(), Duration::from_millis);
        let ticks = Ticks { first, interval: ms(60) };
        let rounds = [(0, 100, 100), (7, 100, 200), (70, 100, 400), (0, 250, 750)];
        for (work, interval, start) in rounds {
            tokio::time::advance(ms(work)).await;
            ticks.next_round(ms(interval)).await;
            assert_eq!(first.elapsed(), ms(start));
        }
    }
}
