//! Reads a whole keyspace from a cluster, and compares it with the values that are allowed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_client::Client;
use futures_util::TryStreamExt;

/// A key's value and metadata, as read from a base or a cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Stored {
    pub(crate) value: Bytes,
    pub(crate) version: u64,
    pub(crate) expires_at_ms: Option<u64>,
}

/// The keys of one keyspace.
pub(crate) type Contents = BTreeMap<String, Stored>;

/// The values that each key may have; `None` for absence. Other keys must be absent.
pub(crate) type Allowed = BTreeMap<String, Vec<Option<Bytes>>>;

/// Scans a keyspace.
pub(crate) async fn scan(client: &Client, keyspace: &str) -> Result<Contents, String> {
    let (mut entries, mut contents) =
        (client.keyspace(keyspace).scan(..).stream(), Contents::new());
    let failed = |error| format!("scan {keyspace}: {error}");
    while let Some(entry) = entries.try_next().await.map_err(failed)? {
        let (version, expires_at_ms) = (entry.version.0, entry.expires_at_ms);
        contents.insert(text(&entry.key), Stored { value: entry.value, version, expires_at_ms });
    }
    Ok(contents)
}

/// Returns a key as [`Contents`] holds it.
pub(crate) fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Allows exactly the values of `contents`.
pub(crate) fn exactly(contents: &Contents) -> Allowed {
    contents.iter().map(|(key, stored)| (key.clone(), vec![Some(stored.value.clone())])).collect()
}

/// Describes each key of `found` or `allowed` whose value is not allowed.
pub(crate) fn disallowed(allowed: &Allowed, found: &Contents) -> Vec<String> {
    let keys: BTreeSet<&String> = allowed.keys().chain(found.keys()).collect();
    let of_key = |key: &String| {
        let value = found.get(key).map(|stored| stored.value.clone());
        let values = allowed.get(key).cloned().unwrap_or_else(|| vec![None]);
        let names: Vec<String> = values.iter().map(|value| shown(value.as_ref())).collect();
        (!values.contains(&value)).then(|| {
            format!("{key} is {} instead of {}", shown(value.as_ref()), names.join(" or "))
        })
    };
    keys.into_iter().filter_map(of_key).collect()
}

/// Formats the beginning of a value.
pub(crate) fn shown(value: Option<&Bytes>) -> String {
    let beginning = |it: &Bytes| format!("{:?}", String::from_utf8_lossy(&it[..it.len().min(16)]));
    value.map_or_else(|| "absent".to_owned(), beginning)
}
