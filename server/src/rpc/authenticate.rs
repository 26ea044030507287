//! Authenticates every call before any service handles it, and attaches its [`Caller`]. The
//! services then authorize it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use axum::http::Request;
use axum::http::header::AUTHORIZATION;
use coracle_proto::FILE_DESCRIPTOR_SET;
use coracle_proto::reason::Fault;
use coracle_server_security::access::{Access, Caller};
use coracle_server_security::tls::Channel;
use prost::Message;
use tonic::body::Body;

use super::handler::Handler;

/// Probes speak no TLS and have no credential.
const HEALTH: &str = "/grpc.health.v1.Health/";
/// Reflection shows only the public protos.
const REFLECTION: &str = "/grpc.reflection.";
const ACCESS_SERVICE: &str = "/coracle.v1.AccessService/";

/// The name of each method by its path. Callers choose the path, so logs use only these names.
static METHODS: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let set = prost_types::FileDescriptorSet::decode(FILE_DESCRIPTOR_SET);
    let mut methods = BTreeMap::new();
    for file in set.expect("the descriptors are generated, and a test compares them").file {
        for service in &file.service {
            for name in service.method.iter().map(|method| method.name()) {
                let path = format!("/{}.{}/{name}", file.package(), service.name());
                methods.insert(path, name.to_owned());
            }
        }
    }
    methods
});

/// Wraps `handler` with authentication, also for paths that it does not know.
pub fn authenticated(handler: Handler, access: &Arc<Access>) -> Handler {
    let access = access.clone();
    handler.checked(move |request| attach_caller(&access, request))
}

fn attach_caller(access: &Arc<Access>, request: &mut Request<Body>) -> Result<(), Fault> {
    let path = request.uri().path();
    let channel = request.extensions().get::<Channel>().cloned().unwrap_or_else(Channel::plain);
    let may_reflect = channel.is_encrypted() || !access.protection().requires_tls();
    if path.starts_with(HEALTH) || (path.starts_with(REFLECTION) && may_reflect) {
        return Ok(());
    }
    let action = METHODS.get(path).map_or("Unknown", String::as_str);
    let header = request.headers().get(AUTHORIZATION).map(|value| value.as_bytes());
    let caller = Caller::new(access, action, channel, header)?;
    let rights = caller.rights()?;
    // Refuse strangers before their request is read, except where they repair the policy.
    if !(rights.has_unguarded_policy() && path.starts_with(ACCESS_SERVICE)) {
        rights.check_known(action)?;
    }
    request.extensions_mut().insert(caller);
    Ok(())
}
