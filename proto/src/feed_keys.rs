//! Defines the keys of subscriptions, and reads their progress from them. Members write these keys;
//! nodes read them to hold history.

use std::collections::BTreeMap;

use prost::Message;

use crate::layout::DEFAULT_RING;
use crate::v1;

/// The keyspace of the subscriptions of the ring `default`. Its entity rule is the delimiter `/`.
pub const SUBSCRIPTIONS: &str = "subscriptions";

/// The keyspace of the queues of the ring `default`. Its entity rule is the delimiter `/`.
pub const QUEUES: &str = "queues";

/// Equal parts of the ring that a subscription's members share. Further members stand by.
pub const PARTITIONS: u8 = 64;

/// Subscriptions of a cluster, since every node reads all their keys. Clients create no more.
pub const SUBSCRIPTIONS_MAX: usize = 256;

/// Longest time for which a subscription holds history: the longest history of a keyspace.
pub const KEEP_MS_MAX: u64 = 7 * 24 * 3_600 * 1_000;

/// The part of a key after the subscription's name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SubscriptionKey<'a> {
    /// `NAME/settings`, a [`v1::SubscriptionRecord`].
    Settings,
    /// `NAME/partitions/NN`, a [`v1::PartitionRecord`].
    Partition(u8),
    /// `NAME/members/ID`, empty and with a TTL.
    Member(&'a str),
}

/// How far a subscription has come.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Progress {
    /// The subscription's name.
    pub name: String,
    /// Its settings, with `keep_ms` capped at [`KEEP_MS_MAX`].
    pub settings: v1::SubscriptionRecord,
    /// Its lowest cursor: all changes up to this version are acknowledged.
    pub lowest: u64,
    /// The number of live members.
    pub members: usize,
}

/// Returns the name that the keyspace `base`, [`QUEUES`] or [`SUBSCRIPTIONS`], has in a ring:
/// `BASE-RING`, or `BASE` in `default`.
pub fn name_in(base: &str, ring: &str) -> String {
    match ring {
        "" | DEFAULT_RING => base.to_owned(),
        ring => format!("{base}-{ring}"),
    }
}

/// Returns whether `keyspace` is what [`name_in`] returns.
pub fn is_name_in(base: &str, ring: &str, keyspace: &str) -> bool {
    keyspace.strip_prefix(base).is_some_and(|rest| match ring {
        "" | DEFAULT_RING => rest.is_empty(),
        ring => rest.strip_prefix('-') == Some(ring),
    })
}

/// Splits a key into the subscription's name and the rest. `None` for any other key.
pub fn parse_subscription_key(key: &[u8]) -> Option<(&str, SubscriptionKey<'_>)> {
    let (name, rest) = std::str::from_utf8(key).ok()?.split_once('/')?;
    let rest = match rest.split_once('/') {
        None if rest == "settings" => SubscriptionKey::Settings,
        Some(("members", id)) if !id.is_empty() => SubscriptionKey::Member(id),
        Some(("partitions", digits)) if digits.len() == 2 && !digits.starts_with('+') => {
            SubscriptionKey::Partition(digits.parse().ok().filter(|number| *number < PARTITIONS)?)
        }
        _ => return None,
    };
    (!name.is_empty()).then_some((name, rest))
}

/// Returns a key of the subscription `name`.
pub fn subscription_key(name: &str, key: SubscriptionKey<'_>) -> Vec<u8> {
    let key = match key {
        SubscriptionKey::Settings => format!("{name}/settings"),
        SubscriptionKey::Partition(number) => format!("{name}/partitions/{number:02}"),
        SubscriptionKey::Member(id) => format!("{name}/members/{id}"),
    };
    key.into_bytes()
}

/// Returns the progress of each subscription, by name, from the keys and values of
/// [`SUBSCRIPTIONS`]. Skips what does not decode, and subscriptions without settings or cursors.
pub fn progress<'a>(entries: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Vec<Progress> {
    #[derive(Default)]
    struct Parts {
        settings: Option<v1::SubscriptionRecord>,
        lowest: Option<u64>,
        members: usize,
    }
    let mut by_name: BTreeMap<&str, Parts> = BTreeMap::new();
    for (key, value) in entries {
        let Some((name, key)) = parse_subscription_key(key) else { continue };
        let parts = by_name.entry(name).or_default();
        match key {
            SubscriptionKey::Settings => {
                parts.settings = v1::SubscriptionRecord::decode(value).ok();
            }
            SubscriptionKey::Partition(_) => {
                let cursors = v1::PartitionRecord::decode(value).unwrap_or_default().cursors;
                parts.lowest = cursors.iter().map(|arc| arc.version).chain(parts.lowest).min();
            }
            SubscriptionKey::Member(_) => parts.members += 1,
        }
    }
    let complete = by_name.into_iter().filter_map(|(name, parts)| {
        let (mut settings, lowest) = (parts.settings?, parts.lowest?);
        settings.keep_ms = settings.keep_ms.min(KEEP_MS_MAX);
        Some(Progress { name: name.to_owned(), settings, lowest, members: parts.members })
    });
    complete.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_documented_layout() {
        for (text, key) in [
            ("mailer/settings", SubscriptionKey::Settings),
            ("mailer/partitions/07", SubscriptionKey::Partition(7)),
            ("mailer/members/a1", SubscriptionKey::Member("a1")),
        ] {
            assert_eq!(subscription_key("mailer", key), text.as_bytes());
            assert_eq!(parse_subscription_key(text.as_bytes()), Some(("mailer", key)));
        }
        for other in ["m", "/settings", "m/partitions/64", "m/partitions/+7", "m/members/"] {
            assert_eq!(parse_subscription_key(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn progress_is_the_lowest_cursor_of_what_decodes() {
        let partition = |versions: &[u64]| {
            let arc = |version: &u64| v1::ArcVersion { version: *version, ..Default::default() };
            let cursors = versions.iter().map(arc).collect();
            v1::PartitionRecord { cursors, ..Default::default() }.encode_to_vec()
        };
        let settings = v1::SubscriptionRecord { keep_ms: u64::MAX, ..Default::default() };
        let entries = [
            ("a/members/x", Vec::new()),
            ("a/partitions/00", partition(&[9, 5])),
            ("a/partitions/01", vec![0xff]),
            ("a/partitions/02", partition(&[7])),
            ("a/settings", settings.encode_to_vec()),
            ("no-cursors/settings", settings.encode_to_vec()),
            ("no-settings/partitions/00", partition(&[1])),
        ];
        let found = progress(entries.iter().map(|(key, value)| (key.as_bytes(), &value[..])));
        let settings = v1::SubscriptionRecord { keep_ms: KEEP_MS_MAX, ..settings };
        assert_eq!(found, [Progress { name: "a".to_owned(), settings, lowest: 5, members: 1 }]);
    }
}
