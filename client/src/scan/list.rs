//! Lists a range in pages of a fixed number of keys, each read by a scan of its own.
//!
//! If the keys lie on one shard, the first page goes through the pipeline like a get. A stream
//! reads the rest, if there is any, and all other lists.
//!
//! A cursor is URL-safe Base64, without padding, of the byte 1, the direction (0 ascending, 1
//! descending) and the last key. That of a query has the byte 2, and the key's position in the
//! index. All clients share this format. A cursor returns from browsers, so it is untrusted: it can
//! only narrow the range.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use coracle_proto::reason::metadata;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};

use super::Scan;
use crate::answer::KeyValue;
use crate::driver::Call;
use crate::error::Error;
use crate::mark::WriteMark;
use crate::request::Pending;
use crate::resume::Reading;
use crate::route::key_on_one_shard;
use crate::session::Consistency;

const RANGE_CURSOR: u8 = 1;
const QUERY_CURSOR: u8 = 2;

/// Maximum keys of a listing, which is held in memory as a whole. Beyond: `InvalidArgument`.
const LIST_KEYS_MAX: usize = 10_000;

/// Keys up to which a list may go through the pipeline, as many as one page likely holds. A longer
/// one is a stream, and so linearizable.
const PIPELINED_KEYS_MAX: u64 = 1_024;

/// The options of a list that a get has too.
#[derive(Clone, Copy)]
pub(super) struct Freshness {
    consistency: Consistency,
    any_replica: bool,
    /// `Some(None)` for a damaged mark.
    after_write: Option<Option<WriteMark>>,
}

impl Default for Freshness {
    fn default() -> Freshness {
        Freshness { consistency: Consistency::Linearizable, any_replica: false, after_write: None }
    }
}

/// One page of [`Scan::list`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Listing {
    /// Entries in scan order.
    pub entries: Vec<KeyValue>,
    /// The cursor of the next page; `None` if no key follows. It is URL-safe, and reveals the last
    /// key, and in a query its fields.
    pub cursor: Option<String>,
}

impl Scan {
    /// Lets [`Scan::list`] read as a get with this consistency does, if it takes up to 1,000 keys
    /// from one shard. Other reads of a range stay linearizable, whatever the handle's consistency.
    pub fn consistency(mut self, consistency: Consistency) -> Scan {
        self.freshness.consistency = consistency;
        self
    }

    /// Like [`Scan::consistency`], for
    /// [`Get::from_any_replica`](crate::request::Get::from_any_replica).
    pub fn from_any_replica(mut self) -> Scan {
        self.freshness.any_replica = true;
        self
    }

    /// Like [`Scan::consistency`], for [`Get::after_write`](crate::request::Get::after_write).
    pub fn after_write(mut self, mark: &str) -> Scan {
        self.freshness.after_write = Some(WriteMark::decode(mark));
        self
    }

    /// Returns the next `limit` keys, at most 10,000, after `cursor`, which is `None` or empty for
    /// the first page. It replaces [`Scan::limit`].
    ///
    /// A cursor never expires, because each page reads the newest state. A key that exists
    /// throughout is listed exactly once, in a query only if it also keeps its fields. For pages of
    /// one state, add [`Scan::at`].
    pub async fn list(mut self, limit: usize, cursor: Option<&str>) -> Result<Listing, Error> {
        if !(1..=LIST_KEYS_MAX).contains(&limit) {
            return Err(Error::invalid(format!("a list takes a limit of 1 to {LIST_KEYS_MAX}")));
        }
        let is_query = self.request.index.is_some();
        let head =
            [if is_query { QUERY_CURSOR } else { RANGE_CURSOR }, self.request.reverse.into()];
        let cursor = cursor.filter(|cursor| !cursor.is_empty());
        let last = cursor.map(|cursor| decode(cursor, head)).transpose()?;
        let repeats_last = last.as_ref().is_some_and(|last| self.continue_after(last));
        // One more key tells whether a page follows.
        let wanted = limit as u64 + 1 + u64::from(repeats_last);
        let mut found = self.limit(wanted).read_all().await?;
        found.retain(|pair| !repeats_last || Some(&pair.key) != last.as_ref());
        let cursor = (found.len() > limit).then(|| {
            let last = &found[limit - 1];
            encode(head, if is_query { &last.position } else { &last.key })
        });
        let entries = found.into_iter().take(limit).map(KeyValue::from_wire).collect();
        Ok(Listing { entries, cursor })
    }

    /// Narrows the scan to what follows a cursor. Returns whether it reads the last key again.
    fn continue_after(&mut self, last: &Bytes) -> bool {
        let v1::ScanRequest { start, end, reverse, index, .. } = &mut self.request;
        if let Some(query) = index {
            query.after = last.clone();
            return false;
        }
        // With a byte added, the last key could be too long for a bound.
        let repeats_last = !*reverse && *start <= *last;
        if repeats_last {
            *start = last.clone();
        } else if *reverse && (end.is_empty() || *last < *end) {
            *end = last.clone();
        }
        self.is_empty |= !end.is_empty() && *end <= *start;
        repeats_last
    }

    fn read_all(self) -> Pending<Vec<v1::KeyValue>> {
        Box::pin(async move {
            let (mut scan, mut found) = (self.ignoring_version(), Vec::new());
            if let Some(page) = scan.pipelined_page().await? {
                if page.done {
                    return Ok(page.entries);
                }
                (found, scan.request.resume_token) = (page.entries, page.resume_token);
            }
            let mut pager = scan.pager(Some(Reading::ToEnd));
            while let Some(page) = pager.next_page().await? {
                found.extend(page.entries);
            }
            Ok(found)
        })
    }

    /// Reads the first page like a get. Returns `None` unless the keys lie on one shard.
    async fn pipelined_page(&self) -> Result<Option<v1::ScanResponse>, Error> {
        let Some(call) = self.pipelined_call() else { return Ok(None) };
        let driver = &self.context.driver;
        let has_split = |error: &Error| {
            error.fault().is_some_and(|fault| fault.text(metadata::FIELD) == Some("only_shard"))
        };
        match driver.call(call).await {
            Ok(Answer::Scan(page)) => {
                driver.cache.iter().for_each(|cache| cache.observe_scan(&self.request));
                Ok(Some(page))
            }
            Ok(_) => Err(Error::wrong_response(false)),
            Err(error) if has_split(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns `None` for an invalid scan too, which its stream then refuses.
    fn pipelined_call(&self) -> Option<Call> {
        let Scan { context, request, is_empty, freshness } = self;
        if *is_empty || !request.ignores_version || request.limit > PIPELINED_KEYS_MAX {
            return None;
        }
        limits::check_scan(request).ok()?;
        let route = context.driver.watcher.routes.table().route(&context.keyspace, b"").ok()?;
        let mut call = Call {
            keyspace: context.keyspace.clone(),
            key: key_on_one_shard(&route.map, request)?,
            operation: Operation::Scan(request.clone()),
            timeout: context.timeout,
            consistency: freshness.consistency,
            any_replica: freshness.any_replica,
            after_write: None,
        };
        if let Some(mark) = freshness.after_write {
            call.read_after(mark);
        }
        Some(call)
    }
}

/// Takes the format and the direction as `head`.
fn encode(head: [u8; 2], last: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode([&head[..], last].concat())
}

fn decode(cursor: &str, head: [u8; 2]) -> Result<Bytes, Error> {
    let bytes = URL_SAFE_NO_PAD.decode(cursor).unwrap_or_default();
    let bytes_max = match head {
        [QUERY_CURSOR, _] => limits::INDEX_ENTRY_BYTES_MAX,
        _ => limits::KEY_BYTES_MAX,
    };
    match bytes.strip_prefix(&head) {
        Some(last) if (1..=bytes_max).contains(&last.len()) => Ok(Bytes::copy_from_slice(last)),
        _ => Err(Error::invalid(
            "the cursor is damaged, or from another kind of list or the other direction: omit it \
             to get the first page",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_has_the_bytes_that_all_clients_share() {
        let heads = [[RANGE_CURSOR, 0], [RANGE_CURSOR, 1], [QUERY_CURSOR, 0], [QUERY_CURSOR, 1]];
        assert_eq!(heads.map(|head| encode(head, b"a")), ["AQBh", "AQFh", "AgBh", "AgFh"]);
        assert_eq!(decode("AQFh", heads[1]).unwrap(), "a");
        for wrong in ["AQFh", "AQA", "AgBh", "AQBh=", "?"] {
            assert!(decode(wrong, heads[0]).is_err(), "{wrong}");
        }
    }
}
