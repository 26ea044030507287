//! Lists a range in pages of a fixed number of keys, each read by a scan of its own.
//!
//! A cursor is URL-safe Base64, without padding, of the byte 1, the direction (0 ascending, 1
//! descending) and the last key. All clients share this format. A cursor returns from browsers, so
//! it is untrusted: it can only narrow the range.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use coracle_proto::limits;
use futures_util::TryStreamExt;

use super::Scan;
use crate::answer::KeyValue;
use crate::error::Error;

const CURSOR_FORMAT: u8 = 1;

/// Maximum keys of a listing, which is held in memory as a whole. Beyond: `InvalidArgument`.
const LIST_KEYS_MAX: usize = 10_000;

/// One page of [`Scan::list`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Listing {
    /// Entries in scan order.
    pub entries: Vec<KeyValue>,
    /// The cursor of the next page; `None` if no key follows. It is URL-safe, and reveals the last
    /// key.
    pub cursor: Option<String>,
}

impl Scan {
    /// Returns the next `limit` keys, at most 10,000, after `cursor`, which is `None` or empty for
    /// the first page. It replaces [`Scan::limit`].
    ///
    /// A cursor never expires, because each page reads the newest state. A key that exists
    /// throughout is listed exactly once. For pages of one state, add [`Scan::at`].
    pub async fn list(mut self, limit: usize, cursor: Option<&str>) -> Result<Listing, Error> {
        if !(1..=LIST_KEYS_MAX).contains(&limit) {
            return Err(Error::invalid(format!("a list takes a limit of 1 to {LIST_KEYS_MAX}")));
        }
        let reverse = self.request.reverse;
        let cursor = cursor.filter(|cursor| !cursor.is_empty());
        let last = cursor.map(|cursor| decode(cursor, reverse)).transpose()?;
        // One more key tells whether a page follows.
        let mut wanted = limit as u64 + 1;
        if let Some(last) = &last {
            let (start, end) = (&mut self.request.start, &mut self.request.end);
            if !reverse && *start <= *last {
                // The last key is read again: with a byte added, it could be too long for a bound.
                *start = last.clone();
                wanted += 1;
            } else if reverse && (end.is_empty() || *last < *end) {
                *end = last.clone();
            }
            self.is_empty |= !end.is_empty() && *end <= *start;
        }
        let mut entries: Vec<KeyValue> = self.limit(wanted).stream().try_collect().await?;
        entries.retain(|entry| Some(&entry.key) != last.as_ref());
        let cursor = (entries.len() > limit).then(|| encode(&entries[limit - 1].key, reverse));
        entries.truncate(limit);
        Ok(Listing { entries, cursor })
    }
}

fn encode(last: &[u8], reverse: bool) -> String {
    URL_SAFE_NO_PAD.encode([&[CURSOR_FORMAT, u8::from(reverse)][..], last].concat())
}

fn decode(cursor: &str, reverse: bool) -> Result<Bytes, Error> {
    let bytes = URL_SAFE_NO_PAD.decode(cursor).unwrap_or_default();
    match bytes.strip_prefix(&[CURSOR_FORMAT, u8::from(reverse)]) {
        Some(last) if limits::check_key(last).is_ok() => Ok(Bytes::copy_from_slice(last)),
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
        assert_eq!([encode(b"a", false), encode(b"a", true)], ["AQBh", "AQFh"]);
        assert_eq!(decode("AQFh", true).unwrap(), "a");
        for wrong in ["AQFh", "AQA", "AgBh", "AQBh=", "?"] {
            assert!(decode(wrong, false).is_err(), "{wrong}");
        }
    }
}
