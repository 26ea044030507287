//! Creates and reads the keyspaces in which queues and subscriptions keep their keys.

use std::time::Duration;

use coracle_proto::{feed_keys, queue_keys};
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::admin::NewKeyspace;
use crate::answer::{KeyValue, Version};
use crate::client::{Client, Keyspace};
use crate::error::{Error, ErrorKind};
use crate::scan::Scan;
use crate::session::Consistency;
use crate::topology::EntityRule;

/// Makes each queue or subscription one entity, so that a batch can span its keys.
const RULE: EntityRule = EntityRule::Delimiter(b'/');

/// The low bits of a version, which count writes within a millisecond.
const LOGICAL_BITS: u32 = 16;

/// Returns a handle whose reads are linearizable, whatever the default of `client` is.
pub(crate) fn open(client: &Client, keyspace: &str) -> Keyspace {
    client.keyspace(keyspace).with_consistency(Consistency::Linearizable)
}

/// Opens the keyspace of the queues or subscriptions (`base`) in the ring of `owner`.
pub(crate) async fn locate(owner: &Keyspace, base: &str) -> Result<Keyspace, Error> {
    let driver = &owner.context.driver;
    let deadline = Instant::now() + driver.operation_timeout();
    let name = Box::pin(driver.feed_keyspace(base, owner.name(), deadline)).await?;
    Ok(open(&owner.client(), &name))
}

/// Creates the keyspace of [`locate`] unless it exists, and checks its entity rule. Only creating
/// it needs the meta group.
pub(crate) fn create<'a>(owner: &'a Keyspace, base: &'a str) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(create_unboxed(owner, base))
}

async fn create_unboxed(owner: &Keyspace, base: &str) -> Result<(), Error> {
    let (admin, driver) = (owner.client().admin(), &owner.context.driver);
    let ring = driver.ring_name(owner.name(), Instant::now() + driver.operation_timeout()).await?;
    let keyspace = feed_keys::name_in(base, &ring);
    let existing = admin.map().await?.keyspaces.into_iter().find(|it| it.name == keyspace);
    let new = NewKeyspace { entity_rule: RULE, ..NewKeyspace::new(&keyspace) };
    let info = match existing {
        Some(info) => info,
        None => admin.create_keyspace_in(&ring, new, true).await?.info,
    };
    if info.entity_rule != RULE {
        let message = format!(
            "keyspace {keyspace:?} exists with another entity rule than the delimiter \"/\": move \
             its keys elsewhere and delete it"
        );
        return Err(Error::unsent(ErrorKind::Conflict, message));
    }
    Ok(())
}

/// Refuses to create a queue or subscription (`noun`) through a handle that names no ring, if there
/// are several.
pub(crate) fn check_only_ring(owner: &Keyspace, noun: &str, name: &str) -> Result<(), Error> {
    if !owner.context.driver.watcher.routes.table().has_rings() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the cluster has several rings, and none is named for the new {noun} {name:?}: create it \
         through a handle of one of your keyspaces, or run `coracle {noun} create {name} -k \
         KEYSPACE`, where -k default selects the ring default"
    )))
}

/// Checks that a name is `[a-z0-9_-]{1,len_max}`. `noun` is `queue` or `subscription`.
pub(crate) fn check_name(noun: &'static str, name: &str, len_max: usize) -> Result<(), Error> {
    queue_keys::check_name(noun, name, len_max).map_err(Error::of_check)
}

/// Adds the remedy to the error for a missing keyspace. `noun` is `queue` or `subscription`.
pub(crate) fn explain(error: Error, noun: &str, owner: &Keyspace) -> Error {
    if error.kind() != ErrorKind::NotFound {
        return error;
    }
    let has_rings = owner.context.driver.watcher.routes.table().has_rings();
    let flag = if has_rings { format!(" -k {}", owner.name()) } else { String::new() };
    Error::unsent(ErrorKind::NotFound, format!("{error}: run `coracle {noun} create{flag}` first"))
}

/// Returns all entries of a scan, and the version at which it read.
pub(crate) async fn read_all(scan: Scan) -> Result<(Vec<KeyValue>, Version), Error> {
    let (mut pages, mut entries, mut version) = (scan.pages_to_end(), Vec::new(), Version(0));
    while let Some(page) = pages.try_next().await? {
        entries.extend(page.entries);
        version = page.version;
    }
    Ok((entries, version))
}

/// Returns the time of a version in milliseconds since 1970.
pub(crate) fn time_ms(version: Version) -> u64 {
    version.0 >> LOGICAL_BITS
}

/// Returns the first version of a millisecond.
pub(crate) fn version_at(time_ms: u64) -> Version {
    Version(time_ms << LOGICAL_BITS)
}

/// Converts a span to milliseconds, rounding up.
pub(crate) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
