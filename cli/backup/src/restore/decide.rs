//! Decides what to do with one record, given the key's current entry and the cluster's time.

use std::time::Duration;

use bytes::Bytes;
use coracle_backup::erasures::version_ms;
use coracle_client::{Entry, Version};
use coracle_proto::limits::{CLOCK_BOUND, TTL_MAX};

/// Time added to a time to live. It is computed by one node's clock and counted by another's, and
/// must not end early.
const TTL_MARGIN_MS: u64 = 2 * CLOCK_BOUND.as_millis() as u64;

/// How much later than in the backup a time to live may end. Beyond: the key counts as changed.
const TTL_LATE_MAX_MS: u64 = 30_000;

const TTL_MAX_MS: u64 = TTL_MAX.as_millis() as u64;

/// When a restored record expires.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Expiry {
    Never,
    /// At this time, in milliseconds since 1970.
    At(u64),
    /// This many milliseconds after it is written.
    After(u64),
}

/// A record of the backup.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) expiry: Expiry,
    pub(super) is_erased: bool,
}

/// What became of a key.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Fate {
    /// It was absent, and has the backup's value now.
    Restored,
    /// It had another value, and has the backup's now.
    Reverted,
    /// It was deleted, because the backup has no live record of it.
    Deleted,
    /// It had the backup's value already.
    Unchanged,
    /// It keeps another value, because the restore is not exact.
    Changed,
    /// It keeps what was written or deleted during the restore.
    Kept,
    /// Its record has expired since the backup.
    Expired,
    /// Its record was erased.
    Erased,
}

/// What to do with a key. Every write is conditional, so one that arrives late changes nothing.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Step {
    Done(Fate),
    /// Write the record if the key has this version, or is absent.
    Put(Option<Version>),
    /// Delete the key if it has this version.
    Delete(Version),
}

impl Expiry {
    /// Converts a record's expiry time. `renew_from` is the base's version, for `--renew-ttl`.
    pub(super) fn of(expires_at_ms: u64, renew_from: Option<u64>) -> Expiry {
        match (expires_at_ms, renew_from) {
            (0, _) => Expiry::Never,
            (at_ms, None) => Expiry::At(at_ms),
            (at_ms, Some(base)) => Expiry::After(at_ms.saturating_sub(version_ms(base)).max(1)),
        }
    }

    /// Returns the time to live for a write at `now_ms`.
    pub(super) fn ttl(self, now_ms: u64) -> Option<Duration> {
        let left_ms = self.due_ms(now_ms)?.saturating_sub(now_ms);
        Some(Duration::from_millis(TTL_MAX_MS.min(left_ms + TTL_MARGIN_MS)))
    }

    /// Returns whether it is too late to write the record.
    pub(super) fn has_passed(self, now_ms: u64) -> bool {
        matches!(self, Expiry::At(at_ms) if at_ms <= now_ms)
    }

    fn due_ms(self, written_ms: u64) -> Option<u64> {
        let due_ms = match self {
            Expiry::Never => return None,
            Expiry::At(at_ms) => at_ms,
            Expiry::After(left_ms) => written_ms.saturating_add(left_ms),
        };
        Some(due_ms.min(written_ms + TTL_MAX_MS))
    }

    fn fits(self, entry: &Entry) -> bool {
        match (self.due_ms(version_ms(entry.version.0)), entry.expires_at_ms) {
            (Some(due_ms), Some(at_ms)) => (due_ms..=due_ms + TTL_LATE_MAX_MS).contains(&at_ms),
            (due_ms, at_ms) => due_ms.is_none() && at_ms.is_none(),
        }
    }
}

impl Item {
    /// Returns whether an entry is this record, restored correctly.
    pub(super) fn matches(&self, entry: &Entry) -> bool {
        !self.is_erased && entry.value == self.value && self.expiry.fits(entry)
    }

    /// Returns why the record must not exist, if so.
    fn left_out(&self, now_ms: u64) -> Option<Fate> {
        match self.is_erased {
            true => Some(Fate::Erased),
            false => self.expiry.has_passed(now_ms).then_some(Fate::Expired),
        }
    }
}

/// Decides for one record. With `--exact`, `replace_up_to` is the version at which the
/// restore began.
pub(super) fn step(
    item: &Item,
    current: Option<&Entry>,
    replace_up_to: Option<Version>,
    now_ms: u64,
) -> Step {
    let left_out = item.left_out(now_ms);
    let Some(entry) = current else { return left_out.map_or(Step::Put(None), Step::Done) };
    match replace_up_to {
        _ if item.matches(entry) => Step::Done(Fate::Unchanged),
        None => Step::Done(left_out.unwrap_or(Fate::Changed)),
        Some(began) if entry.version > began => Step::Done(Fate::Kept),
        Some(_) if left_out.is_some() => Step::Delete(entry.version),
        Some(_) => Step::Put(Some(entry.version)),
    }
}

/// Returns whether a key that is absent now was deleted, given its entry when the restore began.
pub(super) fn was_deleted(at_start: Option<&Entry>, now_ms: u64) -> bool {
    at_start.is_some_and(|entry| entry.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms))
}

impl Step {
    /// Returns the key's fate if the step succeeds.
    pub(super) fn fate(self) -> Fate {
        match self {
            Step::Done(fate) => fate,
            Step::Put(None) => Fate::Restored,
            Step::Put(Some(_)) => Fate::Reverted,
            Step::Delete(_) => Fate::Deleted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;
    const WRITTEN: Version = Version(NOW << 16);

    fn item(expiry: Expiry) -> Item {
        Item { key: "k".into(), value: "old".into(), expiry, is_erased: false }
    }

    fn entry(value: &'static str, expires_at_ms: Option<u64>) -> Entry {
        Entry { value: value.into(), version: WRITTEN, expires_at_ms }
    }

    #[test]
    fn a_time_to_live_is_never_early_and_at_most_30_s_late() {
        for expiry in [Expiry::At(NOW + 5_000), Expiry::After(5_000)] {
            let fits = |at_ms| item(expiry).matches(&entry("old", at_ms));
            assert!(fits(Some(NOW + 5_000)) && fits(Some(NOW + 35_000)));
            assert!(!fits(Some(NOW + 4_999)) && !fits(Some(NOW + 35_001)) && !fits(None));
            assert_eq!(expiry.ttl(NOW), Some(Duration::from_secs(6)));
        }
        assert!(!item(Expiry::Never).matches(&entry("old", Some(u64::MAX))));
        assert_eq!(Expiry::Never.ttl(NOW), None);
    }

    #[test]
    fn the_longest_time_to_live_stays_within_the_limit() {
        let expiry = Expiry::At(NOW + TTL_MAX_MS + 86_400_000);
        assert_eq!(expiry.ttl(NOW), Some(TTL_MAX));
        assert!(item(expiry).matches(&entry("old", Some(NOW + TTL_MAX_MS))));
    }

    #[test]
    fn renewing_counts_from_the_bases_version() {
        assert_eq!(Expiry::of(NOW + 70, Some(WRITTEN.0 + 9)), Expiry::After(70));
        assert_eq!(Expiry::of(NOW + 70, None), Expiry::At(NOW + 70));
        assert_eq!(Expiry::of(0, Some(WRITTEN.0)), Expiry::Never);
    }

    #[test]
    fn in_place_replaces_only_what_is_older_than_an_exact_restore() {
        let (live, expired) = (item(Expiry::Never), item(Expiry::At(NOW)));
        let (same, other) = (entry("old", None), entry("new", None));
        let (after, before) = (Some(WRITTEN), Some(Version(WRITTEN.0 - 1)));
        for (item, current, began, expected) in [
            (&live, None, None, Step::Put(None)),
            (&live, Some(&same), after, Step::Done(Fate::Unchanged)),
            (&live, Some(&other), None, Step::Done(Fate::Changed)),
            (&live, Some(&other), after, Step::Put(Some(WRITTEN))),
            (&live, Some(&other), before, Step::Done(Fate::Kept)),
            (&expired, None, after, Step::Done(Fate::Expired)),
            (&expired, Some(&other), None, Step::Done(Fate::Expired)),
            (&expired, Some(&other), after, Step::Delete(WRITTEN)),
            (&expired, Some(&other), before, Step::Done(Fate::Kept)),
        ] {
            assert_eq!(step(item, current, began, NOW), expected, "{current:?}, {began:?}");
        }
    }
}
