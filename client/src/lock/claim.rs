//! Takes, renews and releases a named lock's key for one holder, and knows how long the holder may
//! rely on it.
//!
//! Writes are guarded by the lock's random value, because each renewal changes its version.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::CLOCK_BOUND;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Lock, NamedLock};
use crate::answer::{Cas, Version};
use crate::cache_store::Moment;
use crate::driver::closed_error;
use crate::error::{Error, ErrorKind};
use crate::idleness::Busy;
use crate::request::{CallContext, Delete, Put};

/// Length of the hexadecimal id with which a lock's value begins. A colon and the payload follow.
const ID_BYTES: usize = 32;

/// Pause after a failed renewal. Each has been retried already, unless its error is lasting.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// How often the holder reads the wall clock. Timers stand still while a machine is suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// One attempt to hold a lock.
///
/// Invariants:
/// - No other attempt has the same value, so a delayed write of an earlier one revives no guard.
/// - `ended` is cancelled before a release is sent, and before the key can expire.
pub(super) struct Claim {
    pub(super) context: CallContext,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    ttl: Duration,
    /// When the last successful write was first sent. Its TTL cannot have begun earlier.
    sent: Mutex<Moment>,
    /// Cancelled when the holder may no longer rely on the lock.
    pub(super) ended: CancellationToken,
    /// Cancelled when the [`Lock`] is dropped.
    pub(super) dropped: CancellationToken,
    /// Whether a loss would be news: from the acquisition to the first loss or release.
    is_relied_on: AtomicBool,
    /// Whether the holder has begun a release.
    pub(super) is_releasing: AtomicBool,
    /// Whether the cluster has answered a release.
    is_released: AtomicBool,
    /// Renewals may be rare, but must not lose time to an old map.
    _busy: Busy,
}

/// Returns the part of a lock's value after the holder's id, or all of a value that has no id.
pub(crate) fn payload_of(value: &Bytes) -> Bytes {
    let has_id =
        value.get(ID_BYTES) == Some(&b':') && value[..ID_BYTES].iter().all(u8::is_ascii_hexdigit);
    if has_id { value.slice(ID_BYTES + 1..) } else { value.clone() }
}

impl Claim {
    /// Makes one attempt. It runs in a task of its own, which releases the lock if the caller has
    /// gone by the time that it is acquired.
    pub(super) async fn acquire(named: &NamedLock) -> Result<Option<Lock>, Error> {
        Claim::spawn(named).await.map_err(|_| closed_error())?
    }

    /// Spawns the task of an attempt, and returns the receiver of its result.
    fn spawn(named: &NamedLock) -> oneshot::Receiver<Result<Option<Lock>, Error>> {
        let driver = &named.context.driver;
        let (high, low) = (driver.watcher.random_bits(), driver.watcher.random_bits());
        let mut value = format!("{high:016x}{low:016x}:").into_bytes();
        value.extend_from_slice(&named.payload);
        let claim = Arc::new(Claim {
            context: named.context.clone(),
            key: named.key.clone(),
            value: value.into(),
            ttl: named.ttl,
            _busy: driver.watcher.idleness.keep_busy(),
            sent: Mutex::new(now(&named.context)),
            ended: driver.stop_token(),
            dropped: CancellationToken::new(),
            is_relied_on: AtomicBool::new(false),
            is_releasing: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
        });
        let (answer, answered) = oneshot::channel();
        driver.spawn(claim.run(answer));
        answered
    }

    /// Returns how much longer the holder may rely on the lock. Zero is final.
    pub(super) fn remaining(&self) -> Duration {
        let remaining = self.validity().saturating_sub(self.age());
        if remaining.is_zero() {
            self.lose();
        }
        if self.ended.is_cancelled() { Duration::ZERO } else { remaining }
    }

    /// Ends the holder's reliance. A lock that has lapsed unnoticed counts as lost.
    pub(super) fn end(&self) {
        self.remaining();
        self.ended.cancel();
    }

    /// Deletes the key if it is still this holder's, and returns whether it was.
    pub(super) async fn release(&self) -> Result<bool, Error> {
        self.end();
        let was_relied_on = self.is_relied_on.swap(false, Ordering::Relaxed);
        let delete = Delete::new(self.context.clone(), self.key.clone());
        let deleted = delete.if_value(self.value.clone()).await?;
        self.is_released.store(true, Ordering::Relaxed);
        if was_relied_on && !deleted.is_applied() {
            self.warn_of_loss();
        }
        Ok(deleted.is_applied())
    }

    /// Ends the claim against the holder's will, unless it has ended.
    fn lose(&self) {
        let is_news =
            !self.ended.is_cancelled() && self.is_relied_on.swap(false, Ordering::Relaxed);
        // First, because a log can block.
        self.ended.cancel();
        if is_news {
            self.warn_of_loss();
        }
    }

    fn warn_of_loss(&self) {
        let name = self.key.escape_ascii();
        tracing::warn!("the lock \"{name}\" was lost, so another holder may have it");
    }

    async fn run(self: Arc<Self>, answer: oneshot::Sender<Result<Option<Lock>, Error>>) {
        // If the runtime shuts down, nothing else would tell those who await the loss.
        let _end = self.ended.clone().drop_guard();
        let taken = self.take().await;
        let (is_taken, has_failed) = (matches!(taken, Ok(Some(_))), taken.is_err());
        self.is_relied_on.store(is_taken, Ordering::Relaxed);
        let lock = taken.map(|token| token.map(|token| Lock { claim: self.clone(), token }));
        // If the caller has gone, this drops the lock.
        drop(answer.send(lock));
        if is_taken {
            self.keep().await;
            // A holder that has lost the lock needs the rest of the TTL to stop its work.
            self.dropped.cancelled().await;
        }
        // A failed attempt may have written the key.
        if (is_taken || has_failed)
            && !self.is_released.load(Ordering::Relaxed)
            && let Err(error) = self.release().await
        {
            tracing::debug!(%error, "a lock was not released, and is left to expire");
        }
    }

    /// Writes the key if it is absent, and returns the token.
    async fn take(&self) -> Result<Option<Version>, Error> {
        let Cas::Applied(written) = self.put().if_absent().await? else { return Ok(None) };
        if self.age() >= self.renewal_interval() && !self.renew().await? {
            return Ok(None);
        }
        if self.remaining().is_zero() {
            let message = format!(
                "the cluster answers too slowly to hold a lock for {:?}: raise its ttl",
                self.ttl
            );
            return Err(Error::unsent(ErrorKind::TimedOut, message));
        }
        Ok(Some(written.version))
    }

    /// Renews the lock until it ends.
    async fn keep(&self) {
        let lapse = async {
            while !self.remaining().is_zero() {
                sleep(self.remaining().min(CLOCK_CHECK_INTERVAL)).await;
            }
        };
        let renewals = async {
            loop {
                sleep(self.renewal_interval().saturating_sub(self.age())).await;
                match self.renew().await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        tracing::warn!(%error, "cannot renew a lock");
                        sleep(RETRY_PAUSE).await;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            () = self.ended.cancelled() => {}
            () = lapse => {}
            () = renewals => {}
        }
        self.lose();
    }

    /// Restarts the TTL. Returns false if the key is no longer this holder's.
    async fn renew(&self) -> Result<bool, Error> {
        let sent = now(&self.context);
        let is_renewed = self.put().if_value(self.value.clone()).await?.is_applied();
        if is_renewed {
            *self.sent.lock() = sent;
        }
        Ok(is_renewed)
    }

    fn put(&self) -> Put {
        Put::new(self.context.clone(), self.key.clone(), self.value.clone()).ttl(self.ttl)
    }

    fn age(&self) -> Duration {
        let sent = *self.sent.lock();
        now(&self.context).since(sent)
    }

    /// Returns how long a write lets the holder rely on the lock. The holder's clock may lose 1 %,
    /// and the leaders that write the key and judge its expiry may each be two clock bounds off.
    fn validity(&self) -> Duration {
        (self.ttl - self.ttl / 100).saturating_sub(CLOCK_BOUND * 4)
    }

    /// Leaves two thirds of the validity for a renewal's retries.
    fn renewal_interval(&self) -> Duration {
        self.validity() / 3
    }
}

fn now(context: &CallContext) -> Moment {
    Moment::now(context.driver.settings.cache.ignores_wall_clock)
}
