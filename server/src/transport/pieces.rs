//! Defines the window marks, receipts and pieces of a paced connection, and joins pieces to
//! requests.
//!
//! Each is a `GroupMessage` with call id 0, which no request has:
//!
//! | message | shard | meaning |
//! |---|---|---|
//! | mark | [`MARK_SHARD`] | asks for a receipt |
//! | receipt | | the response to a mark: everything before it has arrived |
//! | piece | the request's | precedes the body of the shard's next request |
//! | empty piece | the request's | discards the shard's pieces |

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use coracle_proto::peer::GroupMessage;

use super::frame::LinkError;
use super::message::{Connection, Item};

/// The call id of marks, receipts and pieces.
pub(super) const NO_CALL: u64 = 0;
/// The shard of marks, which no cluster has.
const MARK_SHARD: u64 = u64::MAX;
/// Maximum bytes of incomplete requests, more than a correct sender has in flight. Beyond it the
/// connection is closed.
const INCOMPLETE_BYTES_MAX: usize = 2 * Connection::Appends.bytes_max();

pub(super) fn mark() -> Item {
    piece(MARK_SHARD, Bytes::new())
}

pub(super) fn is_mark(message: &GroupMessage) -> bool {
    message.call == NO_CALL && message.shard == MARK_SHARD
}

pub(super) fn receipt() -> Item {
    Item::Group(GroupMessage { call: NO_CALL, answer: true, ..Default::default() })
}

pub(super) fn piece(shard: u64, body: Bytes) -> Item {
    Item::Group(GroupMessage { call: NO_CALL, shard, body, ..Default::default() })
}

/// The incomplete requests of one accepted connection.
#[derive(Default)]
pub(super) struct Joiner {
    by_shard: BTreeMap<u64, Vec<Bytes>>,
    bytes: usize,
}

impl Joiner {
    /// Stores a piece, or returns a request with its whole body.
    pub(super) fn join(
        &mut self,
        mut message: GroupMessage,
    ) -> Result<Option<GroupMessage>, LinkError> {
        if message.call == NO_CALL && !message.body.is_empty() {
            self.bytes += message.body.len();
            if self.bytes > INCOMPLETE_BYTES_MAX {
                return Err(LinkError::TooLarge { bytes: self.bytes, max: INCOMPLETE_BYTES_MAX });
            }
            self.by_shard.entry(message.shard).or_default().push(message.body);
            return Ok(None);
        }
        let pieces = self.by_shard.remove(&message.shard).unwrap_or_default();
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        self.bytes -= bytes;
        if message.call == NO_CALL {
            return Ok(None);
        }
        if bytes > 0 {
            let mut body = BytesMut::with_capacity(bytes + message.body.len());
            for piece in pieces.iter().chain([&message.body]) {
                body.extend_from_slice(piece);
            }
            message.body = body.freeze();
        }
        Ok(Some(message))
    }
}
