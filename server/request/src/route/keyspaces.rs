//! Finds the keyspace that a request names, and checks that its caller may address it.

use coracle_proto::limits;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, SYSTEM_KEYSPACE, ShardMap, split_fence};

use super::Router;
use crate::call::context::{Origin, RequestContext};

impl Router {
    /// Looks up a client's keyspace, open or closed, in a refreshed map if the cached one lacks it.
    pub async fn keyspace_id(&self, name: &str, ctx: &RequestContext) -> Result<u32, Fault> {
        let find = || match find_keyspace(&*self.current_map()?, name, Origin::Client)? {
            (keyspace, 0) => Ok(keyspace.id.0),
            _ => Err(Fault::invalid("keyspace", "only reads and writes name a fence: omit it")),
        };
        match find() {
            Err(Fault { reason: Reason::UnknownKeyspace, .. }) => {
                self.refresh(ctx.deadline).await;
                find()
            }
            found => found,
        }
    }
}

/// Builds the error for a name that no longer stands for the keyspace that the sender meant.
pub(crate) fn recreated_keyspace() -> Fault {
    Fault::new(Reason::StaleRoute, "the keyspace was deleted and created again")
}

/// Looks up a keyspace to read or write, and checks the fence in `name`. The check ignores the
/// origin, which a forwarded request loses.
pub(crate) fn open_keyspace<'a>(
    map: &'a ShardMap,
    name: &str,
    origin: Origin,
) -> Result<&'a Keyspace, Fault> {
    let (keyspace, fence) = find_keyspace(map, name, origin)?;
    super::closed::check_role(map, keyspace, fence, origin)?;
    match keyspace.check_fence(fence) {
        // Only the cleanup can address a deleted keyspace.
        Err(fault) if !keyspace.is_deleted() => Err(fault.with(metadata::MAP_EPOCH, map.epoch())),
        _ => Ok(keyspace),
    }
}

/// Looks up a keyspace, open or closed, and checks that the caller may address it. Also returns the
/// fence in `name`, or 0.
pub(crate) fn find_keyspace<'a>(
    map: &'a ShardMap,
    name: &str,
    origin: Origin,
) -> Result<(&'a Keyspace, u64), Fault> {
    let is_hidden = |keyspace: &Keyspace| keyspace.is_deleted() && origin == Origin::Client;
    let found = map.requested_keyspace(name).filter(|(keyspace, _)| !is_hidden(keyspace));
    let Some((keyspace, fence)) = found else {
        // The primary may have the keyspace.
        if origin == Origin::Client {
            map.check_primary()?;
        }
        let (name, _) = split_fence(name);
        let truncated: String = name.chars().take(limits::KEYSPACE_NAME_MAX).collect();
        let message = format!("no keyspace {truncated:?}: check the name, or create it");
        return Err(
            Fault::new(Reason::UnknownKeyspace, message).with(metadata::KEYSPACE, truncated)
        );
    };
    if keyspace.id == SYSTEM_KEYSPACE && origin == Origin::Client {
        let message = "the keyspace system is reserved for the cluster";
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    Ok((keyspace, fence))
}
