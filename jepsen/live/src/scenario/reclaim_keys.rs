//! Generates the keys for `reclaim` and checks the results of reading them. Some keys have a TTL;
//! the others are overwritten many times.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::testbed::noise::noise;

const VALUE_BYTES: usize = 1_024;

/// The data set, determined by a seed.
pub(super) struct Keys {
    expiring: u32,
    kept: u32,
    seed: u64,
}

/// One write.
pub(super) struct KeyWrite {
    pub(super) key: Bytes,
    pub(super) expires: bool,
    /// Round number. Writes of the same round may be sent in any order.
    pub(super) round: u32,
    number: u32,
}

/// Number of reads checked, and the violations.
#[derive(Debug, Default)]
pub(super) struct CheckResult {
    pub(super) reads: u64,
    pub(super) wrong: Vec<String>,
}

impl Keys {
    /// Number of writes to each permanent key.
    pub(super) const ROUNDS: u32 = 20;

    pub(super) fn new(expiring: u32, seed: u64) -> Keys {
        Keys { expiring, kept: Keys::kept_of(expiring), seed }
    }

    /// Returns the number of permanent keys, chosen so that all their versions take as much space
    /// as the expiring keys.
    pub(super) fn kept_of(expiring: u32) -> u32 {
        expiring / Keys::ROUNDS
    }

    pub(super) fn writes(&self) -> Vec<KeyWrite> {
        let write = |round, number, expires| {
            let key = if expires { expiring_key(number) } else { kept_key(number) };
            KeyWrite { key, expires, round, number }
        };
        let kept = (0..Keys::ROUNDS)
            .flat_map(|round| (0..self.kept).map(move |number| write(round, number, false)));
        // Write these last, so that none expires during the load.
        let expiring = (0..self.expiring).map(|number| write(Keys::ROUNDS, number, true));
        kept.chain(expiring).collect()
    }

    /// Returns the value of a write. It is random, because compressible data would occupy no space
    /// to reclaim.
    pub(super) fn value(&self, write: &KeyWrite) -> Bytes {
        let kind = u64::from(write.expires) << 63;
        let place = u64::from(write.round) << 32 | u64::from(write.number);
        noise(self.seed.rotate_left(17) ^ kind ^ place, VALUE_BYTES)
    }

    pub(super) fn all(&self) -> Vec<Bytes> {
        let expiring = (0..self.expiring).map(expiring_key);
        expiring.chain((0..self.kept).map(kept_key)).collect()
    }

    /// Returns the final value of each permanent key.
    fn permanent(&self) -> BTreeMap<Bytes, Bytes> {
        let last = |number| KeyWrite {
            key: kept_key(number),
            expires: false,
            round: Keys::ROUNDS - 1,
            number,
        };
        (0..self.kept).map(last).map(|write| (write.key.clone(), self.value(&write))).collect()
    }

    /// Checks read results for keys of this data set.
    pub(super) fn check(
        &self,
        how: &str,
        found: impl Iterator<Item = (Bytes, Option<Bytes>)>,
        expired: bool,
        finding: &mut CheckResult,
    ) {
        let permanent = self.permanent();
        for (key, value) in found {
            finding.reads += 1;
            let shown = String::from_utf8_lossy(&key).into_owned();
            let wrong = match (permanent.get(&key), &value) {
                (Some(wanted), Some(value)) if wanted == value => continue,
                (Some(_), Some(_)) => "has the wrong value",
                (Some(_), None) => "is missing but has no TTL",
                (None, Some(_)) if expired => "has expired but is present",
                (None, None) if !expired => "expired early",
                (None, _) => continue,
            };
            finding.wrong.push(format!("{how}: {shown} {wrong}"));
        }
    }

    /// Checks a full scan: like reads of all keys, and it must return no others.
    pub(super) fn check_scan(
        &self,
        scanned: &BTreeMap<Bytes, Bytes>,
        expired: bool,
        finding: &mut CheckResult,
    ) {
        let all = self.all();
        let found = all.iter().map(|key| (key.clone(), scanned.get(key).cloned()));
        self.check("scan", found, expired, finding);
        let known: std::collections::BTreeSet<&Bytes> = all.iter().collect();
        for key in scanned.keys().filter(|key| !known.contains(key)) {
            let key = String::from_utf8_lossy(key).into_owned();
            finding.wrong.push(format!("scan: {key} was never written"));
        }
    }
}

fn expiring_key(number: u32) -> Bytes {
    format!("expiring-{number:07}").into()
}

fn kept_key(number: u32) -> Bytes {
    format!("kept-{number:07}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the expected contents before or after expiry.
    fn state(keys: &Keys, expired: bool) -> BTreeMap<Bytes, Bytes> {
        let writes = keys.writes();
        let writes = writes.iter().filter(|write| !(write.expires && expired));
        writes.map(|write| (write.key.clone(), keys.value(write))).collect()
    }

    fn wrong(keys: &Keys, state: &BTreeMap<Bytes, Bytes>, expired: bool) -> Vec<String> {
        let mut finding = CheckResult::default();
        keys.check_scan(state, expired, &mut finding);
        finding.wrong
    }

    #[test]
    fn expected_keys_depend_on_expiry() {
        let keys = Keys::new(100, 7);
        for expired in [false, true] {
            assert!(wrong(&keys, &state(&keys, expired), expired).is_empty());
        }
        assert_eq!(wrong(&keys, &state(&keys, false), true).len(), 100, "all reappeared");
        assert_eq!(wrong(&keys, &state(&keys, true), false).len(), 100, "all expired early");
    }

    #[test]
    fn a_single_wrong_key_is_detected() {
        let keys = Keys::new(100, 7);
        let good = state(&keys, true);
        let with = |key: &Bytes, value: Option<&Bytes>| {
            let mut state = good.clone();
            state.remove(key);
            state.extend(value.map(|value| (key.clone(), value.clone())));
            wrong(&keys, &state, true)
        };
        let old = keys.value(&keys.writes()[0]);
        assert_eq!(with(&kept_key(0), None).len(), 1, "lost");
        assert_eq!(with(&kept_key(0), Some(&old)).len(), 1, "an older version came back");
        assert_eq!(with(&expiring_key(42), Some(&old)).len(), 1, "an expired key came back");
        assert_eq!(with(&Bytes::from("other"), Some(&old)).len(), 1, "never written");
    }
}
