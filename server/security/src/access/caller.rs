//! Tracks the credential of one gRPC call, which may outlast the policy or the credential itself.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1::{Policy, Role};
use parking_lot::Mutex;
use tonic::Request;

use super::grant::Need;
use super::rights::Rights;
use super::state::Access;
use crate::tls::Channel;

/// The sender of one call. Cheap to clone.
#[derive(Clone)]
pub struct Caller(Arc<Call>);

struct Call {
    access: Arc<Access>,
    action: &'static str,
    channel: Channel,
    /// The `authorization` header.
    header: Option<Bytes>,
    rights: Mutex<Arc<Rights>>,
}

impl Caller {
    /// Authenticates the call of a method.
    pub fn new(
        access: &Arc<Access>,
        action: &'static str,
        channel: Channel,
        header: Option<&[u8]>,
    ) -> Result<Caller, Fault> {
        let rights = access.authenticate(action, &channel, header)?;
        if !rights.credential.principals.is_empty() {
            channel.mark_authenticated();
        }
        let (access, header) = (access.clone(), header.map(Bytes::copy_from_slice));
        Ok(Caller(Arc::new(Call { access, action, channel, header, rights: rights.into() })))
    }

    /// Returns the caller that the authentication layer attached. Without one, nothing is served.
    pub fn of<T>(request: &Request<T>) -> Result<&Caller, Fault> {
        request.extensions().get::<Caller>().ok_or_else(|| {
            Fault::new(Reason::Internal, "the request was not authenticated")
                .with_outcome(Outcome::NotApplied)
        })
    }

    /// Returns the method's name.
    pub fn action(&self) -> &'static str {
        self.0.action
    }

    /// Returns the caller's present rights. A stream calls this for each message.
    pub fn rights(&self) -> Result<Arc<Rights>, Fault> {
        let Call { access, action, channel, header, rights } = &*self.0;
        let mut rights = rights.lock();
        if !access.is_current(&rights, channel) {
            *rights = access.authenticate(action, channel, header.as_deref())?;
        }
        rights.counters.touch(rights.credential.starts_at_ms, rights.credential.expires_at_ms);
        Ok(rights.clone())
    }

    /// Returns whether an earlier result of [`Caller::rights`] still holds.
    pub fn is_current(&self, rights: &Rights) -> bool {
        self.0.access.is_current(rights, &self.0.channel)
    }

    /// Returns whether the caller would meet `need` if `policy` were in force.
    pub fn passes_under(&self, policy: Policy, need: &Need<'_>) -> bool {
        self.0.access.passes_under(policy, (&self.0.channel, self.0.header.as_deref()), need)
    }

    /// Authorizes and runs an administrative call. Audits it with its `request`, which must hold no
    /// secret, unless it only monitors.
    pub async fn administer<T>(
        &self,
        need: &Need<'_>,
        request: &(impl Debug + Sync),
        act: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let rights = self.rights()?;
        rights.authorize(self.action(), need)?;
        match need.role {
            Role::Monitor => act.await,
            _ => rights.audited(self.action(), format!("{request:?}"), act).await,
        }
    }
}
