//! Times what access control adds to a get: the calls that the request path makes to its rights.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coracle_client::admin::access::{ALL_KEYSPACES, Grant, Role};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::DEFAULT_KEYSPACE;
use coracle_proto::v1;
use coracle_server_security::access::{Access, AccessParts, Caller, Keys, Need};
use coracle_server_security::tls::Channel;
use coracle_storage_env::{RealExec, RealFs};

use crate::failure::Failure;
use crate::secured::{KEYSPACE, NEVER_REACHED, grants};

/// Typical sizes of a get's request and response.
const REQUEST_BYTES: u64 = 40;
const RESPONSE_BYTES: u64 = 256;

/// Returns a caller under the policy of `./x bench security`. `dir` must be empty.
pub(super) fn caller(dir: &Path) -> Result<Caller, Failure> {
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let access = Access::open(AccessParts::plain(Arc::new(RealFs), exec, dir.to_owned()));
    let limit = v1::Limit {
        name: "bench".to_owned(),
        principal: "anyone".to_owned(),
        keyspace: Some(v1::KeyspaceRef { name: ALL_KEYSPACES.to_owned(), id: 0 }),
        operations_per_second: NEVER_REACHED,
        ..Default::default()
    };
    let policy = v1::Policy {
        revision: 1,
        mode: v1::AccessMode::Enforced.into(),
        grants: grants("anyone").into_iter().map(to_wire).collect(),
        limits: vec![limit],
        ..Default::default()
    };
    access.install(Some(policy), 1);
    let caller = Caller::new(&access, "Pipeline", Channel::plain(), None);
    caller.map_err(|fault| Failure::new(format!("authenticate: {}", fault.message)))
}

fn to_wire(grant: Grant) -> v1::Grant {
    let role = if grant.role == Role::Write { v1::Role::Write } else { v1::Role::Read };
    let keyspace = Some(v1::KeyspaceRef { name: grant.keyspace, id: DEFAULT_KEYSPACE.0 });
    v1::Grant { principal: grant.principal, role: role.into(), keyspace, prefix: grant.prefix }
}

/// Authorizes each get of one message, and charges them together.
pub(super) fn admit(caller: &Caller, keys: &[Bytes]) -> Result<(), Fault> {
    let (rights, keyspace) = (caller.rights()?, DEFAULT_KEYSPACE.0);
    for key in keys {
        let keys = Keys::One(key);
        let need = Need { role: v1::Role::Read, keyspace, keyspace_name: KEYSPACE, keys };
        rights.authorize("get", &need)?;
        black_box(rights.audits(keyspace, false));
    }
    let count = keys.len() as u64;
    rights.charge(keyspace, (count, count * REQUEST_BYTES), false)?;
    drop(black_box(rights.account().try_turn(keyspace)));
    rights.charge_response(keyspace, (0, count * RESPONSE_BYTES));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::key;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_timed_policy_is_in_force() {
        let dir = tempfile::tempdir().unwrap();
        let caller = caller(dir.path()).unwrap();
        assert!(admit(&caller, &[key(1), key(2)]).is_ok());
        assert!(admit(&caller, &[key(1), "other-1/a".into()]).is_err());
    }
}
