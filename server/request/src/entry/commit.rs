//! Authorizes, limits and audits a client's `Commit`, as one operation for each of its keyspaces.

use std::collections::BTreeMap;

use coracle_proto::reason::Fault;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use coracle_server_security::access::Rights;
use futures_util::future::BoxFuture;
use prost::Message;

use super::authorize::{PendingAudit, is_audited};
use crate::admission::Permit;
use crate::call::context::RequestContext;
use crate::call::error::mismatched;
use crate::route::Router;

impl Router {
    /// Like [`Router::serve_client`].
    pub(crate) fn serve_client_commit<'a>(
        &'a self,
        rights: &'a Rights,
        bytes: u64,
        request: v1::CommitRequest,
        ctx: &'a RequestContext,
    ) -> BoxFuture<'a, Result<(Answer, Permit), Fault>> {
        Box::pin(self.serve_client_commit_unboxed(rights, bytes, request, ctx))
    }

    async fn serve_client_commit_unboxed(
        &self,
        rights: &Rights,
        bytes: u64,
        mut request: v1::CommitRequest,
        ctx: &RequestContext,
    ) -> Result<(Answer, Permit), Fault> {
        limits::check_commit(&request.items)?;
        let mut by_name: BTreeMap<String, v1::CommitRequest> = BTreeMap::new();
        for item in &request.items {
            by_name.entry(item.keyspace.clone()).or_default().items.push(item.clone());
        }
        let (mut ids, mut shares) = (BTreeMap::new(), Vec::new());
        for (name, share) in by_name {
            let (share_bytes, share) = (share.encoded_len() as u64, Operation::Commit(share));
            let keyspace = self.authorize(rights, &share, ctx).await?.ok_or_else(mismatched)?;
            ids.insert(name, keyspace);
            shares.push((share, keyspace, share_bytes));
        }
        for (share, keyspace, share_bytes) in &shares {
            self.charge(rights, share, *keyspace, *share_bytes)?;
        }
        let keyspace_ids: Vec<u32> = request.items.iter().map(|item| ids[&item.keyspace]).collect();
        let _turn = self.take_turn(rights, keyspace_ids[0], bytes, ctx).await?;
        request.keyspace_ids = if rights.is_restricted() { keyspace_ids } else { Vec::new() };
        if let Some(id) = &mut request.request_id {
            rights.separate_id(id, ctx.id_secret);
        }
        let mut audits = Vec::new();
        for (share, keyspace, _) in shares {
            if is_audited(rights, &share, keyspace) {
                audits.push(PendingAudit::new(rights, &share));
            }
        }
        let served = self.admit_and_execute(bytes, Some(Operation::Commit(request)), ctx).await;
        for audit in &mut audits {
            audit.record(&served);
        }
        served
    }
}
