//! Elects one leader among processes: a named lock whose holder publishes a value.

use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, try_unfold};
use futures_util::{Stream, StreamExt};

use crate::client::{Client, Keyspace};
use crate::error::Error;
use crate::lock::{KeyWatch, Lock, NamedLock, TTL_DEFAULT, is_passing, payload_of};
use crate::request::Get;

/// A named election, for candidates and observers. Cheap to clone.
#[derive(Clone)]
#[must_use = "call campaign, leader or observe"]
pub struct Election {
    lock: NamedLock,
}

/// A won election. It is a [`Lock`], with its token, guard and renewals.
#[derive(Debug)]
#[must_use = "dropping a leadership resigns it"]
pub struct Leadership(Lock);

/// The values of an election's leaders; `None` while there is no leader. It ends only after an
/// error.
#[must_use = "a stream does nothing unless polled"]
pub struct Leaders {
    values: BoxStream<'static, Result<Option<Bytes>, Error>>,
}

impl Client {
    /// See [`Keyspace::election`].
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        self.default.election(name)
    }
}

impl Keyspace {
    /// Names an election, which is the key `name` of this keyspace.
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        Election { lock: self.lock(name, TTL_DEFAULT) }
    }
}

impl Election {
    /// Sets how long a dead leader stays in office: by default [`TTL_DEFAULT`], and at least
    /// [`TTL_MIN`](crate::lock::TTL_MIN).
    pub fn ttl(mut self, ttl: Duration) -> Election {
        self.lock.ttl = ttl;
        self
    }

    /// Waits to become the leader, like [`NamedLock::acquire`]. Observers then see `value`, such as
    /// an address.
    pub async fn campaign(&self, value: impl Into<Bytes>) -> Result<Leadership, Error> {
        let candidate = self.candidate(value);
        candidate.acquire().await.map(Leadership)
    }

    /// Returns the lock that [`Election::campaign`] waits for, to try it once or with a deadline.
    pub fn candidate(&self, value: impl Into<Bytes>) -> NamedLock {
        NamedLock { payload: value.into(), ..self.lock.clone() }
    }

    /// Reads the current leader's value.
    pub async fn leader(&self) -> Result<Option<Bytes>, Error> {
        let entry = Get::new(self.lock.context.clone(), self.lock.key.clone()).await?;
        Ok(entry.map(|entry| payload_of(&entry.value)))
    }

    /// Yields the current leader's value, then one item for each change of leader. It may lag and
    /// skip leaders, but never goes back. It waits out outages of the cluster.
    pub fn observe(&self) -> Leaders {
        let watch = KeyWatch::new(self.lock.context.clone(), self.lock.key.clone());
        Leaders { values: try_unfold(Observer { watch, last: None }, Observer::step).boxed() }
    }
}

impl Leadership {
    /// Steps down, so that another candidate wins at once. See [`Lock::release`].
    pub async fn resign(&self) -> Result<bool, Error> {
        self.0.release().await
    }
}

impl Deref for Leadership {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.0
    }
}

impl Stream for Leaders {
    type Item = Result<Option<Bytes>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.values.as_mut().poll_next(context)
    }
}

/// An observation in progress.
struct Observer {
    watch: KeyWatch,
    /// The key's value at the last item, with the holder's id; `None` before the first item.
    last: Option<Option<Bytes>>,
}

impl Observer {
    async fn step(mut self) -> Result<Option<(Option<Bytes>, Observer)>, Error> {
        loop {
            let value = match self.watch.next().await {
                Ok(entry) => entry.map(|entry| entry.value),
                Err(error) if is_passing(&error) => continue,
                Err(error) => return Err(error),
            };
            if self.last.as_ref() != Some(&value) {
                let payload = value.as_ref().map(payload_of);
                self.last = Some(value);
                return Ok(Some((payload, self)));
            }
        }
    }
}
