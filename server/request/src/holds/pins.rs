//! Pins a version on a shard's leader, or keeps it there for the scans of another node.
//!
//! Pins are short and never released. A count of a pin's users would never reach zero once one of
//! them had died, and a list of their names would make each pin large.

use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Keyspace, KeyspaceId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply::history::{PIN_MS_MAX, PINS_MAX, PinOutcome};
use coracle_raft::command::Pin;
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use tokio::time::Instant;

use super::Holds;
use super::scans::UNTIL_SCANS_END;
use crate::call::context::Origin;
use crate::call::error::{ServeError, mismatched};
use crate::route::feature::{Feature, Replica};
use crate::route::keyspaces::find_keyspace;
use crate::route::place::Place;

/// Retry delay when a group is at its pin limit; pins expire continually.
const PIN_LIMIT_RETRY: Duration = Duration::from_secs(1);

impl Feature for Holds {
    type Work = v1::PinVersionRequest;

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let Operation::PinVersion(request) = operation else { return Err(mismatched()) };
        if origin == Origin::Client {
            let message = "clients cannot pin versions: a long scan keeps its version by itself";
            return Err(Fault::new(Reason::NotAllowed, message));
        }
        let route = request.route.unwrap_or_default();
        if route.shard == 0 {
            return Err(Fault::invalid("route.shard", "pinning a version requires a shard id"));
        }
        // A pin reads and writes no key, so it needs no fence.
        let Keyspace { id: keyspace, ring, .. } = *find_keyspace(map, &request.keyspace, origin)?.0;
        Ok((Place::of_shard(route, keyspace, Some(ring)), request.clone()))
    }

    async fn serve(&self, at: Replica<'_>, request: Self::Work) -> Result<Answer, Fault> {
        at.check_keyspace()?;
        let until_ms = self.pin(&at, request).await.map_err(|error| at.fault(error))?;
        Ok(Answer::PinVersion(v1::PinVersionResponse { until_ms, served: Some(at.served()) }))
    }
}

impl Holds {
    /// Returns the time until which the version stays.
    async fn pin(
        &self,
        at: &Replica<'_>,
        request: v1::PinVersionRequest,
    ) -> Result<u64, ServeError> {
        let v1::PinVersionRequest { version, until_ms, holder, keep_ms, .. } = request;
        let (group, Place { shard, epoch, keyspace: KeyspaceId(keyspace), .. }) =
            (&at.group, at.place);
        let descriptor = group.descriptor();
        let matching = descriptor.as_ref().filter(|current| epoch == 0 || epoch == current.epoch);
        if matching.is_none_or(|current| current.arc.is_none()) {
            return Err(ServeError::StaleRoute(descriptor));
        }
        if until_ms != UNTIL_SCANS_END {
            return propose_pin(group, Pin { keyspace, version, until_ms }, at.ctx.deadline).await;
        }
        if !group.leads() {
            return Err(GroupError::NotLeader { leader: None }.into());
        }
        let time = self.scans.keep(shard, (keyspace, version), holder, keep_ms);
        Ok(at.router.now_ms() + time.as_millis() as u64)
    }
}

/// Replicates a pin. Returns its expiry time.
async fn propose_pin(group: &Group, pin: Pin, deadline: Instant) -> Result<u64, ServeError> {
    let pinned = tokio::time::timeout_at(deadline, group.pin(pin)).await;
    match pinned.unwrap_or(Err(GroupError::Expired)) {
        Ok(PinOutcome::Held { until_ms }) => Ok(until_ms),
        Ok(PinOutcome::Gone { oldest }) => Err(ServeError::VersionGone { oldest }),
        Ok(PinOutcome::Full) => {
            let message = format!("the shard is at its limit of {PINS_MAX} pinned versions");
            let fault = Fault::new(Reason::Overloaded, message);
            Err(fault.with_retry_after(PIN_LIMIT_RETRY).into())
        }
        Ok(PinOutcome::OutOfRange) => {
            let message = format!(
                "a pin must end in the future, at most {PIN_MS_MAX} ms from now and from its \
                 version"
            );
            Err(Fault::invalid("until_ms", message).into())
        }
        // Pinning is idempotent, so a retry is safe.
        Err(GroupError::Unknown(_)) => Err(GroupError::TooStale.into()),
        Err(error) => Err(error.into()),
    }
}
