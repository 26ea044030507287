//! Sends a write with a fixed request id over plain gRPC, to repeat it after the restore. The
//! client library would take a new id.

use std::time::Duration;

use bytes::Bytes;
use coracle_jepsen_check::ledger::{Ack, Change, Fate, Ledger};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::{PutRequest, RequestId};
use tonic::transport::Endpoint;

use super::load::DEFAULT;
use crate::cluster::operator::now_ms;

const KEY: &str = "retried";
const VALUE: Bytes = Bytes::from_static(b"once");
const TIMEOUT: Duration = Duration::from_secs(20);

/// A put that keeps its request id.
pub(super) struct RawPut(PutRequest);

impl RawPut {
    /// Creates a put with a new request id.
    pub(super) fn new(client: u64) -> RawPut {
        let id = RequestId { client, sequence: 1, birth: now_ms(), lowest_unanswered: 1 };
        RawPut(PutRequest {
            keyspace: DEFAULT.to_owned(),
            key: KEY.into(),
            value: VALUE,
            request_id: Some(id),
            ..PutRequest::default()
        })
    }

    /// Sends it twice to the original cluster, which must apply it once, and records it.
    pub(super) async fn apply(&self, address: &str, ledger: &Ledger) -> Result<(), String> {
        let began = ledger.begin(KEY, Change::put(VALUE).effect());
        let (first, second) = (self.send(address).await?, self.send(address).await?);
        let Some(version) = first.ok().filter(|_| first == second) else {
            return Err(format!("a raw put and its retry returned {first:?} and {second:?}"));
        };
        ledger.end(KEY, began, Fate::Acknowledged(Ack { version, ..Ack::default() }));
        Ok(())
    }

    /// Returns the write's version, or the reason for the failure.
    pub(super) async fn send(&self, address: &str) -> Result<Result<u64, Reason>, String> {
        let failed = |error: tonic::transport::Error| format!("connect to {address}: {error}");
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
        let channel = endpoint.timeout(TIMEOUT).connect().await.map_err(failed)?;
        Ok(match KvServiceClient::new(channel).put(self.0.clone()).await {
            Ok(response) => Ok(response.into_inner().version),
            Err(status) => Err(Fault::from_status(&status).reason),
        })
    }
}
