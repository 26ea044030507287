//! Streams the changes of a range as events, optionally after a snapshot of it. `raw` keeps the
//! stream open through failures.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::{feed, v1};
use futures_util::stream::{BoxStream, try_unfold};
use futures_util::{Stream, StreamExt, TryStreamExt};

use crate::answer::{Entry, KeyValue, Version};
use crate::error::Error;
use crate::request::CallContext;
use crate::scan::{KeyRange, ScanStream};
use crate::snapshot::{Reach, Snapshot};

mod resume_point;
mod raw;

pub(crate) use raw::{OnOutage, RawWatch};

/// Builder of a watch, which streams the changes of a range. By default it starts from now on.
#[must_use = "a watch begins when its stream is polled"]
pub struct Watch {
    context: CallContext,
    request: v1::WatchRequest,
    after: Option<Version>,
    with_snapshot: bool,
    on_outage: OnOutage,
    /// The range is empty. Tracked here because an empty end means unbounded on the wire.
    is_empty: bool,
}

/// An item of a [`WatchStream`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Event {
    /// A put or a deletion. Those of one entity arrive in the order of their versions; different
    /// entities have no order.
    Change(Change),
    /// Every change up to this version has arrived. Pass it to [`Watch::after`] to resume. The
    /// first one names the start of the watch, and each later one is higher.
    Resolved(Version),
}

/// A put or a deletion of one key. Expiry is no change: the put carries its time.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Change {
    /// The key. Like the values, it shares the response's buffer: copy what you keep for long.
    pub key: Bytes,
    /// Version of the write. All changes of an atomic batch share it.
    pub version: Version,
    /// The new entry; `None` for a deletion.
    pub entry: Option<Entry>,
    /// The replaced entry, if [`Watch::with_before`] asked for it and the key was present.
    pub before: Option<Entry>,
    /// Whether `before` lacks its value, because the response would have been too large.
    pub before_left_out: bool,
}

/// The events of a watch. It ends only after an error.
///
/// If its node fails, it resumes on another one. Changes above the last [`Event::Resolved`] may
/// then come again, in their order; none is missing.
#[must_use = "a watch begins when its stream is polled"]
pub struct WatchStream {
    events: BoxStream<'static, Result<Event, Error>>,
}

impl Watch {
    pub(crate) fn new(context: CallContext, range: impl KeyRange) -> Watch {
        let (start, end) = range.bounds();
        let is_empty = end.as_ref().is_some_and(|end| *end <= start);
        let request = v1::WatchRequest {
            keyspace: context.keyspace.as_ref().to_owned(),
            start,
            end: end.unwrap_or_default(),
            ..Default::default()
        };
        let on_outage = OnOutage::Wait;
        Watch { context, request, after: None, with_snapshot: false, on_outage, is_empty }
    }

    /// Restricts the range to keys with this prefix.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Watch {
        self.request.prefix = prefix.into();
        self
    }

    /// Starts with the changes above `version`, which must not be 0. Fails with
    /// [`ErrorKind::VersionGone`](crate::ErrorKind::VersionGone) if the keyspace's history does not
    /// reach back that far; see [`Error::oldest_version`].
    pub fn after(mut self, version: Version) -> Watch {
        self.after = Some(version);
        self
    }

    /// Starts with the range's entries at one version, as changes in key order. The first
    /// [`Event::Resolved`] follows them and names that version. Excludes [`Watch::after`].
    pub fn with_snapshot(mut self) -> Watch {
        self.with_snapshot = true;
        self
    }

    /// Also reports the entry that each change replaced.
    pub fn with_before(mut self) -> Watch {
        self.request.with_before = true;
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Watch {
        self.request.keys_only = true;
        self
    }

    /// Sets how long the client tries to open the watch, at the start and after each failure.
    /// By default the start has the operation timeout, and an open watch waits out any outage.
    pub fn timeout(mut self, timeout: Duration) -> Watch {
        (self.context.timeout, self.on_outage) = (Some(timeout), OnOutage::Fail);
        self
    }

    /// Returns the stream of events. The watch opens when the stream is first polled: to miss no
    /// later write, wait for the first [`Event::Resolved`].
    pub fn stream(self) -> WatchStream {
        let opening = futures_util::stream::once(self.open());
        let events = opening.map_ok(|reader| try_unfold(reader, Reader::step)).try_flatten();
        WatchStream { events: events.boxed() }
    }

    async fn open(mut self) -> Result<Reader, Error> {
        self.check()?;
        let mut entries = None;
        if self.with_snapshot {
            let snapshot = Snapshot::take(self.context.clone(), Reach::OwnRing).await?;
            self.after = Some(snapshot.version());
            entries = Some(self.scan(&snapshot));
        }
        self.request.after_version = self.after.map_or(0, |version| version.0);
        let raw = RawWatch::new(self.context, self.request, self.on_outage);
        Ok(Reader { entries, raw, buffered: VecDeque::new(), resolved: None })
    }

    fn check(&self) -> Result<(), Error> {
        if self.after == Some(Version(0)) {
            return Err(Error::invalid("there is no version 0: leave it out to watch from now on"));
        }
        if self.after.is_some() && self.with_snapshot {
            return Err(Error::invalid("a watch takes `after` or `with_snapshot`, not both"));
        }
        let checked = match self.is_empty {
            true => Err(feed::empty_range()),
            false => feed::check_watch(&self.request),
        };
        checked.map_err(|fault| Error::from_fault(fault, 0, false))
    }

    fn scan(&self, snapshot: &Snapshot) -> ScanStream {
        let v1::WatchRequest { start, end, prefix, keys_only, .. } = self.request.clone();
        let scan = if end.is_empty() { snapshot.scan(start..) } else { snapshot.scan(start..end) };
        let scan = if keys_only { scan.keys_only() } else { scan };
        scan.prefix(prefix).stream()
    }
}

impl Stream for WatchStream {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.as_mut().poll_next(context)
    }
}

impl Change {
    pub(crate) fn from_wire(change: v1::Change) -> Change {
        Change {
            key: change.key,
            version: Version(change.version),
            entry: change.entry.map(Entry::from_wire),
            before: change.before.map(Entry::from_wire),
            before_left_out: change.before_left_out,
        }
    }

    fn from_snapshot(pair: KeyValue) -> Change {
        let KeyValue { key, value, version, expires_at_ms } = pair;
        let entry = Some(Entry { value, version, expires_at_ms });
        Change { key, version, entry, before: None, before_left_out: false }
    }
}

/// A watch in progress.
struct Reader {
    /// The rest of the snapshot.
    entries: Option<ScanStream>,
    raw: RawWatch,
    /// The rest of the last response.
    buffered: VecDeque<Event>,
    /// The last resolved version that was buffered.
    resolved: Option<Version>,
}

impl Reader {
    async fn step(mut self) -> Result<Option<(Event, Reader)>, Error> {
        if let Some(entries) = &mut self.entries {
            if let Some(pair) = entries.try_next().await? {
                return Ok(Some((Event::Change(Change::from_snapshot(pair)), self)));
            }
            self.entries = None;
        }
        loop {
            if let Some(event) = self.buffered.pop_front() {
                return Ok(Some((event, self)));
            }
            let response = self.raw.next().await?;
            let changes = response.changes.into_iter().map(Change::from_wire);
            self.buffered.extend(changes.map(Event::Change));
            let resolved = Version(response.resolved_version);
            if self.resolved < Some(resolved) {
                self.resolved = Some(resolved);
                self.buffered.push_back(Event::Resolved(resolved));
            }
        }
    }
}
