//! Implements the gRPC access service: resolves keyspaces, authorizes and audits each request, and
//! passes it to the controller.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::credentials::Sha256;
use coracle_proto::peer::access_call::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use coracle_proto::v1::access_service_server::AccessService;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::{self, Role};
use coracle_proto::{limits, peer};
use coracle_server_control::ControlPlane;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::feed::letters;
use coracle_server_request::route::Router;
use coracle_server_security::access::{
    self, ALL_KEYSPACES, ALL_KEYSPACES_NAME, Access, Caller, Keys, Need, Rights, change,
};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::rings::prefix_warning;

/// Timeout of a controller request. Allows for a meta group election, yet is shorter than callers
/// wait, so that they get the cause of a failure.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(8);

/// The access service of a node in a cluster.
pub(crate) struct AccessApi {
    pub(crate) access: Arc<Access>,
    pub(crate) router: Arc<Router>,
    pub(crate) control: Arc<ControlPlane>,
}

#[tonic::async_trait]
impl AccessService for AccessApi {
    async fn get_policy(
        &self,
        request: Request<v1::GetPolicyRequest>,
    ) -> Result<Response<v1::GetPolicyResponse>, Status> {
        authorize_reading(&request)?;
        Ok(Response::new(self.call(Kind::GetPolicy, request.get_ref(), ALL_KEYSPACES).await?))
    }

    async fn change_policy(
        &self,
        request: Request<v1::ChangePolicyRequest>,
    ) -> Result<Response<v1::ChangePolicyResponse>, Status> {
        let caller = Caller::of(&request)?.clone();
        let (rights, action) = (caller.rights()?, caller.action());
        let Some(mut change) = request.into_inner().change else {
            rights.authorize_always(action, &Need::cluster(Role::Admin))?;
            let message = "the change is missing or unknown to this version";
            return Err(Fault::new(Reason::Unsupported, message).into());
        };
        // A grant must not go to a deleted keyspace whose name has been used again.
        self.router.refresh(Instant::now() + CONTROLLER_TIMEOUT).await;
        for keyspace in change::keyspaces_mut(&mut change) {
            let name = keyspace.as_ref().map(|keyspace| keyspace.name.as_str());
            // An empty name could mean the default keyspace or all of them.
            let name = name.filter(|name| !name.is_empty()).ok_or_else(|| {
                Fault::invalid("keyspace", "name the keyspace, or * for all keyspaces")
            })?;
            *keyspace = Some(self.resolve(name).await?);
        }
        let (policy, mut within) = (self.access.policy(), ALL_KEYSPACES);
        if is_safeguard_in_force(&change, &policy, &rights) {
            let revision = policy.revision;
            return Ok(Response::new(v1::ChangePolicyResponse { revision, ..Default::default() }));
        }
        for need in change::needs(&change, &policy) {
            rights.authorize_always(action, &need)?;
            if !rights.passes_always(&Need::cluster(Role::Admin)) {
                within = need.keyspace;
            }
        }
        let detail = change::describe(&change);
        let act = async {
            change::check(&change)?;
            let request = v1::ChangePolicyRequest { change: Some(change.clone()) };
            self.call(Kind::ChangePolicy, &request, within).await
        };
        let mut response: v1::ChangePolicyResponse = rights.audited(action, detail, act).await?;
        let map = self.router.map().current();
        response.warnings.extend(map.and_then(|map| prefix_warning(&map, &change)));
        Ok(Response::new(response))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        authorize_reading(&request)?;
        let request = request.into_inner();
        if request.role() == Role::Unspecified {
            return Err(Fault::invalid("role", "name the role to explain").into());
        }
        let keyspace = self.resolve(&request.keyspace).await?;
        let (role, keys) = (request.role(), Keys::Prefix(&request.key));
        let need = match role {
            Role::Monitor | Role::Operate => Need::cluster(role),
            _ => Need { role, keyspace: keyspace.id, keyspace_name: &keyspace.name, keys },
        };
        // The policy that this node applies, which also answers while the meta group is down.
        let policy = self.access.policy();
        let grant = access::explain(&policy.grants, &request.principal, &need);
        let grant = grant.map_err(|why| Fault::invalid("principal", why))?.cloned();
        let warnings = access::missing_credential(&policy, &request.principal);
        let (mode, warnings) = (self.access.mode().into(), warnings.into_iter().collect());
        Ok(Response::new(v1::ExplainResponse { grant, mode, warnings }))
    }

    async fn get_usage(
        &self,
        request: Request<v1::GetUsageRequest>,
    ) -> Result<Response<v1::GetUsageResponse>, Status> {
        authorize_reading(&request)?;
        Ok(Response::new(self.call(Kind::GetUsage, request.get_ref(), ALL_KEYSPACES).await?))
    }

    async fn record_erasure(
        &self,
        request: Request<v1::RecordErasureRequest>,
    ) -> Result<Response<v1::RecordErasureResponse>, Status> {
        let caller = Caller::of(&request)?;
        let (rights, action) = (caller.rights()?, caller.action());
        let v1::RecordErasureRequest { keyspace, prefix, letters, resume_token } =
            request.get_ref();
        let keyspace = self.resolve(keyspace).await?;
        let (keyspace_name, keys) = (keyspace.name.as_str(), Keys::Prefix(prefix));
        let need = Need { role: Role::Admin, keyspace: keyspace.id, keyspace_name, keys };
        rights.authorize(action, &need)?;
        if keyspace.id == ALL_KEYSPACES || !(1..=limits::KEY_BYTES_MAX).contains(&prefix.len()) {
            let message = "an erasure needs one keyspace, and a prefix no longer than a key";
            return Err(Fault::invalid("prefix", message).into());
        }
        // The prefix often names a person, so the audit log gets only its hash, like the record.
        let hash = Sha256::of(prefix);
        let detail = format!("erase {} bytes with hash {hash} in {keyspace_name}", prefix.len());
        if *letters {
            let act = self.erase_letters(keyspace_name, prefix, resume_token.clone());
            let resume_token = rights.audited(action, detail + ": dead letters", act).await?;
            let response = v1::RecordErasureResponse { resume_token, ..Default::default() };
            return Ok(Response::new(response));
        }
        let erasure = v1::Erasure {
            keyspace: Some(keyspace.clone()),
            prefix_length: prefix.len() as u32,
            prefix_hash: Bytes::copy_from_slice(&hash.0),
            erased_at_ms: 0,
        };
        let act = self.call(Kind::RecordErasure, &erasure, ALL_KEYSPACES);
        Ok(Response::new(rights.audited(action, detail, act).await?))
    }

    async fn list_erasures(
        &self,
        request: Request<v1::ListErasuresRequest>,
    ) -> Result<Response<v1::ListErasuresResponse>, Status> {
        authorize_reading(&request)?;
        Ok(Response::new(self.call(Kind::ListErasures, request.get_ref(), ALL_KEYSPACES).await?))
    }
}

/// Returns whether a keyspace's administrator asks for a revocation or for auditing that is in force.
/// Its restore needs to know that, and it may neither read the policy nor make such a change.
fn is_safeguard_in_force(change: &Change, policy: &v1::Policy, rights: &Rights) -> bool {
    if rights.passes_always(&Need::cluster(Role::Admin)) || !rights.administers_a_keyspace() {
        return false;
    }
    match change {
        Change::RevokeKey(key) => policy.revoked.iter().any(|it| it.key_hash == key.key_hash),
        &Change::SetAudit(v1::AuditRule { keyspace: Some(ref keyspace), reads, writes }) => {
            let id = keyspace.id;
            (id == ALL_KEYSPACES
                || rights.has(&Need { keyspace: id, ..Need::cluster(Role::Admin) }))
                && (reads || writes)
                && (!reads || rights.audits(id, false))
                && (!writes || rights.audits(id, true))
        }
        _ => false,
    }
}

fn authorize_reading<T>(request: &Request<T>) -> Result<(), Fault> {
    let caller = Caller::of(request)?;
    let rights = caller.rights()?;
    match rights.has_unguarded_policy() {
        true => Ok(()),
        false => rights.authorize(caller.action(), &Need::cluster(Role::Monitor)),
    }
}

impl AccessApi {
    async fn resolve(&self, name: &str) -> Result<v1::KeyspaceRef, Fault> {
        let name = if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name };
        let id = match name {
            ALL_KEYSPACES_NAME => ALL_KEYSPACES,
            _ => self.router.keyspace_id(name, &RequestContext::client(None)).await?,
        };
        Ok(v1::KeyspaceRef { name: name.to_owned(), id })
    }

    /// Deletes dead letters of an erased prefix from `start` on. Returns where to continue, which is
    /// empty at the end.
    async fn erase_letters(&self, name: &str, prefix: &[u8], start: Bytes) -> Result<Bytes, Fault> {
        let _permit = self.router.admission().admit(0)?;
        if start.is_empty() {
            self.router.refresh(Instant::now() + CONTROLLER_TIMEOUT).await;
        }
        let map = self.router.current_map()?;
        let Some(queues) = map.keyspace(name).and_then(|it| map.ring(it.ring).queues()) else {
            return Ok(Bytes::new());
        };
        let next = letters::erase(&self.router, &queues.name, (name, prefix), start).await?;
        Ok(next.unwrap_or_default())
    }

    async fn call<A: Message + Default>(
        &self,
        kind: fn(Bytes) -> Kind,
        request: &impl Message,
        within_keyspace: u32,
    ) -> Result<A, Fault> {
        let _permit = self.router.admission().admit(request.encoded_len() as u64)?;
        let kind = Some(kind(request.encode_to_vec().into()));
        let call = peer::AccessCall { kind, within_keyspace };
        self.control.access_call(call, Instant::now() + CONTROLLER_TIMEOUT).await
    }
}
