//! Holds the checks that restores share with closing and opening a keyspace.

use std::collections::BTreeSet;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DELETED_KEYSPACE_PREFIX, RingId, SYSTEM_KEYSPACE_NAME};
use coracle_proto::{limits, peer, v1};

use super::record::{Restore, Restores};
use crate::members::{silent_members, why_needed};

/// The circumstances of a request.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    /// The caller's rights, and when its request entered the cluster.
    pub(super) call: &'a peer::BackupCall,
    /// The nodes that have just responded.
    pub(super) responsive: &'a BTreeSet<u64>,
    pub(super) now_ms: u64,
}

impl Context<'_> {
    /// Checks that the caller administers a keyspace, or all of them if it does not exist yet. The
    /// node that authorized the request may know another keyspace by this name.
    pub(super) fn authorize(&self, keyspace: Option<u32>, name: &str) -> Result<(), Fault> {
        if self.call.is_admin || keyspace.is_some_and(|id| self.call.admin_of.contains(&id)) {
            return Ok(());
        }
        let (verb, scope) =
            if keyspace.is_some() { ("administer", name) } else { ("create", "'*'") };
        let message = format!(
            "the caller may not {verb} keyspace {name}: coracle access grant admin {scope} --to \
             PRINCIPAL"
        );
        Err(Fault::new(Reason::NotAllowed, message))
    }

    /// Refuses a request that entered the cluster before the latest run of a restore began. Its
    /// caller has probably given up, and it would undo the work of that run.
    pub(super) fn check_not_overtaken(&self, restore: &Restore) -> Result<(), Fault> {
        if self.call.received_ms == 0 || self.call.received_ms >= restore.received_ms {
            return Ok(());
        }
        Err(conflict(format!(
            "restore {} began after this request was sent: see coracle operation ls, and repeat \
             the command if it is still wanted",
            restore.job.id
        )))
    }

    /// Checks that every member of a keyspace's ring can confirm the fence, if one may regard the
    /// keyspace as open.
    pub(super) fn check_closable(
        &self,
        map: &v1::ShardMap,
        restores: &Restores,
        keyspace: &v1::Keyspace,
    ) -> Result<(), Fault> {
        let silent = silent_members(map, RingId(keyspace.ring), self.responsive);
        let Some(&node) = silent.first().filter(|_| restores.may_seem_open(keyspace)) else {
            return Ok(());
        };
        let name = &keyspace.name;
        let remedy = why_needed(map, node, &silent).unwrap_or_else(|| {
            format!("start it, or if it is lost for good: coracle node gone n{node}")
        });
        Err(conflict(match keyspace.fence {
            0 => format!(
                "cannot close keyspace {name}: n{node} does not respond, and could serve it when \
                 it returns; {remedy}"
            ),
            _ => format!(
                "keyspace {name} is closed, but n{node} does not respond and has not confirmed \
                 that; {remedy}. Then repeat the command, or give up: coracle keyspace open {name}"
            ),
        }))
    }
}

/// Checks that a name can be that of a client's keyspace.
pub(super) fn check_name(name: &str) -> Result<(), Fault> {
    limits::check_keyspace_name(name)?;
    if name == SYSTEM_KEYSPACE_NAME || name.starts_with(DELETED_KEYSPACE_PREFIX) {
        let message = format!("the keyspace name {name} is reserved for the cluster");
        return Err(Fault::new(Reason::NotAllowed, message));
    }
    Ok(())
}

/// Looks up a keyspace by a name that has passed [`check_name`].
pub(super) fn named<'a>(map: &'a v1::ShardMap, name: &str) -> Option<&'a v1::Keyspace> {
    map.keyspaces.iter().find(|keyspace| keyspace.name == name)
}

/// Returns the ring of a keyspace that the map has.
pub(super) fn ring_of(map: &v1::ShardMap, keyspace: u32) -> RingId {
    RingId(map.keyspaces.iter().find(|it| it.id == keyspace).map_or(0, |it| it.ring))
}

/// Checks that the run with this fence may go on.
pub(super) fn check_running(restore: &Restore, fence: u64) -> Result<(), Fault> {
    let v1::Job { id, message, .. } = &restore.job;
    if restore.fence != fence {
        return Err(conflict(format!("another run has taken over restore {id}")));
    }
    match restore.has_ended() {
        true if message.is_empty() => Err(conflict(format!("restore {id} has ended"))),
        true => Err(conflict(format!("restore {id} has ended: {message}"))),
        false => Ok(()),
    }
}

pub(super) fn conflict(message: String) -> Fault {
    Fault::new(Reason::Conflict, message)
}

pub(super) fn unknown_keyspace(name: &str) -> Fault {
    Fault::new(Reason::UnknownKeyspace, format!("there is no keyspace named {name}"))
}

pub(super) fn unknown_restore(id: u64) -> Fault {
    conflict(format!("there is no restore {id}, or it has left the history"))
}
