//! Lists a range in pages of a fixed number of keys, each read by a scan of its own.
//!
//! A cursor is URL-safe Base64, without padding, of the byte 1, the direction (0 ascending, 1
//! descending) and the last key. That of a query has the byte 2, and the key's position in the
//! index. All clients share this format. A cursor returns from browsers, so it is untrusted: it can
//! only narrow the range.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use coracle_proto::{limits, v1};

use super::Scan;
use crate::answer::KeyValue;
use crate::error::Error;
use crate::request::Pending;
use crate::resume::Reading;

const RANGE_CURSOR: u8 = 1;
const QUERY_CURSOR: u8 = 2;

/// Maximum keys of a listing, which is held in memory as a whole. Beyond: `InvalidArgument`.
const LIST_KEYS_MAX: usize = 10_000;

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
            let (mut pager, mut found) = (self.pager(Some(Reading::ToEnd)), Vec::new());
            while let Some(page) = pager.next_page().await? {
                found.extend(page.entries);
            }
            Ok(found)
        })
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
            "the cursor is not from a list in this direction: omit it to get the first page",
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
