//! Formats counts, lists and durations for findings.

pub use coracle_proto::units::span;

/// Nodes named in one sentence; more would bury the rest of it.
const NAMES_MAX: usize = 8;

/// Formats `1 shard` or `2 shards`.
pub(super) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats `n1, n2, n4`.
pub(super) fn node_list(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().take(NAMES_MAX).map(|node| format!("n{node}")).collect();
    match nodes.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Formats `ring us` or `rings default, shared`.
pub(super) fn ring_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.collect();
    format!("ring{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}

/// Starts a sentence about shards: `16 shards and the meta group have`. The meta group is shard 0,
/// which the cluster's shard count excludes.
pub fn shards_with_verb(ids: &[u64], one: &str, many: &str) -> String {
    let number = ids.iter().filter(|id| **id != 0).count();
    let shards = count(number, "shard");
    match (number, ids.contains(&0)) {
        (0, true) => format!("The meta group {one}"),
        (_, true) => format!("{shards} and the meta group {many}"),
        (1, false) => format!("{shards} {one}"),
        (_, false) => format!("{shards} {many}"),
    }
}

/// Returns `part` in percent of `whole`, rounded down; 0 if `whole` is 0.
pub(super) fn percent(part: impl Into<u128>, whole: impl Into<u128>) -> u128 {
    (part.into() * 100).checked_div(whole.into()).unwrap_or(0)
}
