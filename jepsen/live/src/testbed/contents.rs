//! Compares a whole keyspace with the values that are allowed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_jepsen_check::ledger::contents::shown;

pub(crate) use coracle_jepsen_check::ledger::contents::{Contents, Stored, scan, text};

/// The values that each key may have; `None` for absence. Other keys must be absent.
pub(crate) type Allowed = BTreeMap<String, Vec<Option<Bytes>>>;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_values_pass() {
        let contents = |rows: &[(&str, &'static str)]| -> Contents {
            let stored = |value: &'static str| Stored {
                value: value.into(),
                version: 7,
                expires_at_ms: None,
            };
            rows.iter().map(|&(key, value)| (key.to_owned(), stored(value))).collect()
        };
        let mut allowed = exactly(&contents(&[("a", "1")]));
        allowed.insert("b".to_owned(), vec![None, Some("2".into())]);
        assert!(disallowed(&allowed, &contents(&[("a", "1")])).is_empty());
        assert!(disallowed(&allowed, &contents(&[("a", "1"), ("b", "2")])).is_empty());
        assert_eq!(disallowed(&allowed, &contents(&[("b", "3"), ("c", "1")])).len(), 3);
    }
}
