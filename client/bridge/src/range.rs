//! Defines the range of keys that a scan, a delete or a watch covers.

use bytes::Bytes;
use coracle_client::scan::KeyRange;

/// The keys that lie within the bounds and have the prefix. The default is all keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Range {
    /// Inclusive start; empty for none.
    pub start: Bytes,
    /// Exclusive end. An end at or before the start makes the range empty.
    pub end: Option<Bytes>,
    /// Prefix of all keys; empty for none.
    pub prefix: Bytes,
}

impl KeyRange for &Range {
    fn bounds(self) -> (Bytes, Option<Bytes>) {
        (self.start.clone(), self.end.clone())
    }
}
