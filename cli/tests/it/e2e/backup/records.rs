//! Builds the records that the tests back up, and compares exports.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// Number of records in [`users`].
pub(super) const USERS: usize = 401;

/// Records of each user. They form one entity.
pub(super) const FIELDS: [&str; 4] = ["city", "mail", "name", "session"];

/// How much later than in the backup a restored record may expire.
const EXPIRY_LATE_MS_MAX: u64 = 30_000;

/// Values and expiry times, by the JSON form of their keys.
#[derive(Clone, PartialEq)]
pub(super) struct Records(BTreeMap<String, (Value, Option<u64>)>);

impl Records {
    /// Parses an export, in which no key may appear twice.
    pub(super) fn parse(export: &str) -> Records {
        let mut records = BTreeMap::new();
        for line in export.lines() {
            let mut line: Value = serde_json::from_str(line).unwrap();
            let key = line["key"].to_string();
            let entry = (line["value"].take(), line["expires_at_ms"].as_u64());
            assert!(records.insert(key.clone(), entry).is_none(), "{key} appears twice");
        }
        Records(records)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn count_expiring(&self) -> usize {
        self.0.values().filter(|(_, expires_at_ms)| expires_at_ms.is_some()).count()
    }

    /// Returns the records of all other users.
    pub(super) fn without_user(&self, user: u32) -> Records {
        let mut rest = self.clone();
        for field in FIELDS {
            rest.0.remove(&json!({"utf8": format!("{user}/{field}")}).to_string()).unwrap();
        }
        rest
    }

    #[track_caller]
    pub(super) fn assert_equals(&self, original: &Records) {
        self.assert_matches(original, 0);
    }

    /// Asserts equality, except that records may expire slightly later.
    #[track_caller]
    pub(super) fn assert_restores(&self, original: &Records) {
        self.assert_matches(original, EXPIRY_LATE_MS_MAX);
    }

    /// Names the first difference, because all records together are too long to print.
    #[track_caller]
    fn assert_matches(&self, original: &Records, late_ms_max: u64) {
        for (key, (value, due_ms)) in &original.0 {
            let Some((found, at_ms)) = self.0.get(key) else { panic!("{key} is missing") };
            assert!(found == value, "{key} has another value");
            let is_in_time = (*due_ms..=due_ms.map(|ms| ms + late_ms_max)).contains(at_ms);
            assert!(is_in_time, "{key} expires at {at_ms:?}, expected {due_ms:?}");
        }
        assert_eq!(self.0.keys().find(|key| !original.0.contains_key(*key)), None, "an extra key");
    }
}

/// Returns an import file with 100 users, whose sessions expire, and a record that is not text.
pub(super) fn users() -> String {
    let mut lines = vec![json!({"key": {"base64": "/wAv"}, "value": {"base64": "AP8="}})];
    for user in 0..100 {
        for field in FIELDS {
            let value = format!("the {field} of «{user}»\n").repeat(10);
            let mut line = json!({"key": format!("{user}/{field}"), "value": value});
            if field == "session" {
                line["ttl_ms"] = json!(3_600_000 + user * 60_000);
            }
            lines.push(line);
        }
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

/// Returns an import file with the values of one entity, which one shard holds.
pub(super) fn entity(name: &str, records: usize, value_bytes: usize) -> String {
    let value = "v".repeat(value_bytes);
    (0..records).map(|n| format!("{{\"key\":\"{name}/{n}\",\"value\":\"{value}\"}}\n")).collect()
}
