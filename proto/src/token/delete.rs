//! Defines the resume token of a delete-range: its fixed version, the active arcs with their resume
//! keys, and the start of the untouched part of the ring.
//!
//! The token names arcs instead of shards, so it stays valid on any node across splits, merges and
//! moves. It needs no request id: resuming repeats the work since the last reported step, and finds
//! no keys there at or below its version.

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::Xxh3;

use super::{KIND_DELETE, TokenError, begin_frame, finish_frame, open_frame};
use crate::limits::{DELETE_RANGE_ARCS_MAX, DELETE_TOKEN_BYTES_MAX, KEY_BYTES_MAX};
use crate::ring::Arc;
use crate::shard_map::KeyspaceId;
use crate::v1;

/// Progress of a delete-range.
///
/// Invariants: `open_arcs` are in ring order, disjoint, below `rest`, and at most
/// [`DELETE_RANGE_ARCS_MAX`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteToken {
    /// The keyspace to delete from.
    pub keyspace: KeyspaceId,
    /// Hash of the range: see [`DeleteToken::check`].
    pub digest: u64,
    /// Keys with a newer version survive. 0 until the version is fixed; such a token is never used
    /// for a step or encoded.
    pub version: u64,
    /// The arcs in progress.
    pub open_arcs: Vec<ArcCursor>,
    /// Start of the untouched part of the ring; `None` if there is none.
    pub rest: Option<u64>,
}

/// An arc in progress, whose keys below `from` are done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArcCursor {
    /// The arc.
    pub arc: Arc,
    /// Key to resume from; empty means the first key.
    pub from: Bytes,
}

impl DeleteToken {
    /// Returns the initial token for the whole ring.
    pub fn begin(request: &v1::DeleteRangeRequest, keyspace: KeyspaceId) -> DeleteToken {
        let digest = digest(request);
        DeleteToken { keyspace, digest, version: 0, open_arcs: Vec::new(), rest: Some(0) }
    }

    /// Returns the initial token for one arc.
    pub fn of_arc(request: &v1::DeleteRangeRequest, keyspace: KeyspaceId, arc: Arc) -> DeleteToken {
        let open_arcs = vec![ArcCursor { arc, from: Bytes::new() }];
        DeleteToken { keyspace, digest: digest(request), version: 0, open_arcs, rest: None }
    }

    /// Returns whether the delete-range is complete.
    pub fn is_done(&self) -> bool {
        self.open_arcs.is_empty() && self.rest.is_none()
    }

    /// Opens an arc from `rest` to the end of `shard_arc`, which must contain `rest`.
    pub fn open_next_arc(&mut self, shard_arc: Arc) {
        let Some(rest) = self.rest else { return };
        let end = shard_arc.end();
        self.rest = (end != 0).then_some(end);
        let arc = Arc::new(rest, end).expect("the shard's arc contains `rest`");
        self.open_arcs.push(ArcCursor { arc, from: Bytes::new() });
    }

    /// Records a step on the open arc at `start` that covered the arc `covered`, up to the key
    /// `next` or completely. The part of the open arc beyond that arc is unchanged. Returns false,
    /// changing nothing, if no such open arc exists or `covered` does not contain its start.
    pub fn settle(&mut self, start: u64, covered: Arc, next: Option<Bytes>) -> bool {
        let at = self.open_arcs.iter().position(|open_arc| open_arc.arc.start().0 == start);
        let Some(at) = at.filter(|at| covered.contains(self.open_arcs[*at].arc.start())) else {
            return false;
        };
        let open_arc = self.open_arcs.remove(at);
        let beyond = open_arc.arc.split(crate::ring::Position(covered.end()));
        let (done, beyond) = match beyond.filter(|_| covered.end() != 0) {
            Some((done, beyond)) => (done, Some(beyond)),
            None => (open_arc.arc, None),
        };
        if let Some(beyond) = beyond {
            self.open_arcs.insert(at, ArcCursor { arc: beyond, from: open_arc.from });
        }
        if let Some(next) = next {
            self.open_arcs.insert(at, ArcCursor { arc: done, from: next });
        }
        self.merge_excess_open_arcs();
        true
    }

    /// Replaces the open arc at `start` with the open arcs that a step left. Returns false,
    /// changing nothing, if no such open arc exists.
    pub fn replace(&mut self, start: u64, remaining: Vec<ArcCursor>) -> bool {
        let Some(at) = self.open_arcs.iter().position(|open_arc| open_arc.arc.start().0 == start)
        else {
            return false;
        };
        self.open_arcs.splice(at..=at, remaining);
        self.merge_excess_open_arcs();
        true
    }

    /// Enforces the open arc limit by merging neighbours, which resume from the lower key.
    fn merge_excess_open_arcs(&mut self) {
        while self.open_arcs.len() > DELETE_RANGE_ARCS_MAX {
            let last = self.open_arcs.pop().expect("more than the limit");
            let previous = self.open_arcs.last_mut().expect("more than the limit");
            // The gap between them is done; repeating it finds no keys at or below the version.
            let arc = Arc::new(previous.arc.start().0, last.arc.end());
            previous.arc = arc.expect("arcs are in ring order");
            previous.from = previous.from.clone().min(last.from);
        }
    }

    /// Checks that the token belongs to this range. Step size and shard may differ.
    pub fn check(
        &self,
        request: &v1::DeleteRangeRequest,
        keyspace: KeyspaceId,
    ) -> Result<(), TokenError> {
        if self.keyspace != keyspace {
            return Err(TokenError::OtherDelete("keyspace"));
        }
        if self.digest != digest(request) {
            return Err(TokenError::OtherDelete("range"));
        }
        Ok(())
    }

    /// Encodes the token.
    ///
    /// # Panics
    /// If a resume key is more than one byte over the key size limit, or no version is fixed.
    pub fn encode(&self) -> Bytes {
        assert!(self.version > 0, "a delete token needs a fixed version");
        let keys: usize = self.open_arcs.iter().map(|open_arc| 20 + open_arc.from.len()).sum();
        let mut out = begin_frame(KIND_DELETE, 29 + keys);
        out.put_u32(self.keyspace.0);
        out.put_u64(self.digest);
        out.put_u64(self.version);
        out.put_u8(self.rest.is_some().into());
        out.put_u64(self.rest.unwrap_or(0));
        for open_arc in &self.open_arcs {
            assert!(open_arc.from.len() <= RESUME_KEY_BYTES_MAX, "an arc's resume key is too long");
            out.put_u64(open_arc.arc.start().0);
            out.put_u64(open_arc.arc.end());
            out.put_u32(open_arc.from.len() as u32);
            out.extend_from_slice(&open_arc.from);
        }
        finish_frame(out, DELETE_TOKEN_BYTES_MAX)
    }

    /// Decodes the output of [`DeleteToken::encode`]. Never panics.
    pub fn decode(token: &[u8]) -> Result<DeleteToken, TokenError> {
        let mut body = open_frame(KIND_DELETE, token, DELETE_TOKEN_BYTES_MAX)?;
        let (keyspace, digest) = (KeyspaceId(body.u32()?), body.u64()?);
        let version = body.u64()?;
        // In a log entry, the maximum version means no fence.
        if version == 0 || version == u64::MAX {
            return Err(TokenError::Damaged("no version"));
        }
        let (has_rest, rest) = (body.flag()?, body.u64()?);
        if !has_rest && rest != 0 {
            return Err(TokenError::Damaged("rest position without its flag"));
        }
        let mut open_arcs: Vec<ArcCursor> = Vec::new();
        // Lowest allowed start of the next open arc; `None` past the end of the ring.
        let mut start_min = Some(0);
        while !body.0.is_empty() {
            let (start, end) = (body.u64()?, body.u64()?);
            let arc = Arc::new(start, end)
                .filter(|_| start_min.is_some_and(|start_min| start_min <= start));
            let arc = arc.ok_or(TokenError::Damaged("arcs out of order"))?;
            start_min = (end != 0).then_some(end);
            let len = body.u32()? as usize;
            let (key, tail) =
                body.0.split_at_checked(len).ok_or(TokenError::Damaged("too short"))?;
            if len > RESUME_KEY_BYTES_MAX || open_arcs.len() == DELETE_RANGE_ARCS_MAX {
                return Err(TokenError::Damaged("too many arcs, or a key too long"));
            }
            open_arcs.push(ArcCursor { arc, from: Bytes::copy_from_slice(key) });
            body.0 = tail;
        }
        if has_rest && start_min.is_none_or(|start_min| rest < start_min) {
            return Err(TokenError::Damaged("arcs out of order"));
        }
        Ok(DeleteToken { keyspace, digest, version, open_arcs, rest: has_rest.then_some(rest) })
    }
}

/// Maximum size of a resume key: the successor of the longest key.
const RESUME_KEY_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// Hashes a range: XXH3-64 over each length-prefixed bound.
fn digest(request: &v1::DeleteRangeRequest) -> u64 {
    let mut hash = Xxh3::new();
    for bound in [&request.start, &request.end, &request.prefix] {
        hash.update(&(bound.len() as u64).to_be_bytes());
        hash.update(bound);
    }
    hash.digest()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn request() -> v1::DeleteRangeRequest {
        v1::DeleteRangeRequest { start: "a".into(), prefix: "p".into(), ..Default::default() }
    }

    fn arc(start: u64, end: u64) -> Arc {
        Arc::new(start, end).unwrap()
    }

    fn open_arc(start: u64, end: u64, from: &str) -> ArcCursor {
        ArcCursor { arc: arc(start, end), from: Bytes::copy_from_slice(from.as_bytes()) }
    }

    fn token(open_arcs: Vec<ArcCursor>, rest: Option<u64>) -> DeleteToken {
        DeleteToken { version: 9, open_arcs, rest, ..DeleteToken::begin(&request(), KeyspaceId(7)) }
    }

    #[test]
    fn the_ring_opens_arc_by_arc() {
        let mut token = DeleteToken::begin(&request(), KeyspaceId(7));
        token.open_next_arc(arc(0, 10));
        token.open_next_arc(arc(5, 20));
        assert_eq!(
            (token.open_arcs.clone(), token.rest),
            (vec![open_arc(0, 10, ""), open_arc(10, 20, "")], Some(20))
        );
        token.open_next_arc(arc(20, 0));
        token.open_next_arc(arc(20, 0));
        assert_eq!((token.open_arcs.len(), token.rest), (3, None));
        assert!(token.settle(10, arc(10, 20), None));
        assert!(token.settle(0, arc(0, 10), Some("k".into())));
        assert!(token.settle(20, arc(0, 0), None));
        assert_eq!(token.open_arcs, [open_arc(0, 10, "k")]);
        assert!(!token.is_done() && token.settle(0, arc(0, 10), None) && token.is_done());
    }

    #[test]
    fn a_step_on_part_of_an_open_arc_leaves_the_rest_as_it_was() {
        let mut split = token(vec![open_arc(0, 10, "c"), open_arc(10, 0, "")], None);
        assert!(!split.settle(0, arc(1, 10), None), "the step misses the arc's start");
        assert!(!split.settle(1, arc(0, 10), None), "no arc begins there");
        assert!(split.settle(0, arc(0, 4), Some("m".into())));
        assert_eq!(
            split.open_arcs,
            [open_arc(0, 4, "m"), open_arc(4, 10, "c"), open_arc(10, 0, "")]
        );
        assert!(split.settle(10, arc(2, 20), None));
        assert_eq!(
            split.open_arcs,
            [open_arc(0, 4, "m"), open_arc(4, 10, "c"), open_arc(20, 0, "")]
        );
    }

    #[test]
    fn excess_open_arcs_merge_at_the_lower_key() {
        let max = DELETE_RANGE_ARCS_MAX as u64;
        let mut open_arcs: Vec<_> = (0..max - 1).map(|at| open_arc(at, at + 1, "x")).collect();
        open_arcs.push(open_arc(max, max + 9, "k"));
        let mut token = token(open_arcs, Some(1 << 20));
        assert!(token.settle(max, arc(max, max + 1), Some("z".into())));
        assert_eq!(token.open_arcs.len(), DELETE_RANGE_ARCS_MAX);
        assert_eq!(token.open_arcs.last(), Some(&open_arc(max, max + 9, "k")));
        assert_eq!(DeleteToken::decode(&token.encode()), Ok(token));
    }

    #[test]
    fn golden_bytes() {
        let token = token(vec![open_arc(1, 2, "k")], Some(2));
        let head = b"d\x01\0\0\0\x07";
        let version = b"\0\0\0\0\0\0\0\x09";
        let tail = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\x01k";
        let framed = [&head[..], &token.digest.to_be_bytes(), version, tail].concat();
        let crc = crc32fast::hash(&framed).to_be_bytes();
        assert_eq!(token.encode(), [&framed[..], &crc].concat());
        assert_eq!(DeleteToken::decode(&token.encode()), Ok(token));
    }

    #[test]
    fn a_token_of_another_range_or_out_of_order_is_refused() {
        let good = token(vec![open_arc(0, 4, "")], Some(4));
        assert_eq!(good.check(&request(), KeyspaceId(7)), Ok(()));
        let other = v1::DeleteRangeRequest { end: "z".into(), ..request() };
        assert_eq!(good.check(&other, KeyspaceId(7)), Err(TokenError::OtherDelete("range")));
        assert_eq!(good.check(&request(), KeyspaceId(8)), Err(TokenError::OtherDelete("keyspace")));
        for bad in [
            token(vec![open_arc(4, 8, ""), open_arc(0, 4, "")], None),
            token(vec![open_arc(0, 8, ""), open_arc(4, 9, "")], None),
            token(vec![open_arc(0, 0, "")], Some(9)),
            token(vec![open_arc(0, 8, "")], Some(7)),
        ] {
            assert!(DeleteToken::decode(&bad.encode()).is_err(), "{bad:?}");
        }
        assert!(DeleteToken::decode(b"").is_err());
        // A token without a version would delete without a fence.
        for byte in [0, u8::MAX] {
            let mut none = good.encode().to_vec();
            none.truncate(none.len() - 4);
            none[14..22].fill(byte);
            none.extend(crc32fast::hash(&none).to_be_bytes());
            assert_eq!(DeleteToken::decode(&none), Err(TokenError::Damaged("no version")));
        }
    }

    proptest! {
        #[test]
        fn decoding_any_bytes_never_panics(body in prop::collection::vec(any::<u8>(), 0..80)) {
            let mut token = b"d\x01".to_vec();
            token.extend(body);
            token.extend(crc32fast::hash(&token).to_be_bytes());
            if let Ok(decoded) = DeleteToken::decode(&token) {
                prop_assert_eq!(decoded.encode(), token);
            }
        }
    }
}
