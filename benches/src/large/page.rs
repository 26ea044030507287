//! Renders the parts of `docs/performance/large.md`.

use super::node::READERS;
use super::{FACTOR, LargeOptions, Part};
use crate::aims::{BEYOND_MEMORY, GROWING_SHARD};
use crate::page::programs_table;
use crate::put_cost::OURS;
use crate::results::Results;
use crate::suite::CALLERS;

/// Labels and cells of the tables.
const SHARD_ROWS: [(&str, &str); 7] = [
    ("gets per second, small shard", "small get"),
    ("gets per second, large shard", "large get"),
    ("server's µs per get, small shard", "small get, µs"),
    ("server's µs per get, large shard", "large get, µs"),
    ("KiB read from disk per get, small shard", "small get, disk KiB"),
    ("KiB read from disk per get, large shard", "large get, disk KiB"),
    ("bytes written per byte put", "written"),
];
const MEMORY_ROWS: [(&str, &str); 10] = [
    ("gets per second", "get"),
    ("server's µs per get", "get, µs"),
    ("gets of absent keys per second", "absent get"),
    ("server's µs per absent key", "absent get, µs"),
    ("scan of all keys, MB per second", "scan"),
    ("overwrites in the mean second", "mean second"),
    ("overwrites in the worst second", "worst second"),
    ("seconds below half the mean", "slow seconds"),
    ("memory of the empty node, MiB", "empty MiB"),
    ("peak memory during the overwrites, MiB", "peak MiB"),
];

/// Returns the title and the text of a part.
pub(super) fn part(part: Part, opts: &LargeOptions, results: &Results) -> (&'static str, String) {
    let (size, budget, limit) = (opts.size >> 20, opts.budget >> 20, opts.limit_bytes() >> 20);
    let (title, rows, method) = match part {
        Part::Shard => (
            GROWING_SHARD,
            &SHARD_ROWS[..],
            format!(
                "One shard grows to {} MiB and then to {size} MiB. The page cache is not limited. \
                 The bytes written include the Raft log and all compactions.",
                size / FACTOR
            ),
        ),
        Part::Memory => (
            BEYOND_MEMORY,
            &MEMORY_ROWS[..],
            format!(
                "The default number of shards holds {} MiB. A cgroup limits the node and its page \
                 cache to {limit} MiB together. {CALLERS} callers overwrite random keys for {} s. \
                 Memory is the node's resident anonymous memory, sampled every second.",
                budget * FACTOR,
                opts.overwrite_seconds
            ),
        ),
    };
    let gets = ["small get", "large get", "get", "absent get"];
    let failed: u64 = gets.iter().map(|get| results.failed(&format!("{get}/{OURS}"))).sum();
    let text = format!(
        "{}\nOne node has a memory budget of {budget} MiB, and values of 4 KiB. {method} \
         {READERS} callers read random keys for {} s, after the compactions have ended. Each \
         figure is measured once; {failed} gets failed.\n",
        programs_table(results, rows),
        opts.seconds
    );
    (title, text)
}
