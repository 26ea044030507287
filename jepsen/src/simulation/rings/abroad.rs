//! Makes the calls that leave a ring: plain gRPC calls that enter at any node, and batches over two
//! rings. They go to audited keyspaces, and their keys must reach no foreign disk either.

use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Operation, Outcome};
use coracle_jepsen_check::ledger::{Ack, Change, Fate};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use futures_util::future::try_join_all;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::Story;
use super::world::{Region, Ring};
use crate::disaster::{eventually, text};

/// Time after which a plain call is given up.
const TIMEOUT: Duration = Duration::from_secs(5);

const REFUSED: &str = "a batch over two rings fails with CROSS_RING";

type Kv = KvServiceClient<Channel>;

impl Story<'_> {
    /// Calls each ring through a node of each region, and tries a batch with another ring.
    pub(super) async fn call_abroad(&self) -> Result<(), String> {
        self.step("calls enter in both regions");
        let of_pair = async |(ring, region): (Ring, Region)| {
            let nodes = self.running_in(region);
            let at = nodes[self.below(nodes.len() as u64) as usize];
            let (kv, name) = (Kv::new(self.run.cluster.channel(at)), self.run.cluster.name(at));
            let rule = format!("any node serves plain calls: {name} for {ring}");
            eventually(&rule, async || self.put_and_read(kv.clone(), ring).await).await?;
            self.cross(kv, [ring, Ring::ALL[(ring as usize + 1 + region as usize) % 3]]).await
        };
        let pairs = Ring::ALL.into_iter().flat_map(|it| [(it, Region::Fra), (it, Region::Iad)]);
        try_join_all(pairs.map(of_pair)).await.map(drop)
    }

    async fn put_and_read(&self, mut kv: Kv, ring: Ring) -> Result<(), String> {
        let (name, ledger) = (self.travelling_key(ring), &self.log(ring).ledger);
        let (keyspace, key) = (ring.users(), Bytes::from(name.clone()));
        let began = ledger.begin(&name, Change::put(key.clone()).effect());
        let (value, put) = (key.clone(), v1::PutRequest::default());
        let put = v1::PutRequest { keyspace: keyspace.clone(), key: key.clone(), value, ..put };
        let written = answer(kv.put(put)).await.map_err(text);
        let fate = match &written {
            Ok(it) => Fate::Acknowledged(Ack { version: it.version, ..Ack::default() }),
            Err(why) => Fate::Failed(Outcome::Unknown, why.clone()),
        };
        ledger.end(&name, began, fate);
        written?;
        let get =
            v1::GetRequest { keyspace: keyspace.clone(), key: key.clone(), ..Default::default() };
        let entry = answer(kv.get(get)).await.map_err(text)?.entry;
        if entry.as_ref().is_none_or(|entry| entry.value != key) {
            return Err(format!("a get of {name} after its put finds {entry:?}"));
        }
        let scan = v1::ScanRequest { keyspace, prefix: key, ..Default::default() };
        let mut pages = answer(kv.scan(scan)).await.map_err(text)?;
        let page = timeout(TIMEOUT, pages.message()).await.map_err(text)?.map_err(text)?;
        match page.map_or(0, |page| page.entries.len()) {
            1 => Ok(()),
            count => Err(format!("a scan of {name} after its put finds {count} keys")),
        }
    }

    /// Sends a batch over two rings by plain gRPC, and by our client. Its keys are in no ledger, so
    /// the final comparison finds one that was written.
    async fn cross(&self, mut kv: Kv, rings: [Ring; 2]) -> Result<(), String> {
        let keys = rings.map(|ring| (ring.users(), Bytes::from(self.travelling_key(ring))));
        let items = keys.clone().map(|(keyspace, key)| {
            let put = v1::PutOperation { value: key.clone(), ..Default::default() };
            let kind = Some(v1::operation::Kind::Put(put));
            let operation = v1::Operation { key, condition: None, kind };
            v1::CommitItem { keyspace, kind: Some(v1::commit_item::Kind::Operation(operation)) }
        });
        let commit = v1::CommitRequest { items: items.into(), ..Default::default() };
        match answer(kv.commit(commit)).await {
            Err(status) if Fault::from_status(&status).reason == Reason::CrossRing => {}
            other => return Err(format!("{REFUSED}: a plain one over {rings:?} gets {other:?}")),
        }
        let client = self.client(rings[0])?;
        let puts = keys.map(|(keyspace, key)| Operation::put(key.clone(), key).keyspace(keyspace));
        match client.keyspace(rings[0].users()).batch(puts).await {
            Err(it) if it.reason() == Some("CROSS_RING") && it.outcome() == Outcome::NotApplied => {
            }
            other => return Err(format!("{REFUSED}: a client's over {rings:?} gets {other:?}")),
        }
        client.close().await;
        self.count("batch over two rings");
        Ok(())
    }

    /// Returns a new key, which is no prefix of another.
    fn travelling_key(&self, ring: Ring) -> String {
        format!("{}{}.", ring.travel_mark(), self.number())
    }
}

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let ended = timeout(TIMEOUT, call).await.map_err(|_| Status::deadline_exceeded("no answer"))?;
    ended.map(Response::into_inner)
}
