//! Deletes the keys of a deleted keyspace on every shard, then removes the keyspace from the shard
//! map.
//!
//! Runs on the meta group's leader. The shard map lists the pending keyspaces, so a new leader
//! resumes the work. Uses the same steps as a client's delete-range (see `delete_range`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use coracle_proto::v1;
use coracle_server_control::Controller;
use coracle_server_request::context::RequestContext;
use coracle_server_request::delete_range::DeleteRange;
use coracle_server_request::router::Router;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Interval for polling the shard map and for retries.
const INTERVAL: Duration = Duration::from_secs(1);
/// Delay between seeing a keyspace deleted and deleting its keys. Until then, a write admitted
/// under an older shard map may still arrive.
const WRITE_GRACE: Duration = DEADLINE_MAX.saturating_mul(2);

/// A deleted keyspace.
struct KeyspaceCleanup {
    since: Instant,
    /// Resume token of its delete-range; empty before the first round.
    token: Bytes,
}

/// Runs until the node stops.
pub(crate) async fn run(controller: Arc<Controller>, router: Arc<Router>, stop: CancellationToken) {
    let mut cleanups: BTreeMap<KeyspaceId, KeyspaceCleanup> = BTreeMap::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        let map = controller.map.current().filter(|_| controller.leads_meta());
        let deleted: Vec<Keyspace> = map.map_or_else(Vec::new, |map| {
            map.keyspaces().filter(|keyspace| keyspace.is_deleted()).cloned().collect()
        });
        cleanups.retain(|id, _| deleted.iter().any(|keyspace| keyspace.id == *id));
        // Only the reason is kept, because an error's message can contain keys.
        let mut outcome: Result<(), &str> = Ok(());
        for keyspace in deleted {
            let new = || KeyspaceCleanup { since: Instant::now(), token: Bytes::new() };
            let cleanup = cleanups.entry(keyspace.id).or_insert_with(new);
            if cleanup.since.elapsed() < WRITE_GRACE {
                continue;
            }
            let before = cleanup.token.clone();
            tokio::select! {
                () = stop.cancelled() => return,
                done = delete_keys(&router, &keyspace, &mut cleanup.token) => match done {
                    Ok(()) => remove_from_map(&controller, keyspace.id).await,
                    Err(fault) => {
                        // A large keyspace outlasts the deadline of one attempt.
                        if cleanup.token == before {
                            outcome = Err(fault.reason.as_str());
                        }
                        tracing::debug!(
                            keyspace = keyspace.id.0, %fault, "a deleted keyspace still has keys"
                        );
                    }
                }
            }
        }
        controller.rounds.record("delete the keys of a deleted keyspace", &outcome);
    }
}

/// Deletes all keys of a keyspace, resuming from `token`.
async fn delete_keys(
    router: &Arc<Router>,
    keyspace: &Keyspace,
    token: &mut Bytes,
) -> Result<(), Fault> {
    loop {
        let request = v1::DeleteRangeRequest {
            keyspace: keyspace.name.clone(),
            resume_token: token.clone(),
            ..Default::default()
        };
        let mut delete =
            DeleteRange::begin(router.clone(), request, RequestContext::internal(DEADLINE_MAX))
                .await?;
        while let Some(progress) = delete.next_round().await? {
            *token = progress.resume_token;
            if progress.done {
                return Ok(());
            }
        }
    }
}

async fn remove_from_map(controller: &Controller, id: KeyspaceId) {
    let forgotten = controller.forget_keyspace(id).await;
    controller.rounds.record("remove a deleted keyspace from the shard map", &forgotten);
    match forgotten {
        Ok(()) => tracing::info!(keyspace = id.0, "all keys of a deleted keyspace are gone"),
        Err(error) => {
            tracing::debug!(keyspace = id.0, %error, "a deleted keyspace is still in the map");
        }
    }
}
