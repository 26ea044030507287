//! Builds and parses the names of objects, which are relative to the backup's URL.
//!
//! A *series* is the folder of one backup of one cluster, from its creation or a recovery on. A
//! `tag` is random for each uploading process, so that two processes never write different bytes
//! under one name. A process takes a new one for an object that the bucket has refused.

use coracle_proto::utc::{day_start_ms, timestamp};

use crate::catalog::COUNTER_BITS;

/// The manifest's name within a base's folder.
pub const MANIFEST: &str = "manifest.crb";

/// The name, within a base's folder, of the empty object that follows the manifest. It tells a base
/// that has lost its manifest from one that never had any.
pub const SIGN_OF_COMPLETION: &str = "complete";

/// Digits of a version in a name. Padding makes names sort by version.
const VERSION_DIGITS: usize = 20;

/// The end of the year 9999. Later times would not sort by their names.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Returns the folder of a series that a cluster began at `created_ms`.
pub fn series(created_ms: u64, cluster_id: &str) -> String {
    format!("{}-{cluster_id}", timestamp(created_ms).replace(['-', ':'], ""))
}

/// Returns the folder that holds the folders of a series' bases.
pub fn bases(series: &str) -> String {
    format!("{series}/base")
}

/// Returns the folder of the base at `version`.
pub fn base(series: &str, version: u64) -> String {
    format!("{}/{version:0VERSION_DIGITS$}", bases(series))
}

/// Returns the name of the manifest in a base's folder.
pub fn manifest(folder: &str) -> String {
    format!("{folder}/{MANIFEST}")
}

/// Returns the name of the [`SIGN_OF_COMPLETION`] in a base's folder.
pub fn sign_of_completion(folder: &str) -> String {
    format!("{folder}/{SIGN_OF_COMPLETION}")
}

/// Returns the name of a shard's `n`th data file in a base's folder.
pub fn data_file(folder: &str, shard: u64, tag: u64, n: u32) -> String {
    format!("{folder}/{shard}-{tag:016x}-{n:06}.crb")
}

/// Returns the name of a shard's file list in a base's folder.
pub fn file_list(folder: &str, shard: u64, tag: u64) -> String {
    format!("{folder}/{shard}-{tag:016x}-list.crb")
}

/// Returns the folder that holds a series' deltas.
pub fn deltas(series: &str) -> String {
    format!("{series}/delta")
}

/// Returns the folder of the deltas that end in the hour of `version`.
pub(crate) fn delta_hour(series: &str, version: u64) -> String {
    format!("{}/{}", deltas(series), &compact_time(version)[..11])
}

/// Returns the folder of the deltas that end in the minute of `version`.
pub(crate) fn delta_minute(series: &str, version: u64) -> String {
    format!("{}/{}", delta_hour(series, version), &compact_time(version)[11..13])
}

/// Formats the time of a version as `20261226T013000Z`.
fn compact_time(version: u64) -> String {
    timestamp((version >> COUNTER_BITS).min(TIME_MS_MAX)).replace(['-', ':'], "")
}

/// Returns the name of the delta with the changes above `from` and up to `to`.
pub fn delta(series: &str, from: u64, to: u64) -> String {
    format!("{}.crb", delta_stem(series, from, to))
}

/// Returns the name of the `n`th change file that one writer adds to a delta. Each writer and each
/// attempt needs its own `tag`.
pub fn change_file(series: &str, from: u64, to: u64, tag: u64, n: u32) -> String {
    format!("{}-{tag:016x}-{n:06}.crb", delta_stem(series, from, to))
}

fn delta_stem(series: &str, from: u64, to: u64) -> String {
    format!("{}/{to:0VERSION_DIGITS$}-{from:0VERSION_DIGITS$}", delta_minute(series, to))
}

/// Returns the name of a state that this delta is the first to name.
pub(crate) fn delta_state(series: &str, from: u64, to: u64, tag: u64) -> String {
    format!("{}/state-{from:0VERSION_DIGITS$}-{tag:016x}.crb", delta_hour(series, to))
}

/// Returns `from` and `to` in the last part of a name from [`delta`].
pub fn parse_delta(name: &str) -> Option<(u64, u64)> {
    let (to, from) = name.rsplit('/').next()?.strip_suffix(".crb")?.split_once('-')?;
    let (from, to) = (parse_digits(from, VERSION_DIGITS)?, parse_digits(to, VERSION_DIGITS)?);
    (from < to).then_some((from, to))
}

/// Returns `to` in the last part of a name from [`delta`] or [`change_file`].
pub(crate) fn parse_delta_end(name: &str) -> Option<u64> {
    parse_digits(name.rsplit('/').next()?.split_once('-')?.0, VERSION_DIGITS)
}

/// Returns `from` in the last part of a name from [`delta_state`].
pub(crate) fn parse_delta_state(last: &str) -> Option<u64> {
    parse_digits(last.strip_prefix("state-")?.split_once('-')?.0, VERSION_DIGITS)
}

/// Returns the folder that holds a series' records of verification.
pub fn verifications(series: &str) -> String {
    format!("{series}/verified")
}

/// Returns the name of the object that says that the base at `version` was verified at `ms`.
pub fn verified(series: &str, ms: u64, version: u64) -> String {
    format!("{}/{ms}-{version:0VERSION_DIGITS$}", verifications(series))
}

/// Returns the name of the object by which the writers of a series' deltas see that its folder is
/// mounted.
pub fn sign_of_mount(series: &str) -> String {
    format!("{series}/begun")
}

/// Returns the folder that holds a series' probes.
pub fn probes(series: &str) -> String {
    format!("{series}/probe")
}

/// Returns the name of the object with which a node checks that it can write.
pub fn probe(series: &str, tag: u64, node: u64) -> String {
    format!("{}/{tag:016x}-{node}", probes(series))
}

/// Returns the cluster id in the name of a series, or `None` for any other folder.
pub fn parse_series(series: &str) -> Option<&str> {
    let (begun, cluster_id) = series.split_once('-')?;
    let (day, time) = begun.strip_suffix('Z')?.split_once('T')?;
    let is_time = parse_digits(day, 8).and(parse_digits(time, 6)).is_some();
    (is_time && !cluster_id.is_empty()).then_some(cluster_id)
}

/// Returns the time in the name of a series, in milliseconds since 1970.
pub fn begun_ms(series: &str) -> Option<u64> {
    parse_series(series)?;
    let number = |from: usize, to: usize| series.get(from..to)?.parse::<u64>().ok();
    let seconds = (number(9, 11)? * 60 + number(11, 13)?) * 60 + number(13, 15)?;
    Some(day_start_ms(number(0, 4)?, number(4, 6)?, number(6, 8)?)? + seconds * 1_000)
}

/// Returns the version that a base's folder, or its last part, names.
pub fn parse_version(folder: &str) -> Option<u64> {
    parse_digits(folder.rsplit('/').next()?, VERSION_DIGITS)
}

/// Returns the time and version in the last part of a name from [`verified`].
pub fn parse_verified(name: &str) -> Option<(u64, u64)> {
    let (ms, version) = name.rsplit('/').next()?.split_once('-')?;
    Some((parse_digits(ms, ms.len())?, parse_digits(version, VERSION_DIGITS)?))
}

/// Returns whether `name` is a direct child of `folder`, and has no character that a file system or
/// URL could interpret.
pub fn is_inside(folder: &str, name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let child = name.strip_prefix(folder).and_then(|rest| rest.strip_prefix('/'));
    child.is_some_and(|child| {
        !child.is_empty() && !child.starts_with('.') && child.bytes().all(is_plain)
    })
}

fn parse_digits(text: &str, digits: usize) -> Option<u64> {
    let fits = text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_pinned() {
        let series = series(1_798_248_600_999, "c-1");
        assert_eq!(series, "20261226T013000Z-c-1");
        assert_eq!(begun_ms(&series), Some(1_798_248_600_000));
        assert_eq!(base("s", 42), "s/base/00000000000000000042");
        assert_eq!(manifest("f"), "f/manifest.crb");
        assert_eq!(sign_of_completion("f"), "f/complete");
        assert_eq!(data_file("f", 7, 0xab, 3), "f/7-00000000000000ab-000003.crb");
        assert_eq!(file_list("f", 7, 0xab), "f/7-00000000000000ab-list.crb");
        assert_eq!(verified("s", 9, 42), "s/verified/9-00000000000000000042");
        assert_eq!(sign_of_mount("s"), "s/begun");
        assert_eq!(probe("s", 0xab, 2), "s/probe/00000000000000ab-2");
    }

    #[test]
    fn the_names_of_deltas_are_pinned_and_sort_by_time() {
        let to = 1_798_248_600_999 << 16;
        let stem = format!("s/delta/20261226T01/30/{to:020}-00000000000000000042");
        assert_eq!(delta("s", 42, to), format!("{stem}.crb"));
        let file = change_file("s", 42, to, 0xab, 3);
        assert_eq!(file, format!("{stem}-00000000000000ab-000003.crb"));
        let state = "s/delta/20261226T01/state-00000000000000000042-00000000000000ab.crb";
        assert_eq!(delta_state("s", 42, to, 0xab), state);
        assert_eq!(parse_delta(&delta("s", 42, to)), Some((42, to)));
        assert_eq!((parse_delta(&file), parse_delta_end(&file)), (None, Some(to)));
        assert!(delta_minute("s", to) < delta_minute("s", u64::MAX));
    }

    #[test]
    fn only_our_names_parse() {
        assert_eq!(parse_series(&series(0, "c-1")), Some("c-1"));
        for other in ["", "lost+found", "20261226T013000Z-", "2026T013000Z-c", "20261226-c"] {
            assert_eq!(parse_series(other), None, "{other}");
        }
        assert_eq!(parse_version(&base("s", u64::MAX)), Some(u64::MAX));
        for other in ["", "42", "+0000000000000000042", "99999999999999999999"] {
            assert_eq!(parse_version(other), None, "{other}");
        }
        assert_eq!(parse_verified(&verified("a-b", 9, 42)), Some((9, 42)));
        assert_eq!(parse_verified("9-42"), None);
    }

    #[test]
    fn names_cannot_leave_their_folder() {
        assert!(is_inside("a/b", &data_file("a/b", 1, 2, 3)));
        for name in ["a/b", "a/b/", "a/bc/d", "a/b/..", "a/b/../c", "a/b/c/d", "/a/b/c", "a/b/%2e"]
        {
            assert!(!is_inside("a/b", name), "{name}");
        }
    }
}
