//! Finds a call's keyspace in the shard map, and waits for a map that has it.

use coracle_proto::entity::EntityRule;
use coracle_proto::feed_keys;
use coracle_proto::layout::DEFAULT_RING;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use tokio::time::Instant;

use super::Driver;
use crate::cache_store::plain_name;
use crate::error::{Error, ErrorKind};
use crate::route::{NoRoute, Route};

impl Driver {
    /// Returns a keyspace's entity rule.
    pub(crate) async fn entity_rule(
        &self,
        keyspace: &str,
        deadline: Instant,
    ) -> Result<EntityRule, Error> {
        let route = self.any_route(keyspace, deadline).await?;
        let found = route.map.requested_keyspace(keyspace);
        Ok(found.expect("the map has routed a key of this keyspace").0.rule)
    }

    /// Returns the name of a keyspace's ring. While there is only one, the keyspace need not exist.
    pub(crate) async fn ring_name(
        &self,
        keyspace: &str,
        deadline: Instant,
    ) -> Result<String, Error> {
        if plain_name(keyspace) == DEFAULT_KEYSPACE_NAME {
            return Ok(DEFAULT_RING.to_owned());
        }
        let has_rings = || self.watcher.routes.table().has_rings();
        match self.any_route(keyspace, deadline).await {
            Ok(route) => Ok(route.ring_name().to_owned()),
            Err(error) if error.kind() == ErrorKind::NotFound && !has_rings() => {
                Ok(DEFAULT_RING.to_owned())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the keyspace of the queues or subscriptions (`base`) in the ring of the keyspace
    /// `owner`. It may not exist yet.
    pub(crate) async fn feed_keyspace(
        &self,
        base: &str,
        owner: &str,
        deadline: Instant,
    ) -> Result<String, Error> {
        let ring = self.ring_name(owner, deadline).await?;
        let name = feed_keys::name_in(base, &ring);
        match self.watcher.routes.table().route(&name, b"") {
            Ok(route) if route.ring_name() != ring => {
                let message = format!(
                    "keyspace {name:?} is in the ring {:?}, but the ring {ring:?} needs that name \
                     for its {base}: move its keys elsewhere and delete it",
                    route.ring_name()
                );
                Err(Error::unsent(ErrorKind::Conflict, message))
            }
            _ => Ok(name),
        }
    }

    /// Returns the cluster's active version, from a map that has the keyspace.
    pub(crate) async fn active_version(
        &self,
        keyspace: &str,
        deadline: Instant,
    ) -> Result<u32, Error> {
        Ok(self.any_route(keyspace, deadline).await?.map.active_version())
    }

    /// Fetches a map for a call that the cached one would refuse. A failure leaves the cached one.
    pub(crate) async fn refresh_map(&self, deadline: Instant) {
        self.watcher.idleness.record_call(Instant::now());
        let maps_seen = self.watcher.routes.table().maps_received();
        self.watcher.refresh(maps_seen, None, deadline).await;
    }

    /// Returns a route in a keyspace, for its map and its ring.
    pub(crate) async fn any_route(
        &self,
        keyspace: &str,
        deadline: Instant,
    ) -> Result<Route, Error> {
        let give_up = |kind: ErrorKind, message: String| Error::unsent(kind, message);
        let mut refetched = false;
        self.route(keyspace, b"", deadline, &mut refetched, give_up).await
    }

    /// Routes a key. Refetches the map for an unknown keyspace, unless the call has `refetched` it.
    pub(super) async fn route(
        &self,
        keyspace: &str,
        key: &[u8],
        deadline: Instant,
        refetched: &mut bool,
        give_up: impl FnOnce(ErrorKind, String) -> Error,
    ) -> Result<Route, Error> {
        loop {
            let table = self.watcher.routes.table();
            match table.route(keyspace, key) {
                Ok(route) => return Ok(route),
                Err(NoRoute::NoMap) => Box::pin(self.ready(deadline)).await?,
                Err(NoRoute::UnknownKeyspace) if !*refetched => {
                    *refetched = true;
                    let lookup = Box::pin(self.watcher.look_up_keyspace(keyspace, deadline));
                    if let Err(fault) = lookup.await {
                        let message =
                            format!("cannot look up keyspace {keyspace:?}: {}", fault.message);
                        return Err(give_up(ErrorKind::of(fault.reason), message));
                    }
                }
                Err(missing) => {
                    let fault = table.fault_of(missing, keyspace);
                    return Err(give_up(ErrorKind::of(fault.reason), fault.message));
                }
            }
        }
    }
}
