//! Defines the subset of etcd's `KV` and `Watch` gRPC services that the load needs, with the
//! published field numbers. Not generated, because only four methods and a few fields are used.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// A key with its value.
#[derive(Clone, PartialEq, Message)]
pub struct KeyValue {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The revision of its last write.
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    /// The value.
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
}

/// Reads a key, or `[key, range_end)`.
#[derive(Clone, PartialEq, Message)]
pub struct RangeRequest {
    /// The first key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Exclusive end of the range; empty for a single key.
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    /// Maximum number of keys; 0 for no limit.
    #[prost(int64, tag = "3")]
    pub limit: i64,
}

/// Response to a range request.
#[derive(Clone, PartialEq, Message)]
pub struct RangeResponse {
    /// Entries in key order.
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<KeyValue>,
}

/// Writes a key.
#[derive(Clone, PartialEq, Message)]
pub struct PutRequest {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// Response to a put.
#[derive(Clone, PartialEq, Message)]
pub struct PutResponse {}

/// One operation of a transaction.
#[derive(Clone, PartialEq, Message)]
pub struct RequestOp {
    /// The operation.
    #[prost(oneof = "Op", tags = "1, 2")]
    pub op: Option<Op>,
}

/// Type of a transaction operation.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Op {
    /// See [`RangeRequest`].
    #[prost(message, tag = "1")]
    Range(RangeRequest),
    /// See [`PutRequest`].
    #[prost(message, tag = "2")]
    Put(PutRequest),
}

/// The condition that a key's last write has a revision.
#[derive(Clone, PartialEq, Message)]
pub struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, tag = "6")]
    mod_revision: i64,
}

impl Compare {
    /// Requires that a key is as it was read.
    pub fn unchanged(read: KeyValue) -> Compare {
        // The target `MOD`. The default relation is equality.
        Compare { target: 2, key: read.key, mod_revision: read.mod_revision }
    }
}

/// A transaction.
#[derive(Clone, PartialEq, Message)]
pub struct TxnRequest {
    /// The conditions.
    #[prost(message, repeated, tag = "1")]
    pub compare: Vec<Compare>,
    /// The operations to run.
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<RequestOp>,
}

/// Response to one operation of a transaction.
#[derive(Clone, PartialEq, Message)]
pub struct ResponseOp {
    /// Set for a range request.
    #[prost(message, optional, tag = "1")]
    pub range: Option<RangeResponse>,
}

/// Response to a transaction.
#[derive(Clone, PartialEq, Message)]
pub struct TxnResponse {
    /// Whether the conditions held; always true without conditions.
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    /// Responses in request order.
    #[prost(message, repeated, tag = "3")]
    pub responses: Vec<ResponseOp>,
}

/// Opens a watch.
#[derive(Clone, PartialEq, Message)]
pub struct WatchRequest {
    /// The watched keys.
    #[prost(message, optional, tag = "1")]
    pub create: Option<WatchedRange>,
}

/// The keys `[key, range_end)`, from now on.
#[derive(Clone, PartialEq, Message)]
pub struct WatchedRange {
    /// The first key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Exclusive end of the range.
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
}

impl WatchRequest {
    /// Creates a request for the keys of text that have a prefix.
    pub fn of_prefix(prefix: Bytes) -> WatchRequest {
        // No UTF-8 text contains this byte.
        let range_end = [&prefix[..], b"\xff"].concat().into();
        WatchRequest { create: Some(WatchedRange { key: prefix, range_end }) }
    }
}

/// A response of a watch. The first one has no events.
#[derive(Clone, PartialEq, Message)]
pub struct WatchResponse {
    /// Whether the server has ended the watch.
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    /// The changes.
    #[prost(message, repeated, tag = "11")]
    pub events: Vec<Event>,
}

/// A change.
#[derive(Clone, PartialEq, Message)]
pub struct Event {
    /// The key with its new value.
    #[prost(message, optional, tag = "2")]
    pub kv: Option<KeyValue>,
}

/// A client of etcd's key-value and watch services. Clones share the connection.
#[derive(Clone)]
pub struct Kv {
    grpc: Grpc<Channel>,
    /// The timeout of each call but `watch`.
    pub timeout: Option<Duration>,
}

/// Creates a request with a timeout, which the server learns too.
pub fn timed<T>(message: T, timeout: Option<Duration>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    request
}

impl Kv {
    /// Creates a client on `channel`.
    pub fn new(channel: Channel) -> Kv {
        Kv { grpc: Grpc::new(channel).max_decoding_message_size(64 << 20), timeout: None }
    }

    /// See [`RangeRequest`]; linearizable, which is etcd's default.
    pub async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// See [`PutRequest`].
    pub async fn put(&mut self, request: PutRequest) -> Result<PutResponse, Status> {
        self.call("/etcdserverpb.KV/Put", request).await
    }

    /// See [`TxnRequest`].
    pub async fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.call("/etcdserverpb.KV/Txn", request).await
    }

    /// See [`WatchRequest`]. etcd continues a watch after the stream of requests has ended.
    pub async fn watch(
        &mut self,
        request: WatchRequest,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let ready = self.grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        let answer = self.grpc.server_streaming(Request::new(request), path, codec);
        answer.await.map(tonic::Response::into_inner)
    }

    async fn call<A, B>(&mut self, path: &'static str, request: A) -> Result<B, Status>
    where
        A: Message + Send + Sync + 'static,
        B: Message + Default + Send + Sync + 'static,
    {
        let ready = self.grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static(path);
        // The codec of our own calls, so that both loads cost the generator the same.
        let codec = coracle_proto::codec::Codec::<A, B>::default();
        let answer = self.grpc.unary(timed(request, self.timeout), path, codec);
        answer.await.map(tonic::Response::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_watches_matches_etcd() {
        let request = WatchRequest::of_prefix("k".into());
        assert_eq!(request.encode_to_vec(), b"\x0a\x07\x0a\x01k\x12\x02k\xff");
        // Header, then one event whose key has a revision.
        let answer = b"\x0a\x02\x08\x01\x5a\x0a\x12\x08\x0a\x01k\x18\x02\x2a\x01v";
        let kv = Some(KeyValue { key: "k".into(), mod_revision: 2, value: "v".into() });
        assert_eq!(WatchResponse::decode(&answer[..]).unwrap().events, [Event { kv }]);
    }

    #[test]
    fn encoding_matches_etcd() {
        let put = PutRequest { key: "k".into(), value: "v".into() };
        assert_eq!(put.encode_to_vec(), b"\x0a\x01k\x12\x01v");
        let txn =
            TxnRequest { compare: vec![], success: vec![RequestOp { op: Some(Op::Put(put)) }] };
        // success = 2, request_put = 2.
        assert_eq!(txn.encode_to_vec(), b"\x12\x08\x12\x06\x0a\x01k\x12\x01v");
        let range = RangeRequest { key: "k".into(), range_end: Bytes::new(), limit: 3 };
        assert_eq!(range.encode_to_vec(), b"\x0a\x01k\x18\x03");
        // A server's response: header, one key with revisions, count.
        let answer = b"\x0a\x02\x08\x01\x12\x0a\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\x01v\x20\x01";
        let mut answer = answer.to_vec();
        // The inner message's length: key, three numbers, value.
        answer[5] = 12;
        let answer = RangeResponse::decode(answer.as_slice()).unwrap();
        assert_eq!(answer.kvs, [KeyValue { key: "k".into(), mod_revision: 2, value: "v".into() }]);
    }
}
