//! Sends gets without a route or read options to a follower whose leaders run the other release.
//! The client library routes its gets, so those of the load are never forwarded in batches.

use coracle_proto::v1::GetRequest;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use futures_util::future::try_join_all;
use tokio::time::Instant;
use tonic::transport::Endpoint;

use super::extras::{OldProgram, TIMEOUT};
use crate::testbed::Testbed;

/// Concurrent gets; enough to share batches. Every other key is absent.
const KEYS: usize = 16;

/// Repeats [`check`] until leaders serve all gets. Right answers alone prove little, because a
/// follower reads by itself after a batch has failed.
pub(super) async fn check_forwarded(
    testbed: &Testbed<OldProgram>,
    at: usize,
) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while !check(testbed, at).await? {
        if Instant::now() >= deadline {
            return Err(format!("leaders do not serve the plain gets that reach n{}", at + 1));
        }
    }
    Ok(())
}

/// Writes keys, which plain gets at a node must then find. Returns whether other nodes served all.
pub(super) async fn check(testbed: &Testbed<OldProgram>, at: usize) -> Result<bool, String> {
    let key = |number: usize| format!("plain/{number}");
    let mut expected = vec![None; KEYS];
    for (number, entry) in expected.iter_mut().enumerate().step_by(2) {
        let put = testbed.cluster.client().put(key(number), key(number)).timeout(TIMEOUT);
        let written = put.await.map_err(|error| error.to_string())?;
        *entry = Some((key(number).into_bytes(), written.version.0));
    }
    let (node, address) = (testbed.id(at).await?, testbed.cluster.address(at));
    let failed = |error: tonic::transport::Error| format!("connect to n{node}: {error}");
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
    let channel = endpoint.timeout(TIMEOUT).connect().await.map_err(failed)?;
    let gets = (0..KEYS).map(|number| {
        let mut kv = KvServiceClient::new(channel.clone());
        let request = GetRequest { key: key(number).into(), ..GetRequest::default() };
        async move { kv.get(request).await.map_err(|status| format!("a plain get: {status}")) }
    });
    let mut is_forwarded = true;
    for (response, expected) in try_join_all(gets).await?.into_iter().zip(expected) {
        let response = response.into_inner();
        let found = response.entry.map(|entry| (entry.value.to_vec(), entry.version));
        if found != expected {
            return Err(format!("a plain get at n{node} found {found:?}, expected {expected:?}"));
        }
        is_forwarded &= response.served.is_some_and(|served| served.node != node.0);
    }
    Ok(is_forwarded)
}
