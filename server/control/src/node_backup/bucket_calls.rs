//! Calls a bucket for a controller outside this node's ring. A large object or answer travels in
//! chunks, and stays in memory in between.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::manifest::JSON_BYTES_MAX;
use coracle_backup::{Bucket, Error, Listing};
use coracle_proto::peer::bucket_failure::Kind;
use coracle_proto::peer::{self, BucketAnswer, BucketCall, BucketFailure, BucketVerb};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

/// Bytes of an object or answer in one message, which shares its connection with heartbeats.
pub(crate) const CHUNK_BYTES_MAX: usize = 256 << 10;
/// Bytes of all unfinished transfers: the largest manifest. Beyond them the node refuses, and the
/// controller tries another.
const HELD_BYTES_MAX: u64 = JSON_BYTES_MAX;
/// Time without a message after which a transfer is dropped, because its controller has given up.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The calls whose object or answer has further chunks, by transfer.
#[derive(Default)]
pub(crate) struct BucketCalls(Mutex<BTreeMap<u64, Transfer>>);

struct Transfer {
    /// The chunks so far of an object to put, or the whole body of an answer.
    bytes: Vec<u8>,
    /// The size that they will have.
    size: u64,
    heard_at: Instant,
}

impl BucketCalls {
    /// Answers one message. The error is this node's refusal, and not the bucket's.
    pub(crate) async fn answer(
        &self,
        bucket: &dyn Bucket,
        call: BucketCall,
    ) -> Result<BucketAnswer, String> {
        self.0.lock().retain(|_, it| it.heard_at.elapsed() < SILENCE_MAX);
        let name = call.name.as_str();
        let result = match call.verb() {
            BucketVerb::Put => match self.collect(&call)? {
                Some(object) => bucket.put(name, object).await.map(|()| Vec::new()),
                None => Ok(Vec::new()),
            },
            BucketVerb::Get => bucket.get(name, call.size).await.map(Vec::from),
            BucketVerb::List => bucket.list(name).await.map(encode_listing),
            BucketVerb::Size => bucket.size(name).await.map(|size| {
                let objects = size.map(|size| (String::new(), size)).into_iter().collect();
                encode_listing(Listing { folders: Vec::new(), objects })
            }),
            BucketVerb::Delete => bucket.delete(name).await.map(|()| Vec::new()),
            BucketVerb::Continue => {
                return self.send(call.transfer, self.take(call.transfer)?, call.offset);
            }
            BucketVerb::Unspecified => return Err("it does not know this call".to_owned()),
        };
        match result {
            Ok(body) => self.send(call.transfer, body, 0),
            Err(error) => {
                Ok(BucketAnswer { failure: Some(encode_failure(error)), ..Default::default() })
            }
        }
    }

    /// Adds a chunk to an object. Returns the object once it is whole.
    fn collect(&self, call: &BucketCall) -> Result<Option<Bytes>, String> {
        let mut bytes = if call.offset == 0 { Vec::new() } else { self.take(call.transfer)? };
        let end = call.offset.saturating_add(call.chunk.len() as u64);
        if bytes.len() as u64 != call.offset || end > call.size {
            return Err("it got a chunk out of order".to_owned());
        }
        bytes.extend_from_slice(&call.chunk);
        if end == call.size {
            return Ok(Some(bytes.into()));
        }
        self.hold(call.transfer, bytes, call.size).map(|()| None)
    }

    /// Returns the chunk of a body at `offset`, and keeps the body unless that is the last.
    fn send(&self, transfer: u64, body: Vec<u8>, offset: u64) -> Result<BucketAnswer, String> {
        let rest = body.get(offset as usize..).ok_or("it was asked for a chunk beyond the end")?;
        let chunk = Bytes::copy_from_slice(&rest[..rest.len().min(CHUNK_BYTES_MAX)]);
        let (size, is_last) = (body.len() as u64, chunk.len() == rest.len());
        if !is_last {
            self.hold(transfer, body, size)?;
        }
        Ok(BucketAnswer { chunk, size, failure: None })
    }

    fn hold(&self, transfer: u64, bytes: Vec<u8>, size: u64) -> Result<(), String> {
        let mut transfers = self.0.lock();
        if transfers.values().map(|it| it.size).fold(size, u64::saturating_add) > HELD_BYTES_MAX {
            return Err(format!("its transfers would exceed {} MiB", HELD_BYTES_MAX >> 20));
        }
        transfers.insert(transfer, Transfer { bytes, size, heard_at: Instant::now() });
        Ok(())
    }

    fn take(&self, transfer: u64) -> Result<Vec<u8>, String> {
        let found = self.0.lock().remove(&transfer);
        found.map(|it| it.bytes).ok_or_else(|| "it has dropped the earlier chunks".to_owned())
    }
}

fn encode_listing(listing: Listing) -> Vec<u8> {
    let objects = listing.objects.into_iter().map(|(name, size)| peer::ListedObject { name, size });
    peer::BucketListing { folders: listing.folders, objects: objects.collect() }.encode_to_vec()
}

fn encode_failure(error: Error) -> BucketFailure {
    let (object, kind) = match error {
        Error::Missing { object } => (object, Kind::Missing(true)),
        Error::Damaged { object, why } => (object, Kind::Damaged(why)),
        Error::Denied { object, why } => (object, Kind::Denied(why)),
        Error::Unavailable { object, why } => (object, Kind::Unavailable(why)),
        // No bucket reports a missing key, since only the caller decrypts.
        Error::NoKey { .. } | Error::Invalid(_) => {
            (String::new(), Kind::Invalid(error.to_string()))
        }
    };
    BucketFailure { object, kind: Some(kind) }
}

/// Returns the error of a node's bucket. One that this version does not know may pass.
pub(crate) fn decode_failure(failure: BucketFailure) -> Error {
    let object = failure.object;
    match failure.kind {
        Some(Kind::Missing(_)) => Error::Missing { object },
        Some(Kind::Damaged(why)) => Error::Damaged { object, why },
        Some(Kind::Denied(why)) => Error::Denied { object, why },
        Some(Kind::Unavailable(why)) => Error::Unavailable { object, why },
        Some(Kind::Invalid(why)) => Error::Invalid(why),
        None => Error::Unavailable { object, why: "the cause is unknown".to_owned() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(transfer: u64, offset: u64, size: u64) -> BucketCall {
        BucketCall { transfer, offset, size, chunk: "ab".into(), ..Default::default() }
    }

    #[test]
    fn only_chunks_in_order_make_an_object_and_memory_is_bounded() {
        let calls = BucketCalls::default();
        assert_eq!(calls.collect(&put(1, 0, 4)), Ok(None));
        assert_eq!(calls.collect(&put(1, 2, 4)), Ok(Some("abab".into())));
        assert!(calls.collect(&put(1, 2, 4)).unwrap_err().contains("dropped"));
        assert_eq!(calls.collect(&put(2, 0, 6)), Ok(None));
        assert!(calls.collect(&put(2, 4, 6)).unwrap_err().contains("out of order"));
        assert_eq!(calls.collect(&put(3, 0, HELD_BYTES_MAX)), Ok(None));
        assert!(calls.collect(&put(4, 0, 4)).unwrap_err().contains("512 MiB"));
        assert_eq!(calls.collect(&put(5, 0, 2)), Ok(Some("ab".into())), "one chunk needs no room");
    }
}
